//! Holds down a host with connectivity problems until it has been stable for a while.
//!
//! A host has a connectivity problem if it receives nothing from other hosts, or if acknowledgements arrive too late to
//! renew its lease. It rejoins and reports itself as isolated so that no host waits for it, and starts listening once
//! it is stable again. The first hold-down is short. Each further failure soon afterwards doubles it, unless no other
//! host is serving.

use core::time::Duration;

use serde::Serialize;

use super::membership::Peer;
use super::{Broken, Node, Partition, Phase};
use crate::health::{Health, Rules};
use crate::report::{HostState, Report};
use crate::service::Service;
use crate::time::{Time, Timing};

/// Minimum number of consecutive heartbeats for which a host must be stable.
const RISE: u8 = 10;
/// Hold-down time after the second failure.
const FIRST_HOLD_DOWN: Duration = Duration::from_secs(10);

/// How long a host with connectivity problems assumes that a silent peer is still running.
const SILENT_PEER_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the hold-down rules. A host must also be stable for a full lease, because client frames that other hosts
/// have already handled may still be in flight to it.
fn rules(timing: &Timing) -> Rules {
    let lease = timing.lease.as_nanos() / timing.heartbeat.as_nanos().max(1);
    let rise = u8::try_from(lease).unwrap_or(u8::MAX).max(RISE);
    Rules { interval: (FIRST_HOLD_DOWN / u32::from(rise)).max(timing.heartbeat) / 2, fall: 1, rise }
}

/// Returns the initial stability state of a host that has had no connectivity problems.
pub(super) fn initial_stability(timing: &Timing, now: Time) -> Health {
    Health::with_state(rules(timing), true, Time::default()).resume_with(rules(timing), now)
}

/// The recent quality of this host's connectivity.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct HoldDown {
    /// Tracks whether this host has had no connectivity problems for long enough.
    pub stability: Health,
    /// Whether machines outside the cluster reply to this host, or `None` if that is irrelevant or unknown.
    pub reachability: Option<bool>,
    /// The last [`super::Input::InboundLoss`].
    pub inbound_loss: bool,
}

impl HoldDown {
    /// Returns whether too few peers acknowledge this host and machines outside the cluster have stopped replying as
    /// well.
    pub(super) fn is_unreachable(&self) -> bool {
        self.reachability == Some(false) || self.inbound_loss
    }
}

impl Node {
    /// Returns the peers that are not known to be down. If they are silent, the fault may lie with this host.
    fn possibly_live_peers(&self, now: Time) -> impl Iterator<Item = &Peer> {
        let may_live = |p: &&Peer| p.report.state != HostState::Left && !p.report.isolated;
        self.membership
            .peers
            .values()
            .filter(may_live)
            .filter(move |p| now.since(p.heard) < SILENT_PEER_TIMEOUT)
    }

    /// Returns whether a majority, or all peers that may be running, acknowledge this host's reports within `limit`.
    ///
    /// With [`Partition::Majority`], the first host of a pair needs no acknowledgements. Its peer cannot serve without it, so holding
    /// it down would help no client.
    fn is_acked_within(&self, now: Time, limit: Duration) -> bool {
        let in_time = |p: &Peer| p.basis.is_some_and(|basis| now.since(basis) <= limit);
        let mut present = self.possibly_live_peers(now).peekable();
        let is_quorum_alone = self.partition == Partition::Majority
            && self.cluster.hosts.len() == 2
            && self.partition.allows_serving(&self.cluster, |host| *host == self.me);
        is_quorum_alone || self.is_majority(in_time) || present.peek().is_some() && present.all(in_time)
    }

    /// Returns whether acknowledgements from peers are missing or late, so that this host needs to know whether it can
    /// reach machines outside the cluster ([`super::Input::Reachability`]).
    pub fn needs_reachability_probe(&self, now: Time) -> bool {
        self.cluster.hosts.len() > 1
            && self.phase != Phase::Left
            && !self.serves_alone()
            && !self.is_acked_within(now, self.ack_timeout())
    }

    /// Returns the peers that may be running but do not acknowledge this host in time, each with the time when it was
    /// last heard from.
    ///
    /// With [`Partition::Majority`], joining peers are left out. They may lack a quorum for good, so no host may wait for them.
    pub fn unresponsive_peers(&self, now: Time) -> impl Iterator<Item = (&str, Time)> {
        let is_late = move |p: &&Peer| p.basis.is_none_or(|basis| now.since(basis) > self.ack_timeout());
        let may_serve =
            |p: &&Peer| self.partition == Partition::Serve || p.report.state != HostState::Joining;
        self.possibly_live_peers(now)
            .filter(is_late)
            .filter(may_serve)
            .map(|p| (p.report.host.as_str(), p.heard))
    }

