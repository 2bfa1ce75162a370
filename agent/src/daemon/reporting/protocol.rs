//! Tracks the hosts' protocol versions while some of them run an older release.

use onemac_core::node::{Node, Status};
use onemac_core::report::PROTOCOL_VERSION;

use crate::control::messages::{Problem, Protocol, Warning};
use crate::observe::conditions::Condition;

/// Returns the protocol versions supported by this host and the other live hosts. A host that has
/// not been heard yet has no version, and is left out.
pub fn protocol(me: &str, node: &Node, status: &Status) -> Protocol {
    let mut cluster = PROTOCOL_VERSION;
    let mut waits_for = Vec::new();

    let peers = status.hosts.iter().filter(|host| host.name != me);
    for peer in peers.filter(|peer| peer.alive) {
        if let Some(version) = node.protocol_of(&peer.name)
            && version < PROTOCOL_VERSION
        {
            cluster = cluster.min(version);
            waits_for.push(peer.name.clone());
        }
    }

    Protocol {
        supported: PROTOCOL_VERSION,
        cluster,
        waits_for,
    }
}

/// Returns a note for operators while an upgrade is in progress.
pub fn upgrade_note(protocol: &Protocol) -> Option<Warning> {
    if protocol.waits_for.is_empty() {
        return None;
    }

    let condition = Condition::MixedVersions {
        hosts: protocol.waits_for.clone(),
        cluster_protocol: protocol.cluster,
        own_protocol: protocol.supported,
    };
    Some(Problem::from(condition).into())
}
