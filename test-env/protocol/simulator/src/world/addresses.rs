//! Stands in for the daemon's keeper of `addresses`, in a cluster without `vips`.
//!
//! The first service has the addresses on the service interface. A host's kernel answers for them
//! while it accepts that service's first slice, with or without an agent. "Never two owners"
//! therefore also means that at most one host with a lease answers. No host relays.

use onemac_decisions::relay::Announcer;

use super::{Host, World};
use crate::mask::Mask;
use crate::relay::Mutation;

/// The slice whose state decides which host has the addresses.
const DECIDING_SLICE: u32 = 0;

impl World {
    /// Returns whether a host has the addresses, and a lease that lets it use them.
    pub fn serves_addresses(&self, host: usize) -> bool {
        self.accepted_slices(host).contains(DECIDING_SLICE)
    }

    /// Returns the slices that clients use. Without `vips`, only the first service has any traffic.
    pub(crate) fn slices_with_clients(&self) -> Mask {
        let first = &self.config.services[0].name;
        self.config
            .slices_where(|service| service == first || !self.config.lacks_vips())
    }

    /// Returns whether the network drops only the clients' packets on their way to a host. Without
    /// delivery probes, nothing shows that: a known outage.
    pub fn has_unprobed_delivery_failure(&self) -> bool {
        let misses_clients = |host: &Host| {
            host.no_delivery + host.no_ipv6_delivery > 0 && host.receives_segment_frames()
        };
        self.config.lacks_vips() && self.hosts.iter().any(misses_clients)
    }

    /// Sends a host's announcements of the addresses, if they are due.
    pub(super) fn announce_addresses(&mut self, host: usize) {
        if !self.config.lacks_vips() || self.is_mutated(Mutation::NoAnnouncements) {
            return;
        }

        let machine = &mut self.hosts[host];
        let Some((agent, now)) = machine.running_agent(self.now) else {
            return;
        };
        let refresh = agent.address_refresh();

        if machine.unplugged || !machine.kernel.installed.accepted.contains(DECIDING_SLICE) {
            machine.address_announcer = None;
            return;
        }

        let announcer = machine.address_announcer.get_or_insert_with(|| {
            let mut announcer = Announcer::default();
            announcer.restart(now);
            announcer
        });
        if announcer.poll(now, refresh).is_some() {
            for address in self.vips.clone() {
                self.announce(host, address);
            }
        }
    }
}
