//! Detects IP addresses that are syntactically valid but unusable.

use std::net::{IpAddr, Ipv4Addr};

/// Returns the reason why other machines cannot reach a host at this address, or `None` if they
/// can.
#[must_use]
pub fn unreachable_reason(address: IpAddr) -> Option<&'static str> {
    if let Some(reason) = unusable(address) {
        Some(reason)
    } else if address.is_loopback() {
        Some("a loopback address")
    } else if is_link_local(address) {
        Some("a link-local address")
    } else {
        None
    }
}

/// Like [`unreachable_reason`], but allows loopback addresses (for testing with all agents on one
/// machine) and IPv4 link-local addresses (for a direct cable between two hosts). IPv6 link-local
/// addresses are rejected because they need an interface name, which differs between hosts.
pub(crate) fn invalid_gossip_reason(address: IpAddr) -> Option<&'static str> {
    if let Some(reason) = unusable(address) {
        Some(reason)
    } else if address.is_ipv6() && is_link_local(address) {
        Some("an IPv6 link-local address, whose zone index differs from host to host")
    } else {
        None
    }
}

/// Returns the reason why no machine can have this address.
pub(crate) fn unusable(address: IpAddr) -> Option<&'static str> {
    if address.is_unspecified() {
        return Some("the unspecified address");
    }
    if address.is_multicast() {
        return Some("a multicast address");
    }

    match address {
        IpAddr::V4(v4) if v4 == Ipv4Addr::BROADCAST => Some("the broadcast address"),
        IpAddr::V4(v4) if v4.octets()[0] == 0 => Some("an address in the reserved range 0.0.0.0/8"),
        IpAddr::V6(v6) if v6.to_ipv4_mapped().is_some() => Some("an IPv4-mapped address"),
        _ => None,
    }
}

fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    }
}

/// Returns the name of the address family.
pub(crate) const fn family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "IPv4" } else { "IPv6" }
}

/// Returns the length of an address in bits, which is also the length of a host prefix.
pub(crate) const fn bits(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}
