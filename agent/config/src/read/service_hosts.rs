//! Parses the hosts that may serve a service, with their order and weights.

use std::collections::HashMap;

use crate::fields::Fields;
use crate::model::ServiceHost;
use crate::nearest::{find_normalized, find_within_distance};
use crate::problem::Sink;
use crate::read::hosts::Hosts;
use crate::schema;
use crate::slot::Slot;
use crate::tree::Value;

/// Reads a service's `hosts`. A list of all hosts in config order without weights is normalised to
/// an empty list.
pub(super) fn read(slot: &Slot<'_>, hosts: &Hosts, sink: &mut Sink) -> Option<Vec<ServiceHost>> {
    let entries = slot.list("a host name, or a mapping with `name` and `weight`", sink)?;

    let mut lines: HashMap<String, usize> = HashMap::new();
    let mut listed = Vec::new();
    for entry in &entries {
        let Some(host) = host(entry, hosts, sink) else {
            continue;
        };
        let name = &host.name;
        if let Some(line) = lines.insert(name.to_ascii_lowercase(), entry.at.line) {
            entry
                .report_invalid(sink, format_args!("repeats the host `{name}`"))
                .expected("each host only once")
                .hint(format!("the first one is on line {line}"));
            continue;
        }
        listed.push(host);
    }
    if listed.len() < entries.len() {
        return None;
    }

    reject_zero_weights(slot, &listed, hosts, sink);

    let is_default = listed.iter().all(|host| host.weight.is_none())
        && listed.iter().map(|host| &host.name).eq(&hosts.names);
    Some(if is_default { Vec::new() } else { listed })
}

/// Reports a list in which no host would serve.
fn reject_zero_weights(slot: &Slot<'_>, listed: &[ServiceHost], hosts: &Hosts, sink: &mut Sink) {
    // A host's own weight of 0 applies to every service.
    let can_serve = listed
        .iter()
        .any(|host| host.weight != Some(0) && own_weight(host, hosts) != Some(0));
    if can_serve {
        return;
    }

    let sets_positive_weight = listed.iter().any(|host| matches!(host.weight, Some(1..)));
    let more = if sets_positive_weight {
        " in the top-level `hosts`, which applies to every service"
    } else {
        ""
    };
    slot.report_invalid(
        sink,
        format_args!("contains only hosts with weight 0{more}"),
    )
    .expected("at least one host with a weight of 1 or more")
    .hint("to disable the service, use `mode: off`");
}

/// Reads an entry, which is either a name or a mapping.
fn host(entry: &Slot<'_>, hosts: &Hosts, sink: &mut Sink) -> Option<ServiceHost> {
    if !matches!(entry.node.value, Value::Mapping(_)) {
        let name = member(entry, hosts, sink)?;
        return Some(ServiceHost { name, weight: None });
    }

    let fields = Fields::open(entry, &schema::SERVICE_HOST, sink)?;
    let name = fields.required("name", |slot| member(slot, hosts, sink));
    let weight = fields.read_or("weight", None, |slot| {
        slot.number(sink).map(|weight| u8::try_from(weight).ok())
    });
    Some(ServiceHost {
        name: name?,
        weight: weight?,
    })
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

    // If the top-level `hosts` is missing or has an invalid name, that has already been reported,
    // and this reference may well be correct.
    if hosts.count > 0 && hosts.names.len() == hosts.count {
        let names = hosts.names.iter().map(String::as_str);
        let suggestion = find_normalized(text, names.clone())
            .or_else(|| find_within_distance(text, usize::MAX, names));

        let draft = slot.report_invalid_text(sink, text);
        draft.expected("the name of a host in the top-level `hosts`");
        if let Some(suggestion) = suggestion {
            draft.did_you_mean(suggestion);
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
