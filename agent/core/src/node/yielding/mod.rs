//! Decides whether this host must yield because of its own network. It does so only to a peer with
//! a better [`Grade`].
//!
//! A host yields in one of two ways. It hands its slices over by reporting a delivery failure
//! ([`super::delivery`]), or it leaves the view ([`super::isolation`]). Both only give slices up,
//! so a wrong grade cannot cause two owners. docs/internals/protocol.md describes the rule.
//!
//! If only one of two IP versions fails, the host can only hand over. No host begins to yield while
//! its latest probe was answered, because the router may just have returned. No host yields to a
//! witness, or to a peer that is leaving, has another config or receives no VIP traffic.
//!
//! # When the better peer is silent
//!
//! Suppose that A's probes begin to fail, and at about the same time or later it stops hearing B,
//! whose probes were last answered. Either A's own link has failed and B is serving, or B and the
//! router have both failed. A assumes the first, and leaves the view until its probes are answered
//! again. Meanwhile, the frames that still reach A decide whether it takes over:
//!
//! - Nothing arrives from clients or the router. A is cut off and has no clients to serve, so it
//!   does not take over.
//! - Clients' frames arrive, but nothing from the router or B. A's link works, so it takes over
//!   once B has been silent for one expiry.
//! - Some frames arrive from the router, or clients' frames and a few heartbeats. A's link loses
//!   most frames and B may still be running, so A takes over only after `LOSSY_PEER_TIMEOUT`.

use core::time::Duration;

use serde::Serialize;

use super::damper::Damper;
use super::membership::Peer;
use super::{Broken, Node, Partition};
use crate::delivery::IpVersion;
use crate::grade::{Grade, ProbeState};
use crate::report::{HostState, Report};
use crate::time::Time;

/// Time within which every host notices that the router has failed or returned. Until then their
/// grades may differ.
const DETECTION_TIME: Duration = Duration::from_secs(2);
/// How long a host with a lossy link assumes that a silent peer is still running.
pub const LOSSY_PEER_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of heartbeats for which acknowledgements must be timely to count as steady.
const STEADY_HEARTBEATS: u32 = 10;

/// What this host knows about its own network.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Connectivity {
    pub grade: Grade,
    /// Whether there are VIPs of both IP versions.
    pub is_dual_stack: bool,
    /// Whether the latest probe was answered although the probes count as failing. The router may
    /// just have returned.
    is_improving: bool,
    /// Set while the probes fail for every IP version.
    failure: Option<Failure>,
    /// Since when a peer has had a better grade.
    outranked_since: Option<Time>,
    /// When acknowledgements were last late, or this host last had to stay out of the view.
    unsteady_at: Time,
    /// Whether a network fault has taken this host out of the view, so that it rejoins only on
    /// steady acknowledgements.
    pub must_settle: bool,
    pub damper: Damper,
}

/// The evidence that has been collected since the probes began to fail.
#[derive(Clone, Copy, Debug, Serialize)]
struct Failure {
    since: Time,
    /// When a frame from a client or the router last arrived.
    contact: Option<Time>,
    /// Whether this host's link is losing frames, so that a peer's silence means little.
    is_lossy: bool,
}

impl Node {
    /// Returns this host's grade.
    pub fn own_grade(&self) -> Grade {
        self.connectivity.grade
    }

    /// Returns the grade of a host, which may be this one.
    pub fn grade_of(&self, host: &str) -> Grade {
        if host == self.me {
            self.connectivity.grade
        } else {
            self.details_of(host).grade
        }
    }

    /// Returns whether a majority, or every peer that may be running, acknowledges this host in
    /// time.
    pub fn is_acknowledged(&self, now: Time) -> bool {
        self.is_acked_within(now, self.ack_timeout())
    }

    /// Returns the number of live peers that do not acknowledge this host in time. There are none
    /// if a majority does.
    pub fn unresponsive_peers(&self, now: Time) -> usize {
        if self.is_acknowledged(now) {
            return 0;
        }

        let limit = self.ack_timeout();
        self.membership
            .live_peers()
            .filter(|peer| !peer.has_acked_within(now, limit))
            .count()
    }

