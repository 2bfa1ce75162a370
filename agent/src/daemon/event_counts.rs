//! Counts since the agent's program started, for metrics.

use std::time::Duration;

use onemac_checks::Outcome as Tried;
use onemac_core::node::{Change, Event};
use onemac_core::time::Time;

use crate::control::messages::{Commits, Counters};
use crate::util::clock;

/// The counts, and the kernel's change that is under way.
pub struct EventCounts {
    pub counted: Counters,
    asked: Option<(u64, Time)>,
}

impl EventCounts {
    pub fn new() -> Self {
        let started_s = clock::unix_ns() / 1_000_000_000;
        EventCounts { counted: Counters { started_s, ..Counters::default() }, asked: None }
    }

    /// Counts an event of the core.
    pub fn note(&mut self, event: &Event) {
        let c = &mut self.counted;
        match event {
            Event::Stalled { .. } | Event::LeaseLapsed | Event::Unrenewed => c.leases_lapsed += 1,
            Event::ViewChanged { .. } => c.views += 1,
            Event::HostGone { .. } => c.hosts_gone += 1,
            Event::SlicesMoved { acquired, released, .. } => {
                c.slices_acquired += u64::from(*acquired);
                c.slices_released += u64::from(*released);
            }
            _ => {}
        }
    }

    /// Notes the start of a change in the kernel.
    pub fn asked(&mut self, now: Time, change: &Change) {
        self.asked = Some((change.id, now));
    }

    /// Counts the end of a change in the kernel.
    pub fn answered(&mut self, now: Time, change: u64, ok: bool) {
        let Commits { done, refused, seconds } = &mut self.counted.commits;
        *if ok { done } else { refused } += 1;
        let took =
            self.asked.take_if(|(id, _)| *id == change).map_or(Duration::ZERO, |(_, at)| now.since(at));
        *seconds += took.as_secs_f64();
    }

    /// Counts a result of a health check.
    pub fn tried(&mut self, outcome: &Tried) {
        let tries = self.counted.checks.entry(outcome.service.clone()).or_default();
        *if outcome.result.is_ok() { &mut tries.passed } else { &mut tries.failed } += 1;
    }
}
