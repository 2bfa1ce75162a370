//! Relay mode: simulates the router's neighbour cache, which decides where a VIP's packets enter.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use onemac_decisions::delivery::version_of;

use super::{Event, Host, World, WorldChange};
use crate::clock::{MS, SimTime};
use crate::config::Router;
use crate::name::name;

/// Age at which the router starts to send ARP requests for an entry. It uses the entry until one is
/// answered.
pub const ENTRY_LIFETIME: SimTime = 20_000 * MS;

/// The router's neighbour cache.
#[derive(Debug, Default)]
pub struct NeighbourCache {
    entries: BTreeMap<IpAddr, Entry>,
    /// The hosts whose latest announcement of a VIP the router has ignored, has not received, or has
    /// overwritten with an older one.
    missed: BTreeSet<(IpAddr, usize)>,
    /// Time until which the router ignores gratuitous ARP.
    pub ignores_until: SimTime,
    /// Whether the router keeps its entries for longer than any run, as some do for hours.
    pub keeps_entries: bool,
    /// Number of announcements that the hosts have sent.
    pub announcements: u64,
}

#[derive(Debug)]
struct Entry {
    host: usize,
    learned_at: SimTime,
}

impl NeighbourCache {
    /// Returns the host to which the router sends a VIP's packets.
    pub fn next_hop(&self, vip: IpAddr) -> Option<usize> {
        Some(self.entries.get(&vip)?.host)
    }

    /// Forgets everything, as in a reboot.
    pub(super) fn clear(&mut self) {
        self.entries.clear();
        self.missed.clear();
    }

    fn needs_request(&self, vip: IpAddr, now: SimTime) -> bool {
        let entry = self.entries.get(&vip);
        entry.is_none_or(|entry| !self.keeps_entries && now >= entry.learned_at + ENTRY_LIFETIME)
    }
}

impl World {
    /// Returns whether the router does not send a VIP's packets to a host that answers for it, only
    /// because it has missed that host's announcement. The next announcement or request ends that.
    pub fn router_lags(&self, vip: IpAddr) -> bool {
        let cache = &self.neighbours;
        cache.missed.iter().any(|&(missed_vip, host)| {
            missed_vip == vip
                && cache.next_hop(vip) != Some(host)
                && self.answers_for(host, vip)
                && reaches_router(&self.hosts[host], vip)
        })
    }

    /// Makes the router resolve its missing and expired entries. It does so on an idle network too,
    /// because a client's first packet would make it. The bystander's broadcasts share this timer.
    pub(super) fn resolve_vips(&mut self) {
        if self.config.relay.is_none() {
            return;
        }

        self.send_bystander_broadcast();
        for vip in self.vips.clone() {
            if self.neighbours.needs_request(vip, self.now) {
                self.request_vip(vip);
            }
        }
    }

    /// Returns the hosts that the router's frames for the VIPs are sent to. Its requests go to all.
    pub(super) fn route_client_frames(&mut self) -> Vec<usize> {
        let mut recipients = Vec::new();

        for &vip in &self.vips {
            // Without a router, the clients are many, and those that get no reply send requests.
            let is_sought =
                self.config.router == Router::None && self.answering_hosts(vip).is_empty();
            if is_sought || self.neighbours.needs_request(vip, self.now) {
                recipients.extend(0..self.hosts.len());
            }

            if let Some(host) = self.neighbours.next_hop(vip) {
                let machine = &mut self.hosts[host];
                machine.kernel.client_frames += u64::from(machine.receives_client_traffic());
                recipients.push(host);
            }
        }
        recipients
    }

    fn request_vip(&mut self, vip: IpAddr) {
        for host in self.answering_hosts(vip) {
            let machine = &self.hosts[host];
            let loss = machine.port.inbound.loss.max(machine.uplink_loss);
            if machine.receives_segment_frames() && !self.arp_rng.chance(loss) {
                self.send_arp(host, vip, false);
            }
        }
    }

    /// Sends gratuitous ARP or an unsolicited neighbour advertisement.
    pub(super) fn announce(&mut self, host: usize, vip: IpAddr) {
        if !self.answers_for(host, vip) {
            return;
        }

        self.neighbours.announcements += 1;
        let is_ignored = self.now < self.neighbours.ignores_until;
        if is_ignored || !self.send_arp(host, vip, true) {
            self.log(|| format!("  the router misses {}'s announcement of {vip}", name(host)));
            self.neighbours.missed.insert((vip, host));
        }
    }

    /// Sends a frame to the router, and returns whether it will arrive.
    fn send_arp(&mut self, host: usize, vip: IpAddr, is_gratuitous: bool) -> bool {
        let machine = &self.hosts[host];
        let loss = machine.port.outbound.loss.max(self.network.loss);
        if !reaches_router(machine, vip) || self.arp_rng.chance(loss) {
            return false;
        }

        if is_gratuitous {
            self.neighbours.missed.remove(&(vip, host));
        }
        let at = self.now + self.network.random_delay(&mut self.arp_rng);
        self.schedule(at, Event::Arp { host, vip });
        true
    }

    /// Updates the router's cache. The last frame to arrive wins.
    pub(super) fn receive_arp(&mut self, host: usize, vip: IpAddr) -> WorldChange {
        let previous = self.neighbours.next_hop(vip);
        if previous != Some(host) {
            self.log(|| format!("the router sends {vip} to {}", name(host)));
        }

        // The frames of the old and the new receiver have crossed.
        if let Some(previous) = previous
            && self.answers_for(previous, vip)
            && !self.answers_for(host, vip)
        {
            self.neighbours.missed.insert((vip, previous));
        }

        let learned_at = self.now;
        self.neighbours
            .entries
            .insert(vip, Entry { host, learned_at });
        self.neighbours.missed.remove(&(vip, host));
        WorldChange::Kernel(host)
    }
}

fn reaches_router(host: &Host, vip: IpAddr) -> bool {
    host.can_send_version(version_of(&vip)) && !host.uplink_blocks && host.off_segment == 0
}
