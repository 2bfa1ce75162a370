//! Transitions from one world state to the next.

use std::fmt;

use clap::ValueEnum;

/// Index of one of the two hosts: 0 for host a and 1 for host b.
pub type HostIndex = u8;

/// A state transition. In-flight reports are identified by their position, where 0 is the older one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Half a heartbeat passes.
    Tick,
    /// A host receives a report, which overtakes any reports sent before it.
    Receive(HostIndex, u8),
    /// An agent's timer fires.
    Wake(HostIndex),
    /// A kernel carries out its oldest request.
    Commit(HostIndex),
    /// An agent that was paused reads a reply from its kernel.
    ReadKernelReply(HostIndex),
    /// The operator drains host a.
    Drain,
    /// The operator resumes host a.
    Resume,
    /// Fault: a report to this host is lost.
    Lose(HostIndex, u8),
    /// Fault: a report to this host is duplicated. The original arrives on time, and the copy is delayed arbitrarily.
    Double(HostIndex, u8),
    /// The delayed duplicate arrives.
    DeliverDuplicate(HostIndex),
    /// Fault: reports from the other host no longer reach this host.
    Cut(HostIndex),
    /// Fault: this host no longer receives any frames.
    Isolate(HostIndex),
    /// Frames reach this host again.
    RestoreLink(HostIndex),
    /// Fault: an agent is paused.
    Pause(HostIndex),
    /// The agent resumes after a pause.
    Continue(HostIndex),
    /// Fault: an agent crashes. The flag specifies whether the kernel still completes the pending requests.
    Crash(HostIndex, bool),
    /// An agent is restarted.
    Restart(HostIndex),
    /// Fault: a kernel reports a failure for its oldest request. The flag specifies whether it applied the request
    /// anyway.
    Refuse(HostIndex, bool),
}

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, ValueEnum)]
pub enum FaultKind {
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

impl FaultKind {
    /// All kinds, in ascending order of the number of states they produce.
    pub const ALL: [FaultKind; 7] = [
        FaultKind::Loss,
        FaultKind::Double,
        FaultKind::Refusal,
        FaultKind::Cut,
        FaultKind::Deaf,
        FaultKind::Crash,
        FaultKind::Pause,
    ];
}

impl Step {
    /// Returns the kind of fault that this step injects, if any.
    pub fn fault(self) -> Option<FaultKind> {
        match self {
            Step::Lose(..) => Some(FaultKind::Loss),
            Step::Double(..) => Some(FaultKind::Double),
            Step::Cut(_) => Some(FaultKind::Cut),
            Step::Isolate(_) => Some(FaultKind::Deaf),
            Step::Pause(_) => Some(FaultKind::Pause),
            Step::Crash(..) => Some(FaultKind::Crash),
            Step::Refuse(..) => Some(FaultKind::Refusal),
            _ => None,
        }
    }
}

/// Returns the other host.
pub fn other(who: HostIndex) -> HostIndex {
    1 - who
}

/// Returns the name of a host.
pub fn name(who: HostIndex) -> &'static str {
    ["a", "b"][usize::from(who)]
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let which = |n: u8| ["older", "newer"][usize::from(n.min(1))];
        match *self {
            Step::Tick => write!(f, "half a heartbeat passes"),
            Step::Receive(to, n) => write!(f, "{} hears the {} report", name(to), which(n)),
            Step::Wake(who) => write!(f, "{} wakes", name(who)),
            Step::Commit(who) => write!(f, "the kernel of {} does what it was asked for", name(who)),
            Step::ReadKernelReply(who) => write!(f, "{} reads its kernel's answer", name(who)),
            Step::Drain => write!(f, "the operator drains a"),
            Step::Resume => write!(f, "the operator resumes a"),
            Step::Lose(to, n) => write!(f, "FAULT: the {} report to {} is lost", which(n), name(to)),
            Step::Double(to, n) => write!(f, "FAULT: the {} report to {} is doubled", which(n), name(to)),
            Step::DeliverDuplicate(to) => write!(f, "{} hears the double", name(to)),
            Step::Cut(to) => write!(f, "FAULT: reports do not reach {} any more", name(to)),
            Step::Isolate(to) => write!(f, "FAULT: nothing reaches {} any more", name(to)),
            Step::RestoreLink(to) => write!(f, "{} is reached again", name(to)),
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