    /// Returns whether nothing suggests a fault between this host and any other in the config.
    pub fn reaches_all_peers(&self, now: Time) -> bool {
        self.is_steady(now)
            && self.is_acknowledged(now)
            && !self.has_silent_peer(now, self.ack_timeout())
    }

    /// Returns whether the peers have been acknowledging this host in time for a while. That is at
    /// least a lease, because client frames that other hosts have already handled may still be on
    /// their way to it.
    fn is_steady(&self, now: Time) -> bool {
        let heartbeats = self.timing.heartbeat * STEADY_HEARTBEATS;
        now.since(self.connectivity.unsteady_at) >= heartbeats.max(self.timing.lease)
    }

    /// Returns whether frames from outside the cluster could change what this host does, and should
    /// be passed in as [`super::Input::OutsideFrame`]. Capturing them costs CPU time.
    pub fn wants_outside_frames(&self, now: Time) -> bool {
        let Some(failure) = self.connectivity.failure else {
            return false;
        };

        let max_age = self.timing.isolation_timeout() / 2;
        self.is_isolated() || failure.contact.is_none_or(|at| now.since(at) >= max_age)
    }

    /// Returns whether this host is free of faults and of their after-effects.
    pub fn is_stable(&self) -> bool {
        let Connectivity {
            grade,
            outranked_since,
            must_settle,
            ..
        } = self.connectivity;
        !grade.is_held_down && !grade.has_failed() && outranked_since.is_none() && !must_settle
    }

    /// Records a new result of the router probes.
    pub(super) fn set_probes(&mut self, now: Time, state: ProbeState) {
        let probes = state.answered;
        let before = self.connectivity.grade.probes;
        self.set_grade(Grade {
            probes,
            ..self.connectivity.grade
        });
        self.connectivity.is_improving = state.is_improving;
        self.connectivity.is_dual_stack = state.is_dual_stack;

        if self.connectivity.grade.has_failed() {
            self.connectivity.failure.get_or_insert(Failure {
                since: now,
                contact: None,
                is_lossy: false,
            });
        } else {
            self.connectivity.failure = None;
        }

        let is_newly_answered = IpVersion::BOTH.into_iter().any(|version| {
            *probes.get(version) == Some(true) && *before.get(version) != Some(true)
        });
        if is_newly_answered {
            // The reply may be the only frame for a second.
            self.handle_frame(now);
        }
    }

    /// Records a frame from a client or the router. If it came from the machine whose replies are
    /// missing, the link is lossy.
    pub(super) fn handle_outside_frame(&mut self, now: Time, is_from_target: bool) {
        if let Some(failure) = &mut self.connectivity.failure {
            failure.contact = Some(now);
            failure.is_lossy |= is_from_target;
        }
        self.handle_frame(now);
    }

    /// Records that a peer has been heard, even if only part of its report arrived. If it has a
    /// better grade and this host has already left the view, the link is lossy.
    pub(super) fn record_peer_contact(&mut self, now: Time, host: &str) {
        let Some(mut failure) = self.connectivity.failure else {
            return;
        };

        failure.is_lossy |=
            self.is_isolated() && self.connectivity.grade.is_worse_than(&self.grade_of(host));
        self.connectivity.failure = Some(failure);

        if let Some(peer) = self.membership.peers.get_mut(host) {
            peer.partly_heard = Some(now);
        }
    }

    /// Records that a network fault has taken this host out of the view.
    pub(super) fn record_network_fault(&mut self, now: Time) {
        if !self.is_rule_disabled(Broken::NoHoldDown) {
            self.connectivity.must_settle = true;
            self.connectivity.unsteady_at = now;
            self.connectivity.damper.record_fault(now);
        }
    }

    /// Compares this host's grade with those of its peers, and updates the damper.
    pub(super) fn update_connectivity(&mut self, now: Time, is_heartbeat: bool) {
        let has_better_peer = self.better_peers(now).next().is_some();
        let since = self.connectivity.outranked_since.unwrap_or(now);
        self.connectivity.outranked_since = has_better_peer.then_some(since);

        if is_heartbeat {
            self.record_stability(now);
        }

        // A host can rejoin between two heartbeats, and must not acquire slices that its hold-down
        // then takes away.
        let is_held_down = self.connectivity.damper.is_held_down(now) || self.awaits_end_of_loss();
        self.set_grade(Grade {
            is_held_down,
            ..self.connectivity.grade
        });
    }

