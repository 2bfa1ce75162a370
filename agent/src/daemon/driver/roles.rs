//! Finishes the role hooks before the agent exits.

use std::time::Duration;

use super::Driver;
use crate::config::instance::names;
use crate::util::clock;

const POLL: Duration = Duration::from_millis(10);

impl Driver {
    /// Queues the `stopped` hooks, and waits until every hook has finished or timed out.
    pub(super) async fn stop_roles(&mut self) {
        let roles = &mut self.housekeeping.roles;
        for transition in self.agent.give_up_roles(&self.context.config) {
            roles.handle_transition(&self.context, transition);
        }
        roles.poll_hooks(&self.context, &self.agent);

        let timeout = self.housekeeping.roles.pending_timeout();
        let waiting = format!(
            "waiting for role hooks to finish, for at most {} s; `systemctl kill --signal=KILL \
             {}` ends the wait and the hooks",
            timeout.as_secs_f64().ceil(),
            names().unit
        );
        if self.housekeeping.roles.has_pending_transitions() {
            tracing::info!("{waiting}");
        }

        while self.housekeeping.roles.has_pending_transitions() {
            // Keep systemd's watchdog from killing the agent, and the hook with it.
            self.housekeeping
                .systemd
                .notify(clock::now(), waiting.clone(), true);
            tokio::time::sleep(POLL).await;
            self.housekeeping
                .roles
                .poll_hooks(&self.context, &self.agent);
        }
    }
}
