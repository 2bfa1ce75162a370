//! Counters for metrics, accumulated since the agent process started.

use onemac_checks::Outcome;
use onemac_core::node::{Change, Event};
use onemac_core::time::Time;

use crate::control::messages::Counters;
use crate::util::clock;

/// The counters, and the kernel change that is currently in flight.
pub struct EventCounts {
    pub counters: Counters,
    in_flight: Option<(u64, Time)>,
}

impl EventCounts {
    pub fn new() -> Self {
        let started_s = clock::unix_ns() / 1_000_000_000;
        EventCounts {
            counters: Counters {
                started_s,
                ..Counters::default()
            },
            in_flight: None,
        }
    }

    /// Counts an event from the core.
    pub fn record_event(&mut self, event: &Event) {
        let counters = &mut self.counters;
        match event {
            _ if event.is_lost_lease() => counters.leases_expired += 1,
            Event::ViewChanged { .. } => counters.views += 1,
            Event::HostDown { .. } => counters.hosts_down += 1,
            Event::SlicesMoved {
                acquired, released, ..
            } => {
                counters.slices_acquired += u64::from(*acquired);
                counters.slices_released += u64::from(*released);
            }
            _ => {}
        }
    }

    /// Records the start of a kernel change.
    pub fn commit_started(&mut self, now: Time, change: &Change) {
        self.in_flight = Some((change.id, now));
    }

    /// Records the completion of a kernel change.
    pub fn commit_finished(&mut self, now: Time, change: u64, ok: bool) {
        let commits = &mut self.counters.commits;
        if ok {
            commits.done += 1;
        } else {
            commits.refused += 1;
        }

        if let Some((_, started_at)) = self.in_flight.take_if(|(id, _)| *id == change) {
            commits.seconds += now.since(started_at).as_secs_f64();
        }
    }

    /// Counts a health check result.
    pub fn record_check(&mut self, outcome: &Outcome) {
        let results = self
            .counters
            .checks
            .entry(outcome.service.clone())
            .or_default();

        if outcome.result.is_ok() {
            results.passed += 1;
        } else {
            results.failed += 1;
        }
    }
}
