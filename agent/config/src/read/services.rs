//! Parses services, including their names, ports and hosts.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use crate::fields::Fields;
use crate::keywords::{Affinity, AllFailed, Keyword, Mode, Portless, Protocol, Track};
use crate::model::{PortRange, Service};
use crate::nearest::find_within_distance;
use crate::problem::Sink;
use crate::read::check::CheckOwner;
use crate::read::hosts::Hosts;
use crate::read::{
    addresses, backends, backends_context, check, follows, name, optional, ports, roles,
    service_hosts,
};
use crate::schema;
use crate::slot::{Located, Slot};
use crate::tree::Value;

/// Name of the service that handles all packets that match no other service.
const DEFAULT: &str = "default";

/// The parts of the config that services refer to.
pub(super) struct Context<'a> {
    pub(super) vips: &'a [Located<IpAddr>],
    pub(super) hosts: &'a Hosts,
    /// The affinity for services that do not set their own.
    pub(super) affinity: Affinity,
}

/// The ports, protocols and firewall marks already used by earlier services.
#[derive(Default)]
struct Taken {
    ports: Vec<TakenPort>,
    /// Portless protocols in use, as tuples of service name, protocol and VIPs.
    portless: Vec<(String, Located<Portless>, Vec<IpAddr>)>,
    /// Maps each firewall mark to the line where it is set.
    marks: HashMap<u32, usize>,
}

/// A port range that is in use by a service.
struct TakenPort {
    service: String,
    protocol: Protocol,
    range: Located<PortRange>,
    /// The VIPs on which the range is in use. An empty list means all VIPs.
    vips: Vec<IpAddr>,
}

/// The services that were parsed successfully.
#[derive(Default)]
pub(super) struct Services {
    pub(super) services: Vec<Service>,
    /// The index of each service in the file's list.
    pub(super) places: Vec<usize>,
    /// Whether every service was parsed successfully.
    pub(super) whole: bool,
}

impl Services {
    /// Returns the empty result, used when the config has no `services` key.
    pub(super) fn none() -> Self {
        Services {
            whole: true,
            ..Services::default()
        }
    }
}

/// Reads `services`. An empty list is treated like a missing key.
pub(super) fn read(slot: &Slot<'_>, context: &Context<'_>, sink: &mut Sink) -> Services {
    if matches!(&slot.node.value, Value::List(items) if items.is_empty()) {
        return Services::none();
    }
    let entries = slot
        .list("a mapping with `name` and `ports`", sink)
        .unwrap_or_default();
    let mut names: HashMap<String, usize> = HashMap::new();
    let mut taken = Taken::default();
    let mut read = Services::default();
    let mut followers = Vec::new();
    for (place, entry) in entries.iter().enumerate() {
        let Some(fields) = Fields::open(entry, &schema::SERVICE, sink) else {
            continue;
        };
        let name = fields.get("name").and_then(|slot| {
            let name = name::label(slot, sink)?;
            if let Some(line) = names.get(&name) {
                slot.report_invalid(sink, format_args!("repeats `{name}`"))
                    .expected("a unique name for each service")
                    .hint(format!("the first one is on line {line}"));
            } else {
                names.insert(name.clone(), slot.at.line);
            }
            Some(name)
        });
        if let Some(service) = service(&fields, name, context, &mut taken, sink) {
            followers.extend(
                fields
                    .get("follows")
                    .map(|slot| (read.services.len(), slot.clone())),
            );
            read.services.push(service);
            read.places.push(place);
        }
    }
    follows::resolve(
        &mut read.services,
        &followers,
        &names,
        context.affinity,
        sink,
    );
    read.whole = !entries.is_empty() && read.places.len() == entries.len();
    read
}

