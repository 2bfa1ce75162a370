//! The lease, which limits how long the kernel may keep accepting traffic without its agent.
//!
//! A report renews the lease in four steps:
//!
//! 1. We publish a report, and remember when ([`Lease::published`]).
//! 2. A peer acknowledges it in a report of its own. The remembered time becomes that peer's
//!    [`Peer::basis`].
//! 3. The peer heard from us no earlier than that, so it cannot declare us down before basis +
//!    expiry. A lease that ends at basis + lease is therefore safe, and [`Node::renew_lease`] asks
//!    the kernel for it.
//! 4. The kernel confirms the renewal ([`Lease::renewed`]). Only then do we rely on it.
//!
//! What remains is which peers count. With [`Partition::Serve`], the later of two deadlines
//! applies:
//!
//! - The deadline from all peers, except those that have [promised](super::promise) not to take
//!   over or have been silent for half a lease. A silent peer is down or cut off in both
//!   directions, and in such a partition each side serves. A peer that we hear but that does not
//!   acknowledge us may be about to take over, so the lease expires before it can.
//! - The deadline from a majority, and from every peer that may take over without one.
//!
//! With [`Partition::Majority`], the lease requires acknowledgements from enough hosts to serve
//! without the others, and no peer is excluded for being silent.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::time::Duration;

use serde::Serialize;

use super::membership::Peer;
use super::{Action, Broken, Node, Partition};
use crate::report::{HostState, ServingRole};
use crate::time::{Time, Timing};

/// Tracks this host's heartbeats and the kernel's lease.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Lease {
    /// When the last heartbeat datagram was sent.
    last_sent: Option<Time>,
    /// Sequence numbers and publication times of our recent reports. Entries older than one lease
    /// are dropped, which bounds the length.
    pub(super) published: VecDeque<(u64, Time)>,
    /// Sequence number of the first report that this agent published in this incarnation.
    pub(super) first: Option<u64>,
    /// The lease expiry time most recently sent to the kernel.
    pub(super) granted: Option<Time>,
    /// The lease expiry time that the kernel has confirmed.
    pub(super) confirmed: Option<Time>,
}

impl Lease {
    pub(super) fn sent(&mut self, at: Time) {
        self.last_sent = self.last_sent.max(Some(at));
    }

    /// Records the expiry time read back from the kernel, unless the renewal was requested by an
    /// earlier incarnation.
    pub(super) fn renewed(&mut self, until: Time) {
        self.confirmed = self.granted.is_some().then_some(until);
    }

    pub(super) fn published(&mut self, seq: u64, now: Time, keep: Duration) {
        while self
            .published
            .front()
            .is_some_and(|&(_, at)| now.since(at) > keep)
        {
            self.published.pop_front();
        }

        self.published.push_back((seq, now));
        self.first = self.first.or(Some(seq));
    }

    /// Returns when report `seq` was published.
    ///
    /// Returns time zero if that was more than a lease ago, and `None` if this agent did not
    /// publish the report in this incarnation.
    pub(super) fn time_of(&self, seq: u64) -> Option<Time> {
        if let Ok(index) = self.published.binary_search_by_key(&seq, |&(seq, _)| seq) {
            let (_, published_at) = self.published[index];
            return Some(published_at);
        }

        let was_published = self.first.is_some_and(|first| first <= seq);
        was_published.then(Time::default)
    }
}

/// Returns whether a peer with this basis could have taken over by `time`. It may have kept
/// receiving our reports for a heartbeat or two after its last acknowledgement got through.
pub(super) fn is_overdue(timing: &Timing, basis: Option<Time>, time: Time) -> bool {
    basis.is_none_or(|basis| time >= basis + timing.expiry() + timing.heartbeat * 2)
}

impl Node {
    /// Updates the kernel's lease if the acknowledgements allow or require it.
    ///
    /// Returns false if the host needs a lease but the acknowledgements do not justify one. With
    /// [`Partition::Majority`], this happens when too few of them count.
    pub(super) fn renew_lease(&mut self, now: Time) -> bool {
        if !self.serves() {
            return true;
        }
        let Some(until) = self.provable_lease(now) else {
            return false;
        };

        let granted = self.lease.granted;
        if granted.is_none_or(|granted| self.is_worth_renewing(now, granted, until)) {
            self.lease.granted = Some(until);
            self.lease.confirmed = self.lease.confirmed.or(Some(until));
            self.handover.stale |= granted.is_none();

            // The next agent must know which silent peers this lease ignores.
            self.save_checkpoint();
            self.actions.push_back(Action::Renew { lease_until: until });
        }
        true
    }

