//! Simulates machines outside the cluster: a foreign cluster on the same segment, and a machine
//! that already has the VIP.

use std::rc::Rc;

use onemac_core::node::{Action, Input, Node, StartParams};
use onemac_core::report::HostState;
use onemac_core::time::Time;
use onemac_decisions::agent::{Agent, Output};
use onemac_decisions::configs::{Configs, SavedState};
use onemac_decisions::frames::Frames;

use super::{Event, VIPS, World};
use crate::config::RunKind;
use crate::files::{self, SECRET};
use crate::network::{Content, Datagram};

const FOREIGN_SECRET: [u8; 32] = [8; 32];
const FOREIGN_MAC: [u8; 6] = [8; 6];

impl World {
    /// Starts a foreign cluster's agent. Its incarnation is later than any of ours, so a host that
    /// trusted its reports would yield to it.
    pub(super) fn start_foreign_cluster(&mut self, named: usize, has_secret: bool) {
        let file = files::foreign_cluster_file(&self.config, named);
        let secret = if has_secret { SECRET } else { FOREIGN_SECRET };
        let frames = Frames::new(&file.config.cluster, &[secret], FOREIGN_MAC);
        let me = file.config.hosts[0].clone();
        let configs = Configs::new(file, SECRET, me, String::new(), SavedState::default());

        let now = Time(self.now);
        let params = StartParams {
            incarnation: 1 << 40,
            ..configs.start_params()
        };
        let agent = Agent::new(now, Node::start(params, now), configs, frames, [8; 8]);
        self.foreign_agent = Some((agent, named));
    }

    /// Lets the foreign agent send any messages that are due, and notifies joining hosts of whether
    /// another machine responds for the VIP.
    pub(super) fn step_foreign_machines(&mut self) {
        for host in 0..self.hosts.len() {
            self.check_vip_in_use(host);
        }

        let Some((agent, from)) = &mut self.foreign_agent else {
            return;
        };
        let from = *from;
        for content in tick_foreign_agent(agent, Time(self.now)) {
            self.flood_foreign_frame(&Datagram { from, content });
        }
    }

    fn flood_foreign_frame(&mut self, frame: &Datagram) {
        for to in 0..self.hosts.len() {
            let impairment = self.hosts[to].port.inbound;
            if let Some(at) = impairment.delivery_time(&mut self.rng, self.now, &frame.content) {
                let datagram = frame.clone();
                self.schedule(at, Event::Arrive { to, datagram });
            }
        }
    }

    /// Notifies a joining host of whether a foreign owner responds for the VIP.
    pub(super) fn check_vip_in_use(&mut self, host: usize) {
        let is_joining = self.hosts[host].state() == Some(HostState::Joining);
        let gets_reply = is_joining
            && (self.foreign_owners > 0
                || self.peer_answers_arp(host)
                || self.hears_unsolicited_reply(host));

        let machine = &mut self.hosts[host];
        let now = machine.clock.read(self.now);
        if !machine.is_running(self.now) {
            machine.vip_holder.resume(now);
            return;
        }

        if gets_reply {
            machine.vip_holder.record_reply(now, VIPS[0], FOREIGN_MAC);
        }
        if let Some(input) = machine.vip_holder.poll(now, is_joining) {
            self.feed(host, input);
        }
    }

    /// Returns whether a peer's kernel accepts the slice of a host's ARP request. This only matters
    /// if the hosts' files may differ, so that they may not hear each other.
    fn peer_answers_arp(&self, host: usize) -> bool {
        let config = &self.config;
        let files_may_differ =
            config.kind == RunKind::Admin || self.hosts.iter().any(|it| it.uses_old_secret);

        let default_slices = config.slices_of(config.services.len() - 1);
        let slice = default_slices.start + host as u32 % config.slices;
        let mut peers = self.other_hosts(host);
        files_may_differ && peers.any(|(peer, _)| self.accepted_slices(peer).contains(slice))
    }

    /// Returns whether a serving host's unsolicited ARP reply reaches a host, which keeps that host
    /// from starting to serve.
    fn hears_unsolicited_reply(&mut self, to: usize) -> bool {
        let receiver = &self.hosts[to];
        if !self.config.has_unsolicited_arp() || !receiver.receives_segment_frames() {
            return false;
        }

        self.hosts.iter().enumerate().any(|(from, sender)| {
            let advertises = sender
                .node
                .as_ref()
                .is_some_and(|it| it.may_advertise_vips());
            let is_sent = advertises && sender.is_running(self.now) && sender.can_send_frames();

            let ports = [&sender.port.outbound, &receiver.port.inbound];
            let mut path = self.network.impairments(from, to).iter().chain(ports);
            is_sent && path.all(|impairment| !self.rng.chance(impairment.loss))
        })
    }
}

/// Runs a foreign agent, whose kernel confirms everything at once, and returns its frames.
fn tick_foreign_agent(agent: &mut Agent, now: Time) -> Vec<Content> {
    agent.handle(now, Input::Tick);

    let mut frames = Vec::new();
    while let Some(output) = agent.poll(now) {
        match output {
            Output::Report(_, outgoing) => {
                let signed = outgoing
                    .messages
                    .iter()
                    .flat_map(|it| agent.frames.sign(it));
                frames.extend(signed.map(|frame| Content::Frame(Rc::from(frame))));
            }
            Output::Action(Action::Apply(change)) => {
                let change = change.id;
                agent.handle(now, Input::Committed { change, ok: true });
            }
            Output::Action(Action::Renew { lease_until }) => {
                agent.handle(now, Input::Renewed { until: lease_until })
            }
            _ => {}
        }
    }
    frames
}
