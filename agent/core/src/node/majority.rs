//! A majority: more than half of the configured hosts. Exactly half is not enough, so of two hosts neither decides for both.
//!
//! With [`Partition::Serve`] a majority decides as long as there is one, and no other host's answers matter. Without one, the
//! remaining hosts go on. A host that hears no majority reports that for long enough before it takes anything over
//! ([`Node::may_decide`]); until then those that still have one can let their leases end ([`super::lease`]).

use core::time::Duration;

use super::membership::Peer;
use super::{Broken, Node, Partition};
use crate::report::HostState;
use crate::time::Time;

impl Node {
    /// Whether this host and the living peers that fulfil `is_such` are more than half of the configured hosts.
    pub(super) fn is_majority(&self, is_such: impl Fn(&Peer) -> bool) -> bool {
        let hosts = &self.cluster.hosts;
        let peers = self.configured().filter(|p| p.alive && is_such(p));
        (peers.count() + usize::from(hosts.contains_key(&self.me))) * 2 > hosts.len()
    }

    /// The peers that are in the definition. Both lists are sorted, so each name is looked at once.
    pub(super) fn configured(&self) -> impl Iterator<Item = &Peer> {
        let mut hosts = self.cluster.hosts.keys().peekable();
        let peers = self.peers.iter().filter(move |(name, _)| {
            while hosts.next_if(|host| host < name).is_some() {}
            hosts.next_if_eq(name).is_some()
        });
        peers.map(|(_, peer)| peer)
    }

    /// Records whether this host hears a majority.
    pub(super) fn look_for_majority(&mut self, now: Time) {
        if self.is_majority(|p| now.since(p.heard) < self.timing.silence()) {
            self.majority_heard = now;
        }
        // Older times make no difference.
        self.majority_heard = self.majority_heard.max(now - self.notice());
    }

    /// Whether this host may soon take over without a majority.
    pub(super) fn may_take_over_alone(&self) -> bool {
        self.partition == Partition::Serve && self.serves() && self.last_step > self.majority_heard
    }

    /// Whether an agreement of all living hosts is enough to acquire slices. They must have answered within a lease. And no
    /// missing host may still serve by the answers of a majority. That is so if a majority agrees here; or if the hosts that are
    /// missing since the last agreement are no majority; or if they have had the time to hear that this host hears none, and to
    /// lose their leases.
    pub(super) fn may_decide(&self, now: Time) -> bool {
        let lately = |p: &Peer| p.basis.is_some_and(|basis| basis + self.timing.lease > now);
        self.partition == Partition::Majority
            || self.is_majority(lately)
            || self.missing_are_few() && self.peers.values().filter(|p| p.alive).all(lately)
            || now >= self.may_decide_alone_at()
            || self.broken(Broken::TakesOverUnannounced)
    }

    /// Records the view as the last one that all its hosts agreed on.
    pub(super) fn note_consensus(&mut self) {
        if let Some(view) =
            self.view.as_ref().filter(|view| self.consensus.as_ref().is_none_or(|c| c.id != view.id))
        {
            self.consensus = Some(view.clone());
        }
    }

    /// Whether the hosts that have gone since the last agreement are no majority, or hold nothing. Hosts that had gone before
    /// do not count for their leases, and if one returns, not for an expiry. A host that has left or is deaf holds nothing, but its
    /// last answers may still carry the lease of another.
    fn missing_are_few(&self) -> bool {
        let Some(view) = &self.consensus else { return false };
        let of_view = || self.peers.iter().filter(|(host, _)| view.members.contains_key(*host));
        let missing = || of_view().map(|(_, p)| p).filter(|p| !p.alive);
        let holds_nothing = |p: &Peer| match p.report.state {
            HostState::Joining => p.report.deaf,
            state => state == HostState::Left,
        };
        let mut holding = missing().filter(|p| !holds_nothing(p)).peekable();
        let are_few = holding.peek().is_none() || missing().count() * 2 <= self.cluster.hosts.len();
        are_few && holding.all(|p| p.report.view == Some(view.id))
    }

    /// When this host may take over without a majority.
    pub(super) fn may_decide_alone_at(&self) -> Time {
        self.majority_heard + self.notice()
    }

