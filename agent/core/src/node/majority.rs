//! Majority rules. A majority is more than half of the configured hosts. Exactly half is not
//! enough, so in a two-host cluster neither host can decide for both.
//!
//! With [`Partition::Serve`], the majority decides as long as there is one, and acknowledgements
//! from other hosts do not matter. Without a majority, the remaining hosts keep serving. A host
//! that cannot reach a majority announces this for a notice period before it takes over any slices
//! ([`Node::may_decide`]). That gives hosts that still have a majority time to let their leases
//! expire ([`super::lease`]).
//!
//! With `partition: majority`, a host with an outdated config does not count towards the quorum for
//! a failover. If one of three hosts has such a config and another fails, the failed host's clients
//! wait until the first host gets the current file.

use alloc::string::String;
use core::time::Duration;

use serde::Serialize;

use super::membership::Peer;
use super::{Broken, Node, Partition};
use crate::report::{HostState, ServingRole};
use crate::time::Time;
use crate::view::View;

/// What this host knows about its contact with a majority.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Quorum {
    /// The latest view that all of its members agreed on.
    pub consensus: Option<View>,
    /// Whether a serving host outside `consensus` has appeared since then, as happens when a
    /// partition heals.
    pub is_merging: bool,
    /// When this host was last in contact with a majority.
    pub majority_heard: Time,
}

impl Node {
    /// Returns whether this host and the live peers that satisfy `predicate` make up more than half
    /// of the configured hosts.
    pub(super) fn is_majority(&self, predicate: impl Fn(&Peer) -> bool) -> bool {
        let hosts = &self.cluster.hosts;
        let peers = self.configured_peers().filter(|p| p.alive && predicate(p));
        let votes = peers.count() + usize::from(hosts.contains_key(&self.me));
        votes * 2 > hosts.len()
    }

    /// Like [`Self::is_majority`], but counts only [voters](Self::can_vote), unless `predicate` holds
    /// for every host, so that none is left to take over from.
    fn is_voting_majority(&self, predicate: impl Fn(&Peer) -> bool) -> bool {
        self.is_majority(|peer| self.can_vote(peer) && predicate(peer))
            || self.is_every_host(predicate)
    }

    /// Returns whether a peer can vote for our view. One with another config only shows that it
    /// holds no slices itself, and may be supporting the lease of a host that we do not hear.
    fn can_vote(&self, peer: &Peer) -> bool {
        peer.report.config == self.cluster.config
            || self.is_rule_disabled(Broken::OtherConfigsCount)
    }

    /// Returns whether all other configured hosts are alive and satisfy `predicate`.
    fn is_every_host(&self, predicate: impl Fn(&Peer) -> bool) -> bool {
        self.other_hosts().all(|host| {
            let peer = self.membership.peers.get(host);
            peer.is_some_and(|peer| peer.alive && predicate(peer))
        })
    }

    /// Returns the names of the other hosts in the config.
    pub(super) fn other_hosts(&self) -> impl Iterator<Item = &String> {
        self.cluster.hosts.keys().filter(|host| **host != self.me)
    }

    /// Returns the peers that are listed in the config. Both lists are sorted, so each name is
    /// visited only once.
    pub(super) fn configured_peers(&self) -> impl Iterator<Item = &Peer> {
        let mut hosts = self.cluster.hosts.keys().peekable();
        let peers = self.membership.peers.iter().filter(move |(name, _)| {
            while hosts.next_if(|host| host < name).is_some() {}
            hosts.next_if_eq(name).is_some()
        });
        peers.map(|(_, peer)| peer)
    }

    /// Records whether this host is in contact with a majority.
    pub(super) fn update_majority_contact(&mut self, now: Time) {
        if self.is_voting_majority(|p| now.since(p.heard) < self.timing.silence_timeout()) {
            self.quorum.majority_heard = now;
        }

        // All times before the notice period are equivalent.
        let earliest = now - self.own_notice_period();
        self.quorum.majority_heard = self.quorum.majority_heard.max(earliest);
    }

