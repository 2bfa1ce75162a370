//! Turns the VIPs into their services' `addresses`, so that only the active host has them, on the
//! service interface, as under keepalived.
//!
//! Connections to an address end when it moves. Services that let their connections finish on the
//! former host therefore keep `vips`, which every host has.

use std::collections::HashMap;
use std::net::IpAddr;

use onemac_config::{Link, ServiceAddress};

use super::text::ConfigText;
use super::validate;

/// Returns the config with `addresses` in place of `vips`, or `None` if it needs `vips`. `prefixes`
/// has the prefix length of each VIP that comes with a route to its subnet.
pub(super) fn convert(config: &ConfigText, prefixes: &HashMap<IpAddr, u8>) -> Option<ConfigText> {
    if config.globals.link != Some(Link::Relay) {
        return None;
    }
    // In `addresses`, one host's service interface stands for that of every host.
    let interface = &config.hosts.first()?.interface;

    let mut converted = config.clone();
    for entry in &mut converted.built {
        let service = &mut entry.service;
        // Only the service `default` has no ports. It has no VIP of its own either.
        if service.ports.is_empty() {
            continue;
        }
        if !service.cut_connections {
            return None;
        }

        let vips = std::mem::take(&mut service.vips);
        converted.vips.retain(|(vip, _)| !vips.contains(vip));

        let addresses = vips
            .iter()
            .map(|vip| service_address(*vip, prefixes.get(vip).copied(), interface));
        service.addresses.splice(..0, addresses);
    }

    // A service can have fewer `addresses` than it had VIPs and other addresses together.
    let is_complete = converted.vips.is_empty() && validate::is_valid(&converted);
    is_complete.then_some(converted)
}

/// Returns an entry of `addresses`. Without a prefix length, it brings no route with it.
pub(crate) fn service_address(
    address: IpAddr,
    prefix_length: Option<u8>,
    interface: &str,
) -> ServiceAddress {
    let bits = if address.is_ipv4() { 32 } else { 128 };
    ServiceAddress {
        address,
        prefix_length: prefix_length.unwrap_or(bits),
        interface: interface.to_owned(),
    }
}
