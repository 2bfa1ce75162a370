//! Executes the agent's outputs at the end of each loop iteration.

use onemac_core::node::{Action, Change, Event, Input};
use onemac_core::report::HostState;
use onemac_core::time::Time;
use onemac_decisions::agent::Output;
use onemac_decisions::exchange::Outgoing;
use onemac_decisions::relay::{RelayAction, Routes};
use onemac_decisions::waking::hosts::Hosts;

use super::Driver;
use super::activation::Ordered;
use crate::daemon::connections::conntrack_scan::LiveConnections;
use crate::daemon::context::Context;
use crate::daemon::network::probes::report;
use crate::daemon::network::{relay, slice_states};
use crate::daemon::process::run_files;
use crate::daemon::reporting::stop_wait::StopWait;
use crate::gossip::peer_message::PeerMessage;
use crate::observe::conditions::ClientFault;
use crate::util::clock;

impl Driver {
    /// Runs the work that follows every loop iteration.
    pub(super) async fn finish_iteration(&mut self) {
        self.run_briefing();
        self.process_outputs();

        self.watch_misdirected_packets();
        self.connections.scanner.schedule_if_needed(&self.agent);
        self.close_expired_connections().await;
        self.run_waking();
        self.run_comparison();
        self.store_changes();
        self.run_housekeeping();
        self.transports.publish_if_stable(clock::now()).await;

        // The next agent would not know that a new service is waiting for its checks.
        let is_settled =
            self.agent.is_settled() && self.agent.unchecked_services().next().is_none();
        let restart = &mut self.requests.restart;
        if !self.activation.is_installing() && restart.is_due(clock::now(), is_settled) {
            self.cut_before_restart();
            self.restart().await;
        }
    }

    fn watch_misdirected_packets(&mut self) {
        if !self.activation.is_installing() {
            let netfilter = &self.kernel.netfilter;
            self.misdirected
                .tick(&self.context.config, &self.agent, &self.path, netfilter);
        }
    }

    fn run_waking(&mut self) {
        let now = clock::now();
        if !self.waking.is_due(now) {
            return;
        }

        let Context { config, host, .. } = &self.context;
        let delivery = self.agent.delivery().assessment();
        let hosts = Hosts::new(config, &host.name, &self.agent, delivery);
        self.waking.step(
            now,
            &self.context,
            &hosts,
            &self.kernel,
            &self.transports,
            self.path.index,
        );
    }

    fn run_comparison(&mut self) {
        // The kernel's list of ports belongs to the other configuration.
        if self.activation.is_installing() {
            return;
        }

        self.comparer.tick(
            clock::now(),
            &self.context,
            &self.agent,
            &self.kernel.netfilter,
            &self.transports,
        );
    }

    /// Tells a joining agent of a lost route or address before its next input, which may complete the
    /// join. That can take less than a tick of the delivery probes.
    pub(super) fn report_new_fault_if_joining(&mut self) {
        if self.agent.state() == HostState::Joining && self.probes.has_new_fault(&self.kernel) {
            let now = self.now();
            self.agent.hasten_delivery_check(now);
            self.process_outputs();
        }
    }

    /// Polls the agent until it has nothing more to do, and executes its outputs.
    pub(super) fn process_outputs(&mut self) {
        let now = self.now();
        self.probes
            .feed(now, &self.context.config, &mut self.agent, &self.path);
        self.relay.pass_on_packet_count(now, &mut self.agent);

        if !self.activation.is_installing() {
            self.roles.poll_hooks(&self.context, &mut self.agent);
        }

        // The report that tells of a hook's end must also tell of its failure.
        let faults = self.context.warnings.client_affecting();
        self.agent
            .set_faults(faults.iter().map(ClientFault::encode).collect());

        while let Some(output) = self.poll_agent() {
            self.execute(output);
        }

        let now = clock::now();
        self.probes.update_client_socket(
            self.agent.wants_client_frames(now),
            &self.context.config,
            &self.path,
        );
        relay::update_warnings(now, &self.context, &self.agent);

        self.files.record(&mut self.agent, &self.context);

        self.roles.set_address_refresh(self.agent.address_refresh());
        self.roles.log_new_waits(&self.agent);
        self.roles.save_roles();
    }

