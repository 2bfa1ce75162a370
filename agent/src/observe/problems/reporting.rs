//! Which events a problem gets, and their text.

use std::time::Duration;

use onemac_core::node::HoldReason;

use super::ProblemId;
use crate::observe::conditions::{Condition, Excluded, ProbeFault, Severity, Text};
use crate::observe::events::{Kind, Level, NewEvent};

/// The hosts' reports disagree for a moment whenever one of them starts or stops.
pub(super) const START_DELAY: Duration = Duration::from_secs(5);
/// Time for an operator to repeat a step on the other hosts.
pub(super) const OPERATOR_DELAY: Duration = Duration::from_secs(60);
/// Shorter waits are a normal part of startup.
pub(super) const HOLD_DELAY: Duration = Duration::from_secs(3);

/// The events that the list of problems emits for a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reporting {
    /// The problem needs no events, or gets them from the code that detects it.
    Nothing,
    /// `holds_back` and `warning_over`, however often the host has to wait.
    Hold,
    /// `warning` once the problem has lasted this long, and `warning_over`.
    After(Duration),
}

impl Reporting {
    pub fn of(condition: &Condition, me: &str) -> Self {
        match condition {
            _ if condition.severity() == Severity::Notice => Self::Nothing,
            Condition::Peer { .. }
            | Condition::Held {
                reason: HoldReason::Listening { .. },
                ..
            } => Self::Nothing,

            // These have event kinds of their own.
            Condition::HostDown { .. }
            | Condition::ServiceUnhealthy { .. }
            | Condition::RealServerUnhealthy { .. } => Self::Nothing,
            Condition::Probe(
                ProbeFault::HostNotReached { host, .. }
                | ProbeFault::ClusterMacLearned { host, .. }
                | ProbeFault::DroppedOnHost { host },
            ) if host == me => Self::Nothing,
            Condition::Held { .. } => Self::Hold,

            // These are normal while hosts are started, stopped or changed one after the other.
            Condition::NeverSeen { .. }
            | Condition::Joining { .. }
            | Condition::ConfigPendingHere { .. }
            | Condition::ConfigPendingOnPeers { .. }
            | Condition::SecretRotation { .. }
            | Condition::LastResort {
                excluded: Excluded::Leaving,
                ..
            } => Self::After(OPERATOR_DELAY),

            _ => Self::After(START_DELAY),
        }
    }
}

/// Returns the `warning` event for the start of a problem.
pub fn start_event(id: &ProblemId, condition: &Condition) -> NewEvent {
    let Text { what, advice } = condition.text();
    let text = format!("{what} [{}]; {advice}", id.code);
    about(id, NewEvent::warning(Kind::Warning, text))
}

/// Returns the `warning_over` event for the end of a problem.
pub fn end_event(id: &ProblemId, text: String) -> NewEvent {
    about(id, NewEvent::new(Kind::WarningResolved, Level::Info, text))
}

fn about(id: &ProblemId, event: NewEvent) -> NewEvent {
    NewEvent {
        code: Some(id.code.clone()),
        host: id.host.clone(),
        service: id.service.clone(),
        subject: id.subject.clone(),
        ..event
    }
}
