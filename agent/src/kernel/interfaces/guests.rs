//! Finds guest interfaces, meaning macvlan and macvtap interfaces that other software has created
//! on the service interface.

use std::collections::BTreeSet;

use netlink_packet_route::AddressFamily;
use netlink_packet_route::link::InfoKind;
use netlink_packet_route::neighbour::NeighbourFlags;
use onemac_config::is_agent_interface;
use onemac_rules::MacAddr;

use super::link::{Interface, Links};
use crate::kernel::rtnl;
use crate::util::error::Result;

impl Links {
    /// Returns the names of the guest interfaces on top of this interface. The kernel does not list
    /// those in other namespaces, so they are detected by the MAC addresses that this interface
    /// listens for.
    pub async fn guest_interfaces(&self, index: u32) -> Result<Vec<String>> {
        let links = self.all().await?;
        let known: BTreeSet<MacAddr> = links.iter().filter_map(|link| link.mac).collect();

        let mut names = Vec::new();
        for link in links {
            if link.lower == Some(index) && is_guest(&link) {
                names.push(link.name);
            }
        }

        for mac in self.listened_macs(index).await {
            if !mac.is_multicast() && !known.contains(&mac) {
                names.push(format!("{mac} in another namespace"));
            }
        }
        Ok(names)
    }

    /// Returns the additional MAC addresses that an interface listens for.
    async fn listened_macs(&self, index: u32) -> BTreeSet<MacAddr> {
        let entries = self
            .neighbour_entries(AddressFamily::Bridge)
            .await
            .unwrap_or_default();

        entries
            .iter()
            .filter(|entry| {
                entry.header.ifindex == index && entry.header.flags.contains(NeighbourFlags::Own)
            })
            .filter_map(rtnl::mac)
            .collect()
    }
}

fn is_guest(link: &Interface) -> bool {
    // These interface types exchange frames with their siblings directly, bypassing the rules on
    // the parent interface.
    let bypasses_rules = matches!(link.kind, Some(InfoKind::MacVlan | InfoKind::MacVtap));
    bypasses_rules && !is_agent_interface(&link.name)
}
