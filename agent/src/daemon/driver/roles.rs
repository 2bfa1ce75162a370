//! Finishes the role hooks before the agent exits.
//!
//! The `stopped` hooks run once the agent has handed a service over, or has found that it cannot.
//! In the second case the host stops accepting packets as the hooks start, so they cannot let the
//! server finish a response. Only the last running host serves until its lease expires, unless a
//! second signal ends its stop.

use std::time::Duration;

use super::Driver;
use crate::daemon::reporting::stop_wait::hook_wait_text;
use crate::util::clock;

const POLL: Duration = Duration::from_millis(10);

impl Driver {
    /// Removes the floating addresses before the `stopped` hooks of a host that keeps its slices to
    /// the end, as keepalived does before `notify_stop`. They stay for a restart.
    pub(super) fn release_addresses_for_stop(&mut self) {
        if !self.connections.closer.is_restart() {
            self.roles.release_floating_addresses();
        }
    }

    /// Queues the `stopped` hooks, and waits until every hook has finished or timed out.
    pub(super) async fn stop_roles(&mut self) {
        self.release_addresses_for_stop();

        let roles = &mut self.roles;
        for transition in self.agent.give_up_roles(&self.context.config) {
            roles.report_transition(&self.context, &transition);

            let service = self.context.config.service(&transition.service);
            let has_hooks = service.is_some_and(|service| !service.role_hooks.is_empty());
            if has_hooks || !transition.hooks.is_empty() {
                roles.queue_hooks(&self.context, transition);
            }
        }
        roles.save_roles();
        roles.poll_hooks(&self.context, &mut self.agent);

        let waiting = hook_wait_text(roles.pending_timeout());
        if self.roles.has_pending_transitions() {
            tracing::info!("{waiting}");
        }

        while self.roles.has_pending_transitions() {
            // Keep systemd's watchdog from killing the agent, and the hook with it.
            self.housekeeping
                .systemd
                .notify(clock::now(), waiting.clone(), true);
            tokio::time::sleep(POLL).await;
            self.roles.poll_hooks(&self.context, &mut self.agent);
        }
    }
}
