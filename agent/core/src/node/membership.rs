//! The peers and their last reports.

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

/// Record of one peer's answers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Known {
    /// Time when we published the newest report that it has answered.
    pub basis: Time,
    /// Start of the time in which its answers have come without a gap as long as a lease.
    pub constant_since: Time,
    /// Time since it was last heard.
    #[serde(default)]
    pub silent: Duration,
    /// The last report that was heard of it: the next agent acknowledges this one again.
    #[serde(default)]
    pub heard: Stamp,
}

/// Another host, by its last report.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Peer {
    /// Contents of its last report, whose number is in `stamp`.
    pub report: Arc<Report>,
    pub stamp: Stamp,
    /// Arrival of its last new report; time that we slept through since then moves it on.
    pub heard: Time,
    /// Start of the time in which it has been heard without a gap as long as [`Timing::silence`](crate::time::Timing::silence).
    pub back: Time,
    /// Whether it was heard within the expiry.
    pub alive: bool,
    /// Whether it was alive when our last incarnation ended, and has not been since.
    lost: bool,
    /// Whether it has not been heard since we began to listen.
    unheard: bool,
    /// Our report of this incarnation that its last report answers. `None` if it answered a later one before: then the answer
    /// comes from a new agent that has hardly heard us yet.
    pub answered: Option<u64>,
    /// When we published the newest report that it has answered: it gives us up an expiry later at the earliest.
    pub basis: Option<Time>,
    /// [`Self::basis`] at its last report by which it heard a majority, if it hears none.
    pub heard_majority: Option<Time>,
    /// Start of the time in which it has been alive, and its answers have come without a gap as long as a lease.
    pub constant_since: Time,
}

impl Peer {
    /// A peer from the last agent's checkpoint. It has not answered this agent yet.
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
            // The last agent had heard it for long.
            back: Time::default(),
            ..Peer::default()
        }
    }

    /// Our acknowledgement of its reports. One that only an earlier incarnation of ours has heard is not acknowledged,
    /// but its incarnation is named, for a host whose clock went back.
    pub(super) fn answer(&self) -> Stamp {
        let seq = if self.unheard { 0 } else { self.stamp.seq };
        Stamp { seq, ..self.stamp }
    }
}

impl Node {
    /// Silence after which a host counts as gone.
    pub(super) fn expiry(&self) -> Duration {
        if self.broken(Broken::NoMargin) {
            return self.timing.lease;
        }
        if self.broken(Broken::BelieveAtOnce) {
            return self.timing.heartbeat * 2;
        }
        self.timing.expiry()
    }

