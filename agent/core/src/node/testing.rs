//! Test fixtures that provide a running host, for unit tests of individual decisions.

use alloc::borrow::ToOwned;
use alloc::sync::Arc;
use alloc::vec;
use core::time::Duration;

use super::membership::{Peer, PeerAckState};
use super::{Action, Node, Phase};
use crate::report::{Details, HostState, PROTOCOL_VERSION, Report, Stamp};
use crate::service::Service;
use crate::slices::SliceSet;
use crate::time::{Time, Timing};
use crate::view::{Cluster, ConfigId};

/// The time at which a test starts.
pub(super) const NOW: Time = Time::from_millis(100_000);

/// The config that all hosts use.
pub(super) const OUR_CONFIG: ConfigId = ConfigId([5; 16]);

pub(super) const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

pub(super) fn set(slices: &[u32]) -> SliceSet {
    slices.iter().copied().collect()
}

/// Returns host `b` of a long-stable cluster with the default timing. The host is in its 7th
/// incarnation and has just sent its 50th report, which all peers have acknowledged.
pub(super) fn host(others: &[&str]) -> Node {
    let cluster = Cluster {
        name: "test".into(),
        config: OUR_CONFIG,
        slices: 8,
        hosts: others
            .iter()
            .chain(&["b"])
            .map(|&host| (host.to_owned(), 1))
            .collect(),
        services: vec![Service::shared("dns")],
    };
    let timing = Timing {
        heartbeat: ms(100),
        lease: ms(800),
    };
    let mut node = Node::new("b", cluster, timing, 7, NOW - ms(10_000));
    node.handover.pending = None;
    node.phase = Phase::Serving;
    node.isolation.isolated = false;
    (
        node.last_step,
        node.isolation.last_frame,
        node.next_heartbeat,
    ) = (NOW, NOW, NOW + ms(100));
    for &other in others {
        node.membership.details.insert(
            other.into(),
            Details {
                protocol: PROTOCOL_VERSION,
                ..Details::UNKNOWN
            },
        );
        let stamp = Stamp {
            incarnation: 1,
            seq: 10,
        };
        let report = Report::minimal(other.into(), stamp, OUR_CONFIG, HostState::Serving);
        let known = PeerAckState {
            basis: NOW,
            constant_since: NOW - ms(5000),
            silent: ms(0),
            heard: stamp,
        };
        let mut peer = Peer::from_checkpoint(NOW, Arc::new(report), true, Some(known));
        peer.acked_seq = Some(50);
        node.membership.peers.insert(other.into(), peer);
    }
    node.stamp.seq = 39;
    node.update_view();
    let view = node.agreement.view.as_ref().map(|view| view.id);
    node.membership
        .peers
        .values_mut()
        .for_each(|peer| Arc::make_mut(&mut peer.report).view = view);
    node.update_tables();
    for seq in 40..=50 {
        node.lease
            .published(seq, NOW - ms(100) * (50 - seq as u32), ms(800));
    }
    node.stamp.seq = 50;
    node.lease.sent(NOW);
    (node.lease.granted, node.lease.confirmed) = (Some(NOW + ms(800)), Some(NOW + ms(800)));
    node.agreement.agreed = true;
    node.handover.stale = false;
    node.actions.clear();
    node.outbox.clear();
    node
}

pub(super) fn peer<'a>(node: &'a mut Node, name: &str) -> &'a mut Peer {
    node.membership.peers.get_mut(name).unwrap()
}

/// Returns a peer's last report.
pub(super) fn report<'a>(node: &'a mut Node, name: &str) -> &'a mut Report {
    Arc::make_mut(&mut peer(node, name).report)
}

/// Drains the host's queued actions, including reports.
pub(super) fn actions(node: &mut Node) -> vec::Vec<Action> {
    node.flush_outbox();
    node.actions.drain(..).collect()
}
