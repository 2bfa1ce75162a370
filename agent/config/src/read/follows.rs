//! Parses `follows`, which makes a service inherit settings from another service.

use std::collections::HashMap;

use crate::fields::Fields;
use crate::keywords::Affinity;
use crate::model::Service;
use crate::nearest::find_within_distance;
use crate::problem::Sink;
use crate::read::name;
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

/// Copies the settings of the followed service to each of `followers`. `names` contains all service
/// names, including those of services that failed to parse.
pub(super) fn resolve(
    services: &mut [Service],
    followers: &[(usize, Slot<'_>)],
    names: &HashMap<String, usize>,
    affinity: Affinity,
    sink: &mut Sink,
) {
    for (follower, slot) in followers {
        let Some(name) = services[*follower].follows.clone() else {
            continue;
        };
        let rest = Service {
            affinity,
            ..Service::default()
        };
        let leader = services
            .iter()
            .find(|service| service.name == name)
            .or((name == rest.name).then_some(&rest));
        let Some(leader) = leader else {
            // If the service exists but failed to parse, its errors have already been reported.
            if !names.contains_key(&name) {
                let draft = slot.report_invalid(
                    sink,
                    format_args!("is `{name}`, but there is no such service"),
                );
                if let Some(right) = find_within_distance(
                    &name,
                    usize::MAX,
                    names.keys().map(String::as_str).chain([rest.name.as_str()]),
                ) {
                    draft.did_you_mean(right);
                }
            }
            continue;
        };
        if leader.name == services[*follower].name {
            slot.report_invalid(sink, "refers to the service itself");
        } else if let Some(first) = &leader.follows {
            slot.report_invalid(
                sink,
                format_args!("is `{name}`, which in turn follows `{first}`"),
            )
            .did_you_mean(first);
        } else if leader.affinity == Affinity::ClientPort {
            slot.conflict(
                sink,
                format_args!(
                    "is `{name}`, which has `affinity: client-port` and therefore does not keep a \
                     client on one host"
                ),
            )
            .hint("use `affinity: client` or `network` for that service");
        } else {
            let (mode, hosts, preempt, affinity) = (
                leader.mode,
                leader.hosts.clone(),
                leader.preempt,
                leader.affinity,
            );
            let follower = &mut services[*follower];
            (
                follower.mode,
                follower.hosts,
                follower.preempt,
                follower.affinity,
            ) = (mode, hosts, preempt, affinity);
        }
    }
}
