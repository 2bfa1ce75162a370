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
use crate::report::{Details, HostState, Promised, ReceivedReport, Report, Stamp};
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
    /// Whether `report` was made up from the checkpoint, because none has arrived since. No
    /// decision of the core depends on this.
    #[serde(skip)]
    pub is_placeholder: bool,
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
    /// When the peer last showed that it [receives our reports](super::doubts), or was first heard
    /// in this incarnation. This is advanced like `heard`. No decision of the core depends on it.
    #[serde(skip)]
    pub acked_at: Time,
    /// When we published the latest report that the peer has acknowledged. It will not declare us
    /// down until at least one expiry period later.
    pub basis: Option<Time>,
    /// If the peer has no majority, the value of [`Self::basis`] at the last report in which it
    /// still had one.
    pub heard_majority: Option<Time>,
    /// The time since which the peer has been alive and its acknowledgements have arrived without a
    /// gap as long as a lease.
    pub constant_since: Time,
    /// Whether the peer's latest report has a limited promise that covers this host.
    pub has_limited_promise: bool,
    /// If the peer is rejoining after a short pause, until when its slices are left to it.
    pub awaited_until: Option<Time>,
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
        let basis = known.map(|known| known.basis);
        let constant_since = known.map_or(now, |known| known.constant_since);
        let silent = known.map_or(Duration::ZERO, |known| known.silent);

        Peer {
            stamp: report.stamp,
            report,
            is_placeholder: true,
            heard: now - silent,
            served_at: now - silent,
            acked_at: now,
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

    /// Returns whether the peer has promised not to declare this host down without notice.
    pub(super) fn has_promised_us(&self) -> bool {
        self.report.has_promised == Promised::Everyone || self.has_limited_promise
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
            self.handle_stamp_with_our_name(now, stamp);
            return;
        }
        if let Some(of_us) = acknowledged {
            self.handle_stamp_with_our_name(now, of_us);
        }

        let old = self.membership.peers.get(&report.host);
        if old.is_some_and(|old| old.stamp >= stamp) || !stamp.is_valid() {
            return;
        }
        let last_live_report = old
            .filter(|old| old.alive)
            .map(|old| Arc::clone(&old.report));
        if last_live_report.is_none() && !self.may_become_peer(&report) {
            self.handle_unlisted_report(now, report, stamp);
            return;
        }

        let was_silent =
            old.is_none_or(|old| now.since(old.heard) >= self.timing.silence_timeout());
        let mut peer = Peer {
            heard: now,
            back: match old {
                Some(old) if !was_silent => old.back,
                _ => now,
            },
            served_at: match old {
                Some(old) if !report.state.is_serving() => old.served_at,
                _ => now,
            },
            lost: report.has_promised == Promised::Everyone && old.is_some_and(|old| old.lost),
            awaited_until: old.and_then(|old| self.rejoin_deadline(now, old, &report)),
            report,
            stamp,
            ..Peer::default()
        };

        // A new incarnation has forgotten what the previous one acknowledged.
        let same_incarnation = old.filter(|old| old.stamp.incarnation == stamp.incarnation);
        self.record_acknowledgement(&mut peer, same_incarnation, acknowledged);
        peer.has_limited_promise = self.is_covered_by_limited_promise(now, &peer);
        if is_overdue(&self.timing, peer.basis, now) {
            let earlier_contacts = same_incarnation.map_or(0, |old| old.overdue_contacts);
            // The first contact always counts, and a later one only after a silence.
            peer.overdue_contacts = (earlier_contacts + u8::from(was_silent)).clamp(1, 2);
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
            .filter(|ack| ack.incarnation == self.stamp.incarnation && ack.seq > 0)
            .map(|ack| ack.seq);
        peer.acked_seq = seq;
        peer.basis = seq.and_then(|seq| self.lease.time_of(seq));
        peer.constant_since = peer.heard;
        peer.acked_at = peer.heard;

        let Some(before) = before else { return };
        if seq <= before.acked_seq && seq != Some(self.stamp.seq) {
            peer.acked_at = before.acked_at;
        }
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
        if before.alive && self.backs_lease(before, peer.heard) {
            peer.constant_since = before.constant_since;
        }
    }

    /// Returns whether a peer has started a new incarnation, holds no slices, and has yet to start
    /// its listening period.
    fn is_isolated_joiner(&self, peer: &Peer) -> bool {
        peer.report.is_out_of_view() && !self.is_rule_disabled(Broken::WaitForIsolatedPeers)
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
        let staged = self.staged.as_ref();
        self.cluster.hosts.contains_key(&report.host)
            || staged.is_some_and(|staged| staged.cluster.hosts.contains_key(&report.host))
            || (report.state == HostState::Leaving && report.config == self.cluster.config)
    }

    /// Stores a peer's new state, and reacts to what has changed.
    fn update_peer(&mut self, peer: Peer) {
        let report = &peer.report;
        let old = self.membership.peers.get(&report.host);
        let presence_changed = old.is_none_or(|old| {
            old.alive != peer.alive || old.stamp.incarnation != peer.stamp.incarnation
        });
        let needs_ack = presence_changed || old.is_some_and(|old| self.awaits_our_ack(old, report));

        // Most reports are identical to the previous one. A new host has no previous report and is
        // treated as reappearing.
        let before = old
            .map(|old| &old.report)
            .filter(|before| !Arc::ptr_eq(before, report));
        let member_changed =
            presence_changed || before.is_some_and(|old| members_differ(old, report));
        let slices_changed =
            presence_changed || before.is_some_and(|old| slices_differ(old, report));

        if let Some(before) = before {
            for event in events_between(before, report) {
                self.emit(event);
            }
        }
        if presence_changed && peer.alive {
            self.emit(Event::HostAlive {
                host: report.host.clone(),
                incarnation: peer.stamp.incarnation,
            });
        }

        if needs_ack {
            self.outbox.queue_unicast(report.host.clone());
        }
        if slices_changed {
            self.handover.record_handed_over(report);
        }
        self.agreement.stale |= member_changed;
        self.handover.stale |= slices_changed;

        if let Some(known) = self.membership.peers.get_mut(&report.host) {
            *known = peer;
        } else {
            self.membership.peers.insert(report.host.clone(), peer);
        }
    }

    /// Returns whether a peer is waiting for our acknowledgement, because it has just adopted our
    /// view, has just come back or is in doubt. `old` is its state before `report`.
    fn awaits_our_ack(&self, old: &Peer, report: &Report) -> bool {
        let our_view = self.agreement.view.as_ref();
        let joins_our_view = our_view.is_some_and(|view| report.view == Some(view.id))
            && old.report.view != report.view;
        let was_away = self.last_step.since(old.heard) > self.timing.heartbeat * 2;
        let begins_promise =
            report.has_promised != Promised::Nobody && old.report.has_promised == Promised::Nobody;

        joins_our_view || was_away || begins_promise
    }

    /// Resets all peer state except the latest reports and stamps, which are kept so that the next
    /// incarnation does not mistake an old report for a new one.
    pub(super) fn reset_peers(&mut self) {
        for peer in self.membership.peers.values_mut() {
            peer.lost |= peer.alive;
            peer.unheard = true;
            peer.alive = false;
            peer.overdue_contacts = 0;
            peer.acked_seq = None;
            peer.basis = None;
            peer.heard_majority = None;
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

        let mut failed = Vec::new();
        for peer in self.membership.peers.values_mut() {
            peer.awaited_until.take_if(|until| now >= *until);

            let silence = now.since(peer.heard);
            if peer.alive && silence >= expiry && !self.promise.protects(peer, now) {
                peer.alive = false;
                failed.push((Arc::clone(&peer.report), silence.as_millis() as u64));
            }
        }
        self.agreement.stale |= !failed.is_empty();
        self.handover.stale |= !failed.is_empty();

        for (report, silent_ms) in failed {
            self.record_host_failure(now, &report);
            self.emit(Event::HostDown {
                host: report.host.clone(),
                silent_ms,
            });
        }
    }

    /// Records the failure of hosts that have not come back since our previous incarnation.
    pub(super) fn record_lost_peers(&mut self, now: Time) {
        let mut last_reports = Vec::new();
        for peer in self.membership.peers.values_mut() {
            if take(&mut peer.lost) {
                last_reports.push(Arc::clone(&peer.report));
            }
        }

        for report in last_reports {
            self.record_host_failure(now, &report);
        }
    }
}

/// Returns whether two reports from one host lead to different views.
fn members_differ(a: &Report, b: &Report) -> bool {
    a.config != b.config || member(a) != member(b)
}

fn slices_differ(a: &Report, b: &Report) -> bool {
    (&a.claims, &a.ready, &a.relayed, &a.moving) != (&b.claims, &b.ready, &b.relayed, &b.moving)
}

#[cfg(test)]
mod tests;
