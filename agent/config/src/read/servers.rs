//! Parses the list of real servers.

use std::collections::HashMap;
use std::net::IpAddr;

use crate::address::{family, unreachable_reason};
use crate::fields::Fields;
use crate::model::{Server, ServerAddress, SorryServer};
use crate::nearest::find_within_distance;
use crate::problem::Sink;
use crate::read::backends_context::Context;
use crate::read::check::{self, CheckOwner};
use crate::read::name;
use crate::schema;
use crate::slot::Slot;
use crate::tree::Value;

/// The keyword for the director itself.
const LOCAL: &str = "local";

/// Reads `servers`. Invalid entries are skipped.
pub(super) fn read(slot: &Slot<'_>, context: &Context<'_>, sink: &mut Sink) -> Vec<Server> {
    let entries = slot
        .list("a mapping with at least `address`", sink)
        .unwrap_or_default();

    let mut first_lines: HashMap<(ServerAddress, Option<u16>), usize> = HashMap::new();
    let mut weights = Vec::new();
    let mut servers = Vec::new();
    for entry in &entries {
        let Some(fields) = open_entry(entry, sink) else {
            continue;
        };
        let weight = fields.number_or("weight", 1, sink);
        weights.push(weight);
        let Some(server) = server(&fields, weight, context, sink) else {
            continue;
        };

        let endpoint = (server.address, server.port);
        if let Some(line) = first_lines.get(&endpoint) {
            entry
                .report_invalid(
                    sink,
                    format_args!("repeats the server `{}`", print(server.address)),
                )
                .expected("each server only once (use `weight` to give it a larger share)")
                .hint(format!("the first one is on line {line}"));
            continue;
        }
        first_lines.insert(endpoint, entry.at.line);
        servers.push(server);
    }

    // `weights` includes the skipped servers, so that an error in the only server with a positive
    // weight does not cause this one too.
    if !weights.is_empty() && weights.iter().all(|weight| *weight == Some(0)) {
        slot.report_invalid(sink, "contains only servers with weight 0")
            .expected("at least one server with a weight of 1 or more")
            .hint("to disable the service, use `mode: off`");
    }
    servers
}

/// Opens an entry of `servers`, with a suggestion if it is a bare address.
fn open_entry<'n>(entry: &Slot<'n>, sink: &mut Sink) -> Option<Fields<'n>> {
    if let Value::Scalar { text, .. } = &entry.node.value
        && (text == LOCAL || text.parse::<IpAddr>().is_ok())
    {
        entry
            .report_invalid_text(sink, text)
            .did_you_mean(format_args!("{{ address: {text} }}"));
        return None;
    }
    Fields::open(entry, &schema::SERVER, sink)
}

fn server(
    fields: &Fields<'_>,
    weight: Option<u16>,
    context: &Context<'_>,
    sink: &mut Sink,
) -> Option<Server> {
    let name = fields.optional("name", |slot| server_name(slot, sink));
    let address = fields.required("address", |slot| address(slot, context, sink));
    let port = fields.optional("port", |slot| slot.port(sink));

    let upper = fields.number_or("u_threshold", 0, sink);
    let lower = fields.number_or("l_threshold", 0, sink);
    if let Some(slot) = fields.get("l_threshold")
        && let Some(upper) = upper
        && let Some(lower) = lower
        && lower > upper
    {
        let above = if fields.get("u_threshold").is_some() {
            format!("is {lower}, above the `u_threshold` of {upper}")
        } else {
            format!("is {lower}, but `u_threshold` is not set")
        };
        slot.report_invalid(sink, above).expected(
            "at most `u_threshold` (a server stops getting new connections at `u_threshold` and \
             resumes below `l_threshold`)",
        );
    }

    let check = fields.optional("check", |slot| check::read(slot, CheckOwner::Servers, sink));
    Some(Server {
        name: name?,
        address: address?,
        port: port?,
        weight: weight?,
        u_threshold: upper?,
        l_threshold: lower?,
        check: check?,
    })
}

/// Reads a server's name. Commands take a name or an address, so the two must not look alike.
fn server_name(slot: &Slot<'_>, sink: &mut Sink) -> Option<String> {
    let text = slot.text(sink)?;
    if text.eq_ignore_ascii_case(LOCAL) || text.parse::<IpAddr>().is_ok() {
        slot.conflict(
            sink,
            format_args!("is `{text}`, which commands would take for an address"),
        )
        .hint("use a name such as `web1`, or remove the key");
        return None;
    }
    name::host(slot, sink)
}

/// Reads `sorry`.
pub(super) fn sorry(
    slot: &Slot<'_>,
    context: &Context<'_>,
    sink: &mut Sink,
) -> Option<SorryServer> {
    let fields = Fields::open(slot, &schema::SORRY, sink)?;
    let address = fields.required("address", |slot| address(slot, context, sink));
    let port = fields.optional("port", |slot| slot.port(sink));
    Some(SorryServer {
        address: address?,
        port: port?,
    })
}

/// Formats an address as it is written in the config file, without quotes.
fn print(address: ServerAddress) -> String {
    match address {
        ServerAddress::Ip(address) => address.to_string(),
        ServerAddress::Local => LOCAL.to_owned(),
    }
}

/// Reads an address that a director can forward to. It may be a cluster host's own address, which
/// makes that host a real server.
fn address(slot: &Slot<'_>, context: &Context<'_>, sink: &mut Sink) -> Option<ServerAddress> {
    if let Value::Scalar { text, .. } = &slot.node.value {
        if text == LOCAL {
            return Some(ServerAddress::Local);
        }
        // Even with `usize::MAX`, the length of the word limits the number of typos.
        if find_within_distance(text, usize::MAX, [LOCAL].into_iter()).is_some() {
            slot.report_invalid_text(sink, text).did_you_mean(LOCAL);
            return None;
        }
    }

    let address = slot.address(sink)?;
    if let Some(fault) = unreachable_reason(address) {
        slot.report_invalid(sink, format_args!("is `{address}`, {fault}"))
            .expected("an address at which the hosts can reach the server");
        return None;
    }

    if let Some(vip) = context.vips.iter().find(|vip| vip.value == address) {
        slot.report_invalid(
            sink,
            format_args!(
                "is `{address}`, a VIP of this cluster (line {})",
                vip.at.line
            ),
        )
        .expected("the server's own address, because forwarding to a VIP would loop");
        return None;
    }

    if !context.has_family_of(address) {
        slot.report_invalid(
            sink,
            format_args!("is {}, but no {} is", family(address), context.which_vips()),
        )
        .expected("a server in the same address family as a VIP");
        return None;
    }
    Some(ServerAddress::Ip(address))
}
