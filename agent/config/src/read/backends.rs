//! Parses the forwarding settings of director mode. The real servers themselves are parsed in
//! `servers.rs`.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};

use crate::fields::Fields;
use crate::keywords::{Engine, Flag, Method, Scheduler, TunnelType};
use crate::model::{Backends, Gateway, Netmask, Quorum, Server, Tunnel};
use crate::problem::Sink;
use crate::read::backends_context::Context;
use crate::read::check::{self, CheckOwner};
use crate::read::{name, servers};
use crate::schema;
use crate::slot::Slot;
use crate::tree::Value;

/// Description of the valid values for `flags`.
const FLAGS: &str = "one of `ops`, `sh-fallback`, `sh-port`, `mh-fallback`, `mh-port`, `flag-1`, \
                     `flag-2`, `flag-3`";

/// Reads `backends`. `marks` maps the firewall marks of earlier services to their line numbers,
/// and this service's mark is added to it.
///
/// `Some` does not mean that the section is valid: some errors, such as a conflict between keys or
/// an invalid server, are only reported to `sink`.
pub(super) fn read(
    slot: &Slot<'_>,
    context: &Context<'_>,
    marks: &mut HashMap<u32, usize>,
    sink: &mut Sink,
) -> Option<Backends> {
    let fields = Fields::open(slot, &schema::BACKENDS, sink)?;

    let method = fields.required("method", |slot| slot.keyword(sink));
    let tunnel = fields.read_or("tunnel", Tunnel::Ipip, |slot| tunnel(slot, method, sink));
    let engine = fields.read_or("engine", Engine::Auto, |slot| engine(slot, method, sink));

    let scheduler = fields.keyword_or("scheduler", Scheduler::Mh, sink);
    let flags = fields.read_or("flags", Vec::new(), |slot| flags(slot, scheduler, sink));
    let persistence = fields.optional("persistence", |slot| slot.seconds(sink));
    let netmask = fields.optional("netmask", |slot| {
        if fields.get("persistence").is_none() {
            slot.conflict(sink, "has no effect without `persistence`")
                .hint(
                    "add `persistence` to keep the clients of one network on one server, or \
                     remove `netmask`",
                );
        }
        netmask(slot, context, sink)
    });
    let fwmark = fields.optional("fwmark", |slot| fwmark(slot, marks, sink));

    let gateway = fields.optional("gateway", |slot| gateway(slot, context, sink));
    let snat = fields.read_or("snat", false, |slot| snat(slot, method, sink));
    let test_client = fields.optional("test_client", |slot| {
        test_client(slot, context, method, snat, sink)
    });

    let sorry = fields.optional("sorry", |slot| servers::sorry(slot, context, sink));
    let slow_start = fields.optional("slow_start", |slot| slot.duration(sink));
    let inhibit = fields.boolean_or("inhibit_on_failure", true, sink);

    let earlier_problems = sink.len();
    let servers = fields
        .get("servers")
        .map(|slot| servers::read(slot, context, sink))
        .unwrap_or_default();
    // If any server is invalid, the final number of servers is unknown.
    let valid_servers = (earlier_problems == sink.len()).then_some(servers.as_slice());
    let quorum = fields.read_or("quorum", Quorum::Servers(1), |slot| {
        quorum(slot, valid_servers, sink)
    });
    let check = fields.optional("check", |slot| check::read(slot, CheckOwner::Servers, sink));

    Some(Backends {
        method: method?,
        tunnel: tunnel?,
        engine: engine?,
        scheduler: scheduler?,
        flags: flags?,
        persistence: persistence?,
        netmask: netmask?,
        fwmark: fwmark?,
        gateway: gateway?,
        snat: snat?,
        test_client: test_client?,
        quorum: quorum?,
        sorry: sorry?,
        slow_start: slow_start?,
        inhibit_on_failure: inhibit?,
        servers,
        check: check?,
    })
}

fn engine(slot: &Slot<'_>, method: Option<Method>, sink: &mut Sink) -> Option<Engine> {
    let engine = slot.keyword(sink)?;
    if engine == Engine::Nft && method == Some(Method::Tunnel) {
        slot.conflict(
            sink,
            "is `nft`, which cannot encapsulate packets for `method: tunnel`",
        )
        .hint("use `engine: ipvs`, or remove `engine`");
    }
    Some(engine)
}

