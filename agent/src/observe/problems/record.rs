//! The course of one detected or inherited problem, and the events that follow from it.

use std::time::{Duration, SystemTime};

use super::ProblemId;
use super::reporting::{
    HOLD_DELAY, Reporting, START_DELAY, end_event, escalation_event, start_event,
};
use crate::observe::conditions::codes::Detection;
use crate::observe::conditions::{Code, Condition, Severity};
use crate::observe::events::{Kind, NewEvent};
use crate::util::names::format_age;

/// A problem that returns sooner than this has never been away.
pub(super) const MIN_GAP: Duration = Duration::from_secs(5);
/// How long a problem must be absent before its end is reported, by the number of earlier ends. A
/// flapping problem thus becomes one long problem.
const END_DELAYS: [Duration; 5] = [
    MIN_GAP,
    MIN_GAP,
    Duration::from_mins(1),
    Duration::from_mins(5),
    Duration::from_mins(30),
];
/// How long the earlier ends of an absent problem are remembered.
pub(super) const MEMORY: Duration = Duration::from_hours(1);
/// Time for a new agent to find the problems that the previous one had.
pub(super) const REDISCOVERY_TIME: Duration = Duration::from_secs(30);
/// The same for [`Detection::Slow`]. The longest such detector forgets a problem after two minutes.
pub(super) const SLOW_REDISCOVERY_TIME: Duration = Duration::from_secs(130);

#[derive(Debug)]
pub(super) struct Record {
    since: SystemTime,
    reporting: Reporting,
    state: State,
    present_for: Duration,
    critical_for: Duration,
    absent_for: Duration,
    /// Whether its host has stopped while it was absent, and may be back with it.
    awaits_restarted_host: bool,
    reported_ends: usize,
}

#[derive(Debug)]
enum State {
    Unreported,
    /// An earlier agent has reported the start, and this one has not seen the problem yet.
    Inherited,
    Reported {
        what: String,
        severity: Severity,
        /// How often the problem has come back while its end was being delayed.
        returns: u32,
    },
}

impl State {
    fn reported(condition: &Condition) -> Self {
        State::Reported {
            what: condition.text().what,
            severity: condition.severity(),
            returns: 0,
        }
    }
}

impl Record {
    pub fn new(since: SystemTime) -> Self {
        Record {
            since,
            reporting: Reporting::Nothing,
            state: State::Unreported,
            present_for: Duration::ZERO,
            critical_for: Duration::ZERO,
            absent_for: Duration::ZERO,
            awaits_restarted_host: false,
            reported_ends: 0,
        }
    }

    pub fn inherited(since: SystemTime) -> Self {
        Record {
            state: State::Inherited,
            ..Record::new(since)
        }
    }

    /// Returns when the problem began, unless it has gone away since.
    pub fn since(&self) -> Option<SystemTime> {
        (!self.is_away()).then_some(self.since)
    }

    pub fn is_inherited(&self) -> bool {
        matches!(self.state, State::Inherited)
    }

    pub fn can_be_forgotten(&self) -> bool {
        let may_flap = self.reported_ends > 0 && self.absent_for < MEMORY;
        matches!(self.state, State::Unreported) && self.is_away() && !may_flap
    }

    fn is_away(&self) -> bool {
        match (&self.state, self.reporting) {
            (State::Inherited, _) => false,
            (_, Reporting::After(_)) => self.absent_for >= MIN_GAP,
            _ => !self.absent_for.is_zero(),
        }
    }

    /// Records that the problem exists at the end of a `step`.
    pub fn mark_present(&mut self, step: Duration, now: SystemTime, severity: Severity) {
        if self.is_away() {
            self.begin_again(now);
        } else {
            self.present_for += step;
        }
        self.absent_for = Duration::ZERO;
        self.awaits_restarted_host = false;

        self.critical_for = match severity {
            Severity::Critical => self.critical_for + step,
            _ => Duration::ZERO,
        };
    }

    fn begin_again(&mut self, now: SystemTime) {
        self.since = now;
        self.present_for = Duration::ZERO;
        self.critical_for = Duration::ZERO;
        if let State::Reported { returns, .. } = &mut self.state {
            *returns += 1;
        }
    }

    pub fn mark_absent(&mut self, step: Duration, is_host_stopping: bool) {
        self.absent_for += step;
        self.awaits_restarted_host |= is_host_stopping;
    }

    /// Returns an event if the problem has just lasted long enough, or has become critical.
    pub fn report_start(
        &mut self,
        id: &ProblemId,
        condition: &Condition,
        reporting: Reporting,
    ) -> Option<NewEvent> {
        self.reporting = reporting;

        let event = match (&self.state, reporting) {
            (State::Inherited, Reporting::After(_)) => None,
            (State::Inherited, Reporting::Nothing) => {
                self.state = State::Unreported;
                return None;
            }
            // Every agent reports holds anew.
            (State::Unreported | State::Inherited, Reporting::Hold)
                if self.present_for >= HOLD_DELAY =>
            {
                Some(NewEvent {
                    kind: Kind::NotServing,
                    ..start_event(id, condition)
                })
            }
            (State::Unreported, Reporting::After(delay)) if self.present_for >= delay => {
                Some(start_event(id, condition))
            }
            (State::Reported { severity, .. }, Reporting::After(_))
                if *severity != Severity::Critical && self.critical_for > START_DELAY =>
            {
                Some(escalation_event(id, condition))
            }
            _ => return None,
        };

        self.state = State::reported(condition);
        event
    }

    /// Returns an event if a reported problem has just been absent for long enough.
    pub fn report_end(&mut self, id: &ProblemId) -> Option<NewEvent> {
        if self.absent_for < self.end_delay().max(self.rediscovery_time(id)) {
            return None;
        }

        let text = match std::mem::replace(&mut self.state, State::Unreported) {
            State::Unreported => return None,
            State::Inherited => {
                let title = Code::find(&id.code).map_or(id.code.as_str(), |code| code.title);
                format!("no longer detected since the agent restarted: {title}")
            }
            State::Reported { what, returns, .. } => self.describe_end(&what, returns),
        };
        self.reported_ends += 1;
        Some(end_event(id, text))
    }

    pub fn is_hold(&self) -> bool {
        self.reporting == Reporting::Hold
    }

    fn end_delay(&self) -> Duration {
        if self.is_hold() {
            return Duration::ZERO;
        }
        END_DELAYS[self.reported_ends.min(END_DELAYS.len() - 1)]
    }

    /// Returns for how long a restart can hide the problem.
    fn rediscovery_time(&self, id: &ProblemId) -> Duration {
        if !self.is_inherited() && !self.awaits_restarted_host {
            return Duration::ZERO;
        }

        match Code::find(&id.code).map(|code| code.detection) {
            Some(Detection::Slow) => SLOW_REDISCOVERY_TIME,
            Some(Detection::Fast) | None => REDISCOVERY_TIME,
        }
    }

    fn describe_end(&self, what: &str, returns: u32) -> String {
        let age = format_age(self.absent_for.as_secs());
        match returns {
            0 if self.absent_for < MIN_GAP * 2 => format!("resolved: {what}"),
            0 => format!("resolved: {what} (last seen {age} ago)"),
            _ => format!(
                "resolved: {what} (occurred {} times, last seen {age} ago)",
                returns + 1
            ),
        }
    }
}