    /// Records whether this host has a fault at this heartbeat.
    fn record_stability(&mut self, now: Time) {
        if !self.is_acked_within(now, self.timing.silence_timeout()) {
            self.connectivity.unsteady_at = now;
        }

        if self.is_isolated() && self.must_leave_view(now) {
            self.record_network_fault(now);
        } else if self.has_delivery_failure() {
            self.connectivity.damper.record_fault(now);
        } else if self.serves() && !self.awaits_end_of_loss() {
            self.connectivity.damper.record_service(now);
        }
    }

    /// Returns whether this host could take its clients back after a fault, but still loses probes
    /// to a router that replies reliably to a serving peer.
    fn awaits_end_of_loss(&self) -> bool {
        let is_back = !self.is_isolated() && !self.has_delivery_failure();
        if !is_back || !self.connectivity.damper.is_recovering() {
            return false;
        }

        let mut routers = self.probe_results.routers.iter();
        routers.any(|(router, is_reliable)| !is_reliable && self.is_reliable_for_a_peer(router))
    }

    fn is_reliable_for_a_peer(&self, router: &str) -> bool {
        self.membership.live_peers().any(|peer| {
            let routers = &self.probe_results_for(&peer.report.host).routers;
            peer.report.state.is_serving() && routers.get(router) == Some(&true)
        })
    }

    pub(super) fn set_grade(&mut self, grade: Grade) {
        if self.connectivity.grade != grade {
            self.connectivity.grade = grade;
            self.agreement.stale = true;
            self.outbox.queue_broadcast();
        }
    }

    /// Returns whether this host must hand its slices over to a better peer in the view.
    pub(super) fn must_hand_over(&self, now: Time) -> bool {
        // A host that has handed over does not take its slices back just to wait for the peers'
        // grades again.
        (self.has_delivery_failure() || self.may_begin_handover(now))
            && !self.is_isolated()
            && self.better_peers(now).any(|p| p.alive)
    }

    fn may_begin_handover(&self, now: Time) -> bool {
        let is_in_doubt = self.connectivity.failure.is_some() && self.unresponsive_peers(now) > 0;
        self.is_long_outranked(now) && !self.connectivity.is_improving && !is_in_doubt
    }

    /// Returns whether this host must leave the view, or stay out of it.
    pub(super) fn must_leave_view(&self, now: Time) -> bool {
        self.must_yield_without_handover(now) || self.is_cut_off(now)
    }

    /// Returns whether a better peer must take over, and a planned handover is not possible.
    fn must_yield_without_handover(&self, now: Time) -> bool {
        if !self.is_outranked(now) {
            return false;
        }
        if self.is_isolated() {
            return true;
        }

        let cannot_wait = self.unresponsive_peers(now) > 0;
        let cannot_hand_over = self.is_long_outranked(now) && !self.must_hand_over(now);
        !self.connectivity.is_improving && (cannot_wait || cannot_hand_over)
    }

    /// Returns whether all of this host's probes fail, while those of a peer that could take over
    /// are answered.
    pub(super) fn is_outranked(&self, now: Time) -> bool {
        self.connectivity.failure.is_some() && self.better_peers(now).next().is_some()
    }

    /// Returns whether this host has had a network fault, and its acknowledgements have not been
    /// steady since.
    pub(super) fn is_settling(&self, now: Time) -> bool {
        self.connectivity.must_settle && !self.is_steady(now)
    }

    /// Returns whether this host must not start listening yet.
    pub(super) fn must_stay_out(&self, now: Time) -> bool {
        if self.must_leave_view(now) {
            return true;
        }

        self.is_settling(now)
            && self
                .configured_peers()
                .any(|peer| self.serves_instead(now, peer))
    }

