//! Parses `follows`, which makes a service inherit settings from another service.

use std::collections::HashMap;

use crate::fields::Fields;
use crate::keywords::{Affinity, Mode};
use crate::model::Service;
use crate::nearest::find_within_distance;
use crate::problem::Sink;
use crate::read::name;
use crate::read::services::DEFAULT;
use crate::slot::Slot;

/// Keys that a service inherits from the service it follows.
const INHERITED_KEYS: [&str; 4] = ["mode", "hosts", "preempt", "affinity"];

/// Reads the name of the followed service.
pub(super) fn read(slot: &Slot<'_>, fields: &Fields<'_>, sink: &mut Sink) -> Option<String> {
    for slot in INHERITED_KEYS.iter().filter_map(|key| fields.get(key)) {
        slot.conflict(
            sink,
            "cannot be used together with `follows`, which inherits it from the other service",
        )
        .hint("set it on that service, or remove `follows`");
    }
    name::label(slot, sink)
}

/// Copies `mode`, `hosts`, `preempt` and `affinity` to each follower from the service that it
/// follows, or reports why it cannot follow that service.
///
/// Each of `followers` is an index into `services` with the value of its `follows`. `names`
/// contains all service names, including those of services that failed to parse. `affinity` is the
/// cluster's, which the service `default` has if the file does not list it.
pub(super) fn resolve(
    services: &mut [Service],
    followers: &[(usize, Slot<'_>)],
    names: &HashMap<String, usize>,
    affinity: Affinity,
    sink: &mut Sink,
) {
    let implicit_default = Service {
        affinity,
        ..Service::default()
    };

    for (index, slot) in followers {
        let follower = &services[*index];
        let Some(name) = &follower.follows else {
            continue;
        };

        let leader = services
            .iter()
            .chain([&implicit_default])
            .find(|service| service.name == *name);
        let Some(leader) = leader else {
            // If the service exists but failed to parse, its errors have already been reported.
            if !names.contains_key(name) {
                let known = names.keys().chain([&implicit_default.name]);
                let others = known.filter(|other| **other != follower.name);
                report_unknown_leader(slot, name, others.map(String::as_str), sink);
            }
            continue;
        };

        if validate_leader(slot, follower, leader, sink) {
            services[*index] = Service {
                mode: leader.mode,
                hosts: leader.hosts.clone(),
                preempt: leader.preempt,
                affinity: leader.affinity,
                ..follower.clone()
            };
        }
    }
}

fn report_unknown_leader<'a>(
    slot: &Slot<'_>,
    name: &str,
    known: impl Iterator<Item = &'a str>,
    sink: &mut Sink,
) {
    let draft = slot.report_invalid(
        sink,
        format_args!("is `{name}`, but there is no such service"),
    );
    if let Some(suggestion) = find_within_distance(name, usize::MAX, known) {
        draft.did_you_mean(suggestion);
    } else {
        draft.hint("if you have renamed or removed that service, change or remove `follows` too");
    }
}

/// Returns whether `leader` can be followed, and reports the reason if not.
fn validate_leader(slot: &Slot<'_>, follower: &Service, leader: &Service, sink: &mut Sink) -> bool {
    let name = &leader.name;
    if *name == follower.name {
        slot.report_invalid(sink, "refers to the service itself");
        return false;
    }

    if let Some(first) = &leader.follows {
        let hint = if *first == follower.name {
            "remove `follows` from one of the two; they still move together".to_owned()
        } else {
            format!("use `follows: {first}`, so that all three move together")
        };
        slot.conflict(
            sink,
            format_args!("is `{name}`, which in turn follows `{first}`"),
        )
        .hint(hint);
        return false;
    }

    if leader.affinity == Affinity::ClientPort {
        slot.conflict(
            sink,
            format_args!(
                "is `{name}`, which has `affinity: client-port` and therefore does not keep a \
                 client on one host"
            ),
        )
        .hint(format!(
            "remove `follows: {name}`, and add any port that must fail over with {name} to its \
             `ports`; or use `affinity: client` or `network` for {name}"
        ));
        return false;
    }

    if leader.mode == Mode::Off && follower.name == DEFAULT {
        slot.conflict(
            sink,
            format_args!("is `{name}`, which has `mode: off`, but `default` cannot be turned off"),
        )
        .hint(format!("remove `follows: {name}`"));
        return false;
    }
    true
}
