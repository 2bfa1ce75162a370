//! The lease: the time for which the kernel may go on accepting without its agent.
//!
//! A peer gives us up an expiry after it last heard us, or after it began to listen. So the lease must start
//! no later than that moment. It starts when we published a report that the peer has answered. The lease
//! depends on the agent's own report, never on the kernel's answer.
//!
//! With [`Partition::Serve`] the lease needs the answers of a majority, and of each peer that may take over without one: a peer
//! that reports that it hears none, or whose release knows no majority. A host without a majority needs an answer of every living
//! peer that was heard within half a lease. A peer that is silent for longer is dead, or cut off in both directions: that is a
//! partition, in which each side serves. A peer that is heard and does not answer may be about to take over: the lease ends
//! before it does.
//!
//! With [`Partition::Majority`] the lease needs the answers of enough hosts to serve without the others,
//! and no peer is left out because it is silent.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::time::Duration;

use serde::Serialize;

use super::membership::Peer;
use super::{Action, Broken, Node, Partition};
use crate::report::{HostState, Part};
use crate::time::Time;

/// Our own heartbeats and the kernel's lease.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Lease {
    /// When the last datagram with a heartbeat left.
    last_sent: Option<Time>,
    /// Numbers of our recent reports, with the time when each was published; no older than a lease, so at most as
    /// many as we publish in that time.
    pub(super) published: VecDeque<(u64, Time)>,
    /// The number of the first report that this agent has published in this incarnation.
    pub(super) first: Option<u64>,
    /// The end of the lease that the kernel was last given.
    pub(super) granted: Option<Time>,
    /// The end of the lease that the kernel is known to have.
    pub(super) confirmed: Option<Time>,
}

impl Lease {
    pub(super) fn sent(&mut self, at: Time) {
        self.last_sent = self.last_sent.max(Some(at));
    }

    /// Takes the end that was read back from the kernel, unless an earlier incarnation asked for it.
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

    /// When report `seq` was published; the origin of time if that is longer ago than a lease; `None` if this agent did not
    /// publish it in this incarnation.
    pub(super) fn time_of(&self, seq: u64) -> Option<Time> {
        let known =
            self.published.binary_search_by_key(&seq, |&(s, _)| s).ok().and_then(|i| self.published.get(i));
        let long_ago = self.first.filter(|&first| first <= seq).map(|_| Time::default());
        known.map(|&(_, at)| at).or(long_ago)
    }
}

impl Node {
    /// Gives the kernel another end of the lease if the answers allow or demand it. Many datagrams may
    /// carry one heartbeat, so half a heartbeat's gain is waited for, unless the lease ends within a heartbeat.
    ///
    /// Returns false if a host needs a lease and the answers prove none: with [`Partition::Majority`], too few count.
    pub(super) fn renew_lease(&mut self, now: Time) -> bool {
        if !self.serves() {
            return true;
        }
        let Some(until) = self.provable_lease(now) else { return false };
        let granted = self.lease.granted;
        let earlier = self.partition == Partition::Serve
            && granted.is_some_and(|old| until < old)
            && !self.broken(Broken::LeaseNeverShrinks);
        let gain = |old: Time| {
            if old > now + self.timing.heartbeat { self.timing.heartbeat / 2 } else { Duration::ZERO }
        };
        if earlier || granted.is_none_or(|old| until > old + gain(old)) {
            self.lease.granted = Some(until);
            self.lease.confirmed = self.lease.confirmed.or(Some(until));
            self.moves_stale |= granted.is_none();
            // The next agent must know the silent peers that this lease ignores.
            self.save_checkpoint();
            self.actions.push_back(Action::Renew { lease_until: until });
        }
        true
    }

    /// The end of the lease that the answers prove.
    pub(super) fn provable_lease(&self, now: Time) -> Option<Time> {
        match self.partition {
            Partition::Serve => self.until_all_may_miss_us(now).max(self.until_a_majority_may_miss_us(now)),
            Partition::Majority => self.until_most_may_miss_us(now),
        }
    }

    /// Whether the kernel's lease has run out. Such a lease is never renewed, not even by a host that has no
    /// slices yet: another host may be taking over at this moment.
    pub(super) fn lease_lapsed(&self, now: Time) -> bool {
        self.lease_end().is_some_and(|until| now >= until)
    }

    /// The known end of the kernel's lease. A renewal that the kernel has not confirmed does not count.
    pub(super) fn lease_end(&self) -> Option<Time> {
        let confirmed = match self.broken(Broken::RenewalsUnconfirmed) {
            true => self.lease.granted,
            false => self.lease.confirmed,
        };
        self.lease.granted.min(confirmed).filter(|_| self.serves())
    }

    /// The end of the lease by the answers of every living peer.
    fn until_all_may_miss_us(&self, now: Time) -> Option<Time> {
        let latest = self.lease.last_sent? + self.timing.lease;
        self.until_they_may_miss_us(now, latest, |_| true, |p| self.proven_by(p))
    }

