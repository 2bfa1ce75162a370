//! Reacts to the signals that stop or restart the agent.
//!
//! systemd cannot be refused a restart. If the agent has to hand its clients over, or is not ready
//! to exit after 13 s and one lease, it stops instead.

use std::ops::ControlFlow;

use onemac_core::report::HostState;

use super::Driver;
use super::activation::Ordered;
use crate::daemon::process::signals::TerminationSignal;
use crate::util::clock;
use crate::util::error::Failure;

impl Driver {
    /// Handles SIGTERM. Returns `Break` if the agent must exit immediately.
    pub(super) fn handle_termination(&mut self) -> ControlFlow<()> {
        match self.record_termination() {
            TerminationSignal::First => self.leave(),
            TerminationSignal::Duplicate => {}
            TerminationSignal::Second => return self.stop_now(),
        }
        ControlFlow::Continue(())
    }

    /// Handles SIGINT, which is the unit's `RestartKillSignal`, and Ctrl-C without systemd. Returns
    /// `Break` if the agent must exit immediately.
    pub(super) fn handle_interrupt(&mut self) -> ControlFlow<()> {
        if !self.housekeeping.systemd.is_present() || self.is_leaving() {
            return self.handle_termination();
        }

        let restart = &mut self.requests.restart;
        if !restart.is_systemd_waiting() {
            tracing::info!("systemd is restarting the agent");
            restart.begin_for_systemd(clock::now(), self.context.config.timing.lease);
            self.run_in_order(Ordered::RestartForSystemd);
        }
        ControlFlow::Continue(())
    }

    /// Leaves the cluster, because systemd is waiting for an exit and the next agent could not
    /// resume.
    pub(super) fn hand_over_for_restart(&mut self, why: &Failure) {
        if !self.requests.restart.is_systemd_waiting() {
            return;
        }

        tracing::warn!("this restart cannot keep the clients, so the agent hands them over: {why}");
        // A further signal, as from `systemctl kill`, is then the second one and ends the wait.
        self.record_termination();
        self.leave();
    }

    /// systemd would otherwise wait for its stop timeout, and then kill the agent.
    pub(super) fn hand_over_if_restart_is_overdue(&mut self) {
        let restart = &self.requests.restart;
        if restart.has_systemd_waited_too_long(clock::now()) {
            let why = "the check of the binary has not finished, or the lease is not being renewed";
            self.hand_over_for_restart(&Failure::failed(why));
        }
    }

    /// Records a request to stop, which replaces a restart that systemd is waiting for.
    fn record_termination(&mut self) -> TerminationSignal {
        self.requests.restart.cancel_for_systemd();

        let is_leaving = self.is_leaving();
        self.requests.terminations.record(clock::now(), is_leaving)
    }

    fn is_leaving(&self) -> bool {
        matches!(self.agent.state(), HostState::Leaving | HostState::Left)
    }
}
