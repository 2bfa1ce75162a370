//! A new definition, a new secret, a new program, while the agent runs.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use onemac_core::node::{Follow, Input, Sources, Staged};
use onemac_core::report::HostState;
use onemac_definition::Definition;

use super::Driver;
use crate::clock;
use crate::daemon::announcements::Announcements;
use crate::daemon::surroundings::Surroundings;
use crate::daemon::{definitions, naming, restart, secrets, sections};
use crate::failure::{Failure, Result};
use crate::messages::Warning;
use crate::secret::Secrets;
use crate::setup;

/// Time limit for finishing the recording, and for the log, before a restart.
const LAST_WORDS: Duration = Duration::from_millis(50);

impl Driver {
    pub(super) fn reread_secrets(&self) -> Result<Secrets> {
        let status = self.agent.status(clock::now());
        secrets::reread(&self.context, &status, &self.transports.socket.peer_secrets())
    }

    /// Fails if another agent could not continue this incarnation, which is bound to its definition.
    pub(super) fn can_restart(&self) -> Result<()> {
        if self.lease_until.is_none_or(|until| until <= clock::now()) {
            return Err(Failure::failed(
                "this host serves nobody at this moment: use `systemctl restart onemac`, which costs no client anything",
            ));
        }
        self.context.ensure_member().map_err(Failure::failed)?;
        if self.agent.state() == HostState::Leaving {
            return Err(Failure::failed(
                "this host is leaving, and its agent ends by itself: run `onemac resume` first if it is to stay",
            ));
        }
        // A program does not start while other programs' virtual services are in its way.
        if let Some(Warning { what, .. }) = self.context.warnings.standing("ipvs") {
            return Err(Failure::failed(format_args!("{what}; put that right first")));
        }
        let secrets = self.reread_secrets()?;
        let file = &self.context.file;
        // The new program itself refuses an unreadable file.
        let differs = setup::load_definition(file)
            .is_ok_and(|read| self.definitions.naming.name(&read, &secrets) != self.agent.definition());
        match differs {
            false => Ok(()),
            true => Err(Failure::usage(format_args!(
                "{} is not the definition in force, and a restart by another one would break connections; first \
                 run `onemac reload` on every host",
                file.display()
            ))),
        }
    }

    /// Reads the definition and the secret again, and logs the outcome.
    pub async fn read_file_again(&mut self) {
        match self.reload(false).await {
            Ok(said) => tracing::info!("{said}"),
            Err(why) => tracing::error!("{why}"),
        }
    }

    /// Reads the definition and the secret again. A bad one of either changes nothing, nor does a definition by which no host
    /// would serve, unless it is `meant`.
    pub(super) async fn reload(&mut self, meant: bool) -> Result<String> {
        let ours = self.agent.definition();
        let runs = |host: &str| self.agent.living(host).is_some_and(|report| report.definition == ours);
        let definition = definitions::reread(&self.context, &self.path.name, runs)?;
        if !meant {
            // A host that leaves because it was taken out stays if the definition has it again.
            let was_taken_out =
                |host: &str| self.context.definition.host(host).is_none() && self.agent.hears(host);
            let runs = |host: &str| self.agent.runs(host) || was_taken_out(host);
            definitions::ensure_served(&self.context, &definition, runs)?;
            definitions::ensure_majority(&self.context, &definition, |host| self.agent.runs(host))?;
        }
        let secrets = self.reread_secrets()?;
        let concerns_all = naming::common(&definition) != naming::common(&self.context.definition);
        if definition != self.context.definition
            && !concerns_all
            && self.definitions.naming.leave_out_own_keys()
        {
            return Ok(self.change_own_keys(definition, secrets));
        }
        let cluster = setup::named_cluster(&definition, self.definitions.naming.name(&definition, &secrets));
        let follow = setup::follow(&definition);
        let sources = setup::sources(&self.context.definition, &definition);
        let me = &self.context.host.name;
        let leaves = match definition.host(me) {
            None => format!("; {me} is not in it and will leave"),
            Some(_) => String::new(),
        };
        let same = cluster.definition == self.agent.definition();
        let breaks = breaks(&setup::follow(&self.context.definition), &follow, &sources);
        let accepted = self.accept(secrets);
        self.definitions.staged = (!same).then(|| Box::new(definition));
        self.feed(Input::Stage(Box::new(Staged { cluster, follow, sources }))).await;
        let said = match self.agent.staged() {
            _ if same => "the definition has not changed".into(),
            None => "the new definition is in force".into(),
            Some((_, waits)) if waits.is_empty() => {
                "the new definition has been read; it comes into force when this host has heard who lives"
                    .into()
            }
            Some((_, waits)) => format!(
                "the new definition has been read; it comes into force when every living host has read it. Run \
                 `onemac reload` on {}",
                waits.into_iter().collect::<Vec<_>>().join(", ")
            ),
        };
        Ok(said + &accepted + &leaves + &breaks)
    }

