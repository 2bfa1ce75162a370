//! Warns when clients use a VIP as their gateway although `router` is off.

use std::net::IpAddr;

use super::host_addresses::HostAddress;
use crate::observe::conditions::KernelFault;
use crate::observe::conditions::codes::network::ROUTING_DISABLED;
use crate::observe::warnings::Warnings;

/// Raises or clears the warning. `destinations` lists the destination addresses of packets that the
/// rules recently dropped.
pub(super) fn update_warning(
    destinations: &[IpAddr],
    own: &[HostAddress],
    service: u32,
    warnings: &Warnings,
) {
    // A packet for a neighbour comes from a stale ARP entry, for example that of a former VIP.
    let is_neighbour = |to: &IpAddr| {
        own.iter()
            .any(|it| it.interface == service && it.address.contains(to))
    };
    let is_link_local = |to: &IpAddr| matches!(to, IpAddr::V6(to) if to.is_unicast_link_local());
    let is_routed = |to: &IpAddr| !to.is_multicast() && !is_link_local(to) && !is_neighbour(to);
    warnings.set(
        &ROUTING_DISABLED,
        destinations
            .iter()
            .any(is_routed)
            .then_some(KernelFault::RoutingDisabled),
    );
}
