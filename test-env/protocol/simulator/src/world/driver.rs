//! Stands in for the daemon's event loop: passes inputs to an agent, carries out its decisions and
//! sets its timer.

use onemac_core::node::{Action, Change, Event as Decision, Input, Sources};
use onemac_core::slice_states::ServiceSlices;
use onemac_core::slices::SliceSet;
use onemac_core::time::Time;
use onemac_decisions::agent::{Agent, Cut, Output, Requester};
use onemac_decisions::core_config::connection_tracking;
use onemac_decisions::refusal::CommandResult;
use onemac_decisions::relay::RelayAction;

use super::{Event, World};
use crate::clock::MS;
use crate::kernel::{KernelRequest, Reconfiguration};
use crate::name::name;
use crate::network::{ConnectionRequest, Content};
use crate::relay::Mutation;

impl World {
    /// Passes an input to an agent and carries out its decisions.
    pub fn feed(&mut self, host: usize, input: Input) {
        self.step(host, |agent, now| agent.handle(now, input));
    }

    /// Calls `call` with an agent and its local time, then carries out the agent's decisions.
    pub fn step<T>(&mut self, host: usize, call: impl FnOnce(&mut Agent, Time) -> T) {
        let machine = &mut self.hosts[host];
        if let Some(agent) = &mut machine.node {
            call(agent, machine.clock.read(self.now));
            self.follow_up(host);
        }
    }

    /// Fires an agent's timer, unless it has been set again since.
    pub(super) fn wake(&mut self, host: usize, agent: u64) {
        let machine = &mut self.hosts[host];
        if !machine.has_agent(agent) || machine.wake_at != Some(self.now) {
            return;
        }
        machine.wake_at = None;
        if machine.is_paused(self.now) {
            return;
        }

        // Read pending messages first, because the heartbeat acknowledges them.
        if self.config.reads_together {
            self.read(host);
        }

        self.step(host, Agent::handle_timeout);
    }

    /// Polls an agent until it has nothing more to do, and carries out its decisions.
    pub(super) fn follow_up(&mut self, host: usize) {
        while let Some(output) = self.poll(host) {
            self.carry_out(host, output);
        }

        self.drop_abandoned_connections(host);
        self.exit_if_done(host);
        self.set_alarm(host);
    }

    fn set_alarm(&mut self, host: usize) {
        let scheduling_delay = self.rng.below(self.max_timer_delay_us) * 1000;
        let machine = &mut self.hosts[host];
        let Some(agent) = &machine.node else { return };

        let deadline = agent.next_deadline();
        let at = machine.clock.to_real_time(deadline).max(self.now + 1) + scheduling_delay;
        if machine.wake_at.is_none_or(|scheduled| at < scheduled) {
            machine.wake_at = Some(at);
            let agent = machine.agent;
            self.schedule(at, Event::Wake { host, agent });
        }
    }

    fn carry_out(&mut self, host: usize, output: Output) {
        match output {
            Output::Action(action) => self.act(host, action),
            Output::Cut(cut) => self.request_cut(host, cut),
            Output::EarlyTakeover(takeovers) => self.request_early_takeovers(host, takeovers),
            Output::Relay(action) => self.act_for_relay(host, action),
            Output::RoutesForChange(_) if self.is_mutated(Mutation::LateRoutes) => {}
            Output::RoutesForChange(routes) => {
                self.act_for_relay(host, RelayAction::SetRoutes(routes))
            }

            Output::ResolutionProbes(frames) => self.send_resolution_probes(host, frames),
            Output::DeliveryProbes(round) => {
                for packet in &round.packets {
                    self.send_probe_packet(host, packet);
                }
            }
            Output::RouterProbe(probe) => self.send_router_probe(host, probe),

            Output::Report(report, outgoing) => {
                if self.publish(host, &report, outgoing) {
                    self.confirm_report(host);
                }
            }
            Output::Unicast(unicast) => self.unicast(host, unicast),

            Output::Command(to, id, command) => {
                self.send_to(host, &to, Content::Command(id, command))
            }
            Output::Reply(requester, result) => self.reply(host, requester, result),
            Output::RevokeLease => self.revoke_lease(host),
            Output::Role(transition) => self.record_role(host, transition),
            Output::Hooks(transition) => self.queue_hooks(host, transition),

            Output::Edit(requester, edit) => self.edit(host, requester, &edit),
            Output::ConfigApplied(Some(sources)) => self.install_config(host, sources),
            Output::ConfigApplied(None) | Output::SavedStateChanged => {
                self.update_unknown_peers(host)
            }
            Output::TooLarge | Output::Ignored(_) => {}
        }
    }