fn tunnel(slot: &Slot<'_>, method: Option<Method>, sink: &mut Sink) -> Option<Tunnel> {
    if let Some(method) = method
        && method != Method::Tunnel
    {
        slot.conflict(sink, format_args!("has no effect with `method: {method}`"))
            .hint("use `method: tunnel`, or remove `tunnel`");
    }

    let fields = Fields::open(slot, &schema::TUNNEL, sink)?;
    let kind = fields.get("type")?.keyword::<TunnelType>(sink)?;
    match (kind, fields.get("port")) {
        (TunnelType::Gue, Some(port)) => port.port(sink).map(|port| Tunnel::Gue { port }),
        (TunnelType::Gue, None) => {
            slot.report_invalid(sink, "has no `port`")
                .expected("the UDP port on which the servers receive GUE packets, such as 6080");
            None
        }
        (other, Some(port)) => {
            port.conflict(sink, format_args!("has no effect with `type: {other}`"))
                .hint("use `type: gue`, or remove `port`");
            None
        }
        (TunnelType::Ipip, None) => Some(Tunnel::Ipip),
        (TunnelType::Gre, None) => Some(Tunnel::Gre),
    }
}

fn flags(slot: &Slot<'_>, scheduler: Option<Scheduler>, sink: &mut Sink) -> Option<Vec<Flag>> {
    let entries = slot.list(FLAGS, sink)?;
    let mut flags: Vec<Flag> = Vec::new();
    for entry in &entries {
        let Some(flag) = entry.keyword::<Flag>(sink) else {
            continue;
        };

        if flags.contains(&flag) {
            entry
                .conflict(sink, format_args!("repeats `{flag}`"))
                .hint("remove the duplicate");
            continue;
        }
        if let Some(scheduler) = scheduler
            && !fits(flag, scheduler)
        {
            entry
                .conflict(
                    sink,
                    format_args!("is `{flag}`, which has no effect with `scheduler: {scheduler}`"),
                )
                .hint("use the scheduler `sh` or `mh`, or remove the flag");
            continue;
        }
        flags.push(flag);
    }

    flags.sort_unstable();
    (flags.len() == entries.len()).then_some(flags)
}

/// Whether a flag applies to the scheduler. The `sh` and `mh` flags are the same bits with the same
/// meaning, so both schedulers accept both names.
fn fits(flag: Flag, scheduler: Scheduler) -> bool {
    match flag {
        Flag::ShFallback | Flag::ShPort | Flag::MhFallback | Flag::MhPort => {
            matches!(scheduler, Scheduler::Sh | Scheduler::Mh)
        }
        Flag::Ops | Flag::Flag1 | Flag::Flag2 | Flag::Flag3 => true,
    }
}

/// Reads a netmask as ipvsadm does: a mask for IPv4, a prefix length for IPv6.
fn netmask(slot: &Slot<'_>, context: &Context<'_>, sink: &mut Sink) -> Option<Netmask> {
    let text = slot.text(sink)?;
    let Some(mask) = parse_netmask(text) else {
        slot.report_invalid_text(sink, text);
        return None;
    };

    let (network, family) = match mask {
        Netmask::V4(_) => (IpAddr::V4(Ipv4Addr::UNSPECIFIED), "IPv4"),
        Netmask::V6(_) => (IpAddr::V6(std::net::Ipv6Addr::UNSPECIFIED), "IPv6"),
    };
    if !context.has_family_of(network) {
        let vips = context.which_vips();
        let draft = slot.report_invalid(
            sink,
            format_args!(
                "is `{text}`, which applies to {family} clients, but no {vips} is {family}"
            ),
        );
        if let Netmask::V6(length @ 1..=32) = mask {
            draft.did_you_mean(ipv4_netmask(length));
        }
        return None;
    }
    Some(mask)
}

fn parse_netmask(text: &str) -> Option<Netmask> {
    if let Ok(mask) = text.parse::<Ipv4Addr>() {
        return prefix_length(mask).map(Netmask::V4);
    }
    match text.parse::<u8>() {
        Ok(length @ 1..=128) if !text.starts_with(['0', '+']) => Some(Netmask::V6(length)),
        _ => None,
    }
}