    /// Whether this host may soon take over without a majority.
    pub(super) fn may_take_over_alone(&self) -> bool {
        self.partition == Partition::Serve
            && self.serves()
            && self.last_step > self.quorum.majority_heard
    }

    /// Returns whether agreement among all live hosts is sufficient to acquire slices.
    ///
    /// Those hosts must have acknowledged us within a lease, and no missing host may still be
    /// serving with the support of a majority. This is guaranteed in any of these cases:
    ///
    /// - A majority agrees with this host.
    /// - The hosts that went missing since the last agreement are not a majority.
    /// - The missing hosts have had time to learn that this host has no majority, and their leases
    ///   have expired.
    pub(super) fn may_decide(&self, now: Time) -> bool {
        if self.partition == Partition::Majority {
            // The lease requires a quorum too, but counts hosts with any config.
            return !self.serves() || self.has_voting_quorum();
        }

        self.is_voting_majority(|p| self.backs_lease(p, now) && !self.has_just_restarted(p, now))
            || (self.missing_hosts_lack_majority(now)
                && self
                    .membership
                    .live_peers()
                    .all(|p| self.backs_lease(p, now)))
            || now >= self.may_decide_alone_at()
            || self.is_rule_disabled(Broken::TakesOverUnannounced)
    }

    /// Returns whether this host and the live voters form a quorum, or no host is missing.
    fn has_voting_quorum(&self) -> bool {
        let is_voter = |host: &String| match self.membership.peers.get(host) {
            Some(peer) => peer.alive && self.can_vote(peer),
            None => *host == self.me,
        };
        self.partition.allows_serving(&self.cluster, is_voter) || self.is_every_host(|_| true)
    }

    /// Returns whether a peer's previous incarnation may still support the lease of a host that the
    /// new one has not heard from yet. Its vote for a view without that host then proves nothing.
    fn has_just_restarted(&self, peer: &Peer, now: Time) -> bool {
        let Some(consensus) = &self.quorum.consensus else {
            return false;
        };

        peer.report.state == HostState::Joining
            && now.since(peer.constant_since) < self.timing.expiry()
            && consensus
                .members
                .get(&peer.report.host)
                .is_some_and(|member| member.incarnation != peer.stamp.incarnation)
    }

    /// Records whether a new view adds serving hosts to the last agreement.
    ///
    /// They may have a majority of their own, and rely on our notice period as soon as we
    /// acknowledge them. In a two-host cluster, the peer has no majority without us.
    pub(super) fn record_merge(&mut self, view: &View) {
        if self.cluster.hosts.len() <= 2 {
            return;
        }
        let Some(consensus) = &self.quorum.consensus else {
            return;
        };

        let mut added = view
            .members
            .keys()
            .filter(|host| !consensus.members.contains_key(*host));
        self.quorum.is_merging |= added.any(|host| {
            self.live_report(host)
                .is_some_and(|report| report.serving_role() == ServingRole::Serving)
        });
    }

    /// Records the current view as the latest one that all of its members agreed on.
    pub(super) fn record_consensus(&mut self) {
        self.quorum.is_merging = false;

        let previous = self.quorum.consensus.as_ref().map(|view| view.id);
        if let Some(view) = &self.agreement.view
            && previous != Some(view.id)
        {
            self.quorum.consensus = Some(view.clone());
        }
    }

    /// Returns whether the hosts that went down since the last agreement are not a majority, or
    /// hold no slices.
    ///
    /// Hosts that were already down do not count towards their leases, and one that returns does
    /// not count for another expiry period. A host that has left or is isolated holds no slices,
    /// but its last acknowledgements may still support another host's lease. So may those of a host
    /// that can no longer vote.
    fn missing_hosts_lack_majority(&self, now: Time) -> bool {
        if self.quorum.is_merging {
            return false;
        }
        let Some(view) = &self.quorum.consensus else {
            return false;
        };

        let peers = self.membership.peers.iter();
        let missing = peers
            .filter(|(host, _)| view.members.contains_key(*host))
            .map(|(_, peer)| peer)
            .filter(|peer| {
                !peer.alive || !self.can_vote(peer) || self.has_just_restarted(peer, now)
            });
        let mut slice_holders = missing
            .clone()
            .filter(|peer| {
                !peer.alive && peer.report.state != HostState::Left && !peer.report.is_out_of_view()
            })
            .peekable();
        if slice_holders.peek().is_none() {
            return true;
        }

        let lack_majority = missing.count() * 2 <= self.cluster.hosts.len();
        lack_majority && slice_holders.all(|peer| peer.report.view == Some(view.id))
    }

