//! Tracks the peers and their latest reports.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::mem::take;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::agreement::member;
use super::config_groups::UnlistedHost;
use super::lease::is_overdue;
use super::peer_events::events_between;
use super::{Broken, Event, Node, Partition};
use crate::report::{Details, HostState, ReceivedReport, Report, Stamp};
use crate::time::Time;

/// The saved acknowledgement state of one peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerAckState {
    /// When we published the latest report that the peer has acknowledged.
    pub basis: Time,
    /// The time since which the peer's acknowledgements have arrived without a gap as long as a
    /// lease.
    pub constant_since: Time,
    /// Time since the peer was last heard from.
    #[serde(default)]
    pub silent: Duration,
    /// The last report received from the peer. The next agent acknowledges it again.
    #[serde(default)]
    pub heard: Stamp,
}

/// The state of another host, based on its latest report.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Peer {
    /// Contents of the peer's latest report, which is identified by `stamp`.
    pub report: Arc<Report>,
    pub stamp: Stamp,
    /// When the latest new report arrived. This is advanced by any time for which we have been
    /// stalled since.
    pub heard: Time,
    /// When a later heartbeat arrived without its report, while this host's probes were failing.
    pub partly_heard: Option<Time>,
    /// The value of `heard` when the peer last reported that it was serving, or when it was first
    /// heard.
    pub served_at: Time,
    /// The time since which the peer has been heard from without a gap as long as
    /// [`Timing::silence_timeout`](crate::time::Timing::silence_timeout).
    pub back: Time,
    /// Number of times, up to two, that the peer was heard again after such a gap while it has been
    /// [overdue](is_overdue).
    pub overdue_contacts: u8,
    /// Whether the peer was heard from within the expiry period.
    pub alive: bool,
    /// Whether the peer was alive when our previous incarnation ended and has not been alive since.
    pub lost: bool,
    /// Whether we have received nothing from the peer since we started listening.
    pub unheard: bool,
    /// Sequence number of our report, in this incarnation, that the peer's latest report
    /// acknowledges.
    ///
    /// This is `None` if the peer had already acknowledged a later report, which means that the
    /// acknowledgement comes from a new agent that has barely heard from us.
    pub acked_seq: Option<u64>,
    /// When we published the latest report that the peer has acknowledged. It will not declare us
    /// down until at least one expiry period later.
    pub basis: Option<Time>,
    /// If the peer has no majority, the value of [`Self::basis`] at the last report in which it
    /// still had one.
    pub heard_majority: Option<Time>,
    /// The time since which the peer has been alive and its acknowledgements have arrived without a
    /// gap as long as a lease.
    pub constant_since: Time,
}

impl Peer {
    /// Restores a peer from the previous agent's checkpoint. The peer has not acknowledged this
    /// agent yet.
    pub(super) fn from_checkpoint(
        now: Time,
        report: Arc<Report>,
        alive: bool,
        known: Option<PeerAckState>,
    ) -> Self {
        let (basis, constant_since) =
            known.map_or((None, now), |k| (Some(k.basis), k.constant_since));
        let silent = known.map_or(Duration::ZERO, |k| k.silent);
        Peer {
            stamp: report.stamp,
            report,
            heard: now - silent,
            served_at: now - silent,
            alive,
            basis,
            constant_since,
            // The previous agent had been in contact with the peer for a long time.
            back: Time::default(),
            ..Peer::default()
        }
    }

    /// Returns whether the peer has acknowledged a report that is at most `limit` old.
    pub(super) fn has_acked_within(&self, now: Time, limit: Duration) -> bool {
        self.basis.is_some_and(|basis| now.since(basis) <= limit)
    }

    /// Returns our acknowledgement of the peer's reports.
    ///
    /// A report that was only received by one of our earlier incarnations is not acknowledged. Its
    /// incarnation number is still included, in case the peer's clock has jumped backwards.
    pub(super) fn ack(&self) -> Stamp {
        let seq = if self.unheard { 0 } else { self.stamp.seq };
        Stamp { seq, ..self.stamp }
    }
}

/// The other hosts of this cluster, and what they have reported.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Membership {
    pub peers: BTreeMap<String, Peer>,
    /// The details in the latest report of each host, whether or not our config lists it.
    pub details: BTreeMap<String, Details>,
    /// Hosts in this cluster that are not listed in our config.
    pub unlisted_hosts: BTreeMap<String, UnlistedHost>,
}

impl Membership {
    /// Returns the peers that were heard from within the expiry period.
    pub(super) fn live_peers(&self) -> impl Iterator<Item = &Peer> {
        self.peers.values().filter(|peer| peer.alive)
    }
}

