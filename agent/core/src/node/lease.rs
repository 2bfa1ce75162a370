//! The lease, which limits how long the kernel may keep accepting traffic without its agent.
//!
//! A peer declares us down one expiry period after it last heard from us, or after it started listening, so the lease
//! must start no later than that. It starts at the time when we published a report that the peer has acknowledged. The
//! lease is based on the agent's own report, never on the kernel's response.
//!
//! With [`Partition::Serve`], the lease requires acknowledgements from a majority, and from every peer that may take
//! over without a majority. These are the peers that report having no majority, those that were removed from the
//! config, and those whose release does not support majorities.
//!
//! A host without a majority needs an acknowledgement from every live peer that it has heard from within half a lease. A
//! peer that has been silent for longer is either down or cut off in both directions. The latter is a network partition,
//! in which each side serves. A peer that we hear from but that does not acknowledge us may be about to take over, so the
//! lease expires before it can.
//!
//! With [`Partition::Majority`], the lease requires acknowledgements from enough hosts to serve without the others, and
//! no peer is excluded for being silent.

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
    /// Sequence numbers and publication times of our recent reports. Entries older than one lease are dropped, which
    /// bounds the length.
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

    /// Records the expiry time read back from the kernel, unless the renewal was requested by an earlier incarnation.
    pub(super) fn renewed(&mut self, until: Time) {
        self.confirmed = self.granted.map(|_| until);
    }

    pub(super) fn published(&mut self, seq: u64, now: Time, keep: Duration) {
        while self.published.front().is_some_and(|&(_, at)| now.since(at) > keep) {
            self.published.pop_front();
        }
        self.published.push_back((seq, now));
        self.first = self.first.or(Some(seq));
    }

    /// Returns when report `seq` was published.
    ///
    /// Returns time zero if that was more than a lease ago, and `None` if this agent did not publish the report in this
    /// incarnation.
    pub(super) fn time_of(&self, seq: u64) -> Option<Time> {
        let known =
            self.published.binary_search_by_key(&seq, |&(s, _)| s).ok().and_then(|i| self.published.get(i));
        let long_ago = self.first.filter(|&first| first <= seq).map(|_| Time::default());
        known.map(|&(_, at)| at).or(long_ago)
    }
}

/// Returns whether a peer with this basis could have taken over by `time`. It may have kept receiving our reports for a
/// heartbeat or two after its last acknowledgement got through.
pub(super) fn is_overdue(timing: &Timing, basis: Option<Time>, time: Time) -> bool {
    basis.is_none_or(|basis| time >= basis + timing.expiry() + timing.heartbeat * 2)
}

impl Node {
    /// Updates the kernel's lease if the acknowledgements allow or require it.
    ///
    /// One heartbeat may be carried by many datagrams, so the lease is only extended once it would gain half a
    /// heartbeat interval, unless it expires within one interval.
    ///
    /// Returns false if the host needs a lease but the acknowledgements do not justify one. With
    /// [`Partition::Majority`], this happens when too few of them count.
    pub(super) fn renew_lease(&mut self, now: Time) -> bool {
        if !self.serves() {
            return true;
        }
        let Some(until) = self.provable_lease(now) else { return false };
        let granted = self.lease.granted;
        let earlier = self.partition == Partition::Serve
            && granted.is_some_and(|old| until < old)
            && !self.is_rule_disabled(Broken::LeaseNeverShrinks);
        let gain = |old: Time| {
            if old > now + self.timing.heartbeat { self.timing.heartbeat / 2 } else { Duration::ZERO }
        };
        if earlier || granted.is_none_or(|old| until > old + gain(old)) {
            self.lease.granted = Some(until);
            self.lease.confirmed = self.lease.confirmed.or(Some(until));
            self.handover.stale |= granted.is_none();
            // The next agent must know which silent peers this lease ignores.
            self.save_checkpoint();
            self.actions.push_back(Action::Renew { lease_until: until });
        }
        true
    }

    /// Returns the latest lease expiry time that the acknowledgements justify.
    pub(super) fn provable_lease(&self, now: Time) -> Option<Time> {
        match self.partition {
            Partition::Serve => self.lease_from_all_peers(now).max(self.lease_from_majority(now)),
            Partition::Majority => self.lease_from_quorum(now),
        }
    }

    /// Returns whether the kernel's lease has expired. An expired lease is never renewed, even on a host that has no
    /// slices yet, because another host may already be taking over.
    pub(super) fn lease_expired(&self, now: Time) -> bool {
        self.lease_end().is_some_and(|until| now >= until)
    }

    /// Returns when the kernel's lease is known to expire. Renewals that the kernel has not confirmed are ignored.
    pub(super) fn lease_end(&self) -> Option<Time> {
        let confirmed = match self.is_rule_disabled(Broken::RenewalsUnconfirmed) {
            true => self.lease.granted,
            false => self.lease.confirmed,
        };
        self.lease.granted.min(confirmed).filter(|_| self.serves())
    }

    /// Returns the lease expiry time justified by the acknowledgements of all live peers.
    fn lease_from_all_peers(&self, now: Time) -> Option<Time> {
        let latest = self.lease.last_sent? + self.timing.lease;
        self.lease_limited_by_peers(now, latest, |_| true, |p| self.earliest_takeover(p))
    }

