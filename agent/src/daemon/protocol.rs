//! Tracks the hosts' protocol versions while some of them run an older release.

use onemac_core::node::{HostStatus, Node, Status};
use onemac_core::report::PROTOCOL_VERSION;

use crate::control::messages::{Problem, Protocol, Warning};
use crate::observe::conditions::Condition;

/// Returns the protocol versions supported by this host and the other live hosts.
pub fn protocol(me: &str, node: &Node, status: &Status) -> Protocol {
    let others = status.hosts.iter().filter(|h| h.alive && h.name != me);
    let versions = others.map(|h: &HostStatus| (h.name.clone(), node.details_of(&h.name).protocol));
    let earlier: Vec<(String, u8)> = versions
        .filter(|(_, version)| *version < PROTOCOL_VERSION)
        .collect();
    let cluster = earlier
        .iter()
        .map(|(_, version)| *version)
        .min()
        .unwrap_or(PROTOCOL_VERSION);
    Protocol {
        supported: PROTOCOL_VERSION,
        cluster,
        waits_for: earlier.into_iter().map(|(host, _)| host).collect(),
    }
}

/// Returns a note for operators while an upgrade is in progress.
pub fn upgrade_note(protocol: &Protocol) -> Option<Warning> {
    let Protocol {
        supported: own_protocol,
        cluster: cluster_protocol,
        waits_for: hosts,
    } = protocol.clone();
    (!hosts.is_empty()).then(|| {
        Problem::from(Condition::MixedVersions {
            hosts,
            cluster_protocol,
            own_protocol,
        })
        .into()
    })
}
