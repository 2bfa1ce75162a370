//! Stops the agent gracefully, and limits how long it waits for open connections.

use std::collections::BTreeSet;

use onemac_core::node::{ConntrackScan, Input};
use onemac_core::report::HostState;
use onemac_core::time::Time;

use crate::agent::Agent;

impl Agent {
    /// Starts a graceful leave. Set `by_supervisor` if a supervisor requested it and will kill this
    /// agent after a timeout.
    pub fn leave(&mut self, now: Time, by_supervisor: bool) {
        self.requests.is_stopped |= by_supervisor;
        self.requests
            .stop_deadline
            .get_or_insert(now + self.configs.active().timing.stop_timeout());
        self.handle(now, Input::Leave);
    }

    /// Returns when the agent stops waiting for its clients, or `None` if it has not been told to
    /// stop.
    pub fn stop_deadline(&self) -> Option<Time> {
        self.requests.stop_deadline
    }

    /// Returns the slices, each with its service, that were released at the deadline although they
    /// may have had connections.
    pub fn abandoned_slices(&self) -> &BTreeSet<(String, u32)> {
        &self.requests.abandoned
    }

    /// Makes a stopping agent give up its open connections now.
    pub fn end_stop_wait(&mut self, now: Time) {
        self.requests.stop_deadline = self
            .requests
            .stop_deadline
            .map(|deadline| deadline.min(now));
    }

    /// Once the deadline has passed, tells the core that no connection is left. It then finishes
    /// the handover as usual, so new clients are never affected and the other hosts see an orderly
    /// departure.
    pub(super) fn enforce_stop_timeout(&mut self, now: Time) {
        if !matches!(self.state(), HostState::Leaving | HostState::Left) {
            // The operator has cancelled the stop.
            self.requests.stop_deadline = None;
            self.requests.abandoned.clear();
        }
        let is_overdue = self
            .requests
            .stop_deadline
            .is_some_and(|deadline| now >= deadline);
        if is_overdue
            && self
                .moving_slices()
                .values()
                .any(|slices| !slices.is_empty())
        {
            for (service, slices) in self.moving_slices().clone() {
                self.requests
                    .abandoned
                    .extend(slices.into_keys().map(|slice| (service.clone(), slice)));
            }
            self.handle(
                now,
                Input::Scanned(ConntrackScan {
                    at: now,
                    ..ConntrackScan::default()
                }),
            );
        }
    }
}
