//! The promise not to take over, which lets a host sit out a short disturbance without stopping
//! itself or its peers.
//!
//! A host that has been paused, or cannot receive, sends outdated acknowledgements. To its peers
//! that looks as if it were about to declare them down, so they would let their leases expire.
//! While it is in doubt, it therefore [reports a promise](crate::report::Report::has_promised), and
//! they leave it out of their leases. It keeps its own slices.
//!
//! In return it declares no peer down until that peer has acknowledged a report without the
//! promise, or has had as much notice as a joining host gives. `test-env/protocol/model/promise.pml` checks
//! that this is safe, whatever causes a promise.
//!
//! A host that is stopped or down may be running again unheard, and its slices have already been
//! taken over. While there is one, the promise is limited to [`Promised::RecentPeers`], which
//! `test-env/protocol/model/absent_host.pml` checks.
//!
//! A restarted agent makes the limited promise only once it has heard all live peers. A host that
//! cannot promise leaves the view as soon as its probes fail and its acknowledgements are late,
//! which an interruption of 0.2 s can cause with default timing.

use core::time::Duration;

use serde::Serialize;

use super::membership::Peer;
use super::{Broken, LARGE_CLUSTER, Node, Partition};
use crate::report::Promised;
use crate::time::Time;

/// The state of this host's promise.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(super) enum Promise {
    /// No peer relies on a promise.
    #[default]
    None,
    /// Our reports carry the promise. The latest reason for it was seen at `doubted_at`.
    Made { doubted_at: Time },
    /// Our reports no longer carry it, but a peer may not know that yet.
    Withdrawn {
        withdrawn_at: Time,
        notice_ends: Time,
    },
}

impl Promise {
    pub(super) fn is_made(self) -> bool {
        matches!(self, Promise::Made { .. })
    }

    /// Returns whether a peer's lease may rely on the promise, so that the peer must not be
    /// declared down.
    pub(super) fn protects(self, peer: &Peer, now: Time) -> bool {
        match self {
            Promise::None => false,
            Promise::Made { .. } => true,
            Promise::Withdrawn {
                withdrawn_at,
                notice_ends,
            } => now < notice_ends && peer.basis <= Some(withdrawn_at),
        }
    }

    /// Extends the notice by time in which this agent was stalled and could not give it.
    pub(super) fn extend_notice(&mut self, stalled: Duration) {
        if let Promise::Withdrawn { notice_ends, .. } = self {
            *notice_ends = *notice_ends + stalled;
        }
    }
}

impl Node {
    /// Makes or renews the promise if that is allowed, and returns whether it is.
    pub(super) fn try_to_promise(&mut self, now: Time) -> bool {
        if !self.may_promise(now) {
            return false;
        }

        if !self.promise.is_made() {
            self.outbox.queue_broadcast();
        }
        self.promise = Promise::Made { doubted_at: now };
        true
    }

    /// Withdraws the promise once the peers have acknowledged a report from after the latest doubt,
    /// or have had time to.
    pub(super) fn update_promise(&mut self, now: Time) {
        match self.promise {
            Promise::None => {}
            Promise::Made { doubted_at } => {
                let age = now.since(doubted_at);
                if self.is_acked_within(now, age)
                    || age >= self.ack_timeout()
                    || !self.may_promise(now)
                {
                    self.withdraw_promise(now);
                }
            }
            Promise::Withdrawn { .. } => {
                let is_relied_on = self
                    .membership
                    .live_peers()
                    .any(|peer| self.promise.protects(peer, now));
                if !is_relied_on {
                    self.promise = Promise::None;
                    self.save_checkpoint();
                }
            }
        }
    }

    /// Returns the times at which the promise, or the wait that it allows, may end.
    pub(super) fn promise_deadlines(&self) -> impl Iterator<Item = Time> {
        let end = match self.promise {
            Promise::None => None,
            Promise::Made { doubted_at } => Some(doubted_at + self.ack_timeout()),
            Promise::Withdrawn { notice_ends, .. } => Some(notice_ends),
        };

        let awaited_peers = self.promise.is_made().then(|| self.membership.live_peers());
        awaited_peers
            .into_iter()
            .flatten()
            .filter_map(|peer| Some(peer.basis? + self.timing.lease + Duration::from_millis(1)))
            .chain(end)
    }

    /// Returns the hosts to which our next report makes the promise.
    pub(super) fn promised(&self) -> Promised {
        // A host that is out of the view cannot take over either.
        if self.is_isolated() {
            Promised::Everyone
        } else if !self.promise.is_made() {
            Promised::Nobody
        } else if self.serves() && self.has_absent_host() {
            Promised::RecentPeers
        } else {
            Promised::Everyone
        }
    }

    /// Returns whether the report that has just arrived from a peer has a limited promise that
    /// covers this host.
    ///
    /// It does if it acknowledges a report so recent that the peer cannot have declared this host
    /// down. A joining host may have been out of the view when it sent that report.
    pub(super) fn is_covered_by_limited_promise(&self, now: Time, peer: &Peer) -> bool {
        if peer.report.has_promised != Promised::RecentPeers || !self.knows_limited_promises() {
            return false;
        }

        let sent_at = peer.acked_seq.and_then(|seq| self.lease.time_of(seq));
        self.serves() && sent_at.is_some_and(|at| now.since(at) < self.timing.shortest_expiry())
    }

