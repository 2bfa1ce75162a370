//! Parses services, including their names, ports and hosts.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use crate::fields::Fields;
use crate::keywords::{Affinity, AllFailed, Balance, Keyword, Mode, Portless, Protocol, Track};
use crate::model::{Check, PortRange, Service};
use crate::nearest::find_within_distance;
use crate::problem::Sink;
use crate::read::check::CheckOwner;
use crate::read::hosts::Hosts;
use crate::read::{
    addresses, backends, backends_context, check, follows, load_signal, name, ports, roles, routes,
    service_hosts,
};
use crate::schema;
use crate::slot::{Located, Slot};
use crate::tree::Value;

/// Name of the service that handles all packets that match no other service.
pub(super) const DEFAULT: &str = "default";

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
    portless: Vec<TakenProtocol>,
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

/// A portless protocol that is in use by a service.
struct TakenProtocol {
    service: String,
    protocol: Located<Portless>,
    /// The VIPs on which the protocol is in use. An empty list means all VIPs.
    vips: Vec<IpAddr>,
}

/// The packets that a service matches.
struct Traffic {
    ports: Vec<Located<PortRange>>,
    protocols: Protocols,
    /// `None` if the list is invalid.
    vips: Option<Vec<IpAddr>>,
}

#[derive(Default)]
struct Protocols {
    with_ports: Vec<Protocol>,
    portless: Vec<Located<Portless>>,
}

/// The services that were parsed successfully.
#[derive(Default)]
pub(super) struct Services {
    pub(super) services: Vec<Service>,
    /// The index of each service in the file's list.
    pub(super) file_indices: Vec<usize>,
    /// Whether every service was parsed successfully.
    pub(super) is_complete: bool,
}

