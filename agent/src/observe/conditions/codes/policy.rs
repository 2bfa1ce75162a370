//! What a row of the table says about how its code is handled.

/// When a problem gets its event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delay {
    /// At once, however briefly it lasts. This is for the faults that a subsystem raises.
    None,
    /// After a few seconds, because the hosts' reports disagree whenever one starts or stops.
    Short,
    /// After a minute, because it is normal while an operator changes one host after the other.
    Long,
    /// `holds_back` after a few seconds, each time that this host has to wait.
    Hold,
    /// The code that detects it emits an event of another kind, such as `host_gone`.
    OwnKind,
    /// It has no events.
    Never,
}

/// What a problem usually means for clients. Its details can make it better or worse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Nothing is wrong yet.
    Note,
    /// The active hosts still serve them, perhaps with less redundancy or capacity.
    Harmless,
    /// Some may be failing.
    MayFail,
    /// They get no reply, or replies from two hosts.
    Failing,
}

/// Whether a problem says what to repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Nature {
    Cause,
    /// It has many possible causes, which are listed before it.
    Symptom,
}

/// How soon an agent that has just started notices the problem. Until then, its absence is no
/// all-clear.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detection {
    /// Within half a minute.
    Fast,
    /// It needs traffic or repeated observations.
    Slow,
}
