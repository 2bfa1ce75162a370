//! Finds the MAC address to which the kernel would send a reply.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use netlink_packet_route::AddressFamily;
use netlink_packet_route::neighbour::{NeighbourFlags, NeighbourState};
use onemac_linux::local_address;
use onemac_rules::MacAddr;
use rtnetlink::{Handle, NeighbourMessageBuilder};

use super::lookup::{lookup_route, reply_route};
use crate::kernel::rtnl;
use crate::util::error::Result;

/// The neighbours that the kernel had resolved on one interface when this was read.
pub struct NextHops {
    handle: Handle,
    interface: u32,
    neighbours: BTreeMap<IpAddr, MacAddr>,
    /// The next hops that the kernel has been asked to resolve since then.
    requested: BTreeSet<IpAddr>,
}

impl NextHops {
    pub async fn read(interface: u32) -> Result<Self> {
        let handle = rtnl::connect()?;
        let entries = rtnl::neighbours(&handle, AddressFamily::Unspec, Some).await?;

        let neighbours = entries
            .iter()
            .filter(|entry| entry.header.ifindex == interface)
            .filter_map(|entry| Some((rtnl::neighbour_address(entry)?, rtnl::mac(entry)?)))
            .collect();
        Ok(NextHops {
            handle,
            interface,
            neighbours,
            requested: BTreeSet::new(),
        })
    }

    /// Returns `None` if the reply leaves through another interface, or its next hop is unresolved.
    /// The kernel then resolves it, so that a later reading has it.
    pub async fn mac(&mut self, from: IpAddr, to: IpAddr) -> Option<MacAddr> {
        // The kernel rejects an IPv4 source that this host does not have, as on a standby.
        let route = match reply_route(&self.handle, from, to).await {
            Some(route) => route,
            None if local_address::require(from).is_err() => lookup_route(&self.handle, to).await?,
            None => return None,
        };
        if route.device != self.interface {
            return None;
        }

        let next_hop = route.gateway.unwrap_or(to);
        let mac = self.neighbours.get(&next_hop).copied();
        if mac.is_none() && self.requested.insert(next_hop) {
            self.request_resolution(next_hop).await;
        }
        mac
    }

    /// Makes the kernel act as if it had a packet for this neighbour, like `ip neighbour replace use`.
    async fn request_resolution(&self, neighbour: IpAddr) {
        let entry = NeighbourMessageBuilder::new()
            .ifindex(self.interface)
            .destination(neighbour)
            .state(NeighbourState::None)
            .flags(NeighbourFlags::Use)
            .build();
        let _ = self.handle.neighbour().replace(entry).execute().await;
    }
}