fn service(
    fields: &Fields<'_>,
    name: Option<String>,
    context: &Context<'_>,
    taken: &mut Taken,
    sink: &mut Sink,
) -> Option<Service> {
    let is_default = name.as_deref() == Some(DEFAULT);
    let (ports, (protocols, portless), vips) = if is_default {
        reject_match_keys(fields, sink);
        (Vec::new(), Default::default(), Some(Vec::new()))
    } else {
        let (ports, protocols) = transport(fields, sink);
        let vips = optional(fields.get("vips"), Vec::new(), |slot| {
            vips(slot, context.vips, sink)
        });
        (ports, protocols, vips)
    };
    if let Some(vips) = &vips {
        take(
            name.as_deref(),
            &ports,
            &protocols,
            vips,
            &mut taken.ports,
            sink,
        );
        take_portless(name.as_deref(), &portless, vips, &mut taken.portless, sink);
    }
    let mode = optional(fields.get("mode"), Mode::Shared, |slot| slot.keyword(sink));
    let hosts = optional(fields.get("hosts"), Vec::new(), |slot| {
        service_hosts::read(slot, context.hosts, sink)
    });
    let preempt = optional(fields.get("preempt"), false, |slot| {
        single_mode_flag(slot, mode, sink)
    });
    let cut_connections = optional(fields.get("cut_connections"), false, |slot| {
        let cuts = single_mode_flag(slot, mode, sink)?;
        if cuts && is_default {
            slot.conflict(
                sink,
                "cannot be used for the service `default`, which has no ports",
            )
            .hint(
                "set it on a service with `ports`; `ports: [1-65535]` with `protocols: [tcp, \
                 udp]` covers all traffic",
            );
        }
        Some(cuts)
    });
    let follows = optional(fields.get("follows"), None, |slot| {
        follows::read(slot, fields, sink).map(Some)
    });
    let preempt_delay = optional(fields.get("preempt_delay"), None, |slot| {
        preempt_delay(slot, preempt, sink).map(Some)
    });
    let affinity = optional(fields.get("affinity"), context.affinity, |slot| {
        slot.keyword(sink)
    });
    if let Some(Located {
        value: protocol,
        at,
    }) = portless.first()
    {
        let why = match affinity {
            Some(Affinity::ClientPort) => {
                Some("`affinity: client-port`, which needs a port in each packet")
            }
            _ => fields
                .get("backends")
                .map(|_| "`backends`, which only forwards TCP and UDP"),
        };
        if let Some(why) = why {
            sink.report(
                *at,
                format!(
                    "an entry of `protocols` is `{protocol}`, which cannot be combined with {why}"
                ),
            )
            .hint("move the protocol to another service");
        }
    }
    let track = optional(fields.get("track"), Track::Auto, |slot| slot.keyword(sink));
    let check_owner = if is_default {
        CheckOwner::DefaultService
    } else {
        CheckOwner::Service
    };
    let check = optional(fields.get("check"), Vec::new(), |slot| {
        check::read_all(slot, check_owner, sink)
    });
    // A host that fails a role check must not serve, even if it is the last one.
    let has_role_check = check.iter().flatten().any(|check| check.role);
    let usual = if has_role_check {
        AllFailed::Silent
    } else {
        AllFailed::Serve
    };
    let all_failed = optional(fields.get("all_failed"), usual, |slot| slot.keyword(sink));
    let track_interfaces = optional(fields.get("track_interfaces"), Vec::new(), |slot| {
        roles::interfaces(slot, sink)
    });
    let addresses = optional(fields.get("addresses"), Vec::new(), |slot| {
        addresses::read(slot, sink)
    });
    let role_hooks = optional(fields.get("role_hooks"), Vec::new(), |slot| {
        roles::hooks(slot, sink)
    });
    let director = backends_context::Context {
        vips: context.vips,
        served: vips.as_deref().unwrap_or_default(),
        gossip: &context.hosts.gossip,
    };
    let backends = optional(fields.get("backends"), None, |slot| {
        backends::read(slot, &director, &mut taken.marks, sink).map(Some)
    });
    Some(Service {
        name: name?,
        ports: ports.into_iter().map(|range| range.value).collect(),
        protocols,
        portless: portless
            .into_iter()
            .map(|protocol| protocol.value)
            .collect(),
        mode: mode?,
        hosts: hosts?,
        preempt: preempt?,
        follows: follows?,
        preempt_delay: preempt_delay?,
        cut_connections: cut_connections?,
        affinity: affinity?,
        track: track?,
        vips: vips?,
        all_failed: all_failed?,
        check: check?,
        track_interfaces: track_interfaces?,
        addresses: addresses?,
        role_hooks: role_hooks?,
        backends: backends?,
    })
}

