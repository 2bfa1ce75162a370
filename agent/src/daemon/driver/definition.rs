//! Changes the configuration, secret or binary of a running agent.

use std::time::Duration;

use onemac_config::Definition;
use onemac_core::node::{Input, Sources};
use onemac_decisions::agent::Asker;
use onemac_decisions::commands::Edit;
use onemac_decisions::refusal::Refusal;

use super::Driver;
use crate::config::secret::Secrets;
use crate::config::setup;
use crate::control::messages::Warning;
use crate::daemon::{restart, run_files, secrets};
use crate::kernel::{PathState, addresses};
use crate::storage::applied;
use crate::util::clock;
use crate::util::error::{Failure, Result};

/// Maximum time to wait for the recording, and for the log, to be flushed before a restart.
const LAST_WORDS: Duration = Duration::from_millis(50);

impl Driver {
    fn reread_secrets(&self) -> Result<Secrets> {
        let status = self.agent.status(clock::now());
        secrets::reread(&self.context, &status, &self.transports.socket.peer_secrets())
    }

    /// Reloads the configuration and the secret, and logs the result.
    pub fn read_file_again(&mut self) {
        match self.reload(false) {
            Ok(said) => tracing::info!("{said}"),
            Err(why) => tracing::error!("{why}"),
        }
    }

    /// Reloads the configuration and the secret. Nothing changes if either is invalid. A configuration under which no
    /// host would serve is also rejected, unless `meant` forces it.
    pub(super) fn reload(&mut self, meant: bool) -> Result<String> {
        let definition = setup::load_definition(&self.context.file)?;
        self.agent.definitions.admit(&self.agent, &definition, meant)?;
        let (secrets, now) = (self.reread_secrets()?, self.now());
        let said = self.agent.reload(now, definition);
        if secrets == self.context.secrets {
            return Ok(said);
        }
        self.transports.socket.set_keys(secrets.keys());
        self.agent.frames.set_keys(&secrets.frame_keys());
        self.context.secrets = secrets;
        Ok(format!("{said}; {}", secrets::accepted(&self.context.secrets)))
    }

    /// Edits the config file and reloads it. The edit is rolled back if the new contents cannot be loaded.
    pub(super) fn edit(&mut self, asker: Asker, edit: &Edit) {
        let file = self.context.file.clone();
        let overwritten = match edit {
            Edit::Replace(text) => applied::edit_lost(&file, text, self.agent.definitions.in_force()),
            Edit::TakeBack(_) => None,
        };
        if let (Asker::Host(..), Edit::TakeBack(text)) = (&asker, edit)
            && let Err(why) = self.admit_former(text)
        {
            return self.agent.answer(asker, Err(Refusal::Failed(why)));
        }
        let mut read = |()| self.reload(true).map_err(|why| why.to_string());
        let said = match edit {
            Edit::TakeBack(text) => applied::take_back(&file, text).and_then(read),
            Edit::Replace(text) => applied::replace(&file, text)
                .and_then(|()| read(()).or_else(|why| applied::take_back(&file, text).and(Err(why)))),
        };
        let said = said.map(|said| match overwritten {
            Some(lost) => {
                tracing::warn!("{lost}");
                format!("{lost}; {said}")
            }
            None => said,
        });
        self.agent.answer(asker, said.map_err(Refusal::Failed));
    }

    /// Validates the previous config before another host rolls `text` back, because it may contain a command that was
    /// deliberately removed.
    fn admit_former(&self, text: &str) -> std::result::Result<(), String> {
        let Some(former) = applied::former(&self.context.file, text)? else { return Ok(()) };
        let former = String::from_utf8_lossy(&former);
        let former = onemac_config::parse("the former config", &former).map_err(|it| it.to_string())?;
        self.agent.definitions.admit_from_peer(&former)
    }

    /// Applies a configuration that has just become active.
    pub(super) async fn follow_definition(&mut self, sources: Option<Sources>) {
        let definition = self.agent.definitions.in_force().clone();
        let before = std::mem::replace(&mut self.context.definition, definition);
        let before = (before, std::mem::replace(&mut self.context.host, self.agent.definitions.me.clone()));
        if let Some(sources) = sources {
            self.change_kernel(&before.0, &before.1.interface, &sources).await;
            self.find_gossip();
            if let Err(error) = self.follow_services(false) {
                tracing::error!("{error}");
            }
            self.files.checkpoint.change_definition(self.agent.definition());
        }
        self.keep();
        self.house.follow(clock::now(), &self.context);
    }

