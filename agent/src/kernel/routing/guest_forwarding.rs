//! The neighbour entries and the sysctl with which guests reach another host
//! (`rules/src/desired/local/guests.rs`).
//!
//! ARP cannot resolve a VIP, because this host may be the one that would have to reply. The entries
//! are refreshed with every check instead of being permanent, so that they expire after a crash or
//! a rollback.

use std::net::IpAddr;

use netlink_packet_route::AddressFamily;
use netlink_packet_route::RouteNetlinkMessage::{DelNeighbour, NewNeighbour};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use onemac_rules::DesiredState;
use onemac_rules::sysctl::{Sysctl, macvlan_forwarding};
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_REPLACE};

use crate::config::instance::names;
use crate::kernel::interfaces::link::Links;
use crate::kernel::sysctl;
use crate::util::addresses;
use crate::util::error::Result;

/// The part of the packet path that exists only on a host with guests.
pub(crate) struct GuestForwarding {
    pub has_guests: bool,
    /// Whether the macvlan interface was last set to forward.
    forwards_replies: bool,
}

impl GuestForwarding {
    pub fn new(wanted: &DesiredState) -> Self {
        Self {
            has_guests: !wanted.internal_interfaces.is_empty(),
            forwards_replies: false,
        }
    }

    pub fn is_needed(&self, wanted: &DesiredState) -> bool {
        self.has_guests && wanted.vips.iter().any(IpAddr::is_ipv4)
    }

    /// Lets the macvlan interface forward replies to the guests, but only if `is_fenced`. Without
    /// the tc filters, it would forward flooded packets while the ruleset is flushed.
    pub fn adjust_sysctls(
        &mut self,
        settings: &mut [Sysctl],
        wanted: &DesiredState,
        is_fenced: bool,
    ) -> Result<()> {
        let forwards = self.is_needed(wanted) && is_fenced;
        let setting = macvlan_forwarding(&wanted.macvlan, forwards);

        // Write a change here, so that it is not reported as a repair.
        if forwards != self.forwards_replies {
            sysctl::apply_without_saving(std::slice::from_ref(&setting))?;
            self.forwards_replies = forwards;
        }

        if let Some(default) = settings.iter_mut().find(|other| other.path == setting.path) {
            *default = setting;
        }
        Ok(())
    }
}

impl Links {
    /// Maps the IPv4 VIPs to the cluster MAC on the service interface.
    pub(crate) async fn refresh_vip_neighbours(&self, wanted: &DesiredState) {
        for vip in &wanted.vips {
            let Some(mut entry) = neighbour(wanted.indexes.interface, *vip) else {
                continue;
            };
            entry.header.state = NeighbourState::Reachable;
            entry.attributes.push(NeighbourAttribute::LinkLayerAddress(
                wanted.cluster_mac.0.to_vec(),
            ));

            let flags = NLM_F_CREATE | NLM_F_REPLACE;
            if let Err(errno) = self.request(NewNeighbour(entry), flags).await {
                tracing::debug!("cannot add the neighbour entry of a VIP: {errno}");
            }
        }
    }

    /// Removes those entries. Call this while the macvlan interface still has the VIPs.
    pub(crate) async fn remove_vip_neighbours(&self) {
        let macvlan = &names().vip_interface;
        let Ok(Some(service)) = self.macvlan_parent(macvlan).await else {
            return;
        };

        let entries: Vec<_> = addresses::list(Some(macvlan))
            .filter_map(|vip| neighbour(service.index, vip))
            .collect();
        for entry in entries {
            // A host without guests has none.
            let _ = self.request(DelNeighbour(entry), 0).await;
        }
    }
}

fn neighbour(interface: u32, vip: IpAddr) -> Option<NeighbourMessage> {
    let IpAddr::V4(vip) = vip else { return None };

    let mut entry = NeighbourMessage::default();
    entry.header.family = AddressFamily::Inet;
    entry.header.ifindex = interface;
    entry
        .attributes
        .push(NeighbourAttribute::Destination(NeighbourAddress::Inet(vip)));
    Some(entry)
}