    /// Takes a peer's report, if it is new.
    pub(super) fn hear(&mut self, now: Time, heard: Heard) {
        let Heard { report, stamp, acknowledged } = heard;
        if report.host == self.me {
            return self.hear_of_later_incarnation(now, stamp);
        }
        if let Some(of_us) = acknowledged {
            self.hear_of_later_incarnation(now, of_us);
        }
        let old = self.peers.get(&report.host);
        // A host that leaves by our definition but is not in it was taken out, and may still have connections.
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
        // A host that stays aside answers too, but others agree without it.
        let constant_since = same_incarnation
            .filter(|o| o.alive && o.basis.is_some_and(|b| b + self.timing.lease > now))
            .map_or(now, |o| o.constant_since);
        // A deaf host has started a new incarnation, holds nothing, and will begin to listen anew.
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

    /// Whether the present or the staged definition names a host.
    fn is_configured(&self, host: &str) -> bool {
        let staged = self.staged.as_ref().is_some_and(|s| s.cluster.hosts.contains_key(host));
        staged || self.cluster.hosts.contains_key(host)
    }

    /// Notes that the service device has received frames of others. A joining host begins to listen with the first one.
    pub(super) fn hear_frame(&mut self, now: Time) {
        self.ears = now;
        if self.stays_aside(now) {
            return;
        }
        if take(&mut self.deaf)
            && let Phase::Joining { since } = &mut self.phase
        {
            *since = now;
            // Earlier reports do not count as heard: the host has yet to listen.
            self.peers.values_mut().for_each(|peer| peer.unheard = true);
            self.outbox.tell_all();
        }
    }

    /// Ends an incarnation that hears nothing while it counts several others as alive. If one falls silent, it is likelier
    /// dead than we are deaf; if all do at once, or other machines do not answer either, we are the deaf one.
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
        // Reported before the kernel is empty: no host has to fear that we take over from it.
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

    /// Time after which a host that serves alone stops if it receives no frame at all. Its peer may be running and standing by for
    /// it. The time is long because a network can also be idle, and the first client then waits while this host rejoins.
    pub fn isolation_limit(&self) -> Duration {
        (self.timing.expiry() * 12).max(Duration::from_secs(10))
    }

    fn take_in(&mut self, peer: Peer) {
        let r = &peer.report;
        let old = self.peers.get(&r.host);
        let reappears =
            old.is_none_or(|o| (o.alive, o.stamp.incarnation) != (peer.alive, peer.stamp.incarnation));
        // Most reports equal the one before. A host that was never heard has none before, and counts as reappearing.
        let before = old.map(|o| &o.report).filter(|before| !Arc::ptr_eq(before, r));
        let is_other =
            |differ: fn(&Report, &Report) -> bool| reappears || before.is_some_and(|b| differ(b, r));
        let other_member = is_other(|a, b| a.definition != b.definition || member(a) != member(b));
        let other_slices = is_other(|a, b| {
            (&a.claims, &a.ready, &a.relayed, &a.moving) != (&b.claims, &b.ready, &b.relayed, &b.moving)
        });
        // A host that comes to our view waits for our acknowledgement, and so does one that comes back.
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

    /// Handles a later incarnation of our own name: our clock went back, or another machine uses the name.
    fn hear_of_later_incarnation(&mut self, now: Time, of_us: Stamp) {
        let later = of_us > self.stamp && of_us.is_possible();
        if !later || self.phase == Phase::Left || self.broken(Broken::NoIncarnations) {
            return;
        }
        let heard = of_us.incarnation;
        match self.namesake {
            Some((last, at)) if of_us <= last => {
                // The other machine has gone: the peers only remember its last report.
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

    /// Forgets all about the peers but their last reports and numbers, so that an old report is not taken for a new
    /// one in the next incarnation.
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

    /// Begins to listen.
    pub(super) fn listen(&mut self, now: Time) {
        self.phase = Phase::Joining { since: now };
        self.candidate_since = None;
    }

    /// Discounts time that this host slept through: peers were not silent in it, and it does not count as listening.
    /// Their reports may be waiting in its sockets, or on the way because both sides slept.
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
            // Short delays now and then must not hide deafness.
            self.ears = (self.ears + slept).min(self.last_step);
            // Reports of that time wait in our sockets; read them first, so that the heartbeat answers them.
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

    /// Marks the hosts that have been silent for too long.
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

    /// Records the death of hosts that have not come back since our last incarnation.
    pub(super) fn miss(&mut self, now: Time) {
        let missed = self.peers.values_mut().filter_map(|p| take(&mut p.lost).then(|| Arc::clone(&p.report)));
        missed.collect::<Vec<_>>().iter().for_each(|report| self.record_death(now, report));
    }

    /// Why a joining host must not serve yet.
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
        // A host of this cluster that serves explains the replies, even if our config does not name it.
        let together = self.all_living().any(|report| report.part() == Part::Serves);
        if let Some(mac) = self.answered_by.filter(|_| !together) {
            // A host of this name with another secret proves nothing by itself: another cluster may use the same names.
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

    /// Whether a living host has answered this incarnation, and has been heard since we began to listen: before that, no
    /// host waited for this one, which was deaf.
    fn has_answered(&self, host: &str, since: Time) -> bool {
        let heard = self.broken(Broken::HeardIsAnswered);
        // On a coarse clock the first report has the same time as the start of listening.
        let is_heard = |p: &Peer| p.alive && !p.unheard && p.heard >= since;
        self.peers.get(host).is_some_and(|p| is_heard(p) && (p.answered.is_some() || heard))
    }

    /// Time for which a host listens before it serves without a host that has not answered it: a host that hears it within
    /// an expiry, and gets no answer, has no lease any more an expiry later.
    pub(super) fn listening(&self) -> Duration {
        if self.broken(Broken::ShortListening) { self.expiry() } else { self.expiry() * 2 }
    }
}

#[cfg(test)]
mod tests;
