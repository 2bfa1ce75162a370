//! Handles hosts that pause, as virtual machines do when a snapshot is taken or removed.
//!
//! A host that has been paused must not hurt its peers with outdated acknowledgements. Its peers
//! take its slices over after one expiry, but do not reset its connections until it has had time to
//! come back.
//!
//! The lease runs from the last acknowledged heartbeat, which may be two heartbeats old, so a pause
//! of 0.6 s can end a default lease. The host then rejoins as soon as its peers acknowledge it.
//! They leave its slices and roles to it for `REJOIN_HEARTBEATS` after it wakes up, but never
//! beyond the expiry. If any host is absent, the paused host has to listen for two expiries, so its
//! peers take over at once.

use core::time::Duration;

use super::membership::Peer;
use super::{Action, Broken, EARLY_HEARTBEAT_DIVISOR, Event, Node, Phase};
use crate::report::{HostState, Report, service_slices};
use crate::slices::SliceSet;
use crate::time::Time;

/// Number of heartbeats for which a host that has lost its lease in a pause may take to rejoin.
const REJOIN_HEARTBEATS: u32 = 2;

impl Action {
    /// Returns whether this action must be discarded after a stall. That applies to every report
    /// except a host's last one.
    pub fn is_outdated_by_stall(&self) -> bool {
        matches!(self, Action::Publish { report, .. } if report.state != HostState::Left)
    }
}

impl Node {
    /// Returns whether this agent has been stalled since its last step, for so long that its peers
    /// have stopped waiting for it.
    ///
    /// A report from before such a stall must not be sent. It would make them shorten their leases
    /// to its outdated acknowledgements.
    pub fn has_stalled(&self, now: Time) -> bool {
        now.since(self.last_step) >= self.timing.silence_timeout()
    }

    /// Compensates for time during which this host was stalled. That time counts neither as peer
    /// silence nor as listening, because the peers' reports may be queued in our sockets, or still
    /// in flight if both sides were stalled.
    pub(super) fn compensate_for_stall(&mut self, gap: Duration) {
        let now = self.last_step;
        let stalled = gap.saturating_sub(self.timing.heartbeat);
        if stalled.is_zero() {
            return;
        }

        for time in self.contact_times_mut() {
            *time = (*time + stalled).min(now);
        }
        self.promise.extend_notice(stalled);
        if !self.is_rule_disabled(Broken::StallCountsAsListening)
            && let Phase::Joining { since } = &mut self.phase
        {
            *since = (*since + stalled).min(now);
        }

        // Occasional short delays must not mask isolation.
        if stalled > self.timing.heartbeat / 2 {
            self.last_stall = Some(now);
            self.isolation.last_frame = (self.isolation.last_frame + stalled).min(now);
            self.catch_up(gap);
        }
    }

    /// Returns the times from which other hosts' silence and our own notices are measured.
    fn contact_times_mut(&mut self) -> impl Iterator<Item = &mut Time> {
        let peers = self.membership.peers.values_mut();
        let unlisted = self.membership.unlisted_hosts.values_mut();
        let other_versions = self.other_versions.peers.values_mut();

        peers
            .flat_map(|peer| [&mut peer.heard, &mut peer.served_at, &mut peer.acked_at])
            .chain(unlisted.map(|host| &mut host.heard))
            .chain(other_versions.filter_map(|peer| peer.heard.as_mut()))
            .chain(&mut self.joining.candidate_since)
            .chain([&mut self.quorum.majority_heard])
    }

    /// Returns whether this agent has resumed from a pause so recently that its peers have had no
    /// time to acknowledge it.
    pub fn has_just_resumed(&self, now: Time) -> bool {
        self.last_pause
            .is_some_and(|(at, _)| now.since(at) < self.timing.heartbeat)
    }

    /// Returns whether a gap between two steps is long enough to endanger a lease.
    pub(super) fn is_pause(&self, gap: Duration) -> bool {
        gap >= self.timing.lease / 4 && gap > self.timing.heartbeat * 3 / 2
    }