    /// Time before which a host that reports that it hears no majority does not take over; `None` if it need not give that notice.
    /// It must if the last agreement that it knows was one of all hosts ([`Self::missing_are_few`]), and so it must if it knows
    /// that this host has come to such a view, and has had no other kind since.
    pub(super) fn takes_over_alone_at(&self, peer: &Peer) -> Option<Time> {
        let knows = self.view_has_all() && peer.answered >= Some(self.whole_seq);
        peer.heard_majority.filter(|_| knows && peer.report.state.serves()).map(|basis| basis + self.notice())
    }

    /// Whether no host is missing in our view.
    pub(super) fn view_has_all(&self) -> bool {
        self.view.as_ref().is_some_and(|view| view.members.len() == self.cluster.hosts.len())
    }

    /// Time for which a host reports that it hears no majority before it takes over from one: by then even a host whose agent
    /// stopped before it heard that has no lease any more.
    fn notice(&self) -> Duration {
        self.timing.expiry() + self.timing.heartbeat * 2
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{NOW, host, ms, peer, report};
    use super::super::{Node, Start};
    use crate::report::HostState;

    /// Of four hosts `b` hears some, the rest is dead.
    #[test]
    fn without_a_majority_a_host_decides_when_it_has_said_so_for_long_enough() {
        // Living hosts, ms since a majority was heard, whether this host reports that it hears none, and whether it may decide.
        let cases: [(&[&str], u64, bool, bool); 4] = [
            (&["a", "c"], 0, false, true),
            (&["a"], 100, true, false),
            (&["a"], 1069, true, false),
            (&["a"], 1070, true, true),
        ];
        for (living, heard_ago, says_so, may_decide) in cases {
            let mut node = host(&["a", "c", "d"]);
            for name in ["a", "c", "d"].iter().filter(|name| !living.contains(name)) {
                peer(&mut node, name).alive = false;
            }
            node.majority_heard = NOW - ms(heard_ago);
            node.look_for_majority(NOW);
            let report = node.report();
            assert_eq!(
                (report.candidate, node.may_decide(NOW)),
                (says_so, may_decide),
                "{living:?} {heard_ago}"
            );
        }
    }

    /// `b` has given all others up. Those that have left since may have answered the rest until now.
    #[test]
    fn hosts_that_hold_nothing_count_among_the_missing_while_one_may_hold_slices() {
        let cases: [(&[&str], bool); 3] = [(&[], false), (&["c", "d"], false), (&["a", "c", "d"], true)];
        for (left, may_decide) in cases {
            let mut node = host(&["a", "c", "d"]);
            node.note_consensus();
            node.majority_heard = NOW - ms(500);
            node.peers.values_mut().for_each(|peer| peer.alive = false);
            left.iter().for_each(|name| report(&mut node, name).state = HostState::Left);
            assert_eq!(node.may_decide(NOW), may_decide, "{left:?}");
        }
    }

    /// The majority counts on the notice, and the last agent may have begun to give it only just now.
    #[test]
    fn an_agent_that_continues_an_incarnation_gives_the_whole_notice() {
        let mut last = host(&["a", "c"]);
        last.peers.values_mut().for_each(|peer| peer.heard = NOW - ms(500));
        last.save_checkpoint();
        let (checkpoint, lease_until) = (last.checkpoint(), Some(NOW + ms(300)));
        let Node { me: host, cluster, timing, .. } = last;
        let node =
            Node::start(Start { host, cluster, timing, checkpoint, lease_until, ..Start::default() }, NOW);
        assert_eq!((node.incarnation(), node.may_decide_alone_at()), (7, NOW + node.notice()));
    }

    /// `a` answers late, and does not know our newest view.
    #[test]
    fn a_notice_is_counted_on_in_views_of_all_hosts_that_follow_each_other() {
        let mut node = host(&["a", "c"]);
        peer(&mut node, "a").heard_majority = Some(NOW);
        let mut counts_on_it = |weight, is_alive| {
            (node.weight, peer(&mut node, "c").alive, node.view_stale) = (weight, is_alive, true);
            node.update_view();
            node.takes_over_alone_at(&node.peers["a"]).is_some()
        };
        assert_eq!(
            [counts_on_it(2, true), counts_on_it(2, false), counts_on_it(2, true)],
            [true, false, false]
        );
    }

    #[test]
    fn a_majority_that_answers_late_decides_nothing() {
        let mut node = host(&["a", "c"]);
        node.majority_heard = NOW;
        for (answered_ago, may_decide) in [(799, true), (800, false)] {
            ["a", "c"].iter().for_each(|name| peer(&mut node, name).basis = Some(NOW - ms(answered_ago)));
            assert_eq!(node.may_decide(NOW), may_decide);
        }
    }
}
