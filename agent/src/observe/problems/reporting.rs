//! Which events a problem gets, and their text.

use std::time::Duration;

use super::ProblemId;
use crate::observe::conditions::codes::Delay;
use crate::observe::conditions::{Condition, Text};
use crate::observe::events::{Kind, Level, NewEvent};

/// The hosts' reports disagree for a moment whenever one of them starts or stops.
pub(super) const START_DELAY: Duration = Duration::from_secs(5);
/// Time for an operator to repeat a step on the other hosts.
pub(super) const OPERATOR_DELAY: Duration = Duration::from_mins(1);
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

impl From<Delay> for Reporting {
    fn from(delay: Delay) -> Self {
        match delay {
            Delay::None => Self::After(Duration::ZERO),
            Delay::Short => Self::After(START_DELAY),
            Delay::Long => Self::After(OPERATOR_DELAY),
            Delay::Hold => Self::Hold,
            Delay::OwnKind | Delay::Never => Self::Nothing,
        }
    }
}

/// Returns the `warning` event for the start of a problem.
pub(super) fn start_event(id: &ProblemId, condition: &Condition) -> NewEvent {
    let Text { what, advice } = condition.text();
    let text = format!("{what} [{}]; {advice}", id.code);
    about(id, NewEvent::warning(Kind::Warning, text))
}

/// Returns the `warning` event for a problem that has begun to fail clients.
pub(super) fn escalation_event(id: &ProblemId, condition: &Condition) -> NewEvent {
    let mut event = start_event(id, condition);
    event.text.insert_str(0, "now critical: ");
    event
}

/// Returns the `warning_over` event for the end of a problem.
pub(super) fn end_event(id: &ProblemId, text: String) -> NewEvent {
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