/// Reads a flag that only has an effect with `mode: single`.
fn single_mode_flag(slot: &Slot<'_>, mode: Option<Mode>, sink: &mut Sink) -> Option<bool> {
    let is_on = slot.boolean(sink)?;
    if let Some(mode) = mode.filter(|mode| is_on && *mode != Mode::Single) {
        slot.conflict(sink, format_args!("has no effect with `mode: {mode}`"))
            .hint("use `mode: single`, or remove the key");
    }
    Some(is_on)
}

fn preempt_delay(slot: &Slot<'_>, preempt: Option<bool>, sink: &mut Sink) -> Option<Duration> {
    if preempt == Some(false) {
        slot.conflict(sink, "has no effect without `preempt: true`")
            .hint("add `preempt: true`, or remove `preempt_delay`");
    }
    slot.duration(sink)
}

/// Reads the VIPs of a service, in the order of the top-level `vips`. A list of all VIPs is
/// normalised to an empty list.
fn vips(slot: &Slot<'_>, shared: &[Located<IpAddr>], sink: &mut Sink) -> Option<Vec<IpAddr>> {
    let entries = slot.list("one of the cluster's VIPs, without a prefix length", sink)?;
    let mut lines: HashMap<IpAddr, usize> = HashMap::new();
    for entry in &entries {
        let Some(vip) = entry.address(sink) else {
            continue;
        };
        if !shared.iter().any(|shared| shared.value == vip) {
            let names: Vec<String> = shared
                .iter()
                .map(|shared| shared.value.to_string())
                .collect();
            let draft = entry.report_invalid(
                sink,
                format_args!("is `{vip}`, which is not in the top-level `vips`"),
            );
            if let Some(right) = find_within_distance(
                &vip.to_string(),
                usize::MAX,
                names.iter().map(String::as_str),
            ) {
                draft.did_you_mean(right);
            }
        } else if let Some(line) = lines.insert(vip, entry.at.line) {
            entry
                .report_invalid(sink, format_args!("repeats `{vip}`"))
                .expected("each address only once")
                .hint(format!("the first one is on line {line}"));
        }
    }
    if lines.len() < entries.len() {
        return None;
    }
    if lines.len() == shared.len() {
        return Some(Vec::new());
    }
    Some(
        shared
            .iter()
            .map(|shared| shared.value)
            .filter(|vip| lines.contains_key(vip))
            .collect(),
    )
}

/// Rejects the keys that `default` cannot have, because it handles all remaining traffic.
fn reject_match_keys(fields: &Fields<'_>, sink: &mut Sink) {
    for key in ["ports", "protocols", "vips"] {
        if let Some(slot) = fields.get(key) {
            slot.conflict(
                sink,
                "cannot be used for the service `default`, which takes all traffic that no other \
                 service matches",
            )
            .hint("remove the key, or rename the service");
        }
    }
}

/// The protocols with ports, and the portless protocols with their positions in the file.
type Protocols = (Vec<Protocol>, Vec<Located<Portless>>);

fn transport(fields: &Fields<'_>, sink: &mut Sink) -> (Vec<Located<PortRange>>, Protocols) {
    let ports = match (fields.get("ports"), fields.key("ports")) {
        (Some(slot), _) => ports::read(slot, sink),
        (None, Some(key)) => {
            fields.missing(key, sink);
            Vec::new()
        }
        (None, None) => Vec::new(),
    };
    let protocols = fields.get("protocols").map_or_else(
        || (vec![Protocol::Tcp], Vec::new()),
        |slot| protocols(slot, sink),
    );
    (ports, protocols)
}

