//! Parses the list of cluster hosts.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};

use crate::address::{family, invalid_gossip_reason};
use crate::fields::Fields;
use crate::limits::GOSSIP_PORT;
use crate::model::Host;
use crate::problem::{Draft, Sink};
use crate::read::name;
use crate::schema;
use crate::slot::{Located, Slot, looks_like_a_name};

/// The ports that configs usually have: the one in generated configs, and the port that other
/// gossip software uses.
const USUAL_PORTS: [u16; 2] = [GOSSIP_PORT, 7946];

/// The parsed hosts, along with the data needed to validate other sections.
#[derive(Default)]
pub(super) struct Hosts {
    /// The hosts that have no errors.
    pub(super) hosts: Vec<Host>,
    /// All valid names, including those of hosts with other errors.
    pub(super) names: Vec<String>,
    /// All valid gossip addresses, including those of hosts with other errors.
    pub(super) gossip: Vec<Located<SocketAddr>>,
    /// Number of entries in the list.
    pub(super) count: usize,
}

/// Reads `hosts`.
pub(super) fn read(slot: &Slot<'_>, sink: &mut Sink) -> Hosts {
    let entries = slot
        .list("a mapping with `name`, `gossip` and `interface`", sink)
        .unwrap_or_default();
    let mut hosts = Hosts {
        count: entries.len(),
        ..Hosts::default()
    };

    let mut name_lines = HashMap::new();
    let mut weights = Vec::new();
    for entry in &entries {
        let Some(fields) = Fields::open(entry, &schema::HOST, sink) else {
            continue;
        };

        let name = fields.required("name", |slot| unique_name(slot, &mut name_lines, sink));
        let gossip = fields.required("gossip", |slot| gossip(slot, &hosts.gossip, sink));
        let interface = fields.required("interface", |slot| name::interface(slot, sink));
        let weight = fields.number_or("weight", 1, sink);
        let accept_apply = fields.boolean_or("accept_apply", true, sink);

        // The valid parts of an invalid host still take part in later checks.
        hosts.names.extend(name.clone());
        hosts.gossip.extend(gossip);
        weights.push(weight);

        if let Some(name) = name
            && let Some(gossip) = gossip
            && let Some(interface) = interface
            && let Some(weight) = weight
            && let Some(accept_apply) = accept_apply
        {
            hosts.hosts.push(Host {
                name,
                gossip: gossip.value,
                interface,
                weight,
                accept_apply,
            });
        }
    }

    reject_zero_weights(slot, &weights, sink);
    hosts
}

/// Reads a host's name, and reports a duplicate. `lines` has the line of each earlier name.
fn unique_name(
    slot: &Slot<'_>,
    lines: &mut HashMap<String, usize>,
    sink: &mut Sink,
) -> Option<String> {
    let name = name::host(slot, sink)?;

    // Host names are case-insensitive (RFC 4343).
    let lowercase = name.to_ascii_lowercase();
    if let Some(line) = lines.get(&lowercase) {
        slot.report_invalid(sink, format_args!("repeats `{name}`"))
            .expected("a unique name for each host")
            .hint(format!("the first one is on line {line}"));
    } else {
        lines.insert(lowercase, slot.at.line);
    }
    Some(name)
}

fn gossip(
    slot: &Slot<'_>,
    earlier: &[Located<SocketAddr>],
    sink: &mut Sink,
) -> Option<Located<SocketAddr>> {
    let gossip = slot.with_position(socket(slot, sink)?);
    validate_gossip_address(gossip, earlier, sink);
    Some(gossip)
}

/// Reports a cluster in which no host would serve. An invalid weight is `None`.
fn reject_zero_weights(slot: &Slot<'_>, weights: &[Option<u8>], sink: &mut Sink) {
    if !weights.is_empty() && weights.iter().all(|weight| *weight == Some(0)) {
        let what = if weights.len() == 1 {
            "has only one host, and its weight is 0"
        } else {
            "contains only hosts with weight 0"
        };
        slot.report_invalid(sink, what)
            .expected("at least one host with a weight of 1 or more");
    }
}

