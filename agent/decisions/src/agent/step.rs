//! The order in which an agent runs its parts, and when it must run them next.

use std::time::Duration;

use onemac_core::node::Input;
use onemac_core::time::Time;

use super::{Agent, Output};
use crate::sensors::Sensors;

/// How late the resolution and delivery probes may run. That lets them share the wake-ups of the
/// default heartbeat, which are most of an idle agent's CPU time.
const PROBE_TIMER_SLACK: Duration = Duration::from_millis(100);

/// How far the current step has come. A step lasts until [`Agent::poll`] returns `None`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// The step has not begun.
    Idle,
    /// The core is acting on the driver's inputs and the probes' results. An agent's first step
    /// begins here.
    Deciding,
    /// Relay mode and early takeover have run too, and only queued outputs remain.
    Finishing,
}

impl Agent {
    /// Returns the next action to execute, or `None` once there are no more.
    pub fn poll(&mut self, now: Time, sensors: &mut impl Sensors) -> Option<Output> {
        if self.progress == Progress::Idle {
            self.run_probes(now, sensors);
            self.progress = Progress::Deciding;
        }

        if self.progress == Progress::Deciding {
            if let Some(output) = self.decide(now) {
                return Some(output);
            }

            // Relay mode needs the lease and the claims that the core has just settled on.
            self.run_relay(now, sensors);
            // This comes last, so that early answers end only after the kernel has the slices and
            // routes that replace them.
            self.update_early_takeover(now);
            self.progress = Progress::Finishing;
        }

        let output = self.next_output(now);
        if output.is_none() {
            self.progress = Progress::Idle;
        }
        output
    }

    fn run_probes(&mut self, now: Time, sensors: &mut impl Sensors) {
        // These come first, so that after a stall a peer's replies are known before its delivery
        // probes make them seem overdue.
        if now >= self.resolution.next_deadline() {
            self.check_resolution(now, sensors);
        }

        if now >= self.delivery.next_deadline() {
            self.check_delivery(now, sensors);
        }

        // The router probes react to what the other two have found.
        self.check_reachability(now, sensors);
    }

    /// Returns the next output of the core, or of the parts that follow its state.
    fn decide(&mut self, now: Time) -> Option<Output> {
        if let Some(output) = self.next_output(now) {
            return Some(output);
        }

        self.finish_step(now);
        if let Some(output) = self.next_output(now) {
            return Some(output);
        }

        self.update_roles(now);
        self.outputs.pop_front()
    }

    /// Returns when to call [`Self::handle_timeout`], if nothing else happens first.
    ///
    /// Relay mode has no timer of its own, because the probes' timers are frequent enough for it.
    pub fn next_deadline(&self) -> Time {
        let resolution = self.resolution.next_deadline() + PROBE_TIMER_SLACK;

        let has_frequent_heartbeats = self.configs.active().timing.heartbeat <= PROBE_TIMER_SLACK;
        let mut delivery = self.delivery.next_deadline();
        if has_frequent_heartbeats {
            delivery = delivery + PROBE_TIMER_SLACK;
        }

        let probes = [resolution, delivery].into_iter();
        probes
            .chain(self.reachability.next_deadline())
            .fold(self.next_tick(), Time::min)
    }

    /// Handles the timers that have expired. Pass any waiting messages to [`Self::receive`] first,
    /// so that the heartbeat acknowledges them.
    pub fn handle_timeout(&mut self, now: Time) {
        if now >= self.next_tick() {
            self.handle(now, Input::Tick);
        }
    }

    /// Returns when the core, the health checks, the commands or early takeover need an [`Input::Tick`].
    fn next_tick(&self) -> Time {
        self.healths
            .next_deadline()
            .into_iter()
            .chain(self.requests.due())
            .chain(self.early_takeover.next_deadline(&self.node))
            .fold(self.node.next_deadline(), Time::min)
    }
}
