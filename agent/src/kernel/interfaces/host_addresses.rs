//! The host's own addresses, and the settings of other interfaces that depend on them.

use std::net::IpAddr;

use ipnet::IpNet;
use onemac_config::is_agent_interface;
use onemac_rules::sysctl::{Sysctl, no_arp_for_vips, no_vip_as_source};

/// A global address of this host that is not a VIP.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HostAddress {
    pub interface: u32,
    /// The address, with the prefix length of its subnet.
    pub address: IpNet,
    pub is_deprecated: bool,
}

/// Returns the addresses of an interface that are suitable as the source of new connections.
pub(crate) fn sources(addresses: &[HostAddress], interface: u32) -> Vec<IpAddr> {
    addresses
        .iter()
        .filter(|own| own.interface == interface && !own.is_deprecated)
        .map(|own| own.address.addr())
        .collect()
}

/// Returns the settings that keep a second NIC on the VIPs' subnet from answering ARP requests for
/// them.
pub(crate) fn arp_settings(
    addresses: &[HostAddress],
    vips: &[IpAddr],
    service: u32,
) -> Vec<Sysctl> {
    let mut settings = Vec::new();
    for own in addresses.iter().filter(|own| own.interface != service) {
        let is_on_vip_subnet = vips
            .iter()
            .any(|vip| vip.is_ipv4() && own.address.contains(vip));
        if is_on_vip_subnet && let Ok(name) = nix::net::if_::if_indextoname(own.interface) {
            settings.push(no_arp_for_vips(&name.to_string_lossy()));
        }
    }
    settings
}

/// Returns the settings that keep the kernel from choosing a VIP as the source of the host's own
/// IPv6 connections.
///
/// VIPs are deprecated, so any other global address wins. Without one, a VIP wins over link-local
/// addresses. The settings then limit the choice to the addresses of the outgoing interface, which
/// excludes nothing but the VIPs.
pub(crate) fn source_settings(addresses: &[HostAddress], vips: &[IpAddr]) -> Vec<Sysctl> {
    let has_ipv6_vip = vips.iter().any(IpAddr::is_ipv6);
    let has_own_ipv6 = addresses.iter().any(|own| own.address.addr().is_ipv6());
    if !has_ipv6_vip || has_own_ipv6 {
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