    /// Returns whether to move the end of the lease from `granted` to `until`.
    fn is_worth_renewing(&self, now: Time, granted: Time, until: Time) -> bool {
        if until < granted {
            // A peer that was left out counts again.
            return self.partition == Partition::Serve
                && !self.is_rule_disabled(Broken::LeaseNeverShrinks);
        }

        // Many datagrams may carry one heartbeat, so small gains are skipped unless the lease is
        // about to expire.
        let is_urgent = granted <= now + self.timing.heartbeat;
        let min_gain = if is_urgent {
            Duration::ZERO
        } else {
            self.timing.heartbeat / 2
        };
        until > granted + min_gain
    }

    /// Returns the latest lease expiry time that the acknowledgements justify.
    pub(super) fn provable_lease(&self, now: Time) -> Option<Time> {
        match self.partition {
            Partition::Serve => self
                .lease_from_all_peers(now)
                .max(self.lease_from_majority(now)),
            Partition::Majority => self.lease_from_quorum(now),
        }
    }

    /// Returns whether the kernel's lease has expired. An expired lease is never renewed, even on a
    /// host that has no slices yet, because another host may already be taking over.
    pub(super) fn lease_expired(&self, now: Time) -> bool {
        self.lease_end().is_some_and(|until| now >= until)
    }

    /// Returns when the kernel's lease is known to expire. Renewals that the kernel has not
    /// confirmed are ignored.
    pub(super) fn lease_end(&self) -> Option<Time> {
        if !self.serves() {
            return None;
        }
        if self.is_rule_disabled(Broken::RenewalsUnconfirmed) {
            return self.lease.granted;
        }
        self.lease.granted.min(self.lease.confirmed)
    }

    /// Returns the lease expiry time justified by the acknowledgements of all live peers.
    fn lease_from_all_peers(&self, now: Time) -> Option<Time> {
        let mut until = self.lease.last_sent? + self.timing.lease;
        for peer in self.membership.live_peers() {
            if !self.limits_lease(peer, now) {
                continue;
            }

            let takeover = self
                .earliest_takeover(peer)
                .or_else(|| self.earliest_takeover_without_ack(now, peer));
            until = until.min(takeover?);
        }
        Some(until)
    }

    /// Returns the lease expiry time justified by the acknowledgements of a majority and of the
    /// peers that may take over without one.
    fn lease_from_majority(&self, now: Time) -> Option<Time> {
        let mut until = self.lease_from_quorum(now)?;
        if self.is_rule_disabled(Broken::IgnoreLoneHosts) {
            return Some(until);
        }

        for peer in self.membership.live_peers() {
            let takeover = self
                .earliest_takeover_from_majority(peer)
                .or_else(|| self.earliest_takeover_without_ack(now, peer));

            // The times are compared first, because that is cheap and rules out most peers.
            let is_earlier = takeover.is_none_or(|at| at < until);
            if is_earlier
                && self.may_take_over_without_majority(peer)
                && self.limits_lease(peer, now)
            {
                until = takeover?;
            }
        }
        Some(until)
    }

    /// Returns whether a peer has announced a takeover without a majority, or would not have to. One
    /// that has not been heard yet may have announced it.
    fn may_take_over_without_majority(&self, peer: &Peer) -> bool {
        let joins = peer.report.state == HostState::Joining;
        // A removed host may be given a config in which our majority is not one.
        let is_removed = !self.cluster.hosts.contains_key(&peer.report.host);
        peer.report.candidate || joins || is_removed || !self.is_heard(&peer.report.host)
    }

    /// Returns the earliest time at which a peer that has acknowledged us may take over.
    ///
    /// Returns `None` if the peer has not acknowledged us yet or has forgotten us, in which case
    /// its listening period is long enough.
    fn earliest_takeover(&self, peer: &Peer) -> Option<Time> {
        match peer.basis {
            Some(basis) if peer.acked_seq.is_some() => Some(basis + self.timing.lease),
            _ => None,
        }
    }

