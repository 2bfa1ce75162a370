//! Warns when clients use a VIP as their gateway although `router` is off.

use std::net::IpAddr;

use super::host_addresses::HostAddress;
use crate::observe::warnings::Warnings;

const KEY: &str = "router off";

/// Raises or clears the warning. `destinations` lists the destination addresses of packets that the rules recently
/// dropped.
pub(super) fn update_warning(
    destinations: &[IpAddr],
    own: &[HostAddress],
    service: u32,
    warnings: &Warnings,
) {
    // A packet for a neighbour comes from a stale ARP entry, for example that of a former VIP.
    let is_neighbour = |to: &IpAddr| own.iter().any(|it| it.interface == service && it.address.contains(to));
    let is_link_local = |to: &IpAddr| matches!(to, IpAddr::V6(to) if to.is_unicast_link_local());
    let is_routed = |to: &IpAddr| !to.is_multicast() && !is_link_local(to) && !is_neighbour(to);
    // The message omits the addresses, so that each new destination does not cause a new event.
    let what =
        "packets for other networks arrive at the cluster MAC and are dropped, because `router` is off";
    let advice = "if clients use a VIP as their gateway, set `router: true` in the config file and enable IP forwarding on \
                  every host; `nft list set netdev onemac not_routed4` (or `not_routed6`) shows the destinations";
    warnings.set(KEY, destinations.iter().any(is_routed).then_some(what), advice);
}