    fn execute(&mut self, output: Output) {
        match output {
            Output::ResolutionProbes(frames) => {
                self.probes
                    .send_resolution_probes(frames, &self.context, &self.agent, &self.path);
            }
            Output::DeliveryProbes(round) => {
                self.probes
                    .allow_new_senders(clock::now(), &self.agent, &self.kernel);
                self.probes.send_round(round, &self.context, &self.path);
                report::warn_about_loss(&self.agent, &self.context.warnings);
            }
            Output::RouterProbe(probe) => {
                self.probes
                    .send_router_probe(probe, &self.context.config, &self.path);
            }
            Output::Relay(action) => self.act_for_relay(action),
            Output::RoutesForChange(routes) => self.set_routes(routes),
            Output::EarlyTakeover(takeovers) => {
                self.run_in_order(Ordered::EarlyTakeover(takeovers));
            }
            Output::Cut(cut) => self.run_in_order(Ordered::Cut(cut)),
            Output::Report(_, outgoing) => self.send_report(outgoing),
            Output::Unicast(unicast) => self.transports.send_unicast(&unicast),
            Output::TooLarge => {
                tracing::error!(
                    "this host's heartbeat is too large to send, so its lease will expire"
                );
            }
            Output::Command(host, id, command) => {
                self.send_sealed(&host, &PeerMessage::Command { id, command });
            }
            Output::Reply(requester, result) => {
                self.run_in_order(Ordered::Reply(requester, result));
            }
            Output::Edit(requester, edit) => self.edit(requester, &edit),
            Output::ConfigApplied(sources) => self.activate(sources),
            Output::SavedStateChanged => self.persist_state(),
            Output::Ignored(host) => tracing::warn!(
                "ignoring heartbeats from {host}, which has this cluster's secret but is not \
                 in the configuration; add it to the config file and run `onemac apply`, or \
                 stop its agent"
            ),
            Output::RevokeLease => self.kernel.netfilter.set_lease(None),
            Output::Role(transition) => {
                self.roles.report_transition(&self.context, &transition);
            }
            Output::Hooks(transition) => {
                // The last host's `stopped` hooks come this way.
                if self.agent.exit_checkpoint().is_some() {
                    self.release_addresses_for_stop();
                }
                self.roles.queue_hooks(&self.context, transition);
            }
            Output::Action(action) => self.act(action),
        }
    }

    fn act_for_relay(&mut self, action: RelayAction) {
        let netfilter = &self.kernel.netfilter;
        match action {
            RelayAction::SetRoutes(routes) => {
                self.relay.log_receivers(self.agent.relay().receivers());
                self.set_routes(routes);
            }
            RelayAction::Answer(own) => self.relay.answer(own, &self.context, &self.path),
            RelayAction::Announce(vip) => self.relay.announce(vip),
            RelayAction::CountPackets => self.relay.count_packets(netfilter),
            RelayAction::SetNetworkRouted(is_routed) => netfilter.set_network_routed(is_routed),
            RelayAction::SetStrandedVips(vips) => self.connections.scanner.set_stranded_vips(vips),
        }
    }

    fn set_routes(&mut self, routes: Routes) {
        self.run_in_order(Ordered::Routes(relay::kernel_routes(routes)));
    }