    /// Returns when this host may take over without a majority.
    pub(super) fn may_decide_alone_at(&self) -> Time {
        self.quorum.majority_heard + self.own_notice_period()
    }

    /// Returns the earliest time at which a peer that reports having no majority may take over, or
    /// `None` if it does not have to give notice.
    ///
    /// A peer must give notice if it knows that this host entered a view of all hosts, and this
    /// host has had only such views since. See [`Self::missing_hosts_lack_majority`] and
    /// [`Self::record_merge`].
    pub(super) fn takes_over_alone_at(&self, peer: &Peer) -> Option<Time> {
        let knows_complete_view =
            self.view_is_complete() && peer.acked_seq >= Some(self.agreement.complete_view_seq);
        if !knows_complete_view || !peer.report.state.is_serving() {
            return None;
        }

        Some(peer.heard_majority? + self.notice_period())
    }

    /// Returns whether our view contains exactly the configured hosts.
    pub(super) fn view_is_complete(&self) -> bool {
        self.agreement
            .view
            .as_ref()
            .is_some_and(|view| view.members.keys().eq(self.cluster.hosts.keys()))
    }

    /// Returns how long a host must report that it has no majority before taking over from one.
    /// After this time, even a host whose agent stopped before receiving the notice no longer has a
    /// lease.
    fn notice_period(&self) -> Duration {
        self.timing.expiry() + self.timing.heartbeat * 2
    }

