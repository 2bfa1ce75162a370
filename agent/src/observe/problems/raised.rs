//! The course of one warning that a subsystem has raised, and the events that follow from it.

use std::time::{Duration, SystemTime};

use onemac_core::time::Time;

use super::ProblemId;
use super::reporting::{end_event, escalation_event, start_event};
use crate::observe::conditions::codes::Delay;
use crate::observe::conditions::{Condition, Severity};
use crate::observe::events::NewEvent;

/// A warning that becomes critical again within this time gets no further event.
pub(super) const ESCALATION_PAUSE: Duration = Duration::from_mins(10);

/// How to tell the operator about a change.
#[derive(Debug)]
pub enum Announcement {
    Event(NewEvent),
    /// Only the log gets this one's text.
    LogLine(NewEvent),
}

#[derive(Debug)]
pub(super) struct Raised {
    pub condition: Condition,
    pub since: SystemTime,
    pub expires_at: Option<Time>,
    last_critical_at: Option<Time>,
}

impl Raised {
    pub fn new(condition: Condition, since: SystemTime, expires_at: Option<Time>) -> Self {
        Raised {
            condition,
            since,
            expires_at,
            last_critical_at: None,
        }
    }

    pub fn start(&self, id: &ProblemId) -> Announcement {
        self.announce(start_event(id, &self.condition))
    }

    /// Replaces the details. That is only logged, unless it makes the warning critical.
    pub fn change(&mut self, now: Time, id: &ProblemId, new: Condition) -> Option<Announcement> {
        if new == self.condition {
            return None;
        }

        if self.condition.severity() == Severity::Critical {
            self.last_critical_at = Some(now);
        }
        self.condition = new;

        let was_critical = self
            .last_critical_at
            .is_some_and(|at| now.since(at) < ESCALATION_PAUSE);
        if self.condition.severity() == Severity::Critical && !was_critical {
            Some(self.announce(escalation_event(id, &self.condition)))
        } else {
            Some(Announcement::LogLine(start_event(id, &self.condition)))
        }
    }

    pub fn end(&self, id: &ProblemId) -> Announcement {
        let text = format!("resolved: {}", self.condition.text().what);
        self.announce(end_event(id, text))
    }

    fn announce(&self, event: NewEvent) -> Announcement {
        if self.condition.code().delay == Delay::Never {
            Announcement::LogLine(event)
        } else {
            Announcement::Event(event)
        }
    }
}
