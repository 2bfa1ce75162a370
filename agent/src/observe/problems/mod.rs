//! Follows the problems that the status shows over time, so that the log and the events agree with
//! it. Like the decision code, it takes the time as an argument.

mod identity;
mod record;
mod reporting;

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use onemac_core::time::Time;

pub use self::identity::ProblemId;
use self::identity::split_by_host;
use self::record::Record;
use self::reporting::Reporting;
pub use self::reporting::{end_event, start_event};
use super::conditions::Condition;
use super::events::{Event, Kind, NewEvent};

/// The most time that one update accounts for. An agent that was paused has observed nothing.
const MAX_STEP: Duration = Duration::from_secs(2);

/// Everything that is wrong at one moment.
#[derive(Debug, Default)]
pub struct Problems {
    /// The [warnings](super::warnings) of this agent's subsystems, which get their events at once.
    pub raised: Vec<Condition>,
    /// The conditions that follow from the state of the cluster.
    pub detected: Vec<Condition>,
}

/// Knows since when each problem has existed, and which problems have been reported.
#[derive(Debug)]
pub struct ProblemTracker {
    me: String,
    records: BTreeMap<ProblemId, Record>,
    updated_at: Time,
}

impl ProblemTracker {
    /// Continues the problems that have a start but no end in the events of earlier agents.
    pub fn new<'a>(now: Time, me: &str, history: impl IntoIterator<Item = &'a Event>) -> Self {
        let mut records = BTreeMap::new();
        for event in history {
            let (Some(code), Some(time)) = (&event.code, event.parsed_time()) else {
                continue;
            };
            let id = ProblemId {
                code: code.clone(),
                host: (event.host != me).then(|| event.host.clone()),
                service: event.service.clone(),
                subject: event.subject.clone(),
            };

            if matches!(event.kind, Kind::Warning | Kind::NotServing) {
                records.entry(id).or_insert_with(|| Record::inherited(time));
            } else if event.kind == Kind::WarningResolved {
                records.remove(&id);
            }
        }

        ProblemTracker {
            me: me.into(),
            records,
            updated_at: now,
        }
    }

    /// Returns when a problem began, or `None` if that was after the last update.
    pub fn since(&self, condition: &Condition) -> Option<SystemTime> {
        let parts = split_by_host(condition.clone());
        let ids = parts.iter().map(|part| ProblemId::of(part, &self.me));
        ids.filter_map(|id| self.records.get(&id)?.since()).min()
    }

    /// Records the current problems, and returns the events that are due. Call this about once per
    /// second.
    pub fn update(
        &mut self,
        now: Time,
        wall_time: SystemTime,
        problems: Problems,
    ) -> Vec<NewEvent> {
        let step = now.since(self.updated_at).min(MAX_STEP);
        self.updated_at = now;

        let current = self.identify(problems);
        let mut events = self.update_absent(step, &current);

        for (id, (condition, reporting)) in current {
            let record = self
                .records
                .entry(id.clone())
                .and_modify(|record| record.mark_present(step, wall_time, condition.severity()))
                .or_insert_with(|| Record::new(wall_time));
            events.extend(record.report_start(&id, &condition, reporting));
        }
        events
    }

    fn identify(&self, problems: Problems) -> ProblemsById {
        let mut by_id = ProblemsById::new();
        for condition in problems.raised {
            let id = ProblemId::of(&condition, &self.me);
            by_id.insert(id, (condition, Reporting::Nothing));
        }

        for condition in problems.detected.into_iter().flat_map(split_by_host) {
            let id = ProblemId::of(&condition, &self.me);
            let reporting = Reporting::of(&condition, &self.me);
            by_id.insert(id, (condition, reporting));
        }
        by_id
    }

    fn update_absent(&mut self, step: Duration, current: &ProblemsById) -> Vec<NewEvent> {
        // A host that is kept out of the cluster cannot tell whether the other problems are over.
        let is_held = current
            .values()
            .any(|(_, reporting)| *reporting == Reporting::Hold);

        let mut events = Vec::new();
        for (id, record) in &mut self.records {
            if current.contains_key(id) {
                continue;
            }

            record.mark_absent(step);
            if !is_held || record.is_hold() {
                events.extend(record.report_end(id));
            }
        }

        self.records.retain(|_, record| !record.can_be_forgotten());
        events
    }
}

type ProblemsById = BTreeMap<ProblemId, (Condition, Reporting)>;

#[cfg(test)]
mod examples;
#[cfg(test)]
mod pinned;
#[cfg(test)]
mod tests;