impl Node {
    /// Returns how long a host must be silent before it is considered down.
    pub(super) fn expiry(&self) -> Duration {
        if self.is_rule_disabled(Broken::NoMargin) {
            return self.timing.lease;
        }
        if self.is_rule_disabled(Broken::ShortExpiry) {
            return self.timing.heartbeat * 2;
        }
        self.timing.expiry()
    }

    /// Processes a peer's report if it is new. The step that follows [renews the
    /// lease](Node::renew_lease) from the peer's new [`Peer::basis`].
    pub(super) fn handle_report(&mut self, now: Time, received: ReceivedReport) {
        let ReceivedReport {
            report,
            stamp,
            acknowledged,
        } = received;
        if report.host == self.me {
            return self.handle_later_incarnation(now, stamp);
        }
        if let Some(of_us) = acknowledged {
            self.handle_later_incarnation(now, of_us);
        }
        let old = self.membership.peers.get(&report.host);
        if old.is_some_and(|old| old.stamp >= stamp) || !stamp.is_valid() {
            return;
        }
        let last_live_report = old
            .filter(|old| old.alive)
            .map(|old| Arc::clone(&old.report));
        if last_live_report.is_none() && !self.may_become_peer(&report) {
            return self.handle_unlisted_report(now, report, stamp);
        }

        let was_silent =
            old.is_none_or(|old| now.since(old.heard) >= self.timing.silence_timeout());
        let mut peer = Peer {
            heard: now,
            back: old.filter(|_| !was_silent).map_or(now, |old| old.back),
            served_at: old
                .filter(|_| !report.state.is_serving())
                .map_or(now, |old| old.served_at),
            lost: report.isolated && old.is_some_and(|old| old.lost),
            report,
            stamp,
            ..Peer::default()
        };
        // A new incarnation has forgotten what the previous one acknowledged.
        let before = old.filter(|old| old.stamp.incarnation == stamp.incarnation);
        self.record_acknowledgement(&mut peer, before, acknowledged);
        if is_overdue(&self.timing, peer.basis, now) {
            peer.overdue_contacts =
                (before.map_or(0, |it| it.overdue_contacts) + u8::from(was_silent)).clamp(1, 2);
        }
        let is_out_of_view =
            self.is_isolated_joiner(&peer) || self.is_unreachable_joiner(now, &peer);
        peer.alive = peer.report.state != HostState::Left && !is_out_of_view;

        self.record_peer_contact(now, &peer.report.host);
        if was_silent {
            self.orphans
                .clear_lists_from(&peer.report.host, self.stamp.seq + 1);
            self.handover.stale = true;
        }
        if is_out_of_view && let Some(last) = last_live_report {
            self.record_host_failure(now, &last);
            self.emit(Event::HostIsolated {
                host: last.host.clone(),
            });
        }
        self.update_peer(peer);
    }

    /// Works out what a peer's acknowledgement proves. `before` is its state after its previous
    /// report in the same incarnation.
    fn record_acknowledgement(
        &self,
        peer: &mut Peer,
        before: Option<&Peer>,
        acknowledged: Option<Stamp>,
    ) {
        // Sequence number 0 names an incarnation without acknowledging any of its reports.
        let seq = acknowledged
            .filter(|it| it.incarnation == self.stamp.incarnation && it.seq > 0)
            .map(|it| it.seq);
        peer.acked_seq = seq;
        peer.basis = seq.and_then(|seq| self.lease.time_of(seq));
        peer.constant_since = peer.heard;
        let Some(before) = before else { return };
        if seq < before.acked_seq {
            peer.acked_seq = None;
        }
        peer.basis = peer.basis.max(before.basis);
        if peer.report.candidate {
            peer.heard_majority = if before.report.candidate {
                before.heard_majority
            } else {
                before.basis
            };
        }
        // An isolated host also sends acknowledgements, but the other hosts reach agreement without
        // it.
        if before.alive
            && before
                .basis
                .is_some_and(|basis| basis + self.timing.lease > peer.heard)
        {
            peer.constant_since = before.constant_since;
        }
    }

    /// Returns whether a peer has started a new incarnation, holds no slices, and has yet to start
    /// its listening period.
    fn is_isolated_joiner(&self, peer: &Peer) -> bool {
        peer.report.isolated
            && peer.report.state == HostState::Joining
            && !self.is_rule_disabled(Broken::WaitForIsolatedPeers)
    }

    /// Returns whether a joining peer does not hear this host, and would block agreement for as
    /// long as that lasts. With [`Partition::Majority`] it can be left out of the view, because it
    /// cannot serve without a quorum.
    fn is_unreachable_joiner(&self, now: Time, peer: &Peer) -> bool {
        self.partition == Partition::Majority
            && self.serves()
            && peer.report.state == HostState::Joining
            && now.since(peer.back) >= self.timing.expiry()
            && is_overdue(&self.timing, peer.basis, now)
    }

