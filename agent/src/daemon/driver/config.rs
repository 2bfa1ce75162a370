//! Changes the configuration, secret or binary of a running agent.

use std::time::Duration;

use onemac_core::node::Input;
use onemac_decisions::agent::Requester;
use onemac_decisions::commands::Edit;
use onemac_decisions::refusal::Refusal;

use super::Driver;
use crate::config::secret::Secrets;
use crate::config::setup;
use crate::daemon::{restart, run_files, secrets};
use crate::kernel::{PathState, addresses};
use crate::observe::conditions::codes::service::IPVS_UPDATE_FAILED;
use crate::storage::applied;
use crate::util::clock;
use crate::util::error::{Failure, Result};

/// Maximum time to wait for the recording, and for the log, to be flushed before a restart.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(50);

impl Driver {
    fn reread_secrets(&self) -> Result<Secrets> {
        let status = self.agent.status(clock::now());
        secrets::reread(&self.context, &status, &self.transports.socket.peer_secrets())
    }

    /// Reloads the configuration and the secret, and logs the result.
    pub fn reload_and_log(&mut self) {
        match self.reload(false) {
            Ok(said) => tracing::info!("{said}"),
            Err(why) => tracing::error!("{why}"),
        }
    }

    /// Reloads the configuration and the secret. Nothing changes if either is invalid. A configuration under which no
    /// host would serve is also rejected, unless `meant` forces it.
    pub(super) fn reload(&mut self, meant: bool) -> Result<String> {
        let config = setup::load_config(&self.context.file)?;
        self.agent.configs.admit(&self.agent, &config, meant)?;
        let (secrets, now) = (self.reread_secrets()?, self.now());
        let said = self.agent.reload(now, config);
        if secrets == self.context.secrets {
            return Ok(said);
        }
        self.transports.socket.set_keys(secrets.keys());
        self.agent.frames.set_keys(&secrets.frame_keys());
        self.context.secrets = secrets;
        Ok(format!("{said}; {}", secrets::describe_accepted(&self.context.secrets)))
    }

    /// Edits the config file and reloads it. The edit is rolled back if the new contents cannot be loaded.
    pub(super) fn edit(&mut self, asker: Requester, edit: &Edit) {
        let file = self.context.file.clone();
        let overwritten = match edit {
            Edit::Replace(text) => applied::describe_lost_edits(&file, text, self.agent.configs.active()),
            Edit::Rollback(_) => None,
        };
        if let (Requester::Host(..), Edit::Rollback(text)) = (&asker, edit)
            && let Err(why) = self.validate_previous_config(text)
        {
            return self.agent.reply(asker, Err(Refusal::Failed(why)));
        }
        let mut read = |()| self.reload(true).map_err(|why| why.to_string());
        let said = match edit {
            Edit::Rollback(text) => applied::restore_backup(&file, text).and_then(read),
            Edit::Replace(text) => applied::replace(&file, text)
                .and_then(|()| read(()).or_else(|why| applied::restore_backup(&file, text).and(Err(why)))),
        };
        let said = said.map(|said| match overwritten {
            Some(lost) => {
                tracing::warn!("{lost}");
                format!("{lost}; {said}")
            }
            None => said,
        });
        self.agent.reply(asker, said.map_err(Refusal::Failed));
    }

    /// Validates the previous config before another host rolls `text` back, because it may contain a command that was
    /// deliberately removed.
    fn validate_previous_config(&self, text: &str) -> std::result::Result<(), String> {
        let Some(former) = applied::read_backup(&self.context.file, text)? else { return Ok(()) };
        let former = String::from_utf8_lossy(&former);
        let former = onemac_config::parse("the former config", &former).map_err(|it| it.to_string())?;
        self.agent.configs.admit_from_peer(&former)
    }

    /// Starts the configured health checks and real servers. `continued` is true if this agent resumes the previous
    /// agent's incarnation.
    pub fn reconfigure_services(&mut self, continued: bool) -> Result<()> {
        self.real_servers.reconfigure(&self.context, &self.kernel, &self.path.name, continued)?;
        if let Some(up) = self.links.reconfigure(&self.context.config)? {
            let now = self.now();
            self.agent.set_links(now, up);
        }
        self.checks.reconfigure(&self.context)
    }

