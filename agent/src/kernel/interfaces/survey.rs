//! Tells the machines on the service network from this host's own interfaces, virtual machines and
//! containers, whose frames arrive even if its link has failed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use netlink_packet_route::AddressFamily;
use netlink_packet_route::link::InfoKind;
use netlink_packet_route::neighbour::{NeighbourFlags, NeighbourMessage, NeighbourState};
use onemac_rules::MacAddr;

use super::link::{Interface, Links};
use crate::kernel::rtnl;
use crate::util::error::Result;

/// Where a MAC address is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    ThisHost,
    Network,
}

/// What the kernel knew at one moment about the machines around the service interface.
pub struct Survey {
    /// The entries of its neighbour table.
    pub neighbours: Vec<(MacAddr, IpAddr)>,
    /// The addresses of this host's interfaces, and of the macvlans in other namespaces.
    own: BTreeSet<MacAddr>,
    attachment: Attachment,
}

enum Attachment {
    /// The service interface is the host's link, such as a NIC or a bond.
    Direct,
    /// It is a bridge, or a VLAN on one.
    Bridge {
        /// The port on which each address was learned.
        ports: BTreeMap<MacAddr, u32>,
        /// The ports whose type shows that they lead to the network.
        uplinks: BTreeSet<u32>,
    },
    /// It belongs to Open vSwitch, which does not tell the kernel what it has learned.
    Opaque,
}

impl Survey {
    /// Returns where an address is, if that is known. `uplinks` has further bridge ports that lead
    /// to the network.
    pub fn place(&self, mac: MacAddr, uplinks: &BTreeSet<u32>) -> Option<Place> {
        if self.own.contains(&mac) {
            return Some(Place::ThisHost);
        }

        match &self.attachment {
            Attachment::Direct => Some(Place::Network),
            Attachment::Opaque => Some(Place::ThisHost),
            Attachment::Bridge { uplinks: nics, .. } => {
                let port = self.bridge_port(mac)?;
                if nics.contains(&port) || uplinks.contains(&port) {
                    Some(Place::Network)
                } else {
                    Some(Place::ThisHost)
                }
            }
        }
    }

    /// Returns the bridge port on which an address was learned.
    pub fn bridge_port(&self, mac: MacAddr) -> Option<u32> {
        match &self.attachment {
            Attachment::Bridge { ports, .. } => ports.get(&mac).copied(),
            Attachment::Direct | Attachment::Opaque => None,
        }
    }
}

impl Links {
    /// Reads what the kernel knows about the machines around the interface with this index.
    pub async fn survey(&self, index: u32) -> Result<Survey> {
        let links = self.all().await?;
        let by_index = |index| links.iter().find(|link| link.index == index);
        let service = by_index(index).ok_or_else(|| failed!("the interface no longer exists"))?;
        let base = match service.lower {
            Some(lower) if service.kind == Some(InfoKind::Vlan) => by_index(lower),
            _ => None,
        };
        let base = base.unwrap_or(service);

        let forwarding_table = self.neighbour_entries(AddressFamily::Bridge).await?;
        let listened = forwarding_table.iter().filter(|entry| {
            [service.index, base.index].contains(&entry.header.ifindex)
                && entry.header.state == NeighbourState::Permanent
        });
        let mut own: BTreeSet<MacAddr> = listened.filter_map(rtnl::mac).collect();
        own.extend(links.iter().filter_map(|link| link.mac));

        let entries = self.neighbour_entries(AddressFamily::Unspec).await?;
        let neighbours = entries
            .iter()
            .filter(|entry| entry.header.ifindex == index)
            .filter_map(|entry| Some((rtnl::mac(entry)?, rtnl::neighbour_address(entry)?)))
            .filter(|(mac, _)| !mac.is_multicast());

        Ok(Survey {
            neighbours: neighbours.collect(),
            own,
            attachment: attachment(base, &links, &forwarding_table),
        })
    }

    pub(super) async fn neighbour_entries(
        &self,
        family: AddressFamily,
    ) -> Result<Vec<NeighbourMessage>> {
        let _dump_lock = self.lock_for_dump().await;
        rtnl::neighbours(&self.handle(), family, Some).await
    }
}

fn attachment(
    base: &Interface,
    links: &[Interface],
    forwarding_table: &[NeighbourMessage],
) -> Attachment {
    match &base.kind {
        Some(InfoKind::Bridge) => {}
        Some(InfoKind::Other(kind)) if kind == "openvswitch" => return Attachment::Opaque,
        _ => return Attachment::Direct,
    }

    let members = links.iter().filter(|link| link.master == Some(base.index));
    let member_indexes: BTreeSet<u32> = members.clone().map(|link| link.index).collect();
    let ports = forwarding_table
        .iter()
        .filter(|entry| member_indexes.contains(&entry.header.ifindex))
        .filter(|entry| !entry.header.flags.contains(NeighbourFlags::Own))
        .filter_map(|entry| Some((rtnl::mac(entry)?, entry.header.ifindex)));

    let nics = members.filter(|link| {
        matches!(
            link.kind,
            None | Some(InfoKind::Bond | InfoKind::Team | InfoKind::Vlan)
        )
    });
    Attachment::Bridge {
        ports: ports.collect(),
        uplinks: nics.map(|link| link.index).collect(),
    }
}
