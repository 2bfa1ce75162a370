//! Warns when clients use a VIP as their gateway although `router` is off.

use std::net::IpAddr;

use crate::kernel::interfaces::host_addresses::HostAddress;
use crate::observe::conditions::KernelFault;
use crate::observe::conditions::codes::network::ROUTING_DISABLED;
use crate::observe::warnings::Warnings;

/// Raises or clears the warning. `destinations` lists the destination addresses of packets that the
/// rules recently dropped.
pub(crate) fn update_warning(
    destinations: &[IpAddr],
    own: &[HostAddress],
    service: u32,
    warnings: &Warnings,
) {
    let is_used_as_router = destinations
        .iter()
        .any(|destination| needs_router(destination, own, service));
    let fault = is_used_as_router.then_some(KernelFault::RoutingDisabled);
    warnings.set(&ROUTING_DISABLED, fault);
}

fn needs_router(destination: &IpAddr, own: &[HostAddress], service: u32) -> bool {
    // A packet for a neighbour comes from a stale ARP entry, for example that of a former VIP.
    let is_neighbour = own
        .iter()
        .any(|own| own.interface == service && own.address.contains(destination));
    let is_link_local = matches!(destination, IpAddr::V6(v6) if v6.is_unicast_link_local());
    !destination.is_multicast() && !is_link_local && !is_neighbour
}