    /// Returns the peers that have been heard after `since` and could serve if this host stopped, whether or not they are held down.
    ///
    /// There are none with [`Partition::Majority`], because they might need this host for a quorum.
    pub fn possible_successors(&self, now: Time, since: Time) -> impl Iterator<Item = &str> {
        let could_serve = move |p: &&Peer| {
            self.partition == Partition::Serve
                && p.heard > since
                && now.since(p.heard) < SILENT_PEER_TIMEOUT
                && matches!(p.report.state, HostState::Joining | HostState::Serving)
                && p.report.config == self.cluster.config
                && self
                    .cluster
                    .services
                    .iter()
                    .any(|service| service.may_run_on(&self.cluster, &p.report.host))
        };
        self.configured_peers().filter(could_serve).map(|p| p.report.host.as_str())
    }

    /// Returns the last [`super::Input::Reachability`] result, if it is still relevant.
    pub fn reachability(&self) -> Option<bool> {
        self.hold_down.reachability
    }

    /// Returns the last [`super::Input::InboundLoss`].
    pub fn has_inbound_loss(&self) -> bool {
        self.hold_down.inbound_loss
    }

    /// Returns whether this host is serving and no peer is alive.
    pub(super) fn serves_alone(&self) -> bool {
        self.serves() && !self.membership.peers.values().any(|p| p.alive)
    }

    /// Returns whether some serving peer is allowed to run this service, passes its health check and receives VIP
    /// traffic.
    pub fn peer_can_serve(&self, service: &str) -> bool {
        self.cluster.service(service).is_some_and(|service| self.able_peers(service).next().is_some())
    }

    fn able_peers(&self, service: &Service) -> impl Iterator<Item = &Report> {
        self.membership.live_peers().map(|p| &*p.report).filter(|report| {
            report.state.is_serving()
                && !report.no_delivery
                && !report.health_failures.contains_key(&service.name)
                && service.may_run_on(&self.cluster, &report.host)
        })
    }

    /// Ends the hold-down of a host whose network has recovered, if it could serve a service that no peer can.
    ///
    /// A peer declares a delivery failure only if another host can take over, so its probe results count as well.
    pub(super) fn end_damping_if_needed(&mut self, now: Time) {
        let is_worse_off = |peer: &Report| {
            peer.delivery.suggests_failure(&self.me) && !self.delivery.probes.suggests_failure(&peer.host)
        };
        let is_needed = |service: &Service| {
            service.may_run_on(&self.cluster, &self.me)
                && !self.health_failures.contains_key(&service.name)
                && self.able_peers(service).all(is_worse_off)
        };
        let is_damped = self.hold_down.stability.is_held_down(now) || self.delivery.health.is_held_down(now);
        if is_damped && !self.hold_down.is_unreachable() && self.cluster.services.iter().any(is_needed) {
            self.hold_down.stability.end_hold_down(now);
            self.delivery.health.end_hold_down(now);
        }
    }

    /// Returns the timeout for a timely acknowledgement: two heartbeat intervals, plus half an interval for the reply.
    fn ack_timeout(&self) -> Duration {
        self.timing.heartbeat * 5 / 2
    }

    /// Records whether machines outside the cluster reply to this host. `None` means that there are none to probe.
    pub(super) fn set_reachability(&mut self, answered: Option<bool>) {
        self.hold_down.reachability = answered;
        let now = self.last_step;
        self.clear_stale_reachability(now);
        if answered == Some(true) {
            self.reconsider_last_frame(now);
        }
    }

    /// Records whether too little reaches this host for it to serve.
    pub(super) fn set_inbound_loss(&mut self, loss: bool) {
        self.hold_down.inbound_loss = loss;
        if !loss {
            self.reconsider_last_frame(self.last_step);
        }
    }

    /// Counts the frame that has just proved the network to work, because it may be the only one for a second or more.
    fn reconsider_last_frame(&mut self, now: Time) {
        if now.since(self.isolation.last_frame) < self.timing.heartbeat {
            self.handle_frame(now);
        }
    }

    /// Discards the external probe result unless acknowledgements from peers are late.
    ///
    /// A host that serves alone also discards it. No other host could take over, so it keeps serving when the router
    /// stops replying.
    fn clear_stale_reachability(&mut self, now: Time) {
        if self.serves_alone() || self.is_acked_within(now, self.ack_timeout()) {
            self.hold_down.reachability = None;
        }
    }

    /// Records that an incarnation ended because of a connectivity problem.
    pub(super) fn record_connectivity_failure(&mut self, now: Time) {
        if !self.is_rule_disabled(Broken::NoHoldDown) {
            self.hold_down.stability.record_check(now, false);
        }
    }

    /// Carries the stability state over to a new incarnation. The gap between incarnations does not count as a check
    /// timeout.
    pub(super) fn carry_over_stability(&mut self, now: Time) {
        self.hold_down.stability = self.hold_down.stability.clone().resume_with(rules(&self.timing), now);
    }

