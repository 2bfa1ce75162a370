//! Relay mode: drives each agent's relay role, and simulates the router's neighbour cache.

use std::net::{IpAddr, Ipv4Addr};

use onemac_core::report::HostState;

use super::{Event, World, WorldChange};
use crate::clock::{MS, SimTime};
use crate::kernel::KernelRequest;
use crate::name::name;
use crate::relay::Mutation;

/// The VIPs of a relay run. There are two, so that different hosts receive them.
pub const VIPS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 53)),
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 54)),
];
/// Age at which the router starts to send ARP requests for an entry. It uses the entry until one is
/// answered.
pub const ENTRY_LIFETIME: SimTime = 20_000 * MS;

/// The router's neighbour cache.
#[derive(Debug, Default)]
pub struct NeighbourCache {
    /// For each VIP, the host that the router sends to, and when it learned that.
    pub entries: [Option<(usize, SimTime)>; 2],
    /// Time until which the router ignores gratuitous ARP.
    pub ignores_until: SimTime,
}

impl World {
    /// Returns whether this is a relay run with the given mutation.
    pub fn is_mutated(&self, mutation: Mutation) -> bool {
        self.config
            .relay
            .is_some_and(|relay| relay.mutation == Some(mutation))
    }

    /// Returns the hosts that would answer an ARP request for a VIP. A paused agent counts, because
    /// it answers from another thread.
    pub fn answering_hosts(&self, vip: usize) -> Vec<usize> {
        let hosts = 0..self.hosts.len();
        hosts.filter(|&host| self.answers_for(host, vip)).collect()
    }

    fn answers_for(&self, host: usize, vip: usize) -> bool {
        let machine = &self.hosts[host];
        let vips = if self.is_mutated(Mutation::NoLeaseCheck) {
            &machine.own_vips.vips
        } else {
            machine.own_vips.current(machine.clock.read(self.now))
        };
        machine.node.is_some() && vips.contains(&VIPS[vip])
    }

    /// Does what the daemon does for relay mode after each step of an agent.
    pub(super) fn tick_relay(&mut self, host: usize) {
        let is_silent = self.is_mutated(Mutation::NoAnnouncements);
        let exits_at_once = self.is_mutated(Mutation::NoLingering);
        let machine = &mut self.hosts[host];
        let (Some(agent), Some(role)) = (&machine.node, &mut machine.relay) else {
            return;
        };

        let now = machine.clock.read(self.now);
        let routes = role.tick(now, agent);
        machine.own_vips = role.own_vips(agent);
        let announces = role.poll_announcement(now, agent) && !is_silent;
        let announced = VIPS.map(|vip| announces && machine.own_vips.current(now).contains(&vip));

        role.record_packets(now, Some(machine.kernel.client_frames));
        let exits = agent.state() == HostState::Left && (exits_at_once || !role.is_lingering(now));

        if let Some(routes) = routes {
            self.queue_kernel_request(host, KernelRequest::Routes(routes));
        }
        for vip in (0..VIPS.len()).filter(|vip| announced[*vip]) {
            self.send_arp(host, vip, true);
        }
        if exits {
            self.stop_agent(host);
        }
    }

    /// Does what the daemon does for relay mode before a change of slice states.
    pub(super) fn prepare_relay_change(&mut self, host: usize) {
        if self.is_mutated(Mutation::LateRoutes) {
            return;
        }

        let machine = &mut self.hosts[host];
        let (Some(agent), Some(role)) = (&machine.node, &mut machine.relay) else {
            return;
        };
        if let Some(routes) = role.routes_before_change(agent) {
            self.queue_kernel_request(host, KernelRequest::Routes(routes));
        }
    }

    /// Makes the router resolve its missing and expired entries. Returns the hosts that receive its
    /// client frames.
    pub(super) fn route_client_frames(&mut self) -> Vec<usize> {
        for vip in 0..VIPS.len() {
            if self.neighbours.entries[vip].is_none_or(|(_, at)| self.now >= at + ENTRY_LIFETIME) {
                for host in self.answering_hosts(vip) {
                    self.send_arp(host, vip, false);
                }
            }
        }

        let entries = self.neighbours.entries.iter().flatten();
        let hosts: Vec<usize> = entries.map(|(host, _)| *host).collect();
        for &host in &hosts {
            self.hosts[host].kernel.client_frames += 1;
        }
        hosts
    }

    fn send_arp(&mut self, host: usize, vip: usize, is_gratuitous: bool) {
        let at = self.now + self.network.random_delay(&mut self.rng);
        self.schedule(
            at,
            Event::Arp {
                host,
                vip,
                is_gratuitous,
            },
        );
    }

    /// Updates the router's cache. The last frame to arrive wins.
    pub(super) fn receive_arp(
        &mut self,
        host: usize,
        vip: usize,
        is_gratuitous: bool,
    ) -> WorldChange {
        if is_gratuitous && self.now < self.neighbours.ignores_until {
            return WorldChange::Nothing;
        }

        self.log(|| format!("the router sends {} to {}", VIPS[vip], name(host)));
        self.neighbours.entries[vip] = Some((host, self.now));
        WorldChange::Kernel(host)
    }
}
