//! Decides when this host sends reports, and to whom.
//!
//! A single report covers everything that happened in one step. Every heartbeat goes to all hosts.
//! Updates are sent immediately, up to a rate limit. If there are too many, for example when
//! hundreds of hosts start at once, the rest is delivered by the next heartbeat.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::string::String;

use serde::Serialize;

use super::handover::relayed;
use super::{Action, LARGE_CLUSTER, Node, Phase, Recipients};
use crate::report::{Claims, Report};
use crate::slices::SliceSet;

/// Returns the maximum number of update datagrams between two heartbeats.
///
/// The limit is sixteen heartbeats' worth, but lower in a large cluster, because when all hosts
/// have updates each one must read as many datagrams as it may send. A host failure costs each host
/// two heartbeats' worth: one to report its new view and one to acknowledge the views of all peers.
fn max_updates(peers: usize) -> usize {
    (peers * 16).min(128.max(peers * 2))
}

/// If more than this many hosts are waiting for our report, one frame to all hosts is cheaper than
/// a datagram to each.
const MAX_UNICAST_RECIPIENTS: usize = 3;

/// Reports to send at the end of the step.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Outbox {
    to_all: bool,
    heartbeat: bool,
    to: BTreeSet<String>,
    peers: usize,
    /// Number of update datagrams that may still be sent before the next heartbeat.
    left: usize,
}

impl Outbox {
    pub(super) fn new(hosts: usize) -> Self {
        let peers = hosts.saturating_sub(1);
        Outbox {
            peers,
            left: max_updates(peers),
            ..Outbox::default()
        }
    }

    /// Updates the cluster size.
    pub(super) fn resize(&mut self, hosts: usize) {
        self.peers = hosts.saturating_sub(1);
    }

    /// Queues a report to all hosts.
    pub(super) fn queue_broadcast(&mut self) {
        self.to_all = true;
    }

    /// Queues a report to one host.
    pub(super) fn queue_unicast(&mut self, host: String) {
        self.to.insert(host);
    }

    /// Queues a heartbeat. In a large cluster, a host that `is_late` sends its updates only with
    /// heartbeats.
    pub(super) fn queue_heartbeat(&mut self, is_late: bool) {
        self.heartbeat = true;
        self.left = if is_late && self.peers >= LARGE_CLUSTER {
            0
        } else {
            max_updates(self.peers)
        };
    }

    /// Drops all queued reports.
    pub(super) fn clear(&mut self) {
        self.to_all = false;
        self.heartbeat = false;
        self.to.clear();
    }
}

impl Node {
    /// Sends the queued reports.
    pub(super) fn flush_outbox(&mut self) {
        let is_silent = self.is_catching_up
            || self.joining.awaits_first_hooks
            || matches!(self.phase, Phase::Starting | Phase::Left);
        if is_silent {
            self.outbox.clear();
            return;
        }

        let wants_broadcast = self.outbox.to_all || self.outbox.to.len() > MAX_UNICAST_RECIPIENTS;
        let may_broadcast = self.outbox.left >= self.outbox.peers;
        if self.outbox.heartbeat || (wants_broadcast && may_broadcast) {
            if !self.outbox.heartbeat {
                self.outbox.left -= self.outbox.peers;
            }
            self.publish(Recipients::All);
        } else if self.outbox.to.len() <= MAX_UNICAST_RECIPIENTS {
            // If more hosts than this are waiting, they get the next heartbeat instead.
            while self.outbox.left > 0
                && let Some(host) = self.outbox.to.pop_first()
            {
                self.outbox.left -= 1;
                self.publish(Recipients::One(host));
            }
        }

        self.outbox.clear();
    }

    /// Sends a new report.
    pub(super) fn publish(&mut self, to: Recipients) {
        self.stamp.seq += 1;
        self.lease
            .published(self.stamp.seq, self.last_step, self.timing.lease);

        let report = self.report();
        self.save_checkpoint();
        self.actions.push_back(Action::Publish {
            report: Box::new(report),
            to,
        });
    }

    /// Builds this host's report.
    pub fn report(&self) -> Report {
        // Include hosts that are down, so that one that comes back can see that we stopped hearing
        // from it.
        let peers = self.membership.peers.iter();
        let peer_acks = peers.map(|(name, peer)| (name.clone(), peer.ack()));
        let unlisted = self.membership.unlisted_hosts.iter();
        let unlisted_acks = unlisted.map(|(name, host)| (name.clone(), host.ack()));

        let ready = self.handover.ready.iter();
        let ready = ready.map(|(service, slices)| (service, slices.clone()));
        let held = self.handover.held.iter();
        let moving = held.map(|(service, held)| (service, held.connection_only_slices()));

        Report {
            host: self.me.clone(),
            stamp: self.stamp,
            config: self.cluster.config,
            mac: self.mac,
            state: self.state(),
            weight: self.weight,
            has_promised: self.promised(),
            candidate: self.joining.candidate_since.is_some() || self.may_take_over_alone(),
            view: self.vote(),
            drained: self.drained.clone(),
            health_failures: self.health_failures.clone(),
            holds: self.holds.clone(),
            no_delivery: self.has_delivery_failure(),
            delivery: self.delivery.probes.clone(),
            staged: self.staged.as_ref().map(|s| s.cluster.config),
            claims: self.own_claims(),
            relayed: relayed(&self.handover.held),
            ready: non_empty_claims(ready),
            moving: non_empty_claims(moving),
            left: self.connections.left,
            heard: peer_acks.chain(unlisted_acks).collect(),
        }
    }
}

/// Collects claims, omitting services that have no slices.
fn non_empty_claims<'a>(claims: impl Iterator<Item = (&'a String, SliceSet)>) -> Claims {
    claims
        .filter(|(_, slices)| !slices.is_empty())
        .map(|(s, slices)| (s.clone(), slices))
        .collect()
}

#[cfg(test)]
mod tests {
    use alloc::format;
    use alloc::vec::Vec;

    use super::super::Input;
    use super::super::testing::{NOW, actions, host, ms};
    use super::*;

    #[test]
    fn stalled_host_in_large_cluster_defers_updates_to_next_heartbeat() {
        let sends_at_once = |others: usize, heartbeat_after: u64| {
            let names: Vec<String> = (0..others).map(|n| format!("h{n}")).collect();
            let mut node = host(&names.iter().map(String::as_str).collect::<Vec<_>>());
            let at = NOW + ms(heartbeat_after);
            // After a stall, a host reads its sockets before it sends a heartbeat.
            [at, at + ms(40)]
                .into_iter()
                .for_each(|now| node.handle(now, Input::Tick));
            actions(&mut node);
            node.outbox.queue_broadcast();
            actions(&mut node)
                .iter()
                .any(|action| matches!(action, Action::Publish { .. }))
        };
        assert!(sends_at_once(LARGE_CLUSTER, 100));
        assert!(!sends_at_once(LARGE_CLUSTER, 200));
        assert!(sends_at_once(LARGE_CLUSTER - 1, 200));
    }
}