    /// Accepts these secrets from now on; returns the words for it, none if they are the present ones.
    fn accept(&mut self, secrets: Secrets) -> String {
        if secrets == self.context.secrets {
            return String::new();
        }
        self.transports.set_secrets(&secrets);
        let accepted = format!("; {}", secrets::accepted(&secrets));
        self.context.secrets = secrets;
        accepted
    }

    /// Brings a definition into force that differs in keys of this host alone.
    fn change_own_keys(&mut self, definition: Definition, secrets: Secrets) -> String {
        let accepted = self.accept(secrets);
        let before = std::mem::take(&mut self.agent.keys);
        self.agent.keys = sections::digests(&definition, &self.context.secrets);
        let keys = sections::differing(&before, &self.agent.keys).join(", ");
        self.context.definition = definition;
        self.definitions.staged = None;
        definitions::keep_in_force(&self.context.run_dir, &self.context.definition);
        self.start_observers(self.events().last());
        format!(
            "the new definition is in force; only {keys} has changed, which concerns this host alone{accepted}"
        )
    }

    /// Gives the definition the name that the other hosts give it, where they differ in keys of one host alone.
    pub(super) fn settle_name(&mut self) {
        let Self { definitions, context, agent: node, .. } = self;
        if !definitions.naming.follow(clock::now(), node, &context.definition, &node.keys, &context.secrets) {
            return;
        }
        let wanted = definitions.staged.as_deref().unwrap_or(&context.definition);
        let name = definitions.naming.name(wanted, &context.secrets);
        if name == node.staged().map_or(node.definition(), |(id, _)| id) {
            return;
        }
        let cluster = setup::named_cluster(wanted, name);
        let (follow, sources) = (setup::follow(wanted), setup::sources(&context.definition, wanted));
        let staged = Box::new(wanted.clone());
        definitions.staged = (name != node.definition()).then_some(staged);
        self.handle(Input::Stage(Box::new(Staged { cluster, follow, sources })));
    }

