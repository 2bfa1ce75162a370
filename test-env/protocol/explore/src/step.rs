//! Transitions from one world state to the next.

use std::fmt;

use clap::ValueEnum;

use crate::network::{HostIndex, Link, NetworkFault, name};

/// A state transition. In-flight reports are identified by their link and position, where 0 is the
/// older one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Half a heartbeat passes.
    Tick,
    /// A host receives a report, which overtakes any reports sent before it on the same link.
    Receive(Link, u8),
    /// A host receives the latest report of each peer in one batch.
    ReceiveAll(HostIndex),
    /// An agent's timer fires.
    Wake(HostIndex),
    /// A kernel carries out its oldest request.
    Commit(HostIndex),
    /// An agent that was paused reads a reply from its kernel.
    ReadKernelReply(HostIndex),
    /// The operator drains the host that owned the slice at first.
    Drain(HostIndex),
    /// The operator resumes that host.
    Resume(HostIndex),
    /// Fault: a report is lost.
    Lose(Link, u8),
    /// Fault: a report is duplicated. The original arrives on time, and the copy is delayed
    /// arbitrarily.
    Duplicate(Link, u8),
    /// The delayed duplicate arrives.
    DeliverDuplicate(Link),
    /// Fault: a network fault begins.
    Disconnect(NetworkFault),
    /// A network fault ends.
    Reconnect(NetworkFault),
    /// Fault: an agent is paused.
    Pause(HostIndex),
    /// The agent resumes after a pause.
    Continue(HostIndex),
    /// Fault: an agent crashes. The flag specifies whether the kernel still completes its oldest
    /// request.
    Crash(HostIndex, bool),
    /// An agent is restarted.
    Restart(HostIndex),
    /// Fault: a kernel reports a failure for its oldest request. The flag specifies whether it
    /// applied the request anyway.
    Reject(HostIndex, bool),
}

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, ValueEnum)]
pub enum FaultKind {
    /// A report is lost.
    Loss,
    /// A report is duplicated, and the copy is delayed arbitrarily.
    Duplicate,
    /// A kernel rejects a change.
    Rejection,
    /// The link between two hosts temporarily fails in one direction.
    Cut,
    /// A host temporarily receives no frames at all.
    NoFrames,
    /// A host temporarily receives no reports from either peer (three hosts only).
    Inbound,
    /// A host's reports temporarily reach neither peer (three hosts only).
    Outbound,
    /// A host is temporarily cut off from both peers in both directions (three hosts only).
    Partition,
    /// An agent crashes and is restarted.
    Crash,
    /// An agent is paused temporarily.
    Pause,
}

impl FaultKind {
    /// Returns the kinds that can occur in a cluster of this size.
    pub fn all(hosts: u8) -> Vec<FaultKind> {
        let needs_three =
            |kind: &Self| matches!(kind, Self::Inbound | Self::Outbound | Self::Partition);
        Self::value_variants()
            .iter()
            .copied()
            .filter(|kind| hosts > 2 || !needs_three(kind))
            .collect()
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_possible_value()
            .map_or(Ok(()), |value| f.write_str(value.get_name()))
    }
}

impl Step {
    /// Returns the kind of fault that this step injects, if any.
    pub fn fault(self) -> Option<FaultKind> {
        match self {
            Step::Lose(..) => Some(FaultKind::Loss),
            Step::Duplicate(..) => Some(FaultKind::Duplicate),
            Step::Disconnect(NetworkFault::Cut(_)) => Some(FaultKind::Cut),
            Step::Disconnect(NetworkFault::NoFrames(_)) => Some(FaultKind::NoFrames),
            Step::Disconnect(NetworkFault::Inbound(_)) => Some(FaultKind::Inbound),
            Step::Disconnect(NetworkFault::Outbound(_)) => Some(FaultKind::Outbound),
            Step::Disconnect(NetworkFault::Partition(_)) => Some(FaultKind::Partition),
            Step::Pause(_) => Some(FaultKind::Pause),
            Step::Crash(..) => Some(FaultKind::Crash),
            Step::Reject(..) => Some(FaultKind::Rejection),
            _ => None,
        }
    }

    /// Returns the step's place in [`Schedule::Fixed`](crate::config::Schedule::Fixed), lowest
    /// first, if it is routine work of an agent or a kernel.
    ///
    /// Kernels go first, so that a host that wrongly acquires the slice accepts it before the owner
    /// hears its claim.
    pub fn routine_rank(self) -> Option<u8> {
        match self {
            Step::Commit(_) | Step::ReadKernelReply(_) => Some(0),
            Step::Receive(..) | Step::ReceiveAll(_) => Some(1),
            Step::Wake(_) => Some(2),
            _ => None,
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let position = |n: u8| ["first", "second"][usize::from(n.min(1))];

        match *self {
            Step::Tick => write!(f, "half a heartbeat passes"),
            Step::Receive(link, n) => write!(f, "the {} report {link} arrives", position(n)),
            Step::ReceiveAll(host) => {
                write!(f, "{} reads the reports that have arrived", name(host))
            }
            Step::Wake(host) => write!(f, "the timer of {} fires", name(host)),
            Step::Commit(host) => write!(f, "the kernel of {} applies a request", name(host)),
            Step::ReadKernelReply(host) => write!(f, "{} reads its kernel's reply", name(host)),
            Step::Drain(host) => write!(f, "the operator drains {}", name(host)),
            Step::Resume(host) => write!(f, "the operator resumes {}", name(host)),

            Step::Lose(link, n) => write!(f, "FAULT: the {} report {link} is lost", position(n)),
            Step::Duplicate(link, n) => {
                write!(f, "FAULT: the {} report {link} is duplicated", position(n))
            }
            Step::DeliverDuplicate(link) => write!(f, "the duplicate {link} arrives"),
            Step::Disconnect(fault) => write!(f, "FAULT: {fault}"),
            Step::Reconnect(fault) => write!(f, "end of the fault in which {fault}"),

            Step::Pause(host) => write!(f, "FAULT: the agent of {} is paused", name(host)),
            Step::Continue(host) => write!(f, "the agent of {} continues", name(host)),
            Step::Crash(host, completes) => {
                let kernel = if completes {
                    ", and its kernel completes a pending request"
                } else {
                    ""
                };
                write!(f, "FAULT: the agent of {} crashes{kernel}", name(host))
            }
            Step::Restart(host) => write!(f, "the agent of {} starts", name(host)),
            Step::Reject(host, applied) => {
                let applied = if applied { ", but has applied it" } else { "" };
                write!(
                    f,
                    "FAULT: the kernel of {} rejects a change{applied}",
                    name(host)
                )
            }
        }
    }
}
