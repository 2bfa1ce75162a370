//! Parses the arguments of `ip route`, as far as a service's `routes` can express them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use onemac_config::ServiceRoute;

use crate::assemble::is_valid_interface;

/// Parses a route. Returns `None` if it is invalid or has an attribute that `routes` lacks.
pub(super) fn route(arguments: &[String]) -> Option<ServiceRoute> {
    let mut route = ServiceRoute {
        to: Ipv4Addr::UNSPECIFIED.into(),
        prefix_length: 0,
        via: None,
        interface: None,
        source: None,
        metric: None,
        table: None,
    };
    let mut destination = None;

    let mut words = arguments.iter().map(String::as_str);
    while let Some(word) = words.next() {
        match word {
            "to" | "unicast" => {}
            // The address may be preceded by its family, `inet` or `inet6`.
            "via" => route.via = Some(words.find(|it| !it.starts_with("inet"))?.parse().ok()?),
            "src" => route.source = Some(words.next()?.parse().ok()?),
            "dev" | "oif" => route.interface = Some(words.next()?.to_owned()),
            "metric" | "priority" | "preference" => {
                route.metric = Some(words.next()?.parse().ok()?);
            }
            "table" => {
                route.table = match words.next()? {
                    "main" | "0" => None,
                    number => Some(number.parse().ok()?),
                }
            }
            // The scope follows from `via`, and the agent marks its routes itself.
            // With any other value, the keyword falls through and is rejected as a destination.
            "scope" if matches!(words.next()?, "link" | "global" | "universe") => {}
            "proto" | "protocol" if words.next()? == "static" => {}
            _ if destination.is_none() => destination = Some(word),
            _ => return None,
        }
    }

    (route.to, route.prefix_length) = match (destination?, route.via.or(route.source)) {
        ("default", Some(IpAddr::V6(_))) => (Ipv6Addr::UNSPECIFIED.into(), 0),
        ("default", _) => (Ipv4Addr::UNSPECIFIED.into(), 0),
        (text, _) => network(text)?,
    };

    // `via 0.0.0.0` and `via ::` mean that there is no gateway.
    route.via.take_if(|via| via.is_unspecified());
    is_valid(&route).then_some(route)
}

fn network(text: &str) -> Option<(IpAddr, u8)> {
    let mut parts = text.splitn(2, '/');
    let address: IpAddr = parts.next()?.parse().ok()?;
    let bits: u8 = if address.is_ipv4() { 32 } else { 128 };
    let length = parts.next().map_or(Ok(bits), str::parse).ok()?;

    let zero_bits = match address {
        IpAddr::V4(v4) => v4.to_bits().trailing_zeros(),
        IpAddr::V6(v6) => v6.to_bits().trailing_zeros(),
    };
    let host_bits = bits.checked_sub(length)?;
    (zero_bits >= u32::from(host_bits)).then_some((address, length))
}

fn is_valid(route: &ServiceRoute) -> bool {
    let has_next_hop = match &route.interface {
        Some(name) => is_valid_interface(name),
        None => route.via.is_some(),
    };
    let mut addresses = route.via.iter().chain(&route.source);
    has_next_hop && addresses.all(|address| address.is_ipv4() == route.to.is_ipv4())
}
