//! A new definition, a new secret, a new program, while the agent runs.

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

/// Time limit for finishing the recording, and for the log, before a restart.
const LAST_WORDS: Duration = Duration::from_millis(50);

impl Driver {
    fn reread_secrets(&self) -> Result<Secrets> {
        let status = self.agent.status(clock::now());
        secrets::reread(&self.context, &status, &self.transports.socket.peer_secrets())
    }

    /// Reads the definition and the secret again, and logs the outcome.
    pub fn read_file_again(&mut self) {
        match self.reload(false) {
            Ok(said) => tracing::info!("{said}"),
            Err(why) => tracing::error!("{why}"),
        }
    }

    /// Reads the definition and the secret again. A bad one of either changes nothing, nor does a definition by which no host
    /// would serve, unless it is `meant`.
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

    /// Changes the definition's file and reads it. A new text that cannot be read is taken back.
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

    /// Checks the former config before another host rolls `text` back: it may have a command that was removed on purpose.
    fn admit_former(&self, text: &str) -> std::result::Result<(), String> {
        let Some(former) = applied::former(&self.context.file, text)? else { return Ok(()) };
        let former = String::from_utf8_lossy(&former);
        let former = onemac_config::parse("the former config", &former).map_err(|it| it.to_string())?;
        self.agent.definitions.admit_from_peer(&former)
    }

    /// Follows a new definition in force.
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

    /// Changes the kernel from the definition before, with its device.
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
        // Unchanged rules are not replaced. The loop waits: this host's reports name the new definition from now on, and this
        // kernel must follow it by then.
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

    /// Starts the checks and the real servers of the definition. `continued` if the last agent's incarnation goes on.
    pub fn follow_services(&mut self, continued: bool) -> Result<()> {
        self.real_servers.follow(&self.context, &self.kernel, &self.path.name, continued)?;
        self.checks.follow(&self.context)
    }

    /// Gives the socket the agent's peers, and stores what a later agent needs.
    pub fn keep(&mut self) {
        self.transports.socket.set_peers(self.agent.definitions.peers().into_iter().collect());
        run_files::keep(&self.agent, &self.context);
        self.files.generation.store(self.agent.definitions.kept());
    }

    /// Follows a change of the packet path.
    pub(super) fn follow_path(&mut self, path: PathState) {
        self.path = path;
        self.find_gossip();
        self.handle(Input::Mac(self.path.mac));
        self.handle(Input::Link { up: self.path.up });
    }

    /// Tells the agent the name of its service device, and whether gossip has a network of its own.
    pub fn find_gossip(&mut self) {
        self.agent.definitions.device.clone_from(&self.path.name);
        let mut here = addresses::of(Some(&self.path.name));
        self.agent.exchange.set_own_network(!here.any(|address| address == self.context.host.gossip.ip()));
    }

    /// Fails if another agent could not continue this incarnation.
    pub(super) fn can_restart(&self) -> Result<()> {
        self.agent.ensure_restartable(clock::now(), setup::load_definition(&self.context.file).ok())?;
        // A program does not start while other programs' virtual services are in its way.
        if let Some(Warning { what, .. }) = self.context.warnings.standing("ipvs") {
            return Err(failed!("{what}; fix that first"));
        }
        self.reread_secrets().map(drop)
    }

    /// Removes the VIPs' local routes if the binary has been replaced: 0.2.0 does not know them and would never remove them.
    pub(super) async fn prepare_for_another_binary(&self) {
        if std::env::current_exe().is_ok_and(|mine| mine != self.context.program) {
            self.kernel.links.forget_ways_out(&[]).await.unwrap_or_else(|error| tracing::warn!("{error}"));
        }
    }

    /// Executes the program again, with the same incarnation. Returns only if that fails.
    pub(super) async fn restart(&mut self) {
        let Some((until, answer)) = self.requests.restart.pending.take() else { return };
        // A leave, or another definition, may have come since the request.
        if let Err(why) = self.can_restart() {
            return restart::refuse(answer, why);
        }
        self.kernel.netfilter.finish().await;
        // Executing a program waits for every thread, and one that writes to a dead disk does not end.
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
        // The answer has to leave before its socket is gone.
        tokio::time::sleep(Duration::from_millis(5)).await;
        self.context.warnings.events().hand_over(&self.context.run_dir, true);
        self.prepare_for_another_binary().await;
        restart::execute(&self.context.program, &self.context.host.name);
        self.context.warnings.events().hand_over(&self.context.run_dir, false);
        // An agent that starts later must not use the state of this moment.
        self.files.checkpoint.keep(self.agent.saved_checkpoint());
    }
}
