//! Tracks the peers and their latest reports.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::mem::take;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::agreement::member;
use super::peer_events::events_between;
use super::{
    Broken, EARLY_HEARTBEAT_DIVISOR, Event, HoldReason, NAME_CONFLICTS_MAX, Node, Phase, Recipients,
    UNAUTHENTICATED_INTERVAL,
};
use crate::report::{HostState, ReceivedReport, Report, ServingRole, Stamp};
use crate::time::Time;

/// The saved acknowledgement state of one peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerAckState {
    /// When we published the latest report that the peer has acknowledged.
    pub basis: Time,
    /// The time since which the peer's acknowledgements have arrived without a gap as long as a lease.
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
    /// When the latest new report arrived. This is advanced by any time for which we have been stalled since.
    pub heard: Time,
    /// The time since which the peer has been heard from without a gap as long as
    /// [`Timing::silence_timeout`](crate::time::Timing::silence).
    pub back: Time,
    /// Whether the peer was heard from within the expiry period.
    pub alive: bool,
    /// Whether the peer was alive when our previous incarnation ended and has not been alive since.
    lost: bool,
    /// Whether we have received nothing from the peer since we started listening.
    unheard: bool,
    /// Sequence number of our report, in this incarnation, that the peer's latest report acknowledges.
    ///
    /// This is `None` if the peer had already acknowledged a later report, which means that the acknowledgement comes
    /// from a new agent that has barely heard from us.
    pub acked_seq: Option<u64>,
    /// When we published the latest report that the peer has acknowledged. It will not declare us down until at least
    /// one expiry period later.
    pub basis: Option<Time>,
    /// If the peer has no majority, the value of [`Self::basis`] at the last report in which it still had one.
    pub heard_majority: Option<Time>,
    /// The time since which the peer has been alive and its acknowledgements have arrived without a gap as long as a
    /// lease.
    pub constant_since: Time,
}

impl Peer {
    /// Restores a peer from the previous agent's checkpoint. The peer has not acknowledged this agent yet.
    pub(super) fn from_checkpoint(
        now: Time,
        report: Arc<Report>,
        alive: bool,
        known: Option<PeerAckState>,
    ) -> Self {
        let (basis, constant_since) = known.map_or((None, now), |k| (Some(k.basis), k.constant_since));
        let silent = known.map_or(Duration::ZERO, |k| k.silent);
        Peer {
            stamp: report.stamp,
            report,
            heard: now - silent,
            alive,
            basis,
            constant_since,
            // The previous agent had been in contact with the peer for a long time.
            back: Time::default(),
            ..Peer::default()
        }
    }

