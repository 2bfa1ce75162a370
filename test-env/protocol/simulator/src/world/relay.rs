//! Relay mode: carries out the actions of each agent's relay role.

use std::net::IpAddr;

use onemac_core::report::HostState;
use onemac_decisions::relay::RelayAction;

use super::World;
use crate::kernel::KernelRequest;
use crate::name::name;
use crate::relay::Mutation;

impl World {
    /// Returns whether this is a relay run with the given mutation.
    pub fn is_mutated(&self, mutation: Mutation) -> bool {
        self.config
            .relay
            .is_some_and(|relay| relay.mutation == Some(mutation))
    }

    /// Returns the hosts that would answer an ARP request for a VIP. A paused agent counts, because
    /// it answers from another thread.
    pub fn answering_hosts(&self, vip: IpAddr) -> Vec<usize> {
        let hosts = 0..self.hosts.len();
        hosts.filter(|&host| self.answers_for(host, vip)).collect()
    }

    pub(crate) fn answers_for(&self, host: usize, vip: IpAddr) -> bool {
        if self.config.lacks_vips() {
            return self.serves_addresses(host);
        }

        let machine = &self.hosts[host];
        let vips = if self.is_mutated(Mutation::NoLeaseCheck) {
            &machine.own_vips.vips
        } else {
            machine.own_vips.current(machine.clock.read(self.now))
        };
        machine.node.is_some() && !machine.kernel.is_frozen && vips.contains(&vip)
    }

    /// Lets an agent that has left exit, once it has stopped relaying.
    pub(super) fn exit_if_done(&mut self, host: usize) {
        let machine = &self.hosts[host];
        let Some(agent) = &machine.node else {
            return;
        };

        let has_left = agent.state() == HostState::Left;
        let is_lingering = agent.relay().is_lingering(machine.clock.read(self.now));
        if has_left && (!is_lingering || self.is_mutated(Mutation::NoLingering)) {
            self.stop_agent(host);
        }
    }

    pub(super) fn act_for_relay(&mut self, host: usize, action: RelayAction) {
        match action {
            RelayAction::SetRoutes(routes) => {
                self.log(|| format!("  {} asks its kernel for new routes", name(host)));
                self.queue_kernel_request(host, KernelRequest::Routes(routes));
            }
            RelayAction::Answer(vips) => self.hosts[host].own_vips = vips,
            RelayAction::Announce(_) if self.is_mutated(Mutation::NoAnnouncements) => {}
            RelayAction::Announce(vip) => self.announce(host, vip),
            RelayAction::CountPackets => self.count_packets(host),
            RelayAction::SetStrandedVips(vips) => self.hosts[host].stranded_vips = vips,

            // Every simulated host has been on the same segment as its peers.
            RelayAction::SetNetworkRouted(_) => unreachable!("the network is not routed"),
        }
    }

    fn count_packets(&mut self, host: usize) {
        let machine = &mut self.hosts[host];
        if let Some(agent) = &mut machine.node {
            let packets = Some(machine.kernel.client_frames);
            agent.record_packets_to_relay(machine.clock.read(self.now), packets);
        }
    }
}
