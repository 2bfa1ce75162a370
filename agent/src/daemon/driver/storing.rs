//! Stores what a later agent will need.

use std::time::Duration;

use super::Driver;
use crate::daemon::process::run_files;
use crate::storage::generation::Generation;
use crate::util::clock;

/// Maximum time to wait for the last findings. The next agent must start before the lease expires.
const FINDINGS_FLUSH_TIMEOUT: Duration = Duration::from_millis(50);

impl Driver {
    /// Updates the gossip socket's peer list, and stores the state of the configuration.
    pub fn persist_state(&mut self) {
        self.transports
            .socket
            .set_peers(self.agent.configs().peers().into_iter().collect());

        run_files::save_state(&self.agent, &self.context);
        if let Some(generation) = Generation::of(self.agent.configs().saved_state()) {
            self.files.generation.set(generation);
        }
    }

    /// Stores what any step can change, and sends the replies that have waited for the disk.
    pub(super) fn store_changes(&mut self) {
        let findings = || self.agent.findings(self.kernel.return_path.losses());
        self.files.findings.update(clock::now(), findings);

        for (requester, result) in self.files.poll_durable(&mut self.agent) {
            self.send_reply(requester, result);
        }

        self.files.warn_of_unsaved_records(&self.context.warnings);
    }

    /// Stores the latest findings, because this process is about to end.
    pub(super) async fn flush_findings(&mut self) {
        let findings = self.agent.findings(self.kernel.return_path.losses());
        let file = &mut self.files.findings;
        file.flush(findings, FINDINGS_FLUSH_TIMEOUT).await;
    }
}