    /// Updates the gossip socket's peer list and persists the state that a later agent will need.
    pub fn persist_state(&mut self) {
        self.transports.socket.set_peers(self.agent.configs.peers().into_iter().collect());
        run_files::save_state(&self.agent, &self.context);
        self.files.generation.store(self.agent.configs.saved_state());
    }

    /// Handles a change in the state of the packet path.
    pub(super) fn handle_path_change(&mut self, path: PathState) {
        self.path = path;
        self.update_network_info();
        self.handle(Input::Mac(self.path.mac));
        self.handle(Input::Link { up: self.path.up });
    }

    /// Updates the agent with the name of its service interface and whether gossip uses a separate network.
    pub fn update_network_info(&mut self) {
        self.agent.configs.interface.clone_from(&self.path.name);
        let mut here = addresses::list(Some(&self.path.name));
        self.agent
            .exchange
            .set_dedicated_network(!here.any(|address| address == self.context.host.gossip.ip()));
    }

    /// Returns an error if a new agent would be unable to resume this incarnation.
    pub(super) fn can_restart(&self) -> Result<()> {
        self.agent.ensure_restartable(clock::now(), setup::load_config(&self.context.file).ok())?;
        if self.housekeeping.roles.has_pending_hooks() {
            return Err(Failure::failed(
                "a role hook is running, and a restart would kill it; try again when it has finished",
            ));
        }
        // A new agent would refuse to start while it conflicts with IPVS virtual services created by other software.
        if let Some(fault) = self.context.warnings.get(&IPVS_UPDATE_FAILED) {
            return Err(failed!("{}; fix that first", fault.text().what));
        }
        self.reread_secrets().map(drop)
    }

    /// Removes the VIPs' local routes if the binary has been replaced, because release 0.2.0 is unaware of them and
    /// would never remove them.
    pub(super) async fn prepare_for_another_binary(&self) {
        if std::env::current_exe().is_ok_and(|mine| mine != self.context.binary) {
            self.kernel
                .links
                .remove_persistent_routes(&[])
                .await
                .unwrap_or_else(|error| tracing::warn!("{error}"));
        }
    }

    /// Re-executes the binary, keeping the same incarnation. Returns only on failure.
    pub(super) async fn restart(&mut self) {
        let Some((until, answer)) = self.requests.restart.pending.take() else { return };
        // A shutdown or a configuration change may have started since the request was accepted.
        if let Err(why) = self.can_restart() {
            return restart::refuse(answer, why);
        }
        self.kernel.netfilter.finish().await;
        // exec waits for every thread to stop, and a thread that is writing to a hung disk never does.
        let stalled = match self.context.log.finish(FLUSH_TIMEOUT) {
            false if clock::now() < until => return self.requests.restart.pending = Some((until, answer)),
            false => Some("the log destination is blocked"),
            true if !self.files.recorder.finish(FLUSH_TIMEOUT) => {
                Some("the recording has stopped because its disk is blocked")
            }
            true => None,
        };
        if let Some(why) = stalled {
            return restart::refuse(answer, Failure::failed(why));
        }
        let checkpoint = self.agent.checkpoint();
        if checkpoint.is_some() && !self.files.checkpoint.save(checkpoint) {
            let why = "cannot write the checkpoint for the new agent to the run directory";
            return restart::refuse(answer, Failure::failed(why));
        }
        let _ = answer.send(Ok("restarting".into()));
        // Give the reply time to be sent before exec closes its socket.
        tokio::time::sleep(Duration::from_millis(5)).await;
        self.context.warnings.events().hand_over(&self.context.run_dir, true);
        self.prepare_for_another_binary().await;
        restart::execute(&self.context.binary, &self.context.host.name);
        self.context.warnings.events().hand_over(&self.context.run_dir, false);
        // The exec failed. Restore the earlier checkpoint so that a later agent does not resume from this soon-to-be
        // stale state.
        self.files.checkpoint.save(self.agent.saved_checkpoint());
    }
}
