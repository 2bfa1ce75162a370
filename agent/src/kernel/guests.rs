//! Finds guest interfaces, meaning macvlan, macvtap and ipvlan interfaces that other software has
//! created on the service interface.

use std::collections::BTreeSet;

use futures_util::TryStreamExt;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::link::InfoKind;
use netlink_packet_route::neighbour::{NeighbourFlags, NeighbourMessage};
use onemac_config::is_agent_interface;
use onemac_rules::MacAddr;

use super::link::Links;
use super::rtnl;
use crate::util::error::Result;

impl Links {
    /// Returns the names of the guest interfaces on top of this interface. The kernel does not list
    /// those in other namespaces, so they are detected by the MAC addresses that this interface
    /// listens for. That does not work for ipvlan, which has no MAC address of its own.
    pub async fn guest_interfaces(&self, index: u32) -> Result<Vec<String>> {
        let links = self.all().await?;
        let known: BTreeSet<MacAddr> = links.iter().filter_map(|link| link.mac).collect();
        // These interface types exchange frames with their siblings directly, bypassing the rules
        // on the parent interface.
        let kinds = [
            InfoKind::MacVlan,
            InfoKind::MacVtap,
            InfoKind::IpVlan,
            InfoKind::IpVtap,
        ]
        .map(Some);
        let here = links
            .into_iter()
            .filter(|it| it.lower == Some(index) && kinds.contains(&it.kind));
        let mut names: Vec<String> = here
            .map(|it| it.name)
            .filter(|name| !is_agent_interface(name))
            .collect();
        let request = self
            .handle()
            .neighbours()
            .get()
            .set_address_family(AddressFamily::Bridge);
        let _alone = self.lock_for_dump().await;
        let heard: Vec<NeighbourMessage> =
            request.execute().try_collect().await.unwrap_or_default();
        let elsewhere: BTreeSet<MacAddr> = heard
            .iter()
            .filter(|entry| {
                entry.header.ifindex == index && entry.header.flags.contains(NeighbourFlags::Own)
            })
            .filter_map(rtnl::mac)
            .filter(|mac| !mac.is_multicast() && !known.contains(mac))
            .collect();
        names.extend(
            elsewhere
                .iter()
                .map(|mac| format!("{mac} in another namespace")),
        );
        Ok(names)
    }
}
