//! Parses a service's `routes`. The rules that relate them to other keys are in `contradictions`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::address::{bits, family, unusable};
use crate::fields::Fields;
use crate::model::ServiceRoute;
use crate::problem::Sink;
use crate::read::{name, read_each, vips};
use crate::schema;
use crate::slot::Slot;

pub(super) fn read(slot: &Slot<'_>, sink: &mut Sink) -> Option<Vec<ServiceRoute>> {
    let entries = slot.list(
        "a mapping such as `{ to: default, via: 203.0.113.1 }`",
        sink,
    )?;
    read_each(&entries, entry, sink)
}

fn entry(slot: &Slot<'_>, sink: &mut Sink) -> Option<ServiceRoute> {
    let fields = Fields::open(slot, &schema::SERVICE_ROUTE, sink)?;

    let via = fields.optional("via", |slot| unicast_address(slot, sink));
    let interface = fields.optional("interface", |slot| name::interface(slot, sink));
    let source = fields.optional("source", |slot| unicast_address(slot, sink));
    let metric = fields.optional("metric", |slot| slot.number(sink));
    let table = fields.optional("table", |slot| slot.number(sink));

    let other_address = via.flatten().or(source.flatten());
    let (to, prefix_length) =
        fields.required("to", |slot| destination(slot, other_address, sink))?;

    let route = ServiceRoute {
        to,
        prefix_length,
        via: via?,
        interface: interface?,
        source: source?,
        metric: metric?,
        table: table?,
    };
    reject_mixed_versions(&route, &fields, sink);
    require_interface(&route, slot, sink);
    Some(route)
}

fn unicast_address(slot: &Slot<'_>, sink: &mut Sink) -> Option<IpAddr> {
    let address = slot.address(sink)?;
    if let Some(fault) = unusable(address) {
        slot.report_invalid(sink, format_args!("is `{address}`, {fault}"));
        return None;
    }
    Some(address)
}

/// Reads `to`. As with `ip route`, `default` is IPv4 unless the route's other address is IPv6.
fn destination(
    slot: &Slot<'_>,
    other_address: Option<IpAddr>,
    sink: &mut Sink,
) -> Option<(IpAddr, u8)> {
    let text = slot.text(sink)?;
    if text == "default" {
        let any = other_address.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
        return Some((network_of(any, 0), 0));
    }

    let Some((address, length)) = parse_network(text) else {
        slot.report_invalid_text(sink, text);
        return None;
    };

    let network = network_of(address, length);
    if network != address {
        slot.report_invalid(sink, format_args!("is `{text}`, which has host bits set"))
            .did_you_mean(format_args!("{network}/{length}"));
        return None;
    }
    Some((network, length))
}

fn parse_network(text: &str) -> Option<(IpAddr, u8)> {
    let Some((address, length)) = text.split_once('/') else {
        let address = text.parse().ok()?;
        return Some((address, bits(address)));
    };

    let address = address.parse().ok()?;
    if length == "0" {
        return Some((address, 0));
    }
    Some((address, vips::parse_prefix_length(length, address)?))
}

fn network_of(address: IpAddr, prefix_length: u8) -> IpAddr {
    let host_bits = u32::from(bits(address) - prefix_length);
    match address {
        IpAddr::V4(v4) => {
            let mask = u32::MAX.checked_shl(host_bits).unwrap_or(0);
            Ipv4Addr::from_bits(v4.to_bits() & mask).into()
        }
        IpAddr::V6(v6) => {
            let mask = u128::MAX.checked_shl(host_bits).unwrap_or(0);
            Ipv6Addr::from_bits(v6.to_bits() & mask).into()
        }
    }
}

fn reject_mixed_versions(route: &ServiceRoute, fields: &Fields<'_>, sink: &mut Sink) {
    let version = family(route.to);
    for (key, address) in [("via", route.via), ("source", route.source)] {
        if let Some(address) = address
            && family(address) != version
            && let Some(slot) = fields.get(key)
        {
            slot.conflict(
                sink,
                format_args!("is {}, but the route is for {version}", family(address)),
            )
            .hint("use one IP version for `to`, `via` and `source`");
        }
    }
}

/// Reports a route whose outgoing interface the kernel could not determine.
fn require_interface(route: &ServiceRoute, slot: &Slot<'_>, sink: &mut Sink) {
    if route.interface.is_some() {
        return;
    }

    match route.via {
        None => {
            slot.conflict(sink, "has neither `via` nor `interface`")
                .hint("add the next hop, the outgoing interface, or both");
        }
        Some(IpAddr::V6(via)) if via.is_unicast_link_local() => {
            slot.conflict(sink, "has a link-local next hop, but no `interface`")
                .hint("add the interface that leads to the next hop");
        }
        Some(_) => {}
    }
}
