//! Follows the problems that the status shows over time, and decides about all their events. Like
//! the decision code, it takes the time as an argument.
//!
//! A subsystem *raises* a fault of its own and clears it again. The other problems are *detected*
//! anew every second from the state of the cluster.
//!
//! The status shows a problem at once, but its events can be delayed:
//!
//! - A fault on this host, a host that is down or a failed health check is reported at once. Most
//!   other problems are reported after five seconds.
//! - A problem that is normal during planned work, such as a pending configuration or a rotation of
//!   the secret, is reported after a minute.
//! - If a problem keeps coming back, the event for its end is delayed by up to 30 minutes, and says
//!   how often the problem occurred.
//! - A restart of the agent ends no problem. If the new agent does not detect a problem again, it
//!   reports the end after 30 s, or after 130 s for a problem that is slow to detect.

mod identity;
mod raised;
mod record;
mod reporting;

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use onemac_core::time::Time;

pub use self::identity::ProblemId;
use self::identity::split_by_host;
pub use self::raised::Announcement;
use self::raised::Raised;
use self::record::Record;
use self::reporting::Reporting;
use super::conditions::Condition;
use super::conditions::codes::Delay;
use super::events::{Event, Kind, NewEvent};

/// The most time that one update accounts for. An agent that was paused has observed nothing.
const MAX_STEP: Duration = Duration::from_secs(2);

/// What the state of the cluster shows at one moment.
#[derive(Debug, Default)]
pub struct Detected {
    pub conditions: Vec<Condition>,
    /// The hosts that are stopping, or have just stopped. If they are only being restarted, their
    /// problems will be back.
    pub stopping_hosts: Vec<String>,
}

/// Knows since when each problem has existed, and which problems have been reported.
#[derive(Debug, Default)]
pub struct ProblemTracker {
    me: String,
    raised: BTreeMap<ProblemId, Raised>,
    /// The detected problems, and those of earlier agents that have not been found again.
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
            raised: BTreeMap::new(),
            records,
            updated_at: now,
        }
    }

    /// Returns the problems that an earlier agent has reported, and this one has not seen yet.
    pub fn inherited(&self) -> impl Iterator<Item = &ProblemId> {
        let records = self.records.iter();
        records.filter_map(|(id, record)| record.is_inherited().then_some(id))
    }

    pub fn raised(&self) -> impl Iterator<Item = (&ProblemId, &Condition)> {
        let raised = self.raised.iter();
        raised.map(|(id, raised)| (id, &raised.condition))
    }

    /// Returns when a problem began, or `None` if that was after the last update.
    pub fn since(&self, condition: &Condition) -> Option<SystemTime> {
        let since = |part| {
            let id = ProblemId::of(&part, &self.me);
            match self.raised.get(&id) {
                Some(raised) => Some(raised.since),
                None => self.records.get(&id)?.since(),
            }
        };

        let parts = split_by_host(condition.clone());
        parts.into_iter().filter_map(since).min()
    }

    /// Raises a warning, or changes its details. It lasts until it is cleared or expires.
    pub fn raise(
        &mut self,
        now: Time,
        wall_time: SystemTime,
        condition: Condition,
        expires_at: Option<Time>,
    ) -> Option<Announcement> {
        let id = ProblemId::of(&condition, &self.me);
        if let Some(raised) = self.raised.get_mut(&id) {
            raised.expires_at = expires_at;
            return raised.change(now, &id, condition);
        }

        let since = self.take_inherited(&id).unwrap_or(wall_time);
        let raised = Raised::new(condition, since, expires_at);
        let start = raised.start(&id);
        self.raised.insert(id, raised);
        Some(start)
    }

    /// Forgets an earlier agent's record of a warning that is raised again, and returns its start.
    fn take_inherited(&mut self, id: &ProblemId) -> Option<SystemTime> {
        self.records.get(id).filter(|it| it.is_inherited())?;
        self.records.remove(id)?.since()
    }

    pub fn clear(&mut self, id: &ProblemId) -> Option<Announcement> {
        Some(self.raised.remove(id)?.end(id))
    }

    /// Clears the raised warnings that have expired.
    pub fn expire(&mut self, now: Time) -> Vec<Announcement> {
        let mut ends = Vec::new();
        self.raised.retain(|id, raised| {
            let has_expired = raised.expires_at.is_some_and(|at| now >= at);
            if has_expired {
                ends.push(raised.end(id));
            }
            !has_expired
        });
        ends
    }

    /// Records the detected problems, and returns the events that are due. Call this about once per
    /// second.
    pub fn update(
        &mut self,
        now: Time,
        wall_time: SystemTime,
        detected: Detected,
    ) -> Vec<NewEvent> {
        let step = now.since(self.updated_at).min(MAX_STEP);
        self.updated_at = now;

        let parts = detected.conditions.into_iter().flat_map(split_by_host);
        let current: ProblemsById = parts
            .map(|condition| (ProblemId::of(&condition, &self.me), condition))
            .collect();
        let mut events = self.update_absent(step, &current, &detected.stopping_hosts);

        for (id, condition) in current {
            let record = self
                .records
                .entry(id.clone())
                .and_modify(|record| record.mark_present(step, wall_time, condition.severity()))
                .or_insert_with(|| Record::new(wall_time));
            let reporting = Reporting::from(condition.delay(&self.me));
            events.extend(record.report_start(&id, &condition, reporting));
        }
        events
    }

    fn update_absent(
        &mut self,
        step: Duration,
        current: &ProblemsById,
        stopping_hosts: &[String],
    ) -> Vec<NewEvent> {
        // A host that is kept out of the cluster cannot tell whether the other problems are over.
        let is_held = current
            .values()
            .any(|condition| condition.delay(&self.me) == Delay::Hold);

        let mut events = Vec::new();
        for (id, record) in &mut self.records {
            if current.contains_key(id) {
                continue;
            }

            let host = id.host.as_ref().unwrap_or(&self.me);
            record.mark_absent(step, stopping_hosts.contains(host));
            if !is_held || record.is_hold() {
                events.extend(record.report_end(id));
            }
        }

        self.records.retain(|_, record| !record.can_be_forgotten());
        events
    }
}

type ProblemsById = BTreeMap<ProblemId, Condition>;

#[cfg(test)]
mod examples;
#[cfg(test)]
mod pinned;
#[cfg(test)]
mod tests;
