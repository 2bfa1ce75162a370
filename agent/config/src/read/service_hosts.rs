//! Parses the hosts that may serve a service, with their order and weights.

use std::collections::HashMap;

use crate::fields::Fields;
use crate::model::ServiceHost;
use crate::nearest::{find_normalized, find_within_distance};
use crate::problem::Sink;
use crate::read::hosts::Hosts;
use crate::read::{name, optional};
use crate::schema;
use crate::slot::Slot;
use crate::tree::Value;

/// Reads a service's `hosts`. A list of all hosts in config order without weights is normalised to
/// an empty list.
pub(super) fn read(slot: &Slot<'_>, hosts: &Hosts, sink: &mut Sink) -> Option<Vec<ServiceHost>> {
    let entries = slot.list("a host name, or a mapping with `name` and `weight`", sink)?;
    let mut lines: HashMap<String, usize> = HashMap::new();
    let mut read = Vec::new();
    for entry in &entries {
        let Some((name, weight)) = host(entry, hosts, sink) else {
            continue;
        };
        if let Some(line) = lines.insert(name.to_ascii_lowercase(), entry.at.line) {
            entry
                .report_invalid(sink, format_args!("repeats the host `{name}`"))
                .expected("each host only once")
                .hint(format!("the first one is on line {line}"));
            continue;
        }
        read.push(ServiceHost { name, weight });
    }
    if read.len() < entries.len() {
        return None;
    }
    // A host's own weight of 0 applies to every service.
    let serves_none =
        |host: &ServiceHost| host.weight == Some(0) || own_weight(host, hosts) == Some(0);
    if read.iter().all(serves_none) {
        let here = read
            .iter()
            .all(|host| host.weight.is_none_or(|weight| weight == 0));
        let more = if here {
            ""
        } else {
            " in the top-level `hosts`, which applies to every service"
        };
        slot.report_invalid(
            sink,
            format_args!("contains only hosts with weight 0{more}"),
        )
        .expected("at least one host with a weight of 1 or more")
        .hint("to disable the service, use `mode: off`");
    }
    let all = read.iter().all(|host| host.weight.is_none())
        && read.iter().map(|host| &host.name).eq(&hosts.names);
    Some(if all { Vec::new() } else { read })
}

/// Reads an entry, which is either a name or a mapping.
fn host(entry: &Slot<'_>, hosts: &Hosts, sink: &mut Sink) -> Option<(String, Option<u8>)> {
    if !matches!(entry.node.value, Value::Mapping(_)) {
        return Some((member(entry, hosts, sink)?, None));
    }
    let fields = Fields::open(entry, &schema::SERVICE_HOST, sink)?;
    let name = fields
        .get("name")
        .and_then(|slot| member(slot, hosts, sink));
    let weight = optional(fields.get("weight"), None, |slot| {
        slot.number(sink).map(|weight| u8::try_from(weight).ok())
    });
    Some((name?, weight?))
}

/// Returns the name as it is spelled in the top-level `hosts`.
fn member(slot: &Slot<'_>, hosts: &Hosts, sink: &mut Sink) -> Option<String> {
    let text = slot.text(sink)?;
    if let Some(name) = hosts
        .names
        .iter()
        .find(|name| name.eq_ignore_ascii_case(text))
    {
        return Some(name.clone());
    }
    // A single-host config is a starting point, so its services may name hosts that will be added
    // later. `Config::ineffective_keys` reports those.
    if hosts.count <= 1 {
        return name::host(slot, sink);
    }
    // If a top-level host has an invalid name, that has already been reported, and this reference
    // may well be correct.
    if hosts.names.len() == hosts.count {
        let names = || hosts.names.iter().map(String::as_str);
        let draft = slot.report_invalid_text(sink, text);
        draft.expected("the name of a host in the top-level `hosts`");
        if let Some(right) = find_normalized(text, names())
            .or_else(|| find_within_distance(text, usize::MAX, names()))
        {
            draft.did_you_mean(right);
        }
    }
    None
}

fn own_weight(host: &ServiceHost, hosts: &Hosts) -> Option<u8> {
    hosts
        .hosts
        .iter()
        .find(|own| own.name == host.name)
        .map(|own| own.weight)
}