    /// Updates the stability state. Called on every heartbeat.
    pub(super) fn update_stability(&mut self, now: Time) {
        self.clear_stale_reachability(now);
        let is_answered = || {
            self.is_acked_within(now, self.timing.silence_timeout())
                || self.possibly_live_peers(now).next().is_none()
        };
        let sound = self.hold_down.stability.is_healthy()
            || self.serves()
            || !self.hold_down.is_unreachable() && is_answered();
        self.hold_down.stability.record_check(now, sound);
    }

    /// Returns whether this host has had no connectivity problems for long enough.
    pub fn is_stable(&self) -> bool {
        !self.hold_down.is_unreachable() && self.hold_down.stability.is_healthy()
    }

    /// Returns whether this host is held down and must not start listening. The hold-down is waived if no other host is
    /// serving, so that the hosts are never all held down at once.
    pub(super) fn is_held_down(&self, now: Time) -> bool {
        let proven = self.hold_down.reachability == Some(true);
        let others_serve =
            || self.possibly_live_peers(now).any(|p| p.report.state.is_serving() && (p.alive || !proven));
        self.hold_down.is_unreachable() || !self.hold_down.stability.is_healthy() && others_serve()
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{NOW, host, ms, peer};
    use super::super::{Event, HoldReason};
    use super::*;
    use alloc::vec::Vec;

    /// Sets the age of the peers' acknowledgements in milliseconds, and the external probe result.
    fn answered(node: &mut Node, ago: u64, outside: Option<bool>) {
        node.membership.peers.values_mut().for_each(|p| p.basis = Some(NOW - ms(ago)));
        node.set_reachability(outside);
    }

    #[test]
    fn requests_external_probe_when_acks_are_late() {
        for (a, c, wants) in [(250, 250, false), (250, 251, false), (251, 251, true)] {
            let mut node = host(&["a", "c"]);
            peer(&mut node, "a").basis = Some(NOW - ms(a));
            peer(&mut node, "c").basis = Some(NOW - ms(c));
            assert_eq!(node.needs_reachability_probe(NOW), wants, "{a} {c}");
        }
        assert!(!host(&[]).needs_reachability_probe(NOW));
    }

    #[test]
    fn unreachable_host_ends_incarnation_unless_alone() {
        for (ago, outside, alive, ends) in [
            (500, Some(false), true, true),
            (500, Some(true), true, false),
            (500, None, true, false),
            (100, Some(false), true, false),
            // The peers failed long ago, and now the router fails too.
            (500, Some(false), false, false),
        ] {
            let mut node = host(&["a"]);
            peer(&mut node, "a").alive = alive;
            answered(&mut node, ago, outside);
            assert_eq!(node.restart_if_isolated(NOW), ends, "{ago} {outside:?} {alive}");
            let says_so =
                |a: &super::super::Action| *a == super::super::Action::EmitEvent(Event::Unreachable);
            assert_eq!(node.actions.iter().any(says_so), ends);
        }
    }

    /// Returns the time in milliseconds until the host starts listening again. Either `a` is serving and acknowledges
    /// in time, or `a` is down and the router replies.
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
                false => node.set_reachability(Some(true)),
            }
            node.update_stability(now);
            node.handle_frame(now);
            if !node.isolation.isolated {
                return u64::from(beat) * 100;
            }
        }
        0
    }

    #[test]
    fn repeated_failures_extend_hold_down_unless_no_peer_serves() {
        let mut node = host(&["a"]);
        let mut returns = |serves| {
            let now = node.last_step;
            node.record_connectivity_failure(now);
            node.start_incarnation(now, 8);
            node.handle_commit(now, node.handover.change_id, true);
            returns_after(&mut node, serves)
        };
        let after: Vec<u64> = [true, true, true, false].map(&mut returns).into();
        assert_eq!(after, [1000, 10_000, 20_000, 100]);
    }

    /// If this host were held down, the next host would lose its majority, and the failure would cascade.
    #[test]
    fn lease_expiry_with_responsive_majority_causes_no_hold_down() {
        for (answered_ago, is_sound) in [(0, true), (800, false)] {
            let mut node = host(&["a", "c"]);
            (node.partition, node.lease.granted) = (Partition::Majority, Some(NOW));
            answered(&mut node, answered_ago, None);
            node.check_lease(NOW, ms(0));
            assert_eq!((node.incarnation(), node.is_stable()), (8, is_sound));
        }
    }

    #[test]
    fn hold_down_lasts_at_least_one_lease() {
        let mut node = host(&["a"]);
        node.timing.lease = ms(3000);
        node.record_connectivity_failure(NOW);
        node.start_incarnation(NOW, 8);
        node.handle_commit(NOW, node.handover.change_id, true);
        assert_eq!(returns_after(&mut node, true), 3000);
    }

    #[test]
    fn held_down_host_reports_reason() {
        let mut node = host(&["a"]);
        node.record_connectivity_failure(NOW);
        (node.phase, node.isolation.isolated) = (Phase::Joining { since: NOW }, true);
        node.handle_frame(NOW);
        assert!(node.isolation.isolated);
        assert_eq!(node.reason_to_hold(NOW, NOW), Some(HoldReason::HeldDown));
    }
}