    /// Returns the lease expiry time justified by the acknowledgements of a majority and of the peers that may take
    /// over without one.
    fn lease_from_majority(&self, now: Time) -> Option<Time> {
        let must_wait_for = |p: &Peer| {
            !self.is_rule_disabled(Broken::IgnoreLoneHosts) && self.may_take_over_without_majority(p)
        };
        let latest = self.lease_from_quorum(now)?;
        self.lease_limited_by_peers(now, latest, must_wait_for, |p| self.earliest_takeover_from_majority(p))
    }

    fn lease_limited_by_peers(
        &self,
        now: Time,
        latest: Time,
        they: impl Fn(&Peer) -> bool,
        proven_by: impl Fn(&Peer) -> Option<Time>,
    ) -> Option<Time> {
        self.membership.peers.values().try_fold(latest, |until, peer| {
            let end = proven_by(peer).or(self.earliest_takeover_without_ack(now, peer));
            // Compare the times first, because most peers do not shorten the lease whether they count or not.
            let matters = end.is_none_or(|end| end < until) && they(peer) && self.limits_lease(peer, now);
            if matters { end } else { Some(until) }
        })
    }

    fn may_take_over_without_majority(&self, peer: &Peer) -> bool {
        let joins = peer.report.state == HostState::Joining;
        // A removed host may be given a config in which our majority is not one.
        let is_removed = !self.cluster.hosts.contains_key(&peer.report.host);
        peer.report.candidate || joins || is_removed || self.protocol_version(&peer.report.host) < 8
    }

    /// Returns the earliest time at which a peer that has acknowledged us may take over.
    ///
    /// Returns `None` if the peer has not acknowledged us yet or has forgotten us, in which case its listening period
    /// is long enough.
    fn earliest_takeover(&self, peer: &Peer) -> Option<Time> {
        Some(peer.basis.filter(|_| peer.acked_seq.is_some())? + self.timing.lease)
    }

    /// Returns the earliest time at which a peer may take over from a majority.
    fn earliest_takeover_from_majority(&self, peer: &Peer) -> Option<Time> {
        // This margin covers a period that is two heartbeats longer than a lease.
        let margin = self.timing.margin() + self.timing.heartbeat / 8;
        self.earliest_takeover(peer).max(self.takes_over_alone_at(peer).map(|at| at - margin))
    }

    /// Returns the earliest time at which a peer that has not acknowledged us may take over.
    ///
    /// Such a peer listens for longer than the lease lasts, unless it reports that it is a candidate,
    /// or it is already serving and has never heard from us. A report restored from the previous agent's
    /// checkpoint has no view and is not treated as coming from the peer.
    fn earliest_takeover_without_ack(&self, now: Time, peer: &Peer) -> Option<Time> {
        let has_answered = peer.acked_seq.is_some() || peer.basis.is_some();
        let serves_alone =
            !has_answered && peer.report.view.is_some() && peer.report.serving_role() == ServingRole::Serving;
        let soon =
            (peer.report.candidate || serves_alone) && !self.is_rule_disabled(Broken::IgnoreCandidates);
        self.lease.granted.map(|granted| if soon { granted.min(now) } else { granted })
    }

    /// Returns whether a peer could take over from us before we learn of it.
    fn limits_lease(&self, peer: &Peer, now: Time) -> bool {
        let silence = match self.is_rule_disabled(Broken::IgnoreSilentPeers) {
            true => self.timing.heartbeat,
            false => self.timing.silence_timeout(),
        };
        let may_take_over =
            peer.alive && (!peer.report.isolated || self.is_rule_disabled(Broken::WaitForIsolatedPeers));
        // If the peer would have taken over before we heard from it again, its first report may come from a host that
        // has since failed. A second one shows that it is running, however long the gap between the two.
        let is_running = !is_overdue(&self.timing, peer.basis, peer.back)
            || peer.overdue_contacts > 1
            || peer.heard.since(peer.back) >= self.timing.heartbeat / 2;
        may_take_over
            && is_running
            && now.since(peer.heard) < silence
            && !self.is_rule_disabled(Broken::NoAcknowledgements)
    }

    /// Returns the lease expiry time justified by the acknowledgements of enough hosts to serve without the others.
    ///
    /// A host counts only after it has acknowledged us continuously for an expiry period. By then, no host can still be
    /// relying on reports that it sent before it heard from us.
    fn lease_from_quorum(&self, now: Time) -> Option<Time> {
        let sent = self.lease.last_sent? + self.timing.lease;
        let end_by = |peer: &Peer| {
            let probation = now.since(peer.constant_since) < self.timing.expiry();
            let basis = peer.basis.filter(|_| !probation || self.is_rule_disabled(Broken::NoProbation));
            Some(sent.min(basis.filter(|_| peer.alive)? + self.timing.lease))
        };
        let hosts = &self.cluster.hosts;
        let first = hosts.keys().next().filter(|_| self.partition == Partition::Majority);
        // Collect the expiry time justified by each host, latest first, and whether that host is the first by name.
        let peers = self.configured_peers().filter_map(|p| Some((end_by(p)?, first == Some(&p.report.host))));
        let own = hosts.contains_key(&self.me).then(|| (sent, first == Some(&self.me)));
        let mut ends: Vec<(Time, bool)> = peers.chain(own).collect();
        ends.sort_unstable_by(|a, b| b.cmp(a));
        let mut has_first = false;
        let enough = ends.iter().zip(1..).find(|((_, is_first), count)| {
            has_first |= is_first;
            Partition::is_quorum(*count, hosts.len(), has_first)
        });
        enough.map(|((end, _), _)| *end).filter(|&end| end > now)
    }
}

#[cfg(test)]
mod tests;