    /// Returns whether the current or the staged config lists a host, or it has just been removed
    /// and may still have connections.
    fn may_become_peer(&self, report: &Report) -> bool {
        self.cluster.hosts.contains_key(&report.host)
            || self
                .staged
                .as_ref()
                .is_some_and(|it| it.cluster.hosts.contains_key(&report.host))
            || report.state == HostState::Leaving && report.config == self.cluster.config
    }

    fn update_peer(&mut self, peer: Peer) {
        let r = &peer.report;
        let old = self.membership.peers.get(&r.host);
        let reappears = old
            .is_none_or(|o| (o.alive, o.stamp.incarnation) != (peer.alive, peer.stamp.incarnation));
        // Most reports are identical to the previous one. A new host has no previous report and is
        // treated as reappearing.
        let before = old
            .map(|o| &o.report)
            .filter(|before| !Arc::ptr_eq(before, r));
        let is_other = |differ: fn(&Report, &Report) -> bool| {
            reappears || before.is_some_and(|b| differ(b, r))
        };
        let other_member = is_other(|a, b| a.config != b.config || member(a) != member(b));
        let other_slices = is_other(|a, b| {
            (&a.claims, &a.ready, &a.relayed, &a.moving)
                != (&b.claims, &b.ready, &b.relayed, &b.moving)
        });
        // A host that has just adopted our view, has just come back or is in doubt is waiting for
        // our acknowledgement.
        let joins_our_view = self
            .agreement
            .view
            .as_ref()
            .is_some_and(|view| r.view == Some(view.id))
            && old.is_none_or(|o| o.report.view != r.view);
        let was_away =
            old.is_none_or(|o| self.last_step.since(o.heard) > self.timing.heartbeat * 2);
        let begins_promise = r.isolated && before.is_some_and(|before| !before.isolated);
        let news = before.map_or_else(Vec::new, |before| events_between(before, r));
        for event in news {
            self.emit(event);
        }
        if reappears && peer.alive {
            let event = Event::HostAlive {
                host: r.host.clone(),
                incarnation: peer.stamp.incarnation,
            };
            self.emit(event);
        }
        if reappears || joins_our_view || was_away || begins_promise {
            self.outbox.queue_unicast(r.host.clone());
        }
        if other_slices {
            self.handover.record_handed_over(&peer.report);
        }
        self.agreement.stale |= other_member;
        self.handover.stale |= other_slices;
        if let Some(known) = self.membership.peers.get_mut(&r.host) {
            *known = peer;
        } else {
            self.membership.peers.insert(r.host.clone(), peer);
        }
    }

    /// Resets all peer state except the latest reports and stamps, which are kept so that the next
    /// incarnation does not mistake an old report for a new one.
    pub(super) fn reset_peers(&mut self) {
        for peer in self.membership.peers.values_mut() {
            peer.lost |= peer.alive;
            peer.unheard = true;
            (peer.alive, peer.overdue_contacts) = (false, 0);
            peer.acked_seq = None;
            (peer.basis, peer.heard_majority) = (None, None);
        }
        self.secrets.unauthenticated.clear();
    }

    /// Marks hosts as down if they have been silent for too long.
    pub(super) fn expire(&mut self, now: Time) {
        let expiry = self.expiry();
        self.secrets.expire(now, expiry);
        self.other_versions.expire(now, expiry);
        self.expire_unlisted_hosts(now);
        self.previous_config = self
            .previous_config
            .filter(|&(_, at)| now.since(at) < expiry);
        let mut gone = Vec::new();
        let is_down = |p: &&mut Peer| {
            p.alive && now.since(p.heard) >= expiry && !self.promise.protects(p, now)
        };
        for peer in self.membership.peers.values_mut().filter(is_down) {
            peer.alive = false;
            gone.push((
                Arc::clone(&peer.report),
                now.since(peer.heard).as_millis() as u64,
            ));
        }
        self.agreement.stale |= !gone.is_empty();
        self.handover.stale |= !gone.is_empty();
        for (report, silent_ms) in gone {
            self.record_host_failure(now, &report);
            self.emit(Event::HostDown {
                host: report.host.clone(),
                silent_ms,
            });
        }
    }

    /// Records the failure of hosts that have not come back since our previous incarnation.
    pub(super) fn record_lost_peers(&mut self, now: Time) {
        let missed = self
            .membership
            .peers
            .values_mut()
            .filter_map(|p| take(&mut p.lost).then(|| Arc::clone(&p.report)));
        for report in missed.collect::<Vec<_>>() {
            self.record_host_failure(now, &report);
        }
    }
}

#[cfg(test)]
mod tests;
