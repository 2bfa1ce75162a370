//! Counters for metrics, accumulated since the agent process started.

use std::time::Duration;

use onemac_checks::Outcome as Tried;
use onemac_core::node::{Change, Event};
use onemac_core::time::Time;

use crate::control::messages::{Commits, Counters};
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
        let c = &mut self.counters;
        match event {
            _ if event.is_lost_lease() => c.leases_expired += 1,
            Event::ViewChanged { .. } => c.views += 1,
            Event::HostDown { .. } => c.hosts_down += 1,
            Event::SlicesMoved {
                acquired, released, ..
            } => {
                c.slices_acquired += u64::from(*acquired);
                c.slices_released += u64::from(*released);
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
        let Commits {
            done,
            refused,
            seconds,
        } = &mut self.counters.commits;
        *if ok { done } else { refused } += 1;
        let took = self
            .in_flight
            .take_if(|(id, _)| *id == change)
            .map_or(Duration::ZERO, |(_, at)| now.since(at));
        *seconds += took.as_secs_f64();
    }

    /// Counts a health check result.
    pub fn record_check(&mut self, outcome: &Tried) {
        let tries = self
            .counters
            .checks
            .entry(outcome.service.clone())
            .or_default();
        *if outcome.result.is_ok() {
            &mut tries.passed
        } else {
            &mut tries.failed
        } += 1;
    }
}