    /// Returns the earliest time at which a peer may take over from a majority.
    fn earliest_takeover_from_majority(&self, peer: &Peer) -> Option<Time> {
        // This margin covers a period that is two heartbeats longer than a lease.
        let margin = self.timing.margin() + self.timing.heartbeat / 8;
        self.earliest_takeover(peer)
            .max(self.takes_over_alone_at(peer).map(|at| at - margin))
    }

    /// Returns the earliest time at which a peer that has not acknowledged us may take over.
    ///
    /// Such a peer listens for longer than the lease lasts, unless it reports that it is a
    /// candidate, or it is already serving and has never heard from us. A report restored from the
    /// previous agent's checkpoint has no view and is not treated as coming from the peer.
    fn earliest_takeover_without_ack(&self, now: Time, peer: &Peer) -> Option<Time> {
        let has_answered = peer.acked_seq.is_some() || peer.basis.is_some();
        let serves_alone = !has_answered
            && peer.report.view.is_some()
            && peer.report.serving_role() == ServingRole::Serving;
        let is_imminent = (peer.report.candidate || serves_alone)
            && !self.is_rule_disabled(Broken::IgnoreCandidates);

        let granted = self.lease.granted?;
        Some(if is_imminent {
            granted.min(now)
        } else {
            granted
        })
    }

    /// Returns whether a peer has acknowledged a report that is less than a lease old at `time`.
    pub(super) fn backs_lease(&self, peer: &Peer, time: Time) -> bool {
        peer.basis
            .is_some_and(|basis| basis + self.timing.lease > time)
    }

    /// Returns whether a live peer could take over from us before we learn of it.
    fn limits_lease(&self, peer: &Peer, now: Time) -> bool {
        let has_promised =
            peer.has_promised_us() && !self.is_rule_disabled(Broken::WaitForIsolatedPeers);
        let silence = now.since(peer.heard);
        let is_silent = silence >= self.timing.silence_timeout()
            || (self.is_rule_disabled(Broken::IgnoreSilentPeers)
                && silence >= self.timing.heartbeat);
        if has_promised || is_silent || self.is_rule_disabled(Broken::NoAcknowledgements) {
            return false;
        }

        // If the peer would have taken over before we heard from it again, its first report may
        // come from a host that has since failed. A second one shows that it is running, however
        // long the gap between the two.
        !is_overdue(&self.timing, peer.basis, peer.back)
            || peer.overdue_contacts > 1
            || peer.heard.since(peer.back) >= self.timing.heartbeat / 2
    }

    /// Returns the lease expiry time justified by the acknowledgements of enough hosts to serve
    /// without the others.
    fn lease_from_quorum(&self, now: Time) -> Option<Time> {
        let own_end = self.lease.last_sent? + self.timing.lease;
        let hosts = &self.cluster.hosts;
        let tie_breaker = match self.partition {
            Partition::Majority => hosts.keys().next(),
            Partition::Serve => None,
        };

        // Collect the expiry time justified by each host, latest first, and whether that host
        // breaks ties.
        let mut ends = Vec::new();
        for peer in self.configured_peers() {
            if let Some(end) = self.lease_from_quorum_member(now, peer) {
                ends.push((end.min(own_end), tie_breaker == Some(&peer.report.host)));
            }
        }
        if hosts.contains_key(&self.me) {
            ends.push((own_end, tie_breaker == Some(&self.me)));
        }
        ends.sort_unstable_by(|a, b| b.cmp(a));

        // The host that completes the quorum determines the lease.
        let mut has_tie_breaker = false;
        for (count, (end, is_tie_breaker)) in (1..).zip(ends) {
            has_tie_breaker |= is_tie_breaker;
            if Partition::is_quorum(count, hosts.len(), has_tie_breaker) {
                return (end > now).then_some(end);
            }
        }
        None
    }

    /// Returns the lease expiry time that a peer justifies, if it counts towards a quorum.
    ///
    /// A host counts only after it has acknowledged us continuously for an expiry period. By then,
    /// no host can still be relying on reports that it sent before it heard from us.
    fn lease_from_quorum_member(&self, now: Time, peer: &Peer) -> Option<Time> {
        let is_on_probation = now.since(peer.constant_since) < self.timing.expiry()
            && !self.is_rule_disabled(Broken::NoProbation);
        if !peer.alive || is_on_probation {
            return None;
        }

        Some(peer.basis? + self.timing.lease)
    }
}

#[cfg(test)]
mod tests;
