//! Selects the next hops that lead to the clients, which the reachability probes then test.
//!
//! A neighbour such as a VPN gateway or a node with a pod network may be behind the same broken
//! uplink as this host, so it counts only if there is no default router.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netlink_packet_route::route::RouteHeader;
use onemac_core::delivery::IpVersion;
use onemac_decisions::delivery::version_of;
use onemac_decisions::reachability::default_router::DefaultRoutes;

use super::{ExternalNetwork, NetworkSnapshot};

/// Maximum number of routers to monitor for each IP version.
const NEXT_HOPS_MAX: usize = 4;

/// The gateway of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NextHop {
    pub route: RouteKind,
    pub interface: u32,
    pub address: IpAddr,
}

/// The kinds of routes, starting with the one that is most likely to lead to the clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RouteKind {
    Default,
    /// A default route outside the main table, which applies to only some packets.
    PolicyDefault,
    Specific,
}

impl RouteKind {
    pub fn of(route: &RouteHeader) -> Self {
        if route.destination_prefix_length > 0 {
            Self::Specific
        } else if route.table == RouteHeader::RT_TABLE_MAIN {
            Self::Default
        } else {
            Self::PolicyDefault
        }
    }
}

/// Returns, for each IP version, the service interface's next hops of the best kind that it has.
/// The cluster's own addresses do not count.
pub(super) fn select(all: &BTreeSet<NextHop>, external: &ExternalNetwork) -> Vec<IpAddr> {
    let mut selected = Vec::new();
    for version in IpVersion::BOTH {
        let candidates = all.iter().filter(|hop| {
            hop.interface == external.service
                && version_of(&hop.address) == version
                && !external.hosts.contains(&hop.address)
                && !external.client_addresses.contains(&hop.address)
        });

        let best_kind = candidates.clone().map(|hop| hop.route).min();
        let best = candidates.filter(|hop| Some(hop.route) == best_kind);
        selected.extend(best.take(NEXT_HOPS_MAX).map(|hop| hop.address));
    }
    selected
}

/// Returns the default routes of one IP version, in any table. `service` is the service interface.
pub(super) fn default_routes(
    snapshot: &NetworkSnapshot,
    service: u32,
    version: IpVersion,
) -> DefaultRoutes {
    let (here, elsewhere): (Vec<NextHop>, Vec<NextHop>) = snapshot
        .gateways
        .iter()
        .filter(|hop| hop.route != RouteKind::Specific && version_of(&hop.address) == version)
        .partition(|hop| hop.interface == service);

    // This also covers routes without a gateway, such as those of a VPN.
    let mut interfaces = snapshot.default.get(version).iter();
    let has_other_route = interfaces.any(|interface| *interface != service || here.is_empty());

    DefaultRoutes {
        routers: here.iter().map(|hop| hop.address).collect(),
        has_untested: has_other_route || !elsewhere.is_empty(),
    }
}

#[cfg(test)]
mod tests {
    use super::RouteKind::{Default, PolicyDefault, Specific};
    use super::*;

    const PEER: &str = "192.0.2.12";

    fn selected(hops: &[(RouteKind, &str)]) -> Vec<String> {
        let external = ExternalNetwork {
            service: 2,
            name: "eth0".into(),
            client_addresses: Vec::new(),
            hosts: vec![PEER.parse().unwrap()],
        };
        let management = NextHop {
            route: Default,
            interface: 3,
            address: [10, 0, 0, 1].into(),
        };
        let hops = hops.iter().map(|&(route, address)| NextHop {
            route,
            interface: external.service,
            address: address.parse().unwrap(),
        });

        let selected = select(&hops.chain([management]).collect(), &external);
        selected.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn other_next_hops_count_only_without_a_default_router() {
        let hops = [
            (Default, PEER),
            (Specific, "192.0.2.1"),
            (PolicyDefault, "192.0.2.2"),
            (Default, "192.0.2.253"),
            (Default, "192.0.2.254"),
        ];
        assert_eq!(selected(&hops), ["192.0.2.253", "192.0.2.254"]);
        assert_eq!(selected(&hops[..3]), ["192.0.2.2"]);
        assert_eq!(selected(&hops[..2]), ["192.0.2.1"]);
    }

    #[test]
    fn ip_versions_are_independent() {
        let v4 = [
            "192.0.2.1",
            "192.0.2.2",
            "192.0.2.3",
            "192.0.2.4",
            "192.0.2.5",
        ];
        let mut hops = v4.map(|address| (Default, address)).to_vec();
        hops.push((Specific, "fe80::1"));
        assert_eq!(selected(&hops)[NEXT_HOPS_MAX..], ["fe80::1"]);
    }
}