    /// The end of the lease by the answers of a majority, and of those that may take over without one.
    fn until_a_majority_may_miss_us(&self, now: Time) -> Option<Time> {
        let heeds =
            |p: &Peer| !self.broken(Broken::LoneHostsUnheeded) && self.may_take_over_without_majority(p);
        let latest = self.until_most_may_miss_us(now)?;
        self.until_they_may_miss_us(now, latest, heeds, |p| self.proven_to_a_majority_by(p))
    }

    fn until_they_may_miss_us(
        &self,
        now: Time,
        latest: Time,
        they: impl Fn(&Peer) -> bool,
        proven_by: impl Fn(&Peer) -> Option<Time>,
    ) -> Option<Time> {
        self.peers.values().try_fold(latest, |until, peer| {
            let end = proven_by(peer).or(self.unproven(now, peer));
            // Most ends change nothing, whoever counts.
            let matters = end.is_none_or(|end| end < until) && they(peer) && self.counts(peer, now);
            if matters { end } else { Some(until) }
        })
    }

    fn may_take_over_without_majority(&self, peer: &Peer) -> bool {
        let joins = peer.report.state == HostState::Joining;
        peer.report.candidate || joins || self.speaks(&peer.report.host) < 8
    }

    /// Time until which a peer that has answered does not take over. `None` if it has not answered yet, or has forgotten
    /// us: then it listens for long enough.
    fn proven_by(&self, peer: &Peer) -> Option<Time> {
        Some(peer.basis.filter(|_| peer.answered.is_some())? + self.timing.lease)
    }

    /// Time until which a peer does not take over from a majority.
    fn proven_to_a_majority_by(&self, peer: &Peer) -> Option<Time> {
        // For a time that is longer than a lease by two heartbeats.
        let margin = self.timing.margin() + self.timing.heartbeat / 8;
        self.proven_by(peer).max(self.takes_over_alone_at(peer).map(|at| at - margin))
    }

    /// Time until which a peer without an answer does not take over. It listens for longer than the lease runs, unless it
    /// reports that it has listened for an expiry already, or even serves and has never heard us. A report restored from the
    /// last agent's checkpoint has no view, and does not count as the peer's own.
    fn unproven(&self, now: Time, peer: &Peer) -> Option<Time> {
        let has_answered = peer.answered.is_some() || peer.basis.is_some();
        let serves_alone = !has_answered && peer.report.view.is_some() && peer.report.part() == Part::Serves;
        let soon = (peer.report.candidate || serves_alone) && !self.broken(Broken::CandidatesUnheeded);
        self.lease.granted.map(|granted| if soon { granted.min(now) } else { granted })
    }

    /// Whether a peer may take over from us before we hear of it.
    fn counts(&self, peer: &Peer, now: Time) -> bool {
        let silence = match self.broken(Broken::SilenceIsDeath) {
            true => self.timing.heartbeat,
            false => self.timing.silence(),
        };
        let may_take_over = peer.alive && (!peer.report.deaf || self.broken(Broken::DeafAwaited));
        // If the peer would have taken over before it was heard again, its first report may come from a host that has died since.
        // It may have heard us for a heartbeat or two longer than it could tell us.
        let would_have = self.timing.expiry() + self.timing.heartbeat * 2;
        let late = peer.basis.is_none_or(|basis| peer.back >= basis + would_have);
        let speaks = !late || peer.heard.since(peer.back) >= self.timing.heartbeat / 2;
        may_take_over && speaks && now.since(peer.heard) < silence && !self.broken(Broken::NoAcknowledgements)
    }

    /// The end of the lease by the answers of the hosts that suffice to serve without the others. A host
    /// counts once it has answered without a gap for an expiry: by then no host can still rely on its reports
    /// from before it heard us.
    fn until_most_may_miss_us(&self, now: Time) -> Option<Time> {
        let sent = self.lease.last_sent? + self.timing.lease;
        let end_by = |peer: &Peer| {
            let probation = now.since(peer.constant_since) < self.timing.expiry();
            let basis = peer.basis.filter(|_| !probation || self.broken(Broken::NoProbation));
            Some(sent.min(basis.filter(|_| peer.alive)? + self.timing.lease))
        };
        let hosts = &self.cluster.hosts;
        let first = hosts.keys().next().filter(|_| self.partition == Partition::Majority);
        // The ends by each host's answers, the latest first, and whether it is the first host by name.
        let peers = self.configured().filter_map(|p| Some((end_by(p)?, first == Some(&p.report.host))));
        let own = hosts.contains_key(&self.me).then(|| (sent, first == Some(&self.me)));
        let mut ends: Vec<(Time, bool)> = peers.chain(own).collect();
        ends.sort_unstable_by(|a, b| b.cmp(a));
        let mut has_first = false;
        let enough = ends.iter().zip(1..).find(|((_, is_first), count)| {
            has_first |= is_first;
            Partition::is_most(*count, hosts.len(), has_first)
        });
        enough.map(|((end, _), _)| *end).filter(|&end| end > now)
    }
}

#[cfg(test)]
mod tests;
