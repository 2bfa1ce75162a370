//! Changes the configuration, secret or binary of a running agent.

use std::time::Duration;

use onemac_config::ClusterConfig;
use onemac_core::node::Input;

use super::Driver;
use crate::config::secret::Secrets;
use crate::config::setup;
use crate::daemon::process::restart::{self, CheckResult, Initiator};
use crate::daemon::process::secrets;
use crate::kernel::PathState;
use crate::kernel::interfaces::bridge_filter::Obstacle;
use crate::observe::conditions::codes::network::BRIDGE_FILTERED;
use crate::observe::conditions::codes::service::IPVS_UPDATE_FAILED;
use crate::storage::{crash_marker, short_runs};
use crate::util::addresses;
use crate::util::clock;
use crate::util::error::{Failure, Result};

/// Maximum time to wait for the recording, the log or the events to be flushed before a restart.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(50);

impl Driver {
    fn validate_secrets(&self, new: &Secrets) -> Result<()> {
        let status = self.agent.status(clock::now());
        secrets::validate(
            &self.context,
            new,
            &status,
            &self.transports.socket.peer_secrets(),
        )
    }

    /// Rejects a configuration with which this host would stop serving on a bridge that filters.
    fn validate_for_bridge(&self, new: &ClusterConfig) -> Result<()> {
        let is_filtered = self.context.warnings.get(&BRIDGE_FILTERED).is_some();
        if is_filtered && let Some(obstacle) = Obstacle::in_config(new) {
            return Err(failed!(
                "this host would stop serving, because the bridge {} filters \
                 (bridge-nf-call-iptables) and {}; turn the filtering off first, or {}",
                self.path.name,
                obstacle.reason(),
                obstacle.remedy()
            ));
        }
        Ok(())
    }

    /// Loads a configuration and a secret. Nothing changes if either is invalid. A configuration
    /// under which no host would serve is also rejected, unless `force` is set.
    pub(super) fn load(
        &mut self,
        config: ClusterConfig,
        secrets: Secrets,
        force: bool,
    ) -> Result<String> {
        self.agent.configs().admit(&self.agent, &config, force)?;
        self.validate_secrets(&secrets)?;
        self.validate_for_bridge(&config)?;

        let now = self.now();
        let message = self.agent.reload(now, config);
        if secrets == self.context.secrets {
            return Ok(message);
        }

        self.transports.socket.set_keys(secrets.keys());
        self.agent.set_frame_keys(&secrets.frame_keys());
        self.context.secrets = secrets;
        let accepted = secrets::describe_accepted(&self.context.secrets);
        Ok(format!("{message}; {accepted}"))
    }

    /// Starts the configured health checks and real servers. `continued` is true if this agent
    /// resumes the previous agent's incarnation.
    pub fn reconfigure_services(&mut self, continued: bool) -> Result<()> {
        self.kernel
            .set_bridge_obstacle(Obstacle::in_config(&self.context.config));
        self.real_servers
            .reconfigure(&self.context, &self.kernel, &self.path.name, continued)?;
        if let Some(up) = self.links.reconfigure(&self.context.config)? {
            self.set_links(up);
        }
        self.checks.reconfigure(&self.context)
    }

    /// Handles a change in the state of the packet path.
    pub(super) fn handle_path_change(&mut self, path: PathState) {
        self.path = path;
        self.update_network_info();
        self.handle(Input::Mac(self.path.mac));
        self.handle(Input::Link { up: self.path.up });
    }

    /// Updates the agent with the name of its service interface and whether gossip uses a separate
    /// network.
    pub fn update_network_info(&mut self) {
        self.agent.set_interface_name(&self.path.name);

        let gossip = self.context.host.gossip.ip();
        let is_shared = addresses::list(Some(&self.path.name)).any(|address| address == gossip);
        self.agent.set_dedicated_network(!is_shared);
    }

    /// Begins a restart by validating the binary, unless it must be refused.
    pub(super) fn request_restart(&mut self, initiator: Initiator) {
        match self.can_restart() {
            Ok(()) => self.requests.restart.check(&self.context, initiator),
            Err(why) => self.refuse_restart(initiator, why),
        }
    }

    pub(super) fn handle_binary_check(&mut self, (result, initiator): CheckResult) {
        match result {
            Ok(()) => self.requests.restart.schedule(clock::now(), initiator),
            Err(why) => self.refuse_restart(initiator, why),
        }
    }

    fn refuse_restart(&mut self, initiator: Initiator, why: Failure) {
        match initiator {
            Initiator::Operator(reply_to) => restart::refuse(reply_to, why),
            Initiator::Systemd => self.hand_over_for_restart(&why),
        }
    }