fn protocols(slot: &Slot<'_>, sink: &mut Sink) -> Protocols {
    let (mut protocols, mut portless) = (Vec::<Protocol>::new(), Vec::<Located<Portless>>::new());
    let entries = slot
        .list("`tcp`, `udp`, `ah`, `esp`, `gre` or `l2tp`", sink)
        .unwrap_or_default();
    for entry in &entries {
        if let Value::Scalar { text, .. } = &entry.node.value
            && let Some(why) = unsupported(&text.to_ascii_lowercase())
        {
            entry.report_invalid_text(sink, text).hint(why);
            continue;
        }
        let named = |text: &str| {
            Portless::ALL
                .iter()
                .find(|protocol| protocol.as_str() == text)
                .copied()
        };
        if let Value::Scalar { text, .. } = &entry.node.value
            && let Some(protocol) = named(text)
        {
            if portless.iter().any(|other| other.value == protocol) {
                entry
                    .report_invalid(sink, format_args!("repeats `{protocol}`"))
                    .expected("each protocol only once");
            } else {
                portless.push(entry.with_position(protocol));
            }
            continue;
        }
        let Some(protocol) = entry.keyword::<Protocol>(sink) else {
            continue;
        };
        if protocols.contains(&protocol) {
            entry
                .report_invalid(sink, format_args!("repeats `{protocol}`"))
                .expected("each protocol only once");
            continue;
        }
        protocols.push(protocol);
    }
    protocols.sort_unstable();
    portless.sort_unstable_by_key(|protocol| protocol.value);
    if protocols.is_empty() && !portless.is_empty() {
        slot.report_invalid(sink, "has no protocol that uses `ports`")
            .expected("`tcp` or `udp` as well");
    }
    (protocols, portless)
}

fn unsupported(protocol: &str) -> Option<&'static str> {
    match protocol {
        "sctp" => Some("SCTP is not supported"),
        "quic" => Some("QUIC runs over `udp`"),
        "icmp" | "icmpv6" | "ping" => Some(
            "ICMP needs no service: pings go to the client's host, and ICMP errors follow their \
             connection",
        ),
        _ => None,
    }
}

/// Reserves portless protocols for a service and reports any that another service already uses.
fn take_portless(
    name: Option<&str>,
    portless: &[Located<Portless>],
    vips: &[IpAddr],
    taken: &mut Vec<(String, Located<Portless>, Vec<IpAddr>)>,
    sink: &mut Sink,
) {
    for protocol in portless {
        let clash = taken
            .iter()
            .find(|(_, other, theirs)| other.value == protocol.value && vips_overlap(vips, theirs));
        if let Some((service, other, _)) = clash {
            let (protocol, at, line) = (protocol.value, protocol.at, other.at.line);
            let what = format!(
                "an entry of `protocols` is `{protocol}`, which the service `{service}` already \
                 uses on line {line}"
            );
            sink.report(at, what)
                .hint("services can only share a protocol if they have different `vips`");
        }
        taken.push((
            name.unwrap_or("(unnamed)").to_owned(),
            *protocol,
            vips.to_vec(),
        ));
    }
}

/// Whether two services have a VIP in common. An empty list means all VIPs.
fn vips_overlap(vips: &[IpAddr], other: &[IpAddr]) -> bool {
    vips.is_empty() || other.is_empty() || vips.iter().any(|vip| other.contains(vip))
}

/// Reserves ports for a service and reports any that another service already uses. Each combination
/// of address, protocol and port belongs to only one service.
fn take(
    name: Option<&str>,
    ports: &[Located<PortRange>],
    protocols: &[Protocol],
    vips: &[IpAddr],
    taken: &mut Vec<TakenPort>,
    sink: &mut Sink,
) {
    let earlier = taken.len();
    for range in ports {
        for protocol in protocols {
            let clash = taken[..earlier].iter().find(|other| {
                other.protocol == *protocol
                    && other.range.value.overlaps(range.value)
                    && vips_overlap(vips, &other.vips)
            });
            if let Some(other) = clash {
                sink.report(
                    range.at,
                    format!(
                        "an entry of `ports` is `{}` ({protocol}), which the service `{}` already \
                         uses on line {}",
                        ports::print(range.value),
                        other.service,
                        other.range.at.line
                    ),
                )
                .hint(
                    "services can only share a port if they have different `protocols` or `vips`",
                );
            }
            taken.push(TakenPort {
                service: name.unwrap_or("(unnamed)").to_owned(),
                protocol: *protocol,
                range: *range,
                vips: vips.to_vec(),
            });
        }
    }
}
