//! Executes the agent's outputs at the end of each loop iteration.

use onemac_core::node::{Action, Change, Event, Input};
use onemac_core::report::HostState;
use onemac_decisions::agent::Output;

use super::Driver;
use crate::daemon::{run_files, slice_states};
use crate::gossip::peer_message::PeerMessage;
use crate::util::clock;

impl Driver {
    /// Runs the work that follows every loop iteration.
    pub(super) async fn follow_up(&mut self) {
        let Self { probes, context, agent, path, kernel, .. } = self;
        let seen = probes.turn(clock::now(), context, agent, path, kernel);
        seen.into_iter().for_each(|input| self.handle(input));
        let now = self.now();
        self.probes.check_reachability(now, &self.context, &mut self.agent, &self.path, &self.kernel);
        self.carry_out().await;
        self.connections.scanner.consider(&self.agent);
        self.keep_house();
        self.transports.spread(clock::now()).await;
        if self.requests.restart.is_due(clock::now(), self.agent.is_settled()) {
            self.restart().await;
        }
    }

    pub(super) async fn carry_out(&mut self) {
        while let Some(output) = self.agent.poll(clock::now()) {
            match output {
                Output::Report(_, outgoing) => {
                    let at = clock::now();
                    if self.transports.send_report(at, outgoing, &self.agent.frames, &self.path.name) {
                        self.handle(Input::Sent { at });
                    }
                }
                Output::Unicast(unicast) => self.transports.send_unicast(&unicast),
                Output::TooLarge => {
                    tracing::error!("this host's heartbeat is too large to send, so its lease will expire")
                }
                Output::Command(host, id, command) => {
                    self.send_sealed(&host, &PeerMessage::Command { id, command })
                }
                Output::Answer(asker, said) => self.reply(asker, said),
                Output::Edit(asker, edit) => self.edit(asker, &edit),
                Output::InForce(sources) => self.follow_definition(sources).await,
                Output::Kept => self.keep(),
                Output::Ignored(host) => tracing::warn!(
                    "ignoring heartbeats from {host}, which has this cluster's secret but is not in the configuration; \
                     add it to the config file and run `onemac apply`, or stop its agent"
                ),
                Output::Act(action) => self.act(action),
            }
        }
        self.files.record(&mut self.agent, &self.context);
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Apply(change) => self.apply(change),
            Action::Renew { lease_until } => {
                self.kernel.netfilter.renew(lease_until);
                self.requests.restart.renewed = true;
            }
            Action::AskForConnections { host, round, slices } => {
                self.transports.send(&host, &PeerMessage::ListConnections { round, slices });
            }
            Action::SaveCheckpoint(checkpoint) => {
                self.files.checkpoint.keep_within(self.context.definition.timing.heartbeat, checkpoint);
            }
            Action::Note(event) => {
                if let Event::Commanded { host: None, .. } = event {
                    run_files::keep_decided(&self.agent, &self.context);
                }
                self.house.note(clock::now(), &event);
            }
            Action::Publish { .. } | Action::DefinitionInForce(_) | Action::Stop => {}
        }
    }

    fn apply(&mut self, change: Change) {
        self.house.counts.asked(clock::now(), &change);
        let mac_of = |host: &str| self.agent.mac_of(host);
        let services = slice_states::services(&self.context.definition, &change.slices, &mac_of);
        let elsewhere = self.connections.lists.elsewhere(&change.slices).copied().collect();
        self.kernel.netfilter.change(change.id, services, elsewhere, change.lease_until);
    }

    /// Notifies systemd and runs housekeeping when they are due. No separate timer is needed, because the core's
    /// deadlines wake the loop several times per second.
    fn keep_house(&mut self) {
        let (now, state) = (clock::now(), self.agent.state());
        self.transports.frame_watch.look(now);
        if self.house.systemd.due().is_some_and(|due| now >= due) {
            let line = self.snapshot().line();
            self.house.systemd.speak(now, line, state == HostState::Leaving);
        }
        if self.house.turn(now, &self.context, &self.kernel, state == HostState::Serving) {
            self.transports.count_refused(now, &mut self.agent.frames);
            self.files.checkpoint.settle();
        }
    }

    /// Returns whether the agent has left the cluster, or must exit before systemd kills it.
    pub(super) fn ends(&self) -> bool {
        let state = self.agent.state();
        let is_late = state == HostState::Leaving && self.house.systemd.loses_patience(clock::now());
        if is_late {
            tracing::warn!(
                "exiting now because systemd's stop timeout is about to expire; the remaining connections will break"
            );
        }
        is_late || state == HostState::Left
    }
}
