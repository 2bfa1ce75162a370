//! The virtual IPs and their prefix lengths.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crate::address::{bits, unreachable_reason};
use crate::fields::Fields;
use crate::problem::Sink;
use crate::read::backends::prefix_length;
use crate::slot::{Located, Slot};
use crate::tree::{Node, Value};

/// Whether `vips` is empty or missing in a file that allows this, because a service has `addresses`.
/// That service need not be valid.
pub(super) fn are_left_out(top: &Fields<'_>) -> bool {
    let is_empty =
        |slot: &Slot<'_>| matches!(&slot.node.value, Value::List(items) if items.is_empty());

    let services = match top.get("services").map(|slot| &slot.node.value) {
        Some(Value::List(services)) => &services[..],
        _ => &[],
    };
    top.get("vips").is_none_or(is_empty) && services.iter().any(has_addresses)
}

fn has_addresses(service: &Node) -> bool {
    let Value::Mapping(entries) = &service.value else {
        return false;
    };
    let mut keys = entries.iter().map(|(key, _)| &key.value);
    keys.any(|key| matches!(key, Value::Scalar { text, .. } if text == "addresses"))
}

/// Reads the VIPs and their prefix lengths. Invalid entries are left out; the others keep their
/// order.
pub(super) fn read(
    slot: &Slot<'_>,
    sink: &mut Sink,
) -> (Vec<Located<IpAddr>>, BTreeMap<IpAddr, u8>) {
    let entries = slot.list(
        "an IP address such as `192.0.2.53`, `192.0.2.53/24` or `\"2001:db8::53\"`",
        sink,
    );

    let mut first_lines: HashMap<IpAddr, usize> = HashMap::new();
    let mut vips = Vec::new();
    let mut prefixes = BTreeMap::new();
    for entry in entries.unwrap_or_default() {
        let Some((vip, prefix_length)) = reachable(&entry, sink) else {
            continue;
        };
        if let Some(line) = first_lines.get(&vip) {
            entry
                .report_invalid(sink, format_args!("repeats `{vip}`"))
                .expected("each address only once")
                .hint(format!("the first one is on line {line}"));
            continue;
        }

        first_lines.insert(vip, entry.at.line);
        vips.push(entry.with_position(vip));
        if let Some(length) = prefix_length {
            prefixes.insert(vip, length);
        }
    }
    (vips, prefixes)
}

/// Like [`with_prefix`], but rejects an address that clients cannot reach.
pub(super) fn reachable(entry: &Slot<'_>, sink: &mut Sink) -> Option<(IpAddr, Option<u8>)> {
    let (vip, prefix_length) = with_prefix(entry, sink)?;
    if let Some(fault) = unreachable_reason(vip) {
        let draft = entry.report_invalid(sink, format_args!("is `{vip}`, {fault}"));
        draft.expected("an address that clients can reach");
        if let IpAddr::V6(v6) = vip
            && let Some(v4) = v6.to_ipv4_mapped()
        {
            // The first 96 bits are the prefix of all mapped addresses.
            match prefix_length {
                Some(length @ 97..) => draft.did_you_mean(format_args!("{v4}/{}", length - 96)),
                Some(length @ ..=32) => draft.did_you_mean(format_args!("{v4}/{length}")),
                _ => draft.did_you_mean(v4),
            };
        }
        return None;
    }
    Some((vip, prefix_length))
}

/// Reads an address with an optional prefix length. A host prefix is normalised to `None`, so that
/// both spellings print the same.
fn with_prefix(entry: &Slot<'_>, sink: &mut Sink) -> Option<(IpAddr, Option<u8>)> {
    let text = entry.text(sink)?;
    let parts = text
        .split_once('/')
        .and_then(|(address, length)| Some((address.parse().ok()?, length)));
    let Some((vip, written)) = parts else {
        return Some((entry.address_before(&prefix_suffix(text), sink)?, None));
    };

    let Some(length) = parse_prefix_length(written, vip) else {
        let draft = entry.report_invalid_text(sink, text);
        draft.expected(format!(
            "a prefix length from 1 to {} after the `/`",
            bits(vip)
        ));
        if let Some(length) = written.parse::<Ipv4Addr>().ok().and_then(prefix_length) {
            draft.did_you_mean(format_args!("{vip}/{length}"));
        }
        return None;
    };

    if is_broadcast(vip, length) {
        entry
            .report_invalid(
                sink,
                format_args!("is `{text}`, the broadcast address of its subnet"),
            )
            .expected("a host address within the subnet");
        return None;
    }

    let is_subnet = length < bits(vip);
    Some((vip, is_subnet.then_some(length)))
}

pub(super) fn parse_prefix_length(text: &str, vip: IpAddr) -> Option<u8> {
    if text.starts_with(['0', '+']) {
        return None;
    }
    text.parse().ok().filter(|length| *length <= bits(vip))
}

/// Returns the `/LENGTH` of a malformed address, or an empty string.
fn prefix_suffix(text: &str) -> String {
    let length = text
        .split_once('/')
        .and_then(|(_, length)| length.trim().parse::<u8>().ok());
    length
        .map(|length| format!("/{length}"))
        .unwrap_or_default()
}

fn is_broadcast(vip: IpAddr, length: u8) -> bool {
    let IpAddr::V4(v4) = vip else { return false };
    // A /31 has no broadcast address (RFC 3021).
    length < 31 && v4.to_bits().trailing_ones() >= u32::from(32 - length)
}

/// Reports VIPs that are also a host's own address. Such a host would either answer for the VIP
/// alone or not at all.
pub(super) fn reject_host_addresses(
    vips: &[Located<IpAddr>],
    gossip: &[Located<SocketAddr>],
    sink: &mut Sink,
) {
    for vip in vips {
        if let Some(host) = gossip.iter().find(|host| host.value.ip() == vip.value) {
            sink.report(
                vip.at,
                format!(
                    "an entry of `vips` is `{}`, the gossip address of a host (line {})",
                    vip.value, host.at.line
                ),
            )
            .expected("an address that is not assigned to any host");
        }
    }
}