    /// Keeps the outdated acknowledgements of a host that has been stalled from ending its peers'
    /// leases.
    ///
    /// Normally it [promises](super::promise) not to take over, and can then report at once.
    /// Otherwise it delays its next heartbeat. After a short stall it is enough to read the queued
    /// reports. After a long one, the latest may have been dropped, so it sends nothing until every
    /// peer has had time to send a new one.
    fn catch_up(&mut self, gap: Duration) {
        let now = self.last_step;
        let heartbeat = self.timing.heartbeat;
        let is_enabled = !self.is_rule_disabled(Broken::ReportsAfterPause);

        if gap >= self.timing.silence_timeout() {
            self.emit(Event::Paused {
                gap_ms: gap.as_millis() as u64,
            });
            let mut peers = self.membership.peers.values();
            self.is_catching_up = is_enabled && peers.any(|peer| peer.alive || peer.lost);
        }
        if self.is_catching_up {
            self.actions.retain(|action| !action.is_outdated_by_stall());
        }

        if self.is_pause(gap) {
            self.last_pause = Some((now, gap));
            if is_enabled && self.try_to_promise(now) {
                self.is_catching_up = false;
                return;
            }
        }

        let delay = if self.is_catching_up {
            heartbeat
        } else {
            heartbeat / 10
        };
        let earliest = now + delay + heartbeat / EARLY_HEARTBEAT_DIVISOR;
        self.next_heartbeat = self.next_heartbeat.max(earliest);
    }

    /// Returns until when to wait for a peer that has woken up without its lease, but before it was
    /// declared down. `old` is its state before `report`.
    ///
    /// It needs only a few round trips to serve again, unless it has to listen for an absent host.
    pub(super) fn rejoin_deadline(&self, now: Time, old: &Peer, report: &Report) -> Option<Time> {
        if report.state != HostState::Joining {
            return None;
        }
        if !old.report.state.is_serving() {
            return old.awaited_until;
        }

        let was_paused = now.since(old.heard) >= self.timing.silence_timeout();
        let longest_wait = self.timing.heartbeat * REJOIN_HEARTBEATS;
        let deadline = (now + longest_wait).min(old.heard + self.expiry());
        (was_paused && self.view_is_complete()).then_some(deadline)
    }

    /// Returns until when this host acquires no slices, because their owner is about to rejoin.
    pub(super) fn awaits_rejoin_until(&self) -> Option<Time> {
        let peers = self.membership.peers.values();
        peers.filter_map(|peer| peer.awaited_until).max()
    }

    /// Returns the slices in which a host that may only be paused can have connections. Unknown
    /// connections in them are dropped instead of reset.
    pub(super) fn paused_slices(&self, service: &str) -> SliceSet {
        let mut slices = SliceSet::new();
        let Some(&wait) = self.connections.follow.reset_after.get(service) else {
            return slices;
        };

        for peer in self.absent_peers() {
            if self.last_step < self.reset_time(peer, wait) {
                for claims in peer.report.connection_slices() {
                    slices.union_with(service_slices(claims, service));
                }
            }
        }

        if let Some(failed_at) = self.orphans.inherited_failure
            && self.last_step < failed_at + wait
        {
            slices.union_with(service_slices(self.orphans.slices(), service));
        }
        slices
    }

    /// Returns when the next wait for a paused host ends.
    pub(super) fn next_reset(&self) -> Option<Time> {
        let waits = self.connections.follow.reset_after.values();
        let ends = waits.flat_map(|&wait| {
            let inherited = self.orphans.inherited_failure.map(|at| at + wait);
            self.absent_peers()
                .map(move |peer| self.reset_time(peer, wait))
                .chain(inherited)
        });

        ends.filter(|end| *end > self.last_step).min()
    }

    /// Returns when an absent peer's connections are given up. A peer that acknowledges this host
    /// again is on its way back, and gets up to twice the usual `wait`.
    fn reset_time(&self, peer: &Peer, wait: Duration) -> Time {
        let usual = peer.served_at + wait;
        match peer.basis {
            Some(basis) => (basis + self.timing.lease).clamp(usual, usual + wait),
            None => usual,
        }
    }

    /// Returns the peers that are out of the view and may come back. One that was leaving exits
    /// when its lease expires.
    fn absent_peers(&self) -> impl Iterator<Item = &Peer> {
        let is_enabled = !self.is_rule_disabled(Broken::ResetsAtOnce);
        self.membership.peers.values().filter(move |peer| {
            let was_leaving = matches!(peer.report.state, HostState::Leaving | HostState::Left);
            is_enabled && !peer.alive && !was_leaving
        })
    }
}