    /// Brings the staged definition into force: in the kernel, and for the hosts that exchange datagrams with this one.
    pub(super) async fn change_definition(&mut self, sources: &Sources) {
        let Some(definition) = self.definitions.staged.take() else { return };
        let definition = *definition;
        let me = self.context.host.name.clone();
        let peers = definitions::peers(&definition, &me);
        let peers = self.definitions.change(self.transports.socket.peers(), peers);
        self.set_peers(peers, definition.timing.heartbeat);
        let before = &self.context.definition;
        let host = definition.host(&me).unwrap_or(&self.context.host);
        let wanted = setup::wanted(&definition, host, &self.context.secrets);
        let same = (&wanted.vips, &wanted.services, &wanted.device)
            == (&before.vips, &setup::kernel_services(before), &self.context.host.interface)
            && setup::forwarded(&definition) == setup::forwarded(before)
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
                "the kernel took {} ms for the new definition, more than a heartbeat; a change that takes a lease costs \
                 this host its slices",
                took.as_millis()
            );
        }
        if let Some(host) = definition.host(&me) {
            self.context.host = host.clone();
        }
        self.find_gossip();
        self.agent.keys = sections::digests(&definition, &self.context.secrets);
        self.context.definition = definition;
        self.context.name = self.agent.definition();
        definitions::keep_in_force(&self.context.run_dir, &self.context.definition);
        self.decisions.keep(&self.agent, &self.context);
        if let Err(error) = self.check_health(None) {
            tracing::error!("{error}");
        }
        self.checkpoint.change_definition(self.agent.definition());
        self.start_observers(self.events().last());
        // Addresses and ports may have changed.
        self.surroundings = Surroundings::new(clock::now());
        self.announcements = Announcements::default();
    }

    /// Replaces the hosts that exchange datagrams with this one.
    fn set_peers(&mut self, peers: HashMap<SocketAddr, String>, heartbeat: Duration) {
        self.agent.exchange.set_hosts(peers.values().cloned(), heartbeat);
        self.transports.socket.set_peers(peers);
    }

    /// Stops exchanging datagrams with hosts that have left the definition and the cluster.
    pub(super) fn forget_leavers(&mut self) {
        // An agent that has just started has received no messages yet.
        let listening = setup::timing(&self.context.definition).expiry() * 2;
        if clock::now().since(self.started) < listening {
            return;
        }
        let peers = self.definitions.forget(|| self.transports.socket.peers(), |host| self.agent.hears(host));
        if let Some(peers) = peers {
            self.set_peers(peers, self.context.definition.timing.heartbeat);
        }
    }

    /// Executes the program again, with the same incarnation. Returns only if that fails.
    pub(super) async fn restart(&mut self) {
        let Some((until, answer)) = self.restart.pending.take() else { return };
        // A leave, or another definition, may have come since the request.
        if let Err(why) = self.can_restart() {
            return restart::refuse(answer, why);
        }
        self.kernel.netfilter.finish().await;
        // Executing a program waits for every thread, and one that writes to a dead disk does not end.
        let stalled = match self.context.log.finish(LAST_WORDS) {
            false if clock::now() < until => return self.restart.pending = Some((until, answer)),
            false => Some("the reader of the log has stalled"),
            true if !self.recorder.finish(LAST_WORDS) => {
                Some("the disk of the recording has stalled, and the recording has ended")
            }
            true => None,
        };
        if let Some(why) = stalled {
            return restart::refuse(answer, Failure::failed(why));
        }
        let checkpoint = self.agent.checkpoint();
        if checkpoint.is_some() && !self.checkpoint.keep(checkpoint) {
            let why = "the checkpoint for the new program cannot be written to the run directory";
            return restart::refuse(answer, Failure::failed(why));
        }
        let _ = answer.send(Ok("restarting".into()));
        // The answer has to leave before its socket is gone.
        tokio::time::sleep(Duration::from_millis(5)).await;
        self.events().hand_over(&self.context.run_dir, true);
        // An earlier release does not know of these routes, and its checks would ask other hosts.
        if std::env::current_exe().is_ok_and(|mine| mine != self.context.program) {
            self.kernel.forget_ways_out().await;
        }
        restart::execute(&self.context.program, &self.context.host.name);
        self.events().hand_over(&self.context.run_dir, false);
        // An agent that starts later must not use the state of this moment.
        self.checkpoint.keep(self.agent.saved_checkpoint());
    }
}

/// Describes the connections that a change breaks: an unlisted `default` follows none of those that it takes over.
fn breaks(before: &Follow, after: &Follow, sources: &Sources) -> String {
    let Some(from) =
        sources.get(setup::DEFAULT_SERVICE).filter(|_| !after.services.contains(setup::DEFAULT_SERVICE))
    else {
        return String::new();
    };
    let lost: Vec<&str> = from.intersection(&before.services).map(String::as_str).collect();
    match lost.is_empty() {
        true => String::new(),
        false => format!(
            "; open connections to ports that {} loses break, unless you write `- {{ name: default }}` under `services` before",
            lost.join(", ")
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_falls_to_an_unwritten_default_is_told_what_it_costs() {
        let follow = |services: &[&str]| Follow {
            services: services.iter().map(|s| (*s).to_owned()).collect(),
            ..Follow::default()
        };
        let sources = Sources::from([("default".into(), ["web".into(), "dns".into()].into())]);
        let said = breaks(&follow(&["web"]), &follow(&["mail"]), &sources);
        assert!(said.contains("that web loses"), "{said}");
        assert_eq!(breaks(&follow(&["web"]), &follow(&["default"]), &sources), "");
        assert_eq!(breaks(&follow(&["web"]), &follow(&["mail"]), &Sources::new()), "");
    }
}