    /// Updates the kernel state from the previous configuration `before`, which used the interface `device`.
    async fn change_kernel(&self, before: &Definition, device: &str, sources: &Sources) {
        let definition = &self.context.definition;
        let wanted = setup::wanted(definition, &self.context.host, &self.context.secrets);
        let same = (&wanted.vips, &wanted.services, wanted.device.as_str())
            == (&before.vips, &setup::kernel_services(before), device)
            && setup::forwarded(definition) == setup::forwarded(before)
            && wanted.prefixes == before.vip_prefixes
            && wanted.gateway == setup::gateway(before);
        let hosts = definition.hosts.iter().map(|h| h.gossip.ip());
        self.kernel.keep_apart_from(wanted.vips.clone(), hosts.collect());
        // Unchanged rules are not replaced. The event loop blocks here, because this host's reports advertise the new
        // configuration from now on and the kernel must match it before the next report is sent.
        let began = clock::now();
        if !same && let Err(error) = self.kernel.change(&before.vips, wanted, sources).await {
            tracing::error!("{error}");
        }
        let took = clock::now().since(began);
        if took > before.timing.heartbeat {
            tracing::warn!(
                "applying the new configuration took {} ms in the kernel, which is longer than a heartbeat; if it takes \
                 longer than the lease, this host loses its slices",
                took.as_millis()
            );
        }
    }

    /// Starts the configured health checks and real servers. `continued` is true if this agent resumes the previous
    /// agent's incarnation.
    pub fn follow_services(&mut self, continued: bool) -> Result<()> {
        self.real_servers.follow(&self.context, &self.kernel, &self.path.name, continued)?;
        self.checks.follow(&self.context)
    }

    /// Updates the gossip socket's peer list and persists the state that a later agent will need.
    pub fn keep(&mut self) {
        self.transports.socket.set_peers(self.agent.definitions.peers().into_iter().collect());
        run_files::keep(&self.agent, &self.context);
        self.files.generation.store(self.agent.definitions.kept());
    }

    /// Handles a change in the state of the packet path.
    pub(super) fn follow_path(&mut self, path: PathState) {
        self.path = path;
        self.find_gossip();
        self.handle(Input::Mac(self.path.mac));
        self.handle(Input::Link { up: self.path.up });
    }

    /// Updates the agent with the name of its service interface and whether gossip uses a separate network.
    pub fn find_gossip(&mut self) {
        self.agent.definitions.device.clone_from(&self.path.name);
        let mut here = addresses::of(Some(&self.path.name));
        self.agent.exchange.set_own_network(!here.any(|address| address == self.context.host.gossip.ip()));
    }

    /// Returns an error if a new agent would be unable to resume this incarnation.
    pub(super) fn can_restart(&self) -> Result<()> {
        self.agent.ensure_restartable(clock::now(), setup::load_definition(&self.context.file).ok())?;
        // A new agent would refuse to start while it conflicts with IPVS virtual services created by other software.
        if let Some(Warning { what, .. }) = self.context.warnings.standing("ipvs") {
            return Err(failed!("{what}; fix that first"));
        }
        self.reread_secrets().map(drop)
    }

    /// Removes the VIPs' local routes if the binary has been replaced, because release 0.2.0 is unaware of them and
    /// would never remove them.
    pub(super) async fn prepare_for_another_binary(&self) {
        if std::env::current_exe().is_ok_and(|mine| mine != self.context.program) {
            self.kernel.links.forget_ways_out(&[]).await.unwrap_or_else(|error| tracing::warn!("{error}"));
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
        let stalled = match self.context.log.finish(LAST_WORDS) {
            false if clock::now() < until => return self.requests.restart.pending = Some((until, answer)),
            false => Some("the log destination is blocked"),
            true if !self.files.recorder.finish(LAST_WORDS) => {
                Some("the recording has stopped because its disk is blocked")
            }
            true => None,
        };
        if let Some(why) = stalled {
            return restart::refuse(answer, Failure::failed(why));
        }
        let checkpoint = self.agent.checkpoint();
        if checkpoint.is_some() && !self.files.checkpoint.keep(checkpoint) {
            let why = "cannot write the checkpoint for the new agent to the run directory";
            return restart::refuse(answer, Failure::failed(why));
        }
        let _ = answer.send(Ok("restarting".into()));
        // Give the reply time to be sent before exec closes its socket.
        tokio::time::sleep(Duration::from_millis(5)).await;
        self.context.warnings.events().hand_over(&self.context.run_dir, true);
        self.prepare_for_another_binary().await;
        restart::execute(&self.context.program, &self.context.host.name);
        self.context.warnings.events().hand_over(&self.context.run_dir, false);
        // The exec failed. Restore the earlier checkpoint so that a later agent does not resume from this soon-to-be
        // stale state.
        self.files.checkpoint.keep(self.agent.saved_checkpoint());
    }
}
