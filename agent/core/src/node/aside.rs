//! A host in trouble stays aside until it has been sound for a while.
//!
//! A host is in trouble if it hears no other host, or if the answers come too late for its lease. It joins and reports itself
//! deaf, so no host waits for it, and it begins to listen when it is sound. The first pause is short. Each further trouble soon
//! after doubles it, unless no other host serves.

use core::time::Duration;

use super::membership::Peer;
use super::{Broken, Node, Phase};
use crate::health::{Health, Rules};
use crate::report::HostState;
use crate::service::Service;
use crate::time::{Time, Timing};

/// Least number of heartbeats in a row for which a host must be sound.
const RISE: u8 = 10;
/// Pause after the second trouble.
const FIRST_PAUSE: Duration = Duration::from_secs(10);

/// Time for which a host in trouble assumes that a silent host still runs.
const REMEMBERED: Duration = Duration::from_secs(20);

/// A host must also be sound for a lease: clients' frames that other hosts have answered may still be on their way to it.
fn rules(timing: &Timing) -> Rules {
    let lease = timing.lease.as_nanos() / timing.heartbeat.as_nanos().max(1);
    let rise = u8::try_from(lease).unwrap_or(u8::MAX).max(RISE);
    Rules { interval: (FIRST_PAUSE / u32::from(rise)).max(timing.heartbeat) / 2, fall: 1, rise }
}

/// The soundness of a host that has had no trouble yet.
pub(super) fn sound(timing: &Timing, now: Time) -> Health {
    Health::known(rules(timing), true, Time::default()).continued(rules(timing), now)
}

impl Node {
    /// The other hosts that are not known to have gone. If they are silent, this host may be the one in trouble.
    fn present(&self, now: Time) -> impl Iterator<Item = &Peer> {
        let may_live = |p: &&Peer| p.report.state != HostState::Left && !p.report.deaf;
        self.peers.values().filter(may_live).filter(move |p| now.since(p.heard) < REMEMBERED)
    }

    /// Whether others answer this host's reports within `limit`: a majority, or all that are present.
    fn is_answered_within(&self, now: Time, limit: Duration) -> bool {
        let in_time = |p: &Peer| p.basis.is_some_and(|basis| now.since(basis) <= limit);
        let mut present = self.present(now).peekable();
        self.is_majority(in_time) || present.peek().is_some() && present.all(in_time)
    }

    /// Whether this host needs to know if machines outside the cluster answer it ([`super::Input::Reached`]): the hosts' answers
    /// are missing or late.
    pub fn wants_answers(&self, now: Time) -> bool {
        self.cluster.hosts.len() > 1
            && self.phase != Phase::Left
            && !self.serves_alone()
            && !self.is_answered_within(now, self.answer_time())
    }

    /// The peers that may be running and do not acknowledge this host in time, each with the time when it was last heard.
    pub fn unresponsive_peers(&self, now: Time) -> impl Iterator<Item = (&str, Time)> {
        let is_late = move |p: &&Peer| p.basis.is_none_or(|basis| now.since(basis) > self.answer_time());
        self.present(now).filter(is_late).map(|p| (p.report.host.as_str(), p.heard))
    }

    /// The last [`super::Input::Reached`], as long as it matters.
    pub fn reached(&self) -> Option<bool> {
        self.answered
    }

    /// Whether this host serves and no peer is alive.
    pub(super) fn serves_alone(&self) -> bool {
        self.serves() && !self.peers.values().any(|p| p.alive)
    }

    /// Whether a peer is serving that may serve this service, passes its check and receives VIP traffic.
    pub fn peer_can_serve(&self, service: &str) -> bool {
        let Some(service) = self.cluster.service(service) else { return false };
        self.peers.values().filter(|p| p.alive).map(|p| &p.report).any(|report| {
            report.state.serves()
                && !report.blind
                && !report.ill.contains_key(&service.name)
                && service.may_run_on(&self.cluster, &report.host)
        })
    }

    /// Ends the damping of a host whose network has recovered, if it could serve a service that no peer can.
    pub(super) fn end_damping_if_needed(&mut self, now: Time) {
        let is_needed = |service: &Service| {
            service.may_run_on(&self.cluster, &self.me)
                && !self.ill.contains_key(&service.name)
                && !self.peer_can_serve(&service.name)
        };
        let is_damped = self.soundness.is_held(now) || self.seeing.is_held(now);
        if is_damped && !self.is_unanswered() && self.cluster.services.iter().any(is_needed) {
            self.soundness.end_pause(now);
            self.seeing.end_pause(now);
        }
    }

    /// Time limit for a prompt answer: two heartbeats, and half of one for the answer.
    fn answer_time(&self) -> Duration {
        self.timing.heartbeat * 5 / 2
    }

    /// Takes whether machines outside the cluster answer this host; `None` if there are none to ask.
    pub(super) fn take_answers(&mut self, answered: Option<bool>) {
        self.answered = answered;
        self.forget_answers(self.last_step);
    }

    /// Drops the result of other machines unless the hosts' answers are late. A host that serves alone drops it too: no other
    /// could take over, so it goes on when the router falls silent.
    fn forget_answers(&mut self, now: Time) {
        if self.serves_alone() || self.is_answered_within(now, self.answer_time()) {
            self.answered = None;
        }
    }

    /// Records that an incarnation has ended because of trouble.
    pub(super) fn was_in_trouble(&mut self, now: Time) {
        if !self.broken(Broken::NeverAside) {
            self.soundness.checked(now, false);
        }
    }

