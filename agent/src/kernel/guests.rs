//! Guests beside the shared device: macvlan, macvtap and ipvlan devices of other programs on the service device.

use std::collections::BTreeSet;

use futures_util::TryStreamExt;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkInfo, LinkMessage};
use netlink_packet_route::neighbour::{NeighbourAttribute, NeighbourFlags, NeighbourMessage};
use onemac_definition::is_agents_device;
use onemac_rules::MacAddr;

use super::link::{Links, device};
use crate::failure::Result;

impl Links {
    /// Returns the names of the guests' devices on this one. The kernel does not list those in other namespaces, but the device
    /// listens to their MAC addresses; only an ipvlan has none of its own.
    pub async fn beside_shared(&self, index: u32) -> Result<Vec<String>> {
        let links = self.all().await?;
        let known: BTreeSet<MacAddr> = links.iter().filter_map(|link| device(link).mac).collect();
        let is_on = |link: &&LinkMessage| link.attributes.contains(&LinkAttribute::Link(index));
        let here = links.iter().filter(is_on).filter(|link| is_sibling(link)).map(|link| device(link).name);
        let mut names: Vec<String> = here.filter(|name| !is_agents_device(name)).collect();
        let request = self.handle().neighbours().get().set_address_family(AddressFamily::Bridge);
        let _alone = self.alone().await;
        let heard: Vec<NeighbourMessage> = request.execute().try_collect().await.unwrap_or_default();
        let elsewhere: BTreeSet<MacAddr> = heard
            .iter()
            .filter(|entry| entry.header.ifindex == index && entry.header.flags.contains(NeighbourFlags::Own))
            .filter_map(mac)
            .filter(|mac| !mac.is_group() && !known.contains(mac))
            .collect();
        names.extend(elsewhere.iter().map(|mac| format!("{mac} in another namespace")));
        Ok(names)
    }
}

fn mac(entry: &NeighbourMessage) -> Option<MacAddr> {
    entry.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::LinkLayerAddress(bytes) => {
            <[u8; 6]>::try_from(bytes.as_slice()).ok().map(MacAddr)
        }
        _ => None,
    })
}

/// Whether the device sends frames past the rules of the one below it, to its own kind.
fn is_sibling(link: &LinkMessage) -> bool {
    let kinds = [InfoKind::MacVlan, InfoKind::MacVtap, InfoKind::IpVlan, InfoKind::IpVtap];
    let has_kind = |info: &LinkInfo| matches!(info, LinkInfo::Kind(kind) if kinds.contains(kind));
    link.attributes.iter().any(|a| matches!(a, LinkAttribute::LinkInfo(infos) if infos.iter().any(has_kind)))
}
