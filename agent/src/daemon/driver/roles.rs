//! Finishes the role hooks before the agent exits.

use std::time::Duration;

use super::Driver;
use crate::util::clock;

const POLL: Duration = Duration::from_millis(10);
const WAITING: &str = "waiting for role hooks to finish";

impl Driver {
    /// Queues the `stopped` hooks, and waits until every hook has finished or timed out.
    pub(super) async fn stop_roles(&mut self) {
        self.housekeeping.roles.stop(&self.context);
        if self.housekeeping.roles.has_pending_hooks() {
            tracing::info!("{WAITING}");
        }
        while self.housekeeping.roles.has_pending_hooks() {
            // Keep systemd's watchdog from killing the agent, and the hook with it.
            self.housekeeping.systemd.notify(clock::now(), WAITING.into(), true);
            tokio::time::sleep(POLL).await;
            self.housekeeping.roles.stop(&self.context);
        }
    }
}
