//! The host's own addresses, and the settings of other interfaces that depend on them.

use std::net::IpAddr;

use ipnet::IpNet;
use onemac_config::is_agent_interface;
use onemac_rules::sysctl::{Sysctl, no_arp_for_vips, no_vip_as_source};

/// A global address of this host that is not a VIP.
#[derive(Clone, Copy, Debug)]
pub(super) struct HostAddress {
    pub interface: u32,
    /// The address, with the prefix length of its subnet.
    pub address: IpNet,
    pub is_deprecated: bool,
}

/// Returns the addresses of an interface that are suitable as the source of new connections.
pub(super) fn sources(addresses: &[HostAddress], interface: u32) -> Vec<IpAddr> {
    let good = addresses
        .iter()
        .filter(|it| it.interface == interface && !it.is_deprecated);
    good.map(|it| it.address.addr()).collect()
}

/// Returns the settings that keep a second NIC on the VIPs' subnet from answering ARP requests for
/// them.
pub(super) fn arp_settings(
    addresses: &[HostAddress],
    vips: &[IpAddr],
    service: u32,
) -> Vec<Sysctl> {
    let has_vip = |it: &&HostAddress| {
        vips.iter()
            .any(|vip| vip.is_ipv4() && it.address.contains(vip))
    };
    let others = addresses
        .iter()
        .filter(|it| it.interface != service)
        .filter(has_vip);
    let names = others.filter_map(|it| nix::net::if_::if_indextoname(it.interface).ok());
    names
        .map(|name| no_arp_for_vips(&name.to_string_lossy()))
        .collect()
}

/// Returns the settings that keep the kernel from choosing a VIP as the source of the host's own
/// IPv6 connections.
///
/// VIPs are deprecated, so any other global address wins. Without one, a VIP wins over link-local
/// addresses. The settings then limit the choice to the addresses of the outgoing interface, which
/// excludes nothing but the VIPs.
pub(super) fn source_settings(addresses: &[HostAddress], vips: &[IpAddr]) -> Vec<Sysctl> {
    if !vips.iter().any(IpAddr::is_ipv6) || addresses.iter().any(|it| it.address.addr().is_ipv6()) {
        return Vec::new();
    }
    let Ok(interfaces) = nix::net::if_::if_nameindex() else {
        return Vec::new();
    };
    let names = interfaces
        .iter()
        .map(|interface| interface.name().to_string_lossy().into_owned());
    names
        .filter(|name| name != "lo" && !is_agent_interface(name))
        .map(|name| no_vip_as_source(&name))
        .collect()
}
