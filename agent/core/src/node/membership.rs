//! Tracks the peers and their latest reports.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::mem::take;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::agreement::member;
use super::news::news;
use super::{
    Broken, EARLY, Event, HoldReason, NAME_CONFLICTS_MAX, Node, Phase, Recipients, UNAUTHENTICATED_INTERVAL,
};
use crate::report::{Heard, HostState, Part, Report, Stamp};
use crate::time::Time;

/// The saved acknowledgement state of one peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Known {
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
    /// [`Timing::silence`](crate::time::Timing::silence).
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
    pub answered: Option<u64>,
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
    pub(super) fn from_checkpoint(now: Time, report: Arc<Report>, alive: bool, known: Option<Known>) -> Self {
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
    pub(super) fn answer(&self) -> Stamp {
        let seq = if self.unheard { 0 } else { self.stamp.seq };
        Stamp { seq, ..self.stamp }
    }
}

impl Node {
    /// Returns how long a host must be silent before it is considered down.
    pub(super) fn expiry(&self) -> Duration {
        if self.broken(Broken::NoMargin) {
            return self.timing.lease;
        }
        if self.broken(Broken::BelieveAtOnce) {
            return self.timing.heartbeat * 2;
        }
        self.timing.expiry()
    }

    /// Processes a peer's report if it is new.
    pub(super) fn hear(&mut self, now: Time, heard: Heard) {
        let Heard { report, stamp, acknowledged } = heard;
        if report.host == self.me {
            return self.hear_of_later_incarnation(now, stamp);
        }
        if let Some(of_us) = acknowledged {
            self.hear_of_later_incarnation(now, of_us);
        }
        let old = self.peers.get(&report.host);
        // A leaving host that uses our config but is not listed in it was removed, and may still have connections.
        let was_taken_out =
            || report.state == HostState::Leaving && report.definition == self.cluster.definition;
        let counts = || self.is_configured(&report.host) || was_taken_out();
        if old.is_some_and(|o| o.stamp >= stamp) || !stamp.is_possible() {
            return;
        }
        if !old.is_some_and(|o| o.alive) && !counts() {
            return self.hear_outsider(now, report, stamp);
        }
        let same_incarnation = old.filter(|o| o.stamp.incarnation == stamp.incarnation);
        let answers = acknowledged.filter(|s| s.incarnation == self.stamp.incarnation && s.seq > 0);
        let answers = answers.map(|s| s.seq);
        let answered = answers.filter(|seq| Some(*seq) >= same_incarnation.and_then(|o| o.answered));
        let basis = answers.and_then(|seq| self.lease.time_of(seq));
        let basis = basis.max(same_incarnation.and_then(|o| o.basis));
        let before = same_incarnation.filter(|_| report.candidate);
        let heard_majority = before.and_then(|o| if o.report.candidate { o.heard_majority } else { o.basis });
        // A held-down host also sends acknowledgements, but the other hosts reach agreement without it.
        let constant_since = same_incarnation
            .filter(|o| o.alive && o.basis.is_some_and(|b| b + self.timing.lease > now))
            .map_or(now, |o| o.constant_since);
        // An isolated host has started a new incarnation, holds no slices, and will restart its listening period.
        let deaf = report.deaf && report.state == HostState::Joining && !self.broken(Broken::DeafAwaited);
        let alive = report.state != HostState::Left && !deaf;
        let lost = report.deaf && old.is_some_and(|o| o.lost);
        let back = old.filter(|o| now.since(o.heard) < self.timing.silence()).map(|o| o.back);
        let was_alive = old.filter(|o| o.alive && deaf).map(|o| Arc::clone(&o.report));
        if back.is_none() {
            self.orphans.forget_lists_of(&report.host, self.stamp.seq + 1);
            self.moves_stale = true;
        }
        if let Some(before) = was_alive {
            self.record_death(now, &before);
            self.note(Event::HostDeaf { host: before.host.clone() });
        }
        self.take_in(Peer {
            report,
            stamp,
            heard: now,
            back: back.unwrap_or(now),
            alive,
            lost,
            unheard: false,
            answered,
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
    pub(super) fn hear_frame(&mut self, now: Time) {
        self.ears = now;
        if self.stays_aside(now) {
            return;
        }
        if take(&mut self.deaf)
            && let Phase::Joining { since } = &mut self.phase
        {
            *since = now;
            // Earlier reports do not count, because the listening period is only starting now.
            self.peers.values_mut().for_each(|peer| peer.unheard = true);
            self.outbox.tell_all();
        }
    }

    /// Ends the incarnation if this host receives nothing although it considers several peers alive.
    ///
    /// If one peer goes silent, it is more likely that the peer has failed than that we are isolated. If all peers go
    /// silent at once, or other machines do not reply either, then this host is isolated.
    pub(super) fn end_deaf_incarnation(&mut self, now: Time) -> bool {
        let hears_nothing = || {
            let long = |p: &&Peer| p.alive && now >= p.back + self.timing.silence();
            let silent = now.since(self.ears);
            silent >= self.timing.silence() && self.peers.values().filter(long).count() >= 2
                || silent >= self.isolation_limit() && self.serves_alone() && self.cluster.hosts.len() > 1
        };
        let deaf =
            !self.broken(Broken::DeafGoesOn) && !self.deaf && (self.is_unanswered() || hears_nothing());
        if !deaf {
            return false;
        }
        // Report this before the kernel has released its slices, so that no host has to expect a takeover from us.
        self.deaf = true;
        if !self.serves() {
            self.was_in_trouble(now);
            self.outbox.tell_all();
            return false;
        }
        self.publish(Recipients::All);
        self.note(if self.is_unanswered() { Event::Unanswered } else { Event::Deaf });
        self.was_in_trouble(now);
        self.start_over(now);
        true
    }

    /// Returns how long a host that serves alone may receive no frames at all before it stops serving, since its peer
    /// may be running and waiting to take over.
    ///
    /// The timeout is long because the network may simply be idle, in which case the first client has to wait while
    /// this host rejoins.
    pub fn isolation_limit(&self) -> Duration {
        (self.timing.expiry() * 12).max(Duration::from_secs(10))
    }

    fn take_in(&mut self, peer: Peer) {
        let r = &peer.report;
        let old = self.peers.get(&r.host);
        let reappears =
            old.is_none_or(|o| (o.alive, o.stamp.incarnation) != (peer.alive, peer.stamp.incarnation));
        // Most reports are identical to the previous one. A new host has no previous report and is treated as
        // reappearing.
        let before = old.map(|o| &o.report).filter(|before| !Arc::ptr_eq(before, r));
        let is_other =
            |differ: fn(&Report, &Report) -> bool| reappears || before.is_some_and(|b| differ(b, r));
        let other_member = is_other(|a, b| a.definition != b.definition || member(a) != member(b));
        let other_slices = is_other(|a, b| {
            (&a.claims, &a.ready, &a.relayed, &a.moving) != (&b.claims, &b.ready, &b.relayed, &b.moving)
        });
        // A host that has just adopted our view, or has just come back, is waiting for our acknowledgement.
        let joins_our_view = self.view.as_ref().is_some_and(|view| r.view == Some(view.id))
            && old.is_none_or(|o| o.report.view != r.view);
        let was_away = old.is_none_or(|o| self.last_step.since(o.heard) > self.timing.heartbeat * 2);
        let news = before.map_or_else(Vec::new, |before| news(before, r));
        news.into_iter().for_each(|event| self.note(event));
        if reappears && peer.alive {
            let event = Event::HostAlive { host: r.host.clone(), incarnation: peer.stamp.incarnation };
            self.note(event);
        }
        if reappears || joins_our_view || was_away {
            self.outbox.tell(r.host.clone());
        }
        if other_slices {
            self.note_takers(&Arc::clone(&peer.report));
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
    fn hear_of_later_incarnation(&mut self, now: Time, of_us: Stamp) {
        let later = of_us > self.stamp && of_us.is_possible();
        if !later || self.phase == Phase::Left || self.broken(Broken::NoIncarnations) {
            return;
        }
        let heard = of_us.incarnation;
        match self.namesake {
            Some((last, at)) if of_us <= last => {
                // The other machine is down, and the peers only remember its last report.
                if now.since(at) >= self.expiry() {
                    self.name_conflicts = 0;
                }
            }
            _ => self.namesake = Some((of_us, now)),
        }
        self.name_conflicts += 1;
        self.note(Event::NameHeard { incarnation: heard });
        if let Phase::Leaving(_) = self.phase {
            self.stop();
        } else if self.name_conflicts <= NAME_CONFLICTS_MAX + 1 {
            self.begin(now, heard + 1);
        }
    }

    /// Resets all peer state except the latest reports and stamps, which are kept so that the next incarnation does not
    /// mistake an old report for a new one.
    pub(super) fn forget_peers(&mut self) {
        for peer in self.peers.values_mut() {
            peer.lost |= peer.alive;
            peer.unheard = true;
            peer.alive = false;
            peer.answered = None;
            (peer.basis, peer.heard_majority) = (None, None);
        }
        self.unauthenticated.clear();
    }

    /// Starts the listening period.
    pub(super) fn listen(&mut self, now: Time) {
        self.phase = Phase::Joining { since: now };
        self.candidate_since = None;
    }

    /// Compensates for time during which this host was stalled. That time counts neither as peer silence nor as
    /// listening, because the peers' reports may be queued in our sockets, or still in flight if both sides were
    /// stalled.
    pub(super) fn excuse(&mut self, gap: Duration) {
        let slept = gap.saturating_sub(self.timing.heartbeat);
        if slept.is_zero() {
            return;
        }
        let outsiders = self.outsiders.values_mut().map(|outsider| &mut outsider.heard);
        for heard in self.peers.values_mut().map(|peer| &mut peer.heard).chain(outsiders) {
            *heard = (*heard + slept).min(self.last_step);
        }
        self.majority_heard = (self.majority_heard + slept).min(self.last_step);
        if slept > self.timing.heartbeat / 2 {
            self.slept = Some(self.last_step);
            // Occasional short delays must not mask isolation.
            self.ears = (self.ears + slept).min(self.last_step);
            // Reports from the stall are queued in our sockets. Read them first, so that the next heartbeat
            // acknowledges them.
            let soon = self.timing.heartbeat / EARLY + self.timing.heartbeat / 10;
            self.next_heartbeat = self.next_heartbeat.max(self.last_step + soon);
        }
        let foreign = self.foreign.values_mut().filter_map(|foreign| foreign.heard.as_mut());
        for time in foreign.chain(self.candidate_since.as_mut()) {
            *time = (*time + slept).min(self.last_step);
        }
        let listens = self.broken(Broken::SleepListens);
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
        self.serve_apart.retain(|_, &mut at| now.since(at) < expiry + UNAUTHENTICATED_INTERVAL);
        self.expire_foreign(now);
        self.expire_outsiders(now);
        self.left_definition = self.left_definition.filter(|&(_, at)| now.since(at) < expiry);
        let mut gone = Vec::new();
        for peer in self.peers.values_mut().filter(|p| p.alive && now.since(p.heard) >= expiry) {
            peer.alive = false;
            gone.push((Arc::clone(&peer.report), now.since(peer.heard).as_millis() as u64));
        }
        self.view_stale |= !gone.is_empty();
        self.moves_stale |= !gone.is_empty();
        for (report, silent_ms) in gone {
            self.record_death(now, &report);
            self.note(Event::HostGone { host: report.host.clone(), silent_ms });
        }
    }

    /// Records the failure of hosts that have not come back since our previous incarnation.
    pub(super) fn miss(&mut self, now: Time) {
        let missed = self.peers.values_mut().filter_map(|p| take(&mut p.lost).then(|| Arc::clone(&p.report)));
        missed.collect::<Vec<_>>().iter().for_each(|report| self.record_death(now, report));
    }

    /// Returns the reason why a joining host must not serve yet, if there is one.
    pub(super) fn reason_to_hold(&self, now: Time, since: Time) -> Option<HoldReason> {
        let is_there = self.namesake.is_some_and(|(_, at)| now.since(at) < self.expiry());
        if self.name_conflicts > NAME_CONFLICTS_MAX && is_there {
            return Some(HoldReason::NameTaken);
        }
        if !self.link_up {
            return Some(HoldReason::NoLink);
        }
        if self.deaf {
            let hears = now.since(self.ears) < self.timing.silence();
            return Some(match hears && self.stays_aside(now) {
                false => HoldReason::Deaf,
                true if !self.partition.suffices(&self.cluster, |h| *h == self.me || self.hears(h)) => {
                    let missing = self.cluster.hosts.keys().filter(|h| **h != self.me && !self.hears(h));
                    HoldReason::Minority { missing: missing.cloned().collect() }
                }
                true => HoldReason::Aside,
            });
        }
        if let Some(hosts) = self.outvoted_by() {
            return Some(HoldReason::Definition { hosts });
        }
        let hosts = self.foreign_first();
        if !hosts.is_empty() {
            return Some(HoldReason::Version { hosts });
        }
        let others = || self.cluster.hosts.keys().filter(|h| **h != self.me);
        let missing: Vec<String> = others().filter(|h| !self.has_answered(h, since)).cloned().collect();
        if !missing.is_empty() && now.since(since) < self.listening() {
            return Some(HoldReason::Listening { missing });
        }
        if self.listens_for_outsiders(now, since) {
            return Some(HoldReason::Listening { missing });
        }
        // A serving host in this cluster explains the replies, even if our config does not list it.
        let together = self.all_living().any(|report| report.part() == Part::Serves);
        if let Some(mac) = self.answered_by.filter(|_| !together) {
            // A host with this name and a different secret proves nothing on its own, because another cluster may use
            // the same names.
            let apart = missing.iter().filter(|h| self.serve_apart.contains_key(*h));
            let hosts: Vec<String> = apart.cloned().collect();
            return Some(match hosts.is_empty() {
                true => HoldReason::AddressTaken { mac },
                false => HoldReason::Secret { hosts },
            });
        }
        if let Some(hold) = self.wait_for_other_secret(now, &missing) {
            return Some(hold);
        }
        let is_one_of_us = |report: &Report| report.definition == self.cluster.definition;
        let present = |h: &String| *h == self.me || self.living(h).is_some_and(is_one_of_us);
        if !self.partition.suffices(&self.cluster, present) {
            return Some(HoldReason::Minority { missing });
        }
        if self.provable_lease(now).is_none() {
            let unconfirmed = self.peers.values().filter(|p| p.alive && p.answered.is_none());
            let hosts: Vec<String> = unconfirmed.map(|p| p.report.host.clone()).collect();
            return Some(match hosts.is_empty() {
                true => HoldReason::Listening { missing },
                false => HoldReason::Unconfirmed { hosts },
            });
        }
        let announced = self.candidate_since.is_some_and(|since| now.since(since) >= self.expiry());
        if !self.other_version(|_| true).is_empty() && !announced {
            return Some(HoldReason::Listening { missing });
        }
        None
    }

    /// Returns whether a live host has acknowledged this incarnation and has been heard from since we started
    /// listening. Before that, this host was isolated and no peer waited for it.
    fn has_answered(&self, host: &str, since: Time) -> bool {
        let heard = self.broken(Broken::HeardIsAnswered);
        // With a coarse clock, the first report can have the same timestamp as the start of the listening period.
        let is_heard = |p: &Peer| p.alive && !p.unheard && p.heard >= since;
        self.peers.get(host).is_some_and(|p| is_heard(p) && (p.answered.is_some() || heard))
    }

    /// Returns how long a host listens before serving without a peer that has not acknowledged it.
    ///
    /// A peer that hears from this host within one expiry period and gets no acknowledgement will have lost its lease
    /// one expiry period later.
    pub(super) fn listening(&self) -> Duration {
        if self.broken(Broken::ShortListening) { self.expiry() } else { self.expiry() * 2 }
    }
}

#[cfg(test)]
mod tests;