/// Returns the prefix length of a netmask, or `None` if the mask is zero or not contiguous.
pub(super) fn prefix_length(mask: Ipv4Addr) -> Option<u8> {
    let ones = mask.to_bits().leading_ones();
    let zeros = mask.to_bits().trailing_zeros();
    if ones == 0 || ones + zeros != 32 {
        return None;
    }
    u8::try_from(ones).ok()
}

/// Returns the IPv4 netmask for a prefix length.
pub(crate) fn ipv4_netmask(length: u8) -> Ipv4Addr {
    let host_bits = 32 - u32::from(length.min(32));
    Ipv4Addr::from_bits(u32::MAX.checked_shl(host_bits).unwrap_or(0))
}

fn fwmark(slot: &Slot<'_>, marks: &mut HashMap<u32, usize>, sink: &mut Sink) -> Option<u32> {
    let mark = slot.number(sink)?;
    if let Some(line) = marks.get(&mark) {
        slot.report_invalid(sink, format_args!("repeats the mark {mark}"))
            .expected("a different mark for each service")
            .hint(format!("the first one is on line {line}"));
        return None;
    }
    marks.insert(mark, slot.at.line);
    Some(mark)
}

fn gateway(slot: &Slot<'_>, context: &Context<'_>, sink: &mut Sink) -> Option<Gateway> {
    let fields = Fields::open(slot, &schema::GATEWAY, sink)?;
    let interface = fields.required("interface", |slot| name::interface(slot, sink));

    let slot = fields.get("address")?;
    let address = slot.address(sink)?;
    if let Some(taken) = context.taken(address) {
        slot.report_invalid(sink, format_args!("is `{address}`, {taken}"))
            .expected("an unused address for the real servers to use as their gateway");
        return None;
    }

    Some(Gateway {
        address,
        interface: interface?,
    })
}

fn snat(slot: &Slot<'_>, method: Option<Method>, sink: &mut Sink) -> Option<bool> {
    let snat = slot.boolean(sink)?;
    if snat
        && let Some(method) = method
        && method != Method::Nat
    {
        slot.conflict(sink, format_args!("has no effect with `method: {method}`"))
            .hint("use `method: nat`, or remove `snat`");
    }
    Some(snat)
}

fn test_client(
    slot: &Slot<'_>,
    context: &Context<'_>,
    method: Option<Method>,
    snat: Option<bool>,
    sink: &mut Sink,
) -> Option<IpAddr> {
    let address = slot.address(sink)?;

    let problem = if let Some(method @ (Method::Direct | Method::Tunnel)) = method {
        format!("has no effect with `method: {method}`")
    } else if snat == Some(true) {
        "has no effect with `snat: true`".to_owned()
    } else if let Some(taken) = context.taken(address) {
        format!("is `{address}`, {taken}")
    } else {
        return Some(address);
    };

    slot.report_invalid(sink, problem)
        .expected("an unused address, and only with `method: nat` and no `snat`");
    None
}

/// Reads `quorum`. `servers` is `None` if the server list had errors.
fn quorum(slot: &Slot<'_>, servers: Option<&[Server]>, sink: &mut Sink) -> Option<Quorum> {
    if matches!(slot.node.value, Value::Mapping(_)) {
        return by_weight(slot, sink);
    }

    let quorum = u16::try_from(slot.number(sink)?).ok()?;
    if let Some(servers) = servers
        && servers.len() < usize::from(quorum)
    {
        slot.report_invalid(
            sink,
            format_args!(
                "is {quorum}, but the number of servers is {}",
                servers.len()
            ),
        );
    }
    Some(Quorum::Servers(quorum))
}

fn by_weight(slot: &Slot<'_>, sink: &mut Sink) -> Option<Quorum> {
    let fields = Fields::open(slot, &schema::QUORUM, sink)?;
    let weight = fields.get("weight")?.number(sink);
    let hysteresis = fields.read_or("hysteresis", 0, |slot| match weight {
        Some(weight) => slot.number_within(0..=weight - 1, sink),
        None => slot.number(sink),
    });

    Some(Quorum::Weight {
        weight: weight?,
        hysteresis: hysteresis?,
    })
}