    fn confirm_report(&mut self, host: usize) {
        let machine = &mut self.hosts[host];
        let at = machine.clock.read(self.now);
        machine.last_sent = at;
        if let Some(agent) = &mut machine.node {
            agent.handle(at, Input::Sent { at });
        }
    }

    fn act(&mut self, host: usize, action: Action) {
        match action {
            Action::Publish { .. } | Action::ConfigApplied(_) => {}
            Action::Apply(change) => self.request_change(host, change),
            Action::Renew { lease_until } => self.request_renewal(host, lease_until),
            Action::SaveCheckpoint(checkpoint) => self.save_checkpoint(host, checkpoint),
            Action::RequestConnections {
                host: peer,
                round,
                slices,
            } => self.request_list(host, &peer, ConnectionRequest { round, slices }),
            Action::EmitEvent(decision) => self.record_decision(host, &decision),

            // In relay mode, the agent may keep running after it has left.
            Action::Stop if self.config.relay.is_some() => self.observer.on_agent_exit(host),
            Action::Stop => self.stop_agent(host),
        }
    }

    fn reply(&mut self, host: usize, requester: Requester, result: CommandResult) {
        self.hosts[host].store_persistent_drain();

        match requester {
            Requester::Host(to, id) => {
                let reply = Content::Reply(id, result.map_err(|error| error.to_string()));
                self.send_to(host, &to, reply);
            }
            Requester::Operator(_) => self.log(|| format!("{} answers {result:?}", name(host))),
        }
    }

    fn install_config(&mut self, host: usize, sources: Sources) {
        self.hosts[host].store_persistent_drain();
        self.update_unknown_peers(host);
        self.forget_former_choices(host);

        if let Some(agent) = &self.hosts[host].node {
            let tracked = connection_tracking(agent.configs().active()).services;
            let request = KernelRequest::Configure(Reconfiguration { sources, tracked });
            self.queue_kernel_request(host, request);
        }
    }

    fn request_change(&mut self, host: usize, mut change: Change) {
        self.log(|| {
            let services = change.slices.iter();
            let states: String = services
                .map(|(service, held)| describe_slices(service, held))
                .collect();
            format!("{} asks its kernel for {states}", name(host))
        });

        let elsewhere = self.remote_connections(host, &mut change.slices);
        self.queue_kernel_request(host, KernelRequest::Apply(change, elsewhere, self.now));
    }

    pub(super) fn request_cut(&mut self, host: usize, cut: Cut) {
        self.log(|| format!("{} asks its kernel for the cut {cut:?}", name(host)));
        self.queue_kernel_request(host, KernelRequest::Cut(cut));
    }

    fn request_renewal(&mut self, host: usize, lease_until: Time) {
        // If the config has no other host that could take over, every step counts as a heartbeat.
        let machine = &mut self.hosts[host];
        if let Some(agent) = &machine.node
            && agent.configs().active().hosts.len() == 1
        {
            machine.last_sent = machine.clock.read(self.now);
        }

        let until_ms = machine.clock.to_real_time(lease_until) as f64 / MS as f64;
        self.log(|| {
            format!(
                "  {} asks its kernel for a lease until {until_ms:.3} ms",
                name(host)
            )
        });
        self.queue_kernel_request(host, KernelRequest::Renew(lease_until));
    }

    fn revoke_lease(&mut self, host: usize) {
        self.log(|| format!("  {} asks its kernel to end the lease", name(host)));
        self.queue_kernel_request(host, KernelRequest::Revoke);
    }

    fn record_decision(&mut self, host: usize, decision: &Decision) {
        self.counts.lost_leases += u64::from(decision.is_lost_lease());
        self.counts.moves += u64::from(matches!(decision, Decision::SlicesMoved { .. }));

        // A resumed agent goes by the view in its checkpoint.
        if matches!(decision, Decision::Agreed { .. } | Decision::Resumed { .. }) {
            self.record_choices(host);
        }

        self.record_host_failures(host, decision);
        self.observer.on_decision(host, decision, self.now);
        self.log(|| format!("{} {decision:?}", name(host)));
    }
}

/// Describes the slice states that are requested from a kernel.
fn describe_slices(service: &str, held: &ServiceSlices) -> String {
    let list = |slices: &SliceSet| format!("{:?}", slices.iter().collect::<Vec<_>>());
    let mut text = format!("{service}: {}", list(&held.accepted));

    for (state, slices) in [
        ("shared", &held.shared),
        ("successor", &held.successor),
        ("taking", &held.taking),
        ("incoming", &held.incoming),
        ("moving", &held.moving),
    ] {
        if !slices.is_empty() {
            text += &format!(" {state} {}", list(slices));
        }
    }

    for (to, slices) in &held.relaying {
        text += &format!(" to {to} {}", list(slices));
    }
    text + "; "
}