    /// Returns whether a peer is serving with a grade that is no worse than ours.
    fn serves_instead(&self, now: Time, peer: &Peer) -> bool {
        let is_heard = peer.alive || now.since(peer.heard) < self.expiry();
        let grade = self.grade_of(&peer.report.host);
        is_heard && peer.report.state.is_serving() && !grade.is_worse_than(&self.connectivity.grade)
    }

    /// Returns whether a majority, or every peer that may be running, has acknowledged a report
    /// that is at most `limit` old.
    ///
    /// With [`Partition::Majority`], the first host of a pair is a quorum by itself.
    pub(super) fn is_acked_within(&self, now: Time, limit: Duration) -> bool {
        let is_quorum_alone = self.partition == Partition::Majority
            && self
                .partition
                .allows_serving(&self.cluster, |host| *host == self.me);
        if is_quorum_alone || self.is_majority(|peer| peer.has_acked_within(now, limit)) {
            return true;
        }

        let mut live = self.membership.live_peers().peekable();
        live.peek().is_some() && live.all(|peer| peer.has_acked_within(now, limit))
    }

    /// Returns the timeout for a timely acknowledgement: two heartbeat intervals, plus half an
    /// interval for the reply.
    pub(super) fn ack_timeout(&self) -> Duration {
        self.timing.heartbeat * 5 / 2
    }

    /// Returns the peers that have a better grade, could take over and may be running.
    fn better_peers(&self, now: Time) -> impl Iterator<Item = &Peer> {
        let grade = self.connectivity.grade;
        // Without a fault there is no better grade, so the peers need not be visited.
        let candidates = grade.has_fault().then(|| self.configured_peers());

        candidates.into_iter().flatten().filter(move |peer| {
            grade.is_worse_than(&self.grade_of(&peer.report.host))
                && self.could_take_over(&peer.report)
                && self.may_be_running(now, peer)
        })
    }

    fn could_take_over(&self, report: &Report) -> bool {
        // A joining host may lack a quorum for good, and the grade of one that has not been heard
        // yet is unknown.
        let may_join = self.partition == Partition::Serve && self.is_heard(&report.host);
        let may_serve =
            report.state.is_serving() || (report.state == HostState::Joining && may_join);
        let receives_traffic =
            !report.no_delivery || self.grade_of(&report.host).serves_some_clients;

        let mut services = self.cluster.services.iter();
        may_serve
            && report.config == self.cluster.config
            && receives_traffic
            && services.any(|service| service.may_run_on(&self.cluster, &report.host))
    }

    /// Returns whether a peer is heard, or its silence could be due to the fault that makes this
    /// host's probes fail.
    fn may_be_running(&self, now: Time, peer: &Peer) -> bool {
        if now.since(peer.heard) < self.expiry() {
            return true;
        }
        let Some(failure) = self.connectivity.failure else {
            return false;
        };

        let heard = peer.heard.max(peer.partly_heard.unwrap_or_default());
        let was_heard_until_failure =
            failure.since.since(heard) <= DETECTION_TIME + self.timing.lease;
        let reports_may_be_lost = failure.is_lossy && now.since(heard) < LOSSY_PEER_TIMEOUT;
        was_heard_until_failure && (failure.contact.is_none() || reports_may_be_lost)
    }

    fn is_long_outranked(&self, now: Time) -> bool {
        self.connectivity
            .outranked_since
            .is_some_and(|since| now.since(since) >= DETECTION_TIME)
    }

    /// Returns whether nothing has reached this host from outside the cluster for so long that it
    /// has no clients to lose, while a silent peer may be standing by for it.
    fn is_cut_off(&self, now: Time) -> bool {
        let contact = self
            .connectivity
            .failure
            .map_or(now, |failure| failure.contact.unwrap_or(failure.since));

        now.since(contact.min(self.isolation.last_frame)) >= self.timing.isolation_timeout()
            && self.partition == Partition::Serve
            && self.has_silent_peer(now, self.timing.silence_timeout())
    }

    fn has_silent_peer(&self, now: Time, limit: Duration) -> bool {
        let heard = self
            .configured_peers()
            .filter(|p| now.since(p.heard) < limit);
        heard.count() < self.other_hosts().count()
    }
}

#[cfg(test)]
mod tests;