    /// Returns an error if a new agent would be unable to resume this incarnation.
    pub(super) fn can_restart(&self) -> Result<()> {
        // systemd cannot be told to reload first, so the next agent does that after it has resumed.
        let file_that_must_be_active = if self.requests.restart.is_systemd_waiting() {
            self.ensure_no_fresh_start_is_wanted()?;
            None
        } else {
            setup::load_config(&self.context.file).ok()
        };
        self.agent
            .ensure_restartable(clock::now(), file_that_must_be_active)?;

        // The Debian package's postinst waits and retries if the message says "try again when".
        if self.roles.has_pending_commands() {
            return Err(Failure::failed(
                "a role hook is running; try again when it has finished or timed out",
            ));
        }
        if self.agent.has_held_hooks() {
            return Err(Failure::failed(
                "a role hook is waiting for another host's hooks; try again when it has finished",
            ));
        }

        if self.requests.config.is_busy() {
            return Err(Failure::failed(
                "the config file is being written; try again when it has finished",
            ));
        }

        // A new agent would refuse to start while it conflicts with IPVS virtual services created
        // by other software.
        if let Some(fault) = self.context.warnings.get(&IPVS_UPDATE_FAILED) {
            return Err(failed!("{}; fix that first", fault.text().what));
        }

        self.validate_secrets(&Secrets::load(&self.context.secret_path())?)
    }

    /// Returns an error if the secret or a key that cannot be reloaded has changed. Operators put
    /// those into effect with `systemctl restart`.
    fn ensure_no_fresh_start_is_wanted(&self) -> Result<()> {
        let file = setup::load_config(&self.context.file)?;
        self.agent
            .configs()
            .ensure_no_fresh_start_is_needed(&self.agent, &file)
            .map_err(Failure::Failed)?;

        if Secrets::load(&self.context.secret_path())? != self.context.secrets {
            return Err(Failure::failed("the secret file has changed"));
        }
        Ok(())
    }

    /// Carries out the pending restart request, if any: re-executes the binary, or exits if systemd
    /// is waiting to start it. The next agent keeps the incarnation. Does not return if that
    /// succeeds. While the log or the recording is blocked, the request stays pending until its
    /// deadline.
    pub(super) async fn restart(&mut self) {
        let Some((deadline, initiator)) = self.requests.restart.pending.take() else {
            return;
        };

        // While systemd waits, an operator's request ends in an exit too. A stop cancels the wait.
        let is_systemd_waiting = self.requests.restart.is_systemd_waiting();
        let is_cancelled = matches!(initiator, Initiator::Systemd) && !is_systemd_waiting;
        if is_cancelled {
            return;
        }

        // A shutdown or a configuration change may have started since the request was accepted.
        if let Err(why) = self.can_restart() {
            self.refuse_restart(initiator, why);
            return;
        }

        self.kernel.netfilter.finish().await;
        if let Err(why) = self.flush_writers() {
            if clock::now() < deadline {
                self.requests.restart.pending = Some((deadline, initiator));
            } else {
                self.refuse_restart(initiator, Failure::failed(why));
            }
            return;
        }

        let checkpoint = self.agent.checkpoint();
        if checkpoint.is_some() && !self.files.checkpoint.save(checkpoint) {
            let why = "cannot write the checkpoint for the new agent to the run directory";
            self.refuse_restart(initiator, Failure::failed(why));
            return;
        }

        if let Initiator::Operator(reply_to) = initiator {
            let _ = reply_to.send(Ok("restarting".into()));
            // Give the reply time to be sent before exec closes its socket.
            tokio::time::sleep(Duration::from_millis(5)).await;
        }

        self.flush_findings().await;
        self.context.warnings.events().flush(FLUSH_TIMEOUT);
        crash_marker::clear(&self.context.run_dir);
        short_runs::clear(&self.context.run_dir);
        if is_systemd_waiting {
            restart::exit(&self.context.run_dir);
        }
        restart::execute(&self.context.binary, &self.context.host.name);

        // The exec failed. Restore the earlier checkpoint so that a later agent does not resume
        // from this soon-to-be stale state.
        self.files.checkpoint.save(self.agent.saved_checkpoint());
        crash_marker::set(&self.context.run_dir);
    }

    /// Flushes the log and the recording, or says which writer is still busy. exec waits for every
    /// thread to stop, and a thread that is writing to a hung disk never does.
    fn flush_writers(&mut self) -> std::result::Result<(), &'static str> {
        // A role without hooks to run is only being saved, as after every restart. The Debian
        // package's postinst retries on these words.
        if self.roles.has_pending_transitions() {
            return Err("the roles are being saved; try again when that has finished");
        }

        if !self.context.log.finish(FLUSH_TIMEOUT) {
            return Err("the log destination is blocked");
        }
        if !self.files.recorder.finish(FLUSH_TIMEOUT) {
            return Err("the recording has stopped because its disk is blocked");
        }
        Ok(())
    }
}