    /// Returns how long this host actually gives notice, which is longer than peers rely on.
    ///
    /// Our earlier reports may take up to one expiry period to arrive. A peer that receives only
    /// those must then have heard nothing for the silence threshold by the time we take over.
    fn own_notice_period(&self) -> Duration {
        self.notice_period()
            .max(self.timing.expiry() + self.timing.silence_timeout())
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{NOW, host, ms, peer, report};
    use super::super::{Node, Partition, StartParams};
    use crate::report::HostState;
    use crate::view::ConfigId;

    /// In a four-host cluster, `b` hears from some hosts and the rest are down.
    #[test]
    fn minority_decides_only_after_notice_period() {
        // Columns: live hosts, milliseconds since the last contact with a majority, whether this
        // host reports having none, and whether it may decide.
        let cases: [(&[&str], u64, bool, bool); 4] = [
            (&["a", "c"], 0, false, true),
            (&["a"], 100, true, false),
            (&["a"], 1269, true, false),
            (&["a"], 1270, true, true),
        ];
        for (living, heard_ago, says_so, may_decide) in cases {
            let mut node = host(&["a", "c", "d"]);
            for name in ["a", "c", "d"].iter().filter(|name| !living.contains(name)) {
                peer(&mut node, name).alive = false;
            }
            node.quorum.majority_heard = NOW - ms(heard_ago);
            node.update_majority_contact(NOW);
            let report = node.report();
            assert_eq!(
                (report.candidate, node.may_decide(NOW)),
                (says_so, may_decide),
                "{living:?} {heard_ago}"
            );
        }
    }

    /// `b` has declared all other hosts down. Those that have since left may have been
    /// acknowledging the rest until now.
    #[test]
    fn departed_hosts_count_as_missing_while_any_may_hold_slices() {
        let cases: [(&[&str], bool); 3] =
            [(&[], false), (&["c", "d"], false), (&["a", "c", "d"], true)];
        for (left, may_decide) in cases {
            let mut node = host(&["a", "c", "d"]);
            node.record_consensus();
            node.quorum.majority_heard = NOW - ms(500);
            node.membership
                .peers
                .values_mut()
                .for_each(|peer| peer.alive = false);
            left.iter()
                .for_each(|name| report(&mut node, name).state = HostState::Left);
            assert_eq!(node.may_decide(NOW), may_decide, "{left:?}");
        }
    }

    /// `b` has declared `a` down. `c` holds no slices, but may be acknowledging `a`.
    #[test]
    fn host_with_another_config_completes_no_majority() {
        for partition in [Partition::Serve, Partition::Majority] {
            let mut node = host(&["a", "c"]);
            node.partition = partition;
            node.record_consensus();
            node.quorum.majority_heard = NOW;

            peer(&mut node, "a").alive = false;
            assert!(node.may_decide(NOW), "{partition:?}");

            report(&mut node, "c").config = ConfigId([6; 16]);
            assert!(!node.may_decide(NOW), "{partition:?}");

            peer(&mut node, "a").alive = true;
            assert!(node.may_decide(NOW), "{partition:?}");
        }
    }

    /// Without the announcement, `a` would keep renewing its lease with the support of `c`.
    #[test]
    fn takeover_is_announced_if_only_a_host_with_another_config_is_heard() {
        let mut node = host(&["a", "c"]);
        report(&mut node, "c").config = ConfigId([6; 16]);
        node.update_majority_contact(NOW);
        assert!(!node.report().candidate);

        peer(&mut node, "a").heard = NOW - ms(400);
        node.last_step = NOW + ms(1);
        node.update_majority_contact(node.last_step);
        assert!(node.report().candidate);
    }

    /// The majority relies on the notice period, which the previous agent may have only just
    /// started.
    #[test]
    fn resumed_agent_restarts_notice_period() {
        let mut last = host(&["a", "c"]);
        last.membership
            .peers
            .values_mut()
            .for_each(|peer| peer.heard = NOW - ms(500));
        last.save_checkpoint();
        let (checkpoint, lease_until) = (last.checkpoint(), Some(NOW + ms(300)));
        let Node {
            me: host,
            cluster,
            timing,
            ..
        } = last;
        let node = Node::start(
            StartParams {
                host,
                cluster,
                timing,
                checkpoint,
                lease_until,
                ..StartParams::default()
            },
            NOW,
        );
        assert_eq!(
            (node.incarnation(), node.may_decide_alone_at()),
            (7, NOW + node.own_notice_period())
        );
    }

    /// `a` acknowledges late and does not know our latest view.
    #[test]
    fn relies_on_notice_only_across_consecutive_full_views() {
        let mut node = host(&["a", "c"]);
        peer(&mut node, "a").heard_majority = Some(NOW);
        let mut counts_on_it = |weight, is_alive| {
            (
                node.weight,
                peer(&mut node, "c").alive,
                node.agreement.stale,
            ) = (weight, is_alive, true);
            node.update_view();
            node.takes_over_alone_at(&node.membership.peers["a"])
                .is_some()
        };
        assert_eq!(
            [
                counts_on_it(2, true),
                counts_on_it(2, false),
                counts_on_it(2, true)
            ],
            [true, false, false]
        );
    }

    #[test]
    fn majority_with_late_acks_cannot_decide() {
        let mut node = host(&["a", "c"]);
        node.quorum.majority_heard = NOW;
        for (answered_ago, may_decide) in [(799, true), (800, false)] {
            ["a", "c"]
                .iter()
                .for_each(|name| peer(&mut node, name).basis = Some(NOW - ms(answered_ago)));
            assert_eq!(node.may_decide(NOW), may_decide);
        }
    }

    #[test]
    fn removed_host_does_not_complete_a_view_that_lacks_its_replacement() {
        let mut node = host(&["a", "c"]);
        assert!(node.view_is_complete());
        node.cluster.hosts.remove("c");
        node.cluster.hosts.insert("d".into(), 1);
        assert!(!node.view_is_complete());
    }
}
