//! Transitions from one world state to the next.

use std::fmt;

use clap::ValueEnum;

/// Index of one of the two hosts: 0 for host a and 1 for host b.
pub type Who = u8;

/// A state transition. In-flight reports are identified by their position, where 0 is the older one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Half a heartbeat passes.
    Tick,
    /// A host receives a report, which overtakes any reports sent before it.
    Hear(Who, u8),
    /// An agent's timer fires.
    Wake(Who),
    /// A kernel carries out its oldest request.
    Commit(Who),
    /// An agent that was paused reads a reply from its kernel.
    Answer(Who),
    /// The operator drains host a.
    Drain,
    /// The operator resumes host a.
    Resume,
    /// Fault: a report to this host is lost.
    Lose(Who, u8),
    /// Fault: a report to this host is duplicated. The original arrives on time, and the copy is delayed arbitrarily.
    Double(Who, u8),
    /// The delayed duplicate arrives.
    Late(Who),
    /// Fault: reports from the other host no longer reach this host.
    Cut(Who),
    /// Fault: this host no longer receives any frames.
    Deafen(Who),
    /// Frames reach this host again.
    Mend(Who),
    /// Fault: an agent is paused.
    Pause(Who),
    /// The agent resumes after a pause.
    Continue(Who),
    /// Fault: an agent crashes. The flag specifies whether the kernel still completes the pending requests.
    Crash(Who, bool),
    /// An agent is restarted.
    Restart(Who),
    /// Fault: a kernel reports a failure for its oldest request. The flag specifies whether it applied the request
    /// anyway.
    Refuse(Who, bool),
}

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, ValueEnum)]
pub enum Kind {
    /// A report is lost.
    Loss,
    /// A report is duplicated, and the copy is delayed arbitrarily.
    Double,
    /// The link temporarily fails in one direction.
    Cut,
    /// A host temporarily receives no frames at all.
    Deaf,
    /// An agent is paused temporarily.
    Pause,
    /// An agent crashes and is restarted.
    Crash,
    /// A kernel rejects a change.
    Refusal,
}

impl Kind {
    /// All kinds, in ascending order of the number of states they produce.
    pub const ALL: [Kind; 7] =
        [Kind::Loss, Kind::Double, Kind::Refusal, Kind::Cut, Kind::Deaf, Kind::Crash, Kind::Pause];
}

impl Step {
    /// Returns the kind of fault that this step injects, if any.
    pub fn fault(self) -> Option<Kind> {
        match self {
            Step::Lose(..) => Some(Kind::Loss),
            Step::Double(..) => Some(Kind::Double),
            Step::Cut(_) => Some(Kind::Cut),
            Step::Deafen(_) => Some(Kind::Deaf),
            Step::Pause(_) => Some(Kind::Pause),
            Step::Crash(..) => Some(Kind::Crash),
            Step::Refuse(..) => Some(Kind::Refusal),
            _ => None,
        }
    }
}

/// Returns the other host.
pub fn other(who: Who) -> Who {
    1 - who
}

/// Returns the name of a host.
pub fn name(who: Who) -> &'static str {
    ["a", "b"][usize::from(who)]
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let which = |n: u8| ["older", "newer"][usize::from(n.min(1))];
        match *self {
            Step::Tick => write!(f, "half a heartbeat passes"),
            Step::Hear(to, n) => write!(f, "{} hears the {} report", name(to), which(n)),
            Step::Wake(who) => write!(f, "{} wakes", name(who)),
            Step::Commit(who) => write!(f, "the kernel of {} does what it was asked for", name(who)),
            Step::Answer(who) => write!(f, "{} reads its kernel's answer", name(who)),
            Step::Drain => write!(f, "the operator drains a"),
            Step::Resume => write!(f, "the operator resumes a"),
            Step::Lose(to, n) => write!(f, "FAULT: the {} report to {} is lost", which(n), name(to)),
            Step::Double(to, n) => write!(f, "FAULT: the {} report to {} is doubled", which(n), name(to)),
            Step::Late(to) => write!(f, "{} hears the double", name(to)),
            Step::Cut(to) => write!(f, "FAULT: reports do not reach {} any more", name(to)),
            Step::Deafen(to) => write!(f, "FAULT: nothing reaches {} any more", name(to)),
            Step::Mend(to) => write!(f, "{} is reached again", name(to)),
            Step::Pause(who) => write!(f, "FAULT: the agent of {} is stopped", name(who)),
            Step::Continue(who) => write!(f, "the agent of {} goes on", name(who)),
            Step::Crash(who, goes_on) => {
                let kernel = if goes_on { "; its kernel finishes what it began" } else { "" };
                write!(f, "FAULT: the agent of {} dies{kernel}", name(who))
            }
            Step::Restart(who) => write!(f, "the agent of {} is started", name(who)),
            Step::Refuse(who, done) => {
                let done = if done { ", but has done it" } else { "" };
                write!(f, "FAULT: the kernel of {} says that it refuses{done}", name(who))
            }
        }
    }
}