impl Services {
    /// Returns the empty result, used when the config has no `services` key.
    pub(super) fn none() -> Self {
        Services {
            is_complete: true,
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
    let mut parsed = Services::default();
    let mut followers = Vec::new();
    for (file_index, entry) in entries.iter().enumerate() {
        let Some(fields) = Fields::open(entry, &schema::SERVICE, sink) else {
            continue;
        };
        let name = fields.required("name", |slot| unique_name(slot, &mut names, sink));
        let Some(service) = service(&fields, name, context, &mut taken, sink) else {
            continue;
        };

        if let Some(slot) = fields.get("follows") {
            followers.push((parsed.services.len(), slot.clone()));
        }
        parsed.services.push(service);
        parsed.file_indices.push(file_index);
    }

    follows::resolve(
        &mut parsed.services,
        &followers,
        &names,
        context.affinity,
        sink,
    );
    parsed.is_complete = !entries.is_empty() && parsed.services.len() == entries.len();
    parsed
}

/// Reads a service's name, and reports a duplicate. `names` has the line of each earlier name.
fn unique_name(
    slot: &Slot<'_>,
    names: &mut HashMap<String, usize>,
    sink: &mut Sink,
) -> Option<String> {
    let name = name::label(slot, sink)?;
    if let Some(line) = names.get(&name) {
        let mut hint = format!("the first one is on line {line}");
        if name == DEFAULT {
            hint += "; keep only one of them. To move other services together with a `default` \
                     that has no `follows`, give them `follows: default`";
        }
        slot.report_invalid(sink, format_args!("repeats `{name}`"))
            .expected("a unique name for each service")
            .hint(hint);
    } else {
        names.insert(name.clone(), slot.at.line);
    }
    Some(name)
}

/// Reads one service and reserves its ports in `taken`. `Some` does not mean that it is valid: some
/// errors are only reported to `sink`.
fn service(
    fields: &Fields<'_>,
    name: Option<String>,
    context: &Context<'_>,
    taken: &mut Taken,
    sink: &mut Sink,
) -> Option<Service> {
    let is_default = name.as_deref() == Some(DEFAULT);
    let Traffic {
        ports,
        protocols,
        vips,
    } = if is_default {
        default_traffic(fields, sink)
    } else {
        traffic(fields, context, sink)
    };
    // Only VIPs are divided by port. Each entry of `addresses` belongs to one service as a whole.
    if let Some(vips) = &vips
        && !context.vips.is_empty()
    {
        let name = name.as_deref().unwrap_or("(unnamed)");
        taken.reserve_ports(name, &ports, &protocols.with_ports, vips, sink);
        taken.reserve_portless(name, &protocols.portless, vips, sink);
    }

    let mode = fields.keyword_or("mode", Mode::Shared, sink);
    let hosts = fields.read_or("hosts", Vec::new(), |slot| {
        service_hosts::read(slot, context.hosts, sink)
    });
    let preempt = fields.read_or("preempt", false, |slot| single_mode_flag(slot, mode, sink));
    let cut_connections = fields.read_or("cut_connections", false, |slot| {
        cut_connections(slot, mode, is_default, sink)
    });
    let follows = fields.optional("follows", |slot| follows::read(slot, fields, sink));
    let preempt_delay = fields.optional("preempt_delay", |slot| {
        preempt_delay(slot, fields, preempt, sink)
    });

    let affinity = fields.keyword_or("affinity", context.affinity, sink);
    if let Some(protocol) = protocols.portless.first() {
        reject_portless_conflicts(protocol, affinity, fields, sink);
    }
    let forwarded = fields.boolean_or("forwarded", false, sink);
    let track = match fields.keyword_or("track", Track::Auto, sink) {
        // The program that forwards the port needs conntrack, also for UDP.
        Some(Track::Auto) if forwarded == Some(true) => Some(Track::Always),
        track => track,
    };

    let early_takeover = fields.boolean_or("early_takeover", true, sink);
    let slow_start = fields.optional("slow_start", |slot| slot.duration(sink));
    let balance = fields.keyword_or("balance", Balance::Fixed, sink);
    let load_signal = fields.optional("load_signal", |slot| load_signal::read(slot, sink));

    let check_owner = if is_default {
        CheckOwner::DefaultService
    } else {
        CheckOwner::Service
    };
    let check = fields.read_or("check", Vec::new(), |slot| {
        check::read_all(slot, check_owner, sink)
    });
    let all_failed = all_failed(fields, check.as_deref().unwrap_or_default(), sink);
    let track_interfaces = fields.read_or("track_interfaces", Vec::new(), |slot| {
        roles::interfaces(slot, sink)
    });

    let addresses = fields.read_or("addresses", Vec::new(), |slot| addresses::read(slot, sink));
    let routes = fields.read_or("routes", Vec::new(), |slot| routes::read(slot, sink));
    let role_hooks = fields.read_or("role_hooks", Vec::new(), |slot| roles::hooks(slot, sink));

    let director = backends_context::Context {
        vips: context.vips,
        served: vips.as_deref().unwrap_or_default(),
        gossip: &context.hosts.gossip,
    };
    let backends = fields.optional("backends", |slot| {
        backends::read(slot, &director, &mut taken.marks, sink)
    });

    Some(Service {
        name: name?,
        ports: ports.into_iter().map(|range| range.value).collect(),
        protocols: protocols.with_ports,
        portless: protocols
            .portless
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
        forwarded: forwarded?,
        early_takeover: early_takeover?,
        slow_start: slow_start?,
        balance: balance?,
        load_signal: load_signal?,
        vips: vips?,
        all_failed: all_failed?,
        check: check?,
        track_interfaces: track_interfaces?,
        addresses: addresses?,
        routes: routes?,
        role_hooks: role_hooks?,
        backends: backends?,
    })
}

fn cut_connections(
    slot: &Slot<'_>,
    mode: Option<Mode>,
    is_default: bool,
    sink: &mut Sink,
) -> Option<bool> {
    let cuts = single_mode_flag(slot, mode, sink)?;
    if cuts && is_default {
        slot.conflict(
            sink,
            "cannot be used for the service `default`, which has no ports",
        )
        .hint(
            "set it on a service with `ports`; `ports: [1-65535]` with `protocols: [tcp, udp]` \
             covers all traffic",
        );
    }
    Some(cuts)
}

/// Reports a setting that needs ports in a service that has this portless protocol.
fn reject_portless_conflicts(
    portless: &Located<Portless>,
    affinity: Option<Affinity>,
    fields: &Fields<'_>,
    sink: &mut Sink,
) {
    let why = if affinity == Some(Affinity::ClientPort) {
        "`affinity: client-port`, which needs a port in each packet"
    } else if fields.get("backends").is_some() {
        "`backends`, which only forwards TCP and UDP"
    } else {
        return;
    };

    let protocol = portless.value;
    sink.report(
        portless.at,
        format!("an entry of `protocols` is `{protocol}`, which cannot be combined with {why}"),
    )
    .hint("move the protocol to another service");
}

fn all_failed(fields: &Fields<'_>, checks: &[Check], sink: &mut Sink) -> Option<AllFailed> {
    // A host that fails a role check must not serve, even if it is the last one.
    let default = if checks.iter().any(|check| check.role.is_some()) {
        AllFailed::Silent
    } else {
        AllFailed::Serve
    };
    fields.keyword_or("all_failed", default, sink)
}

/// Reads a flag that only has an effect with `mode: single`.
fn single_mode_flag(slot: &Slot<'_>, mode: Option<Mode>, sink: &mut Sink) -> Option<bool> {
    let is_on = slot.boolean(sink)?;
    if is_on
        && let Some(mode) = mode
        && mode != Mode::Single
    {
        slot.conflict(sink, format_args!("has no effect with `mode: {mode}`"))
            .hint("use `mode: single`, or remove the key");
    }
    Some(is_on)
}

fn preempt_delay(
    slot: &Slot<'_>,
    fields: &Fields<'_>,
    preempt: Option<bool>,
    sink: &mut Sink,
) -> Option<Duration> {
    if fields.get("follows").is_some() {
        slot.conflict(sink, "cannot be used together with `follows`")
            .hint("set it on the other service, or remove `follows`");
    } else if preempt == Some(false) {
        slot.conflict(sink, "has no effect without `preempt: true`")
            .hint("add `preempt: true`, or remove `preempt_delay`");
    }
    slot.duration(sink)
}

/// Reads the VIPs of a service, in the order of the top-level `vips`. A list of all VIPs is
/// normalised to an empty list.
fn vips(slot: &Slot<'_>, cluster_vips: &[Located<IpAddr>], sink: &mut Sink) -> Option<Vec<IpAddr>> {
    let mut vips: Vec<IpAddr> = cluster_vips.iter().map(|vip| vip.value).collect();
    let entries = slot.list("one of the cluster's VIPs, without a prefix length", sink)?;

    let mut lines: HashMap<IpAddr, usize> = HashMap::new();
    for entry in &entries {
        let Some(vip) = entry.address(sink) else {
            continue;
        };
        if !vips.contains(&vip) {
            report_unknown_vip(entry, vip, &vips, sink);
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
    if lines.len() == vips.len() {
        return Some(Vec::new());
    }
    vips.retain(|vip| lines.contains_key(vip));
    Some(vips)
}

fn report_unknown_vip(entry: &Slot<'_>, vip: IpAddr, known: &[IpAddr], sink: &mut Sink) {
    let draft = entry.report_invalid(
        sink,
        format_args!("is `{vip}`, which is not in the top-level `vips`"),
    );

    let known: Vec<String> = known.iter().map(ToString::to_string).collect();
    let candidates = known.iter().map(String::as_str);
    if let Some(suggestion) = find_within_distance(&vip.to_string(), usize::MAX, candidates) {
        draft.did_you_mean(suggestion);
    }
}

/// Returns the empty lists of `default`. It handles all remaining traffic, so the keys that select
/// traffic are rejected.
fn default_traffic(fields: &Fields<'_>, sink: &mut Sink) -> Traffic {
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

    Traffic {
        ports: Vec::new(),
        protocols: Protocols::default(),
        vips: Some(Vec::new()),
    }
}

fn traffic(fields: &Fields<'_>, context: &Context<'_>, sink: &mut Sink) -> Traffic {
    let ports = match fields.get("ports") {
        Some(slot) => ports::read(slot, sink),
        None => {
            fields.report_missing("ports", sink);
            Vec::new()
        }
    };
    let protocols = match fields.get("protocols") {
        Some(slot) => protocols(slot, sink),
        None => Protocols {
            with_ports: vec![Protocol::Tcp],
            portless: Vec::new(),
        },
    };
    let vips = fields.read_or("vips", Vec::new(), |slot| vips(slot, context.vips, sink));

    Traffic {
        ports,
        protocols,
        vips,
    }
}

fn protocols(slot: &Slot<'_>, sink: &mut Sink) -> Protocols {
    let entries = slot
        .list("`tcp`, `udp`, `ah`, `esp`, `gre` or `l2tp`", sink)
        .unwrap_or_default();

    let mut protocols = Protocols::default();
    for entry in &entries {
        add_protocol(&mut protocols, entry, sink);
    }
    protocols.with_ports.sort_unstable();
    protocols
        .portless
        .sort_unstable_by_key(|protocol| protocol.value);

    if protocols.with_ports.is_empty() && !protocols.portless.is_empty() {
        slot.report_invalid(sink, "has no protocol that uses `ports`")
            .expected("`tcp` or `udp` as well");
    }
    protocols
}

fn add_protocol(protocols: &mut Protocols, entry: &Slot<'_>, sink: &mut Sink) {
    let Some(text) = entry.text(sink) else { return };
    if let Some(why) = unsupported(&text.to_ascii_lowercase()) {
        entry.report_invalid_text(sink, text).hint(why);
        return;
    }

    if let Some(&protocol) = Portless::ALL.iter().find(|known| known.as_str() == text) {
        if protocols
            .portless
            .iter()
            .any(|other| other.value == protocol)
        {
            report_repeated_protocol(entry, text, sink);
        } else {
            protocols.portless.push(entry.with_position(protocol));
        }
    } else if let Some(protocol) = entry.keyword::<Protocol>(sink) {
        if protocols.with_ports.contains(&protocol) {
            report_repeated_protocol(entry, text, sink);
        } else {
            protocols.with_ports.push(protocol);
        }
    }
}

fn report_repeated_protocol(entry: &Slot<'_>, protocol: &str, sink: &mut Sink) {
    entry
        .report_invalid(sink, format_args!("repeats `{protocol}`"))
        .expected("each protocol only once");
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

impl Taken {
    /// Reserves ports for a service and reports any that another service already uses. Each
    /// combination of address, protocol and port belongs to only one service.
    fn reserve_ports(
        &mut self,
        name: &str,
        ports: &[Located<PortRange>],
        protocols: &[Protocol],
        vips: &[IpAddr],
        sink: &mut Sink,
    ) {
        let earlier = self.ports.len();
        for range in ports {
            for protocol in protocols {
                let clash = self.ports[..earlier].iter().find(|other| {
                    other.protocol == *protocol
                        && other.range.value.overlaps(range.value)
                        && vips_overlap(vips, &other.vips)
                });
                if let Some(other) = clash {
                    report_port_clash(range, other, sink);
                }

                self.ports.push(TakenPort {
                    service: name.to_owned(),
                    protocol: *protocol,
                    range: *range,
                    vips: vips.to_vec(),
                });
            }
        }
    }

    /// Reserves portless protocols for a service and reports any that another service already uses.
    fn reserve_portless(
        &mut self,
        name: &str,
        portless: &[Located<Portless>],
        vips: &[IpAddr],
        sink: &mut Sink,
    ) {
        for protocol in portless {
            let clash = self.portless.iter().find(|other| {
                other.protocol.value == protocol.value && vips_overlap(vips, &other.vips)
            });
            if let Some(other) = clash {
                report_protocol_clash(protocol, other, sink);
            }

            self.portless.push(TakenProtocol {
                service: name.to_owned(),
                protocol: *protocol,
                vips: vips.to_vec(),
            });
        }
    }
}

fn report_port_clash(range: &Located<PortRange>, other: &TakenPort, sink: &mut Sink) {
    let protocol = other.protocol;
    let what = format!(
        "an entry of `ports` is `{}` ({protocol}), which the service `{}` already uses on line {}",
        ports::print(range.value),
        other.service,
        other.range.at.line
    );
    sink.report(range.at, what)
        .hint("services can only share a port if they have different `protocols` or `vips`");
}

fn report_protocol_clash(entry: &Located<Portless>, other: &TakenProtocol, sink: &mut Sink) {
    let protocol = entry.value;
    let service = &other.service;
    let line = other.protocol.at.line;

    let what = format!(
        "an entry of `protocols` is `{protocol}`, which the service `{service}` already uses on \
         line {line}"
    );
    sink.report(entry.at, what)
        .hint("services can only share a protocol if they have different `vips`");
}

/// Whether two services have a VIP in common. An empty list means all VIPs.
fn vips_overlap(vips: &[IpAddr], other: &[IpAddr]) -> bool {
    vips.is_empty() || other.is_empty() || vips.iter().any(|vip| other.contains(vip))
}