    /// Continues the judgement in a new incarnation, where the time without one does not count as silence.
    pub(super) fn keep_soundness(&mut self, now: Time) {
        self.soundness = self.soundness.clone().continued(rules(&self.timing), now);
    }

    /// Judges the soundness, at each heartbeat.
    pub(super) fn judge_soundness(&mut self, now: Time) {
        self.forget_answers(now);
        let is_answered =
            || self.is_answered_within(now, self.timing.silence()) || self.present(now).next().is_none();
        let sound =
            self.soundness.is_well() || self.serves() || self.answered != Some(false) && is_answered();
        self.soundness.checked(now, sound);
    }

    /// Whether this host has been free of trouble for long enough.
    pub fn is_sound(&self) -> bool {
        self.answered != Some(false) && self.soundness.is_well()
    }

    /// Whether this host must not begin to listen. It may where no other host serves, so that never all stay aside.
    pub(super) fn stays_aside(&self, now: Time) -> bool {
        let proven = self.answered == Some(true);
        let others_serve = || self.present(now).any(|p| p.report.state.serves() && (p.alive || !proven));
        self.answered == Some(false) || !self.soundness.is_well() && others_serve()
    }

    /// Whether neither enough hosts nor other machines answer this host any more.
    pub(super) fn is_unanswered(&self) -> bool {
        self.answered == Some(false)
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{NOW, host, ms, peer};
    use super::super::{Event, HoldReason};
    use super::*;
    use alloc::vec::Vec;

    /// Sets the age of the others' answers in ms, and the result of other machines.
    fn answered(node: &mut Node, ago: u64, outside: Option<bool>) {
        node.peers.values_mut().for_each(|p| p.basis = Some(NOW - ms(ago)));
        node.take_answers(outside);
    }

    #[test]
    fn a_host_wants_to_know_who_answers_it_when_the_others_do_not() {
        for (a, c, wants) in [(250, 250, false), (250, 251, false), (251, 251, true)] {
            let mut node = host(&["a", "c"]);
            peer(&mut node, "a").basis = Some(NOW - ms(a));
            peer(&mut node, "c").basis = Some(NOW - ms(c));
            assert_eq!(node.wants_answers(NOW), wants, "{a} {c}");
        }
        assert!(!host(&[]).wants_answers(NOW));
    }

    #[test]
    fn a_host_that_nobody_answers_ends_its_incarnation_and_who_is_alone_does_not() {
        for (ago, outside, alive, ends) in [
            (500, Some(false), true, true),
            (500, Some(true), true, false),
            (500, None, true, false),
            (100, Some(false), true, false),
            // The others died long ago, and now the router does.
            (500, Some(false), false, false),
        ] {
            let mut node = host(&["a"]);
            peer(&mut node, "a").alive = alive;
            answered(&mut node, ago, outside);
            assert_eq!(node.end_deaf_incarnation(NOW), ends, "{ago} {outside:?} {alive}");
            let says_so = |a: &super::super::Action| *a == super::super::Action::Note(Event::Unanswered);
            assert_eq!(node.actions.iter().any(says_so), ends);
        }
    }

    /// Time in ms until the host listens again, while `a` serves and answers in time, or has died and the router answers.
    fn returns_after(node: &mut Node, serves: bool) -> u64 {
        let begun = node.last_step;
        for beat in 1..1000 {
            let now = begun + ms(100) * beat;
            node.last_step = now;
            match serves {
                true => {
                    (peer(node, "a").alive, peer(node, "a").basis, peer(node, "a").heard) =
                        (true, Some(now), now)
                }
                false => node.take_answers(Some(true)),
            }
            node.judge_soundness(now);
            node.hear_frame(now);
            if !node.deaf {
                return u64::from(beat) * 100;
            }
        }
        0
    }

    #[test]
    fn whoever_is_in_trouble_again_and_again_returns_later_each_time_unless_nobody_serves() {
        let mut node = host(&["a"]);
        let mut returns = |serves| {
            let now = node.last_step;
            node.was_in_trouble(now);
            node.begin(now, 8);
            node.committed(now, node.change_id, true);
            returns_after(&mut node, serves)
        };
        let after: Vec<u64> = [true, true, true, false].map(&mut returns).into();
        assert_eq!(after, [1000, 10_000, 20_000, 100]);
    }

    /// If it stayed aside, the next host would lose its majority, and so on.
    #[test]
    fn a_lease_that_ends_beside_a_prompt_majority_is_no_trouble_of_this_host() {
        for (answered_ago, is_sound) in [(0, true), (800, false)] {
            let mut node = host(&["a", "c"]);
            (node.partition, node.lease.granted) = (super::super::Partition::Majority, Some(NOW));
            answered(&mut node, answered_ago, None);
            node.guard(NOW, ms(0));
            assert_eq!((node.incarnation(), node.is_sound()), (8, is_sound));
        }
    }

    #[test]
    fn with_a_long_lease_a_host_is_sound_for_as_long() {
        let mut node = host(&["a"]);
        node.timing.lease = ms(3000);
        node.was_in_trouble(NOW);
        node.begin(NOW, 8);
        node.committed(NOW, node.change_id, true);
        assert_eq!(returns_after(&mut node, true), 3000);
    }

    #[test]
    fn a_host_that_stays_aside_says_why() {
        let mut node = host(&["a"]);
        node.was_in_trouble(NOW);
        (node.phase, node.deaf) = (Phase::Joining { since: NOW }, true);
        node.hear_frame(NOW);
        assert!(node.deaf);
        assert_eq!(node.reason_to_hold(NOW, NOW), Some(HoldReason::Aside));
    }
}