/// The start of the text that `onemac import` writes in place of a gossip address that it does not
/// know.
pub const GOSSIP_PLACEHOLDER: &str = "ADDRESS-OF-";

/// Reads an address and a port that other hosts can send to.
fn socket(slot: &Slot<'_>, sink: &mut Sink) -> Option<SocketAddr> {
    let text = slot.text(sink)?;
    let Ok(socket) = text.parse::<SocketAddr>() else {
        let draft = slot.report_invalid_text(sink, text);
        add_socket_hint(draft, text);
        return None;
    };

    if socket.port() == 0 {
        slot.report_invalid(
            sink,
            format_args!("is `{socket}`, but port 0 is not usable"),
        );
        return None;
    }
    if let Some(fault) = invalid_gossip_reason(socket.ip()) {
        slot.report_invalid(sink, format_args!("is `{socket}`, {fault}"))
            .expected("the address at which the other hosts can reach this one");
        return None;
    }
    Some(socket)
}

/// Guesses why the text is not an address with a port.
fn add_socket_hint(draft: &mut Draft, text: &str) {
    let address = text.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    let unbracketed = unbracketed(text)
        .filter(|socket| address.is_none() || USUAL_PORTS.contains(&socket.port()));

    if let Some(suggestion) = unbracketed {
        draft.did_you_mean(format_args!("\"{suggestion}\""));
    } else if let Some(address) = address {
        draft.hint(format!(
            "the port is missing; did you mean `{}`?",
            SocketAddr::new(address, GOSSIP_PORT)
        ));
    } else if text.starts_with(GOSSIP_PLACEHOLDER) {
        draft.hint("`onemac import` could not find this host's own IP address, so enter it here");
    } else if let Some((name, port)) = text.rsplit_once(':')
        && looks_like_a_name(name)
        && port.parse::<u16>().is_ok()
    {
        draft.hint("use an IP address, because gossip has to work when DNS is down");
    }
}

/// Interprets text such as `2001:db8::1:7946` as an address and a port. It is a valid IPv6 address,
/// but the user probably forgot the brackets. This only applies if the part before the last colon
/// is itself a valid address.
fn unbracketed(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.rsplit_once(':')?;
    let address: IpAddr = address.parse().ok()?;
    address
        .is_ipv6()
        .then_some(SocketAddr::new(address, port.parse().ok()?))
}

/// Validates a gossip address against the others. All must be in the same family, each host needs
/// its own address, and either all or none may be loopback.
fn validate_gossip_address(
    gossip: Located<SocketAddr>,
    others: &[Located<SocketAddr>],
    sink: &mut Sink,
) {
    let ip = gossip.value.ip();
    let loopback = ip.is_loopback();

    // Several agents may share a loopback address, for testing on a single machine.
    let duplicate = others.iter().find(|other| {
        if loopback {
            other.value == gossip.value
        } else {
            other.value.ip() == ip
        }
    });
    if let Some(first) = duplicate {
        sink.report(
            gossip.at,
            format!(
                "`gossip` has the address of another host, `{}`",
                first.value
            ),
        )
        .expected("a different address for each host")
        .hint(format!("the first one is on line {}", first.at.line));
        return;
    }

    let Some(first) = others.first() else { return };
    let first_ip = first.value.ip();
    if first_ip.is_ipv4() != ip.is_ipv4() {
        sink.report(
            gossip.at,
            format!(
                "`gossip` is {}, but the first host (line {}) uses {}",
                family(ip),
                first.at.line,
                family(first_ip)
            ),
        )
        .expected("the same address family on all hosts");
    } else if first_ip.is_loopback() != loopback {
        sink.report(
            gossip.at,
            format!(
                "`gossip` is `{}`, but the first host (line {}) uses `{}`",
                gossip.value, first.at.line, first.value
            ),
        )
        .expected("loopback addresses on all hosts or on none");
    }
}