    /// A serving host makes no promise once a peer is due to be declared down, because repeated
    /// promises would postpone that for ever.
    ///
    /// In a large cluster, stalls usually mean overload, and the additional reports would make that
    /// worse.
    fn may_promise(&self, now: Time) -> bool {
        if self.cluster.hosts.len() > LARGE_CLUSTER || self.is_rule_disabled(Broken::NoPromise) {
            return false;
        }

        let is_heard = |peer: &Peer| now.since(peer.heard) < self.expiry();
        if !self.serves() {
            let mut peers = self.configured_peers();
            return peers.any(|peer| is_heard(peer) && peer.report.state.is_serving());
        }

        let mut live = self.configured_peers().filter(|peer| peer.alive).peekable();
        live.peek().is_some()
            && live.all(|peer| is_heard(peer) && peer.report.config == self.cluster.config)
            && (!self.has_absent_host() || self.may_limit_promise())
    }

    fn has_absent_host(&self) -> bool {
        self.other_hosts().any(|host| !self.is_peer_alive(host))
    }

    /// The promise covers only the peers that this agent has heard. An unlisted host is acknowledged
    /// too, but the promise does not protect it.
    fn may_limit_promise(&self) -> bool {
        let mut peers = self.membership.live_peers();
        self.knows_limited_promises()
            && self.membership.unlisted_hosts.is_empty()
            && peers.all(|peer| self.is_heard(&peer.report.host))
    }

    fn knows_limited_promises(&self) -> bool {
        !self.is_rule_disabled(Broken::NoLimitedPromise)
            && !self.is_rule_disabled(Broken::NoPromise)
    }

    fn withdraw_promise(&mut self, now: Time) {
        self.promise = Promise::None;
        self.outbox.queue_broadcast();

        if !self.serves() {
            // The peers have not been waiting for this host, and its listening period is its
            // notice.
            self.restart_listening(now);
        } else if self.partition == Partition::Serve && !self.is_rule_disabled(Broken::NoNotice) {
            // With `Partition::Majority`, no lease depends on whether a peer may take over.
            self.promise = Promise::Withdrawn {
                withdrawn_at: now,
                notice_ends: now + self.listening_period(),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::testing::{NOW, host, ms, peer, report};
    use crate::node::{Input, Phase};

    /// An agent that resumed from a checkpoint would not know of the promise.
    #[test]
    fn there_is_no_checkpoint_until_the_withdrawal_is_acknowledged() {
        let mut node = host(&["a"]);
        let mut step = |at_ms, acked_ms| {
            peer(&mut node, "a").basis = Some(NOW + ms(acked_ms));
            node.handle(NOW + ms(at_ms), Input::Tick);
            (
                node.promised() == Promised::Everyone,
                node.checkpoint().is_some(),
            )
        };
        assert_eq!(step(100, 0), (false, true));
        assert_eq!(step(400, 0), (true, false), "after a pause");
        assert_eq!(
            step(410, 400),
            (false, false),
            "the promise is acknowledged"
        );
        assert_eq!(
            step(510, 500),
            (false, true),
            "the withdrawal is acknowledged"
        );
    }

    #[test]
    fn promise_is_limited_while_a_host_is_absent() {
        let mut node = host(&["a", "c"]);
        assert!(node.try_to_promise(NOW));
        assert_eq!(node.report().has_promised, Promised::Everyone);

        peer(&mut node, "c").alive = false;
        assert!(node.try_to_promise(NOW));
        assert_eq!(node.report().has_promised, Promised::RecentPeers);
    }

    #[test]
    fn limited_promise_covers_only_a_serving_host_that_was_heard_recently() {
        let mut node = host(&["a", "c"]);
        report(&mut node, "a").has_promised = Promised::RecentPeers;
        let sender = peer(&mut node, "a").clone();
        assert!(node.is_covered_by_limited_promise(NOW + ms(819), &sender));
        assert!(!node.is_covered_by_limited_promise(NOW + ms(820), &sender));

        let unaware = Peer {
            acked_seq: None,
            ..sender.clone()
        };
        assert!(!node.is_covered_by_limited_promise(NOW, &unaware));

        node.phase = Phase::Joining { since: NOW };
        assert!(!node.is_covered_by_limited_promise(NOW, &sender));
    }

    #[test]
    fn peer_that_is_not_heard_yet_gets_no_limited_promise() {
        let mut node = host(&["a", "c"]);
        node.membership.details.remove("a");
        assert!(node.clone().try_to_promise(NOW));
        peer(&mut node, "c").alive = false;
        assert!(!node.try_to_promise(NOW));
        // After a pause it stays silent instead, until its peers have had time to send new reports.
        node.compensate_for_stall(ms(500));
        assert_eq!(
            (node.is_catching_up, node.next_heartbeat),
            (true, NOW + ms(125))
        );
    }
}