    /// Returns our acknowledgement of the peer's reports.
    ///
    /// A report that was only received by one of our earlier incarnations is not acknowledged. Its incarnation number
    /// is still included, in case the peer's clock has jumped backwards.
    pub(super) fn ack(&self) -> Stamp {
        let seq = if self.unheard { 0 } else { self.stamp.seq };
        Stamp { seq, ..self.stamp }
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

    /// Processes a peer's report if it is new.
    pub(super) fn handle_report(&mut self, now: Time, heard: ReceivedReport) {
        let ReceivedReport { report, stamp, acknowledged } = heard;
        if report.host == self.me {
            return self.handle_later_incarnation(now, stamp);
        }
        if let Some(of_us) = acknowledged {
            self.handle_later_incarnation(now, of_us);
        }
        let old = self.peers.get(&report.host);
        // A leaving host that uses our config but is not listed in it was removed, and may still have connections.
        let was_taken_out = || report.state == HostState::Leaving && report.config == self.cluster.config;
        let counts = || self.is_configured(&report.host) || was_taken_out();
        if old.is_some_and(|o| o.stamp >= stamp) || !stamp.is_valid() {
            return;
        }
        if !old.is_some_and(|o| o.alive) && !counts() {
            return self.handle_unlisted_report(now, report, stamp);
        }
        let same_incarnation = old.filter(|o| o.stamp.incarnation == stamp.incarnation);
        let answers = acknowledged.filter(|s| s.incarnation == self.stamp.incarnation && s.seq > 0);
        let answers = answers.map(|s| s.seq);
        let acked_seq = answers.filter(|seq| Some(*seq) >= same_incarnation.and_then(|o| o.acked_seq));
        let basis = answers.and_then(|seq| self.lease.time_of(seq));
        let basis = basis.max(same_incarnation.and_then(|o| o.basis));
        let before = same_incarnation.filter(|_| report.candidate);
        let heard_majority = before.and_then(|o| if o.report.candidate { o.heard_majority } else { o.basis });
        // A held-down host also sends acknowledgements, but the other hosts reach agreement without it.
        let constant_since = same_incarnation
            .filter(|o| o.alive && o.basis.is_some_and(|b| b + self.timing.lease > now))
            .map_or(now, |o| o.constant_since);
        // An isolated host has started a new incarnation, holds no slices, and will restart its listening period.
        let deaf = report.isolated
            && report.state == HostState::Joining
            && !self.is_rule_disabled(Broken::WaitForIsolatedPeers);
        let alive = report.state != HostState::Left && !deaf;
        let lost = report.isolated && old.is_some_and(|o| o.lost);
        let back = old.filter(|o| now.since(o.heard) < self.timing.silence_timeout()).map(|o| o.back);
        let was_alive = old.filter(|o| o.alive && deaf).map(|o| Arc::clone(&o.report));
        if back.is_none() {
            self.orphans.clear_lists_from(&report.host, self.stamp.seq + 1);
            self.moves_stale = true;
        }
        if let Some(before) = was_alive {
            self.record_host_failure(now, &before);
            self.emit(Event::HostIsolated { host: before.host.clone() });
        }
        self.update_peer(Peer {
            report,
            stamp,
            heard: now,
            back: back.unwrap_or(now),
            alive,
            lost,
            unheard: false,
            acked_seq,
            basis,
            heard_majority,
            constant_since,
        });
    }

    /// Returns whether the current or the staged config lists `host`.
    fn is_configured(&self, host: &str) -> bool {
        let staged = self.staged.as_ref().is_some_and(|s| s.cluster.hosts.contains_key(host));
        staged || self.cluster.hosts.contains_key(host)
    }

    /// Records that the service interface has received frames from other machines. A joining host starts listening on
    /// the first such frame.
    pub(super) fn handle_frame(&mut self, now: Time) {
        self.last_frame = now;
        if self.is_held_down(now) {
            return;
        }
        if take(&mut self.isolated)
            && let Phase::Joining { since } = &mut self.phase
        {
            *since = now;
            // Earlier reports do not count, because the listening period is only starting now.
            self.peers.values_mut().for_each(|peer| peer.unheard = true);
            self.outbox.queue_broadcast();
        }
    }

    /// Ends the incarnation if this host receives nothing although it considers several peers alive.
    ///
    /// If one peer goes silent, it is more likely that the peer has failed than that we are isolated. If all peers go
    /// silent at once, or other machines do not reply either, then this host is isolated.
    pub(super) fn restart_if_isolated(&mut self, now: Time) -> bool {
        let hears_nothing = || {
            let long = |p: &&Peer| p.alive && now >= p.back + self.timing.silence_timeout();
            let silent = now.since(self.last_frame);
            silent >= self.timing.silence_timeout() && self.peers.values().filter(long).count() >= 2
                || silent >= self.isolation_timeout() && self.serves_alone() && self.cluster.hosts.len() > 1
        };
        let deaf = !self.is_rule_disabled(Broken::ServeWhileIsolated)
            && !self.isolated
            && (self.is_unreachable() || hears_nothing());
        if !deaf {
            return false;
        }
        // Report this before the kernel has released its slices, so that no host has to expect a takeover from us.
        self.isolated = true;
        if !self.serves() {
            self.record_connectivity_failure(now);
            self.outbox.queue_broadcast();
            return false;
        }
        self.publish(Recipients::All);
        self.emit(if self.is_unreachable() { Event::Unreachable } else { Event::Isolated });
        self.record_connectivity_failure(now);
        self.rejoin(now);
        true
    }

    /// Returns how long a host that serves alone may receive no frames at all before it stops serving, since its peer
    /// may be running and waiting to take over.
    ///
    /// The timeout is long because the network may simply be idle, in which case the first client has to wait while
    /// this host rejoins.
    pub fn isolation_timeout(&self) -> Duration {
        (self.timing.expiry() * 12).max(Duration::from_secs(10))
    }

    fn update_peer(&mut self, peer: Peer) {
        let r = &peer.report;
        let old = self.peers.get(&r.host);
        let reappears =
            old.is_none_or(|o| (o.alive, o.stamp.incarnation) != (peer.alive, peer.stamp.incarnation));
        // Most reports are identical to the previous one. A new host has no previous report and is treated as
        // reappearing.
        let before = old.map(|o| &o.report).filter(|before| !Arc::ptr_eq(before, r));
        let is_other =
            |differ: fn(&Report, &Report) -> bool| reappears || before.is_some_and(|b| differ(b, r));
        let other_member = is_other(|a, b| a.config != b.config || member(a) != member(b));
        let other_slices = is_other(|a, b| {
            (&a.claims, &a.ready, &a.relayed, &a.moving) != (&b.claims, &b.ready, &b.relayed, &b.moving)
        });
        // A host that has just adopted our view, or has just come back, is waiting for our acknowledgement.
        let joins_our_view = self.view.as_ref().is_some_and(|view| r.view == Some(view.id))
            && old.is_none_or(|o| o.report.view != r.view);
        let was_away = old.is_none_or(|o| self.last_step.since(o.heard) > self.timing.heartbeat * 2);
        let news = before.map_or_else(Vec::new, |before| events_between(before, r));
        news.into_iter().for_each(|event| self.emit(event));
        if reappears && peer.alive {
            let event = Event::HostAlive { host: r.host.clone(), incarnation: peer.stamp.incarnation };
            self.emit(event);
        }
        if reappears || joins_our_view || was_away {
            self.outbox.queue_unicast(r.host.clone());
        }
        if other_slices {
            self.record_handed_over(&Arc::clone(&peer.report));
        }
        self.view_stale |= other_member;
        self.moves_stale |= other_slices;
        match self.peers.get_mut(&r.host) {
            Some(known) => *known = peer,
            None => drop(self.peers.insert(r.host.clone(), peer)),
        }
    }

    /// Handles a later incarnation with our own host name. Either our clock jumped backwards or another machine is
    /// using the name.
    fn handle_later_incarnation(&mut self, now: Time, of_us: Stamp) {
        let later = of_us > self.stamp && of_us.is_valid();
        if !later || self.phase == Phase::Left || self.is_rule_disabled(Broken::NoIncarnations) {
            return;
        }
        let heard = of_us.incarnation;
        match self.duplicate_name {
            Some((last, at)) if of_us <= last => {
                // The other machine is down, and the peers only remember its last report.
                if now.since(at) >= self.expiry() {
                    self.name_conflicts = 0;
                }
            }
            _ => self.duplicate_name = Some((of_us, now)),
        }
        self.name_conflicts += 1;
        self.emit(Event::DuplicateName { incarnation: heard });
        if let Phase::Leaving(_) = self.phase {
            self.stop();
        } else if self.name_conflicts <= NAME_CONFLICTS_MAX + 1 {
            self.start_incarnation(now, heard + 1);
        }
    }

    /// Resets all peer state except the latest reports and stamps, which are kept so that the next incarnation does not
    /// mistake an old report for a new one.
    pub(super) fn reset_peers(&mut self) {
        for peer in self.peers.values_mut() {
            peer.lost |= peer.alive;
            peer.unheard = true;
            peer.alive = false;
            peer.acked_seq = None;
            (peer.basis, peer.heard_majority) = (None, None);
        }
        self.unauthenticated.clear();
    }

    /// Starts the listening period.
    pub(super) fn start_listening(&mut self, now: Time) {
        self.phase = Phase::Joining { since: now };
        self.candidate_since = None;
    }

    /// Compensates for time during which this host was stalled. That time counts neither as peer silence nor as
    /// listening, because the peers' reports may be queued in our sockets, or still in flight if both sides were
    /// stalled.
    pub(super) fn compensate_for_stall(&mut self, gap: Duration) {
        let slept = gap.saturating_sub(self.timing.heartbeat);
        if slept.is_zero() {
            return;
        }
        let outsiders = self.unlisted_hosts.values_mut().map(|outsider| &mut outsider.heard);
        for heard in self.peers.values_mut().map(|peer| &mut peer.heard).chain(outsiders) {
            *heard = (*heard + slept).min(self.last_step);
        }
        self.majority_heard = (self.majority_heard + slept).min(self.last_step);
        if slept > self.timing.heartbeat / 2 {
            self.last_stall = Some(self.last_step);
            // Occasional short delays must not mask isolation.
            self.last_frame = (self.last_frame + slept).min(self.last_step);
            // Reports from the stall are queued in our sockets. Read them first, so that the next heartbeat
            // acknowledges them.
            let soon = self.timing.heartbeat / EARLY_HEARTBEAT_DIVISOR + self.timing.heartbeat / 10;
            self.next_heartbeat = self.next_heartbeat.max(self.last_step + soon);
        }
        let foreign = self.foreign.values_mut().filter_map(|foreign| foreign.heard.as_mut());
        for time in foreign.chain(self.candidate_since.as_mut()) {
            *time = (*time + slept).min(self.last_step);
        }
        let listens = self.is_rule_disabled(Broken::StallCountsAsListening);
        if let Phase::Joining { since } = &mut self.phase
            && !listens
        {
            *since = (*since + slept).min(self.last_step);
        }
    }

    /// Marks hosts as down if they have been silent for too long.
    pub(super) fn expire(&mut self, now: Time) {
        let expiry = self.expiry();
        self.unauthenticated
            .retain(|_, other| now.since(other.last_heard) < expiry + UNAUTHENTICATED_INTERVAL);
        self.serving_with_other_secret.retain(|_, &mut at| now.since(at) < expiry + UNAUTHENTICATED_INTERVAL);
        self.expire_other_version_peers(now);
        self.expire_unlisted_hosts(now);
        self.previous_config = self.previous_config.filter(|&(_, at)| now.since(at) < expiry);
        let mut gone = Vec::new();
        for peer in self.peers.values_mut().filter(|p| p.alive && now.since(p.heard) >= expiry) {
            peer.alive = false;
            gone.push((Arc::clone(&peer.report), now.since(peer.heard).as_millis() as u64));
        }
        self.view_stale |= !gone.is_empty();
        self.moves_stale |= !gone.is_empty();
        for (report, silent_ms) in gone {
            self.record_host_failure(now, &report);
            self.emit(Event::HostDown { host: report.host.clone(), silent_ms });
        }
    }

    /// Records the failure of hosts that have not come back since our previous incarnation.
    pub(super) fn record_lost_peers(&mut self, now: Time) {
        let missed = self.peers.values_mut().filter_map(|p| take(&mut p.lost).then(|| Arc::clone(&p.report)));
        missed.collect::<Vec<_>>().iter().for_each(|report| self.record_host_failure(now, report));
    }

    /// Returns the reason why a joining host must not serve yet, if there is one.
    pub(super) fn reason_to_hold(&self, now: Time, since: Time) -> Option<HoldReason> {
        let is_there = self.duplicate_name.is_some_and(|(_, at)| now.since(at) < self.expiry());
        if self.name_conflicts > NAME_CONFLICTS_MAX && is_there {
            return Some(HoldReason::NameTaken);
        }
        if !self.link_up {
            return Some(HoldReason::NoLink);
        }
        if self.isolated {
            let hears = now.since(self.last_frame) < self.timing.silence_timeout();
            return Some(match hears && self.is_held_down(now) {
                false => HoldReason::Isolated,
                true if !self
                    .partition
                    .allows_serving(&self.cluster, |h| *h == self.me || self.is_peer_alive(h)) =>
                {
                    let missing =
                        self.cluster.hosts.keys().filter(|h| **h != self.me && !self.is_peer_alive(h));
                    HoldReason::Minority { missing: missing.cloned().collect() }
                }
                true => HoldReason::HeldDown,
            });
        }
        if let Some(hosts) = self.outvoted_by() {
            return Some(HoldReason::Config { hosts });
        }
        let hosts = self.blocking_other_version_hosts();
        if !hosts.is_empty() {
            return Some(HoldReason::Version { hosts });
        }
        let others = || self.cluster.hosts.keys().filter(|h| **h != self.me);
        let missing: Vec<String> = others().filter(|h| !self.has_acked(h, since)).cloned().collect();
        if !missing.is_empty() && now.since(since) < self.listening_period() {
            return Some(HoldReason::Listening { missing });
        }
        if self.is_listening_for_unlisted_hosts(now, since) {
            return Some(HoldReason::Listening { missing });
        }
        // A serving host in this cluster explains the replies, even if our config does not list it.
        let together = self.live_reports().any(|report| report.serving_role() == ServingRole::Serving);
        if let Some(mac) = self.vip_responder.filter(|_| !together) {
            // A host with this name and a different secret proves nothing on its own, because another cluster may use
            // the same names.
            let apart = missing.iter().filter(|h| self.serving_with_other_secret.contains_key(*h));
            let hosts: Vec<String> = apart.cloned().collect();
            return Some(match hosts.is_empty() {
                true => HoldReason::AddressTaken { mac },
                false => HoldReason::Secret { hosts },
            });
        }
        if let Some(hold) = self.wait_for_other_secret(now, &missing) {
            return Some(hold);
        }
        let is_one_of_us = |report: &Report| report.config == self.cluster.config;
        let present = |h: &String| *h == self.me || self.live_report(h).is_some_and(is_one_of_us);
        if !self.partition.allows_serving(&self.cluster, present) {
            return Some(HoldReason::Minority { missing });
        }
        if self.provable_lease(now).is_none() {
            let unconfirmed = self.peers.values().filter(|p| p.alive && p.acked_seq.is_none());
            let hosts: Vec<String> = unconfirmed.map(|p| p.report.host.clone()).collect();
            return Some(match hosts.is_empty() {
                true => HoldReason::Listening { missing },
                false => HoldReason::Unconfirmed { hosts },
            });
        }
        let announced = self.candidate_since.is_some_and(|since| now.since(since) >= self.expiry());
        if !self.other_version_hosts(|_| true).is_empty() && !announced {
            return Some(HoldReason::Listening { missing });
        }
        None
    }

    /// Returns whether a live host has acknowledged this incarnation and has been heard from since we started
    /// listening. Before that, this host was isolated and no peer waited for it.
    fn has_acked(&self, host: &str, since: Time) -> bool {
        let heard = self.is_rule_disabled(Broken::ReportCountsAsAck);
        // With a coarse clock, the first report can have the same timestamp as the start of the listening period.
        let is_heard = |p: &Peer| p.alive && !p.unheard && p.heard >= since;
        self.peers.get(host).is_some_and(|p| is_heard(p) && (p.acked_seq.is_some() || heard))
    }

    /// Returns how long a host listens before serving without a peer that has not acknowledged it.
    ///
    /// A peer that hears from this host within one expiry period and gets no acknowledgement will have lost its lease
    /// one expiry period later.
    pub(super) fn listening_period(&self) -> Duration {
        if self.is_rule_disabled(Broken::ShortListening) { self.expiry() } else { self.expiry() * 2 }
    }
}

#[cfg(test)]
mod tests;