    fn send_report(&mut self, outgoing: Outgoing) {
        let at = clock::now();
        let was_sent =
            self.transports
                .send_report(at, outgoing, self.agent.frames(), &self.path.name);
        if was_sent {
            self.handle(Input::Sent { at });
        }
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Apply(change) => {
                self.kernel.netfilter.set_lease(change.lease_until);
                self.run_in_order(Ordered::Change(change));
            }
            Action::Renew { lease_until } => {
                self.kernel.netfilter.set_lease(Some(lease_until));
                self.requests.restart.renewed = true;
            }
            Action::RequestConnections {
                host,
                round,
                slices,
            } => {
                self.transports
                    .send(&host, &PeerMessage::ListConnections { round, slices });
            }
            Action::SaveCheckpoint(checkpoint) => {
                self.files
                    .checkpoint
                    .save_and_warn_if_slow(self.context.config.timing.heartbeat, checkpoint);
            }
            Action::EmitEvent(event) => {
                if let Event::AdminChange { host: None, .. } = event {
                    run_files::save_overrides(&self.agent, &self.context);
                }
                self.housekeeping
                    .record_event(clock::now(), &event, &self.context, &self.kernel);
            }
            Action::Publish { .. } | Action::ConfigApplied(_) | Action::Stop => {}
        }
    }

    /// Sends a change of slice states to the kernel.
    pub(super) fn apply(&mut self, change: Change) {
        self.housekeeping
            .counts
            .commit_started(clock::now(), &change);

        let services = slice_states::services(&self.context.config, &change.slices, &|host| {
            self.agent.peer_mac(host)
        });
        let lists = self.connections.lists.for_successors(&change.slices);
        self.kernel.netfilter.change(change.id, services, lists);
    }

    /// Notifies systemd and runs housekeeping when they are due. No separate timer is needed,
    /// because the core's deadlines wake the loop several times per second.
    fn run_housekeeping(&mut self) {
        let now = clock::now();
        self.transports.frame_watch.wake_if_silent(now);
        self.transports.excuse_new_hosts(&self.agent);
        self.housekeeping.report_shares(now, &self.agent);

        let systemd_due = self.housekeeping.systemd.due();
        if systemd_due.is_some_and(|due| now >= due) {
            self.notify_systemd(now);
        }

        let has_ticked = self
            .housekeeping
            .tick(now, &self.context, &self.kernel, &self.agent);
        if has_ticked {
            self.run_once_per_second(now);
        }
    }

    fn notify_systemd(&mut self, now: Time) {
        let line = match self.stop_wait(now) {
            Some(wait) => wait.to_string(),
            None => self.snapshot().status_line(),
        };
        let is_leaving =
            self.agent.state() == HostState::Leaving || self.agent.relay().is_lingering(now);
        self.housekeeping.systemd.notify(now, line, is_leaving);
    }

    fn run_once_per_second(&mut self, now: Time) {
        self.transports
            .update_rejection_counts(now, &mut self.agent);
        self.files.checkpoint.retry_write();

        self.announcements
            .tick(now, &self.context, &self.kernel, &self.agent);
        let changes = self.housekeeping.counts.counters.commits.done;
        self.guest_flows
            .tick(changes, &self.context, &self.kernel, &self.agent);

        let gossip = &self.transports.anti_entropy;
        self.housekeeping
            .traffic
            .tick(now, &self.context, &self.agent, gossip);
        self.checks
            .zones
            .tick(now, &self.context, &self.agent, gossip);

        if self.agent.abandoned_slices().is_empty() {
            let wait = self.stop_wait(now);
            self.housekeeping.wait_log.update(now, wait);
        }

        let detected = self.snapshot().detect(&self.agent.status(now));
        self.context.warnings.update(now, detected);
    }

    fn stop_wait(&self, now: Time) -> Option<StopWait> {
        let is_relaying = self.agent.relay().is_lingering(now);
        let has_systemd = self.housekeeping.systemd.is_present();
        StopWait::current(
            now,
            &self.agent,
            self.open_connections(),
            is_relaying,
            has_systemd,
        )
    }

    /// Returns the connections of clients that have moved to other hosts, as of the last conntrack
    /// scan.
    fn open_connections(&self) -> LiveConnections {
        let mut open = LiveConnections::default();
        for ((service, slice), connections) in self.connections.scanner.live.iter().flatten() {
            let moving = self.agent.moving_slices().get(service);
            if moving.is_some_and(|slices| slices.contains_key(slice)) {
                open.merge(connections);
            }
        }
        open
    }

    /// Returns whether the agent has left the cluster, or must exit before systemd kills it.
    pub(super) fn should_exit(&mut self) -> bool {
        let now = clock::now();
        let state = if self.agent.relay().is_lingering(now) {
            HostState::Leaving
        } else {
            self.agent.state()
        };

        let is_late =
            state == HostState::Leaving && self.housekeeping.systemd.is_stop_timeout_imminent(now);
        if is_late {
            tracing::warn!(
                "exiting now because systemd's stop timeout is about to expire; the remaining \
                 connections will break"
            );
        }

        // The agent would wait for its hooks anyway, but the next host would not hear of their end.
        let exit_by = self.requests.exit_by;
        let is_forced = exit_by.is_some_and(|deadline| now >= deadline)
            && self.agent.step_down_limit().is_none();

        let has_left = state == HostState::Left && !self.activation.is_installing();
        if has_left && !self.agent.abandoned_slices().is_empty() {
            let is_interrupted = self.requests.exit_by.is_some();
            if !is_interrupted {
                self.housekeeping.wait_log.give_up(now);
            }
        }

        is_late || is_forced || has_left
    }
}
