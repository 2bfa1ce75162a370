//! Takes this host out of the view while its network is at fault, and lets it rejoin afterwards.
//!
//! An isolated host holds no slices and says so in its reports, so that no peer waits for it.
//!
//! A host that receives nothing leaves the view without comparing grades in two cases:
//!
//! - In a cluster of three or more, no frame arrives for half a lease although two peers were
//!   alive.
//! - With `partition: serve`, a peer is silent, and no frame arrives for the isolation timeout.
//!   While the probes fail, only frames from a client, the router or, in relay mode, a neighbour
//!   count.
//!
//! STP, LACP, LLDP and CDP frames do not end an isolation, because a switch sends them on a blocked
//! port too. They do count for a host that is already serving.

use serde::Serialize;

use super::{Broken, Event, Node, Phase, Recipients};
use crate::time::Time;

/// Whether frames from other machines reach this host.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Isolation {
    /// When the service interface last received a frame from another machine. This is advanced by
    /// any time spent stalled.
    pub last_frame: Time,
    /// Whether this host is out of the view. Every incarnation starts that way, until its first
    /// frame.
    pub isolated: bool,
    /// When the isolation ends, unless a serving peer is heard by then.
    pub ends_at: Option<Time>,
    /// When this host leaves the view, unless it is acknowledged in time before then.
    pub begins_at: Option<Time>,
}

impl Node {
    /// Returns whether this host is waiting for its network to work, and has yet to start its
    /// listening period.
    pub fn is_isolated(&self) -> bool {
        self.isolation.isolated
    }

    /// Records that the service interface has received frames from other machines. A joining host
    /// starts listening on the first such frame.
    pub(super) fn handle_frame(&mut self, now: Time) {
        self.isolation.last_frame = now;
        if !self.isolation.isolated || self.must_stay_out(now) {
            return;
        }

        if self.is_settling(now) {
            // No peer seems to be serving. But if frames arrive in bursts, the peers' reports are
            // right behind this one.
            self.isolation
                .ends_at
                .get_or_insert(now + self.timing.heartbeat);
        } else {
            self.end_isolation(now);
        }
    }

    /// Starts the listening period of a joining host that its peers have not been waiting for.
    pub(super) fn restart_listening(&mut self, now: Time) {
        if let Phase::Joining { since } = &mut self.phase {
            *since = now;
            // Earlier reports do not count, because the listening period is only starting now.
            for peer in self.membership.peers.values_mut() {
                peer.unheard = true;
            }
            self.outbox.queue_broadcast();
        }
    }

    fn end_isolation(&mut self, now: Time) {
        self.connectivity.must_settle = false;
        self.isolation.isolated = false;
        self.isolation.ends_at = None;
        self.restart_listening(now);
    }

    /// Returns whether this host receives nothing although it considers several peers alive. One
    /// silent peer has probably failed, but several do not fail at once.
    fn hears_nothing(&self, now: Time) -> bool {
        let silence = self.timing.silence_timeout();
        let established_peers = self
            .membership
            .live_peers()
            .filter(|peer| now >= peer.back + silence);
        now.since(self.isolation.last_frame) >= silence && established_peers.count() >= 2
    }

    /// Leaves the view if this host must yield or receives nothing, and returns whether that ended
    /// the incarnation.
    ///
    /// Most interruptions are short, so a serving host first [promises](super::promise) not to take
    /// over, and waits for up to a lease. Only a timely acknowledgement ends the wait, because a
    /// host with a slow link cannot hand over without causing duplicates.
    pub(super) fn update_isolation(&mut self, now: Time) -> bool {
        let is_due_to_end = self.isolation.ends_at.take_if(|at| now >= *at).is_some();
        if is_due_to_end && !self.must_stay_out(now) {
            self.end_isolation(now);
        }
        if self.isolation.isolated || self.is_rule_disabled(Broken::ServeWhileIsolated) {
            return false;
        }

        let hears_nothing = self.hears_nothing(now);
        let is_unacknowledged = self.unresponsive_peers(now) > 0;
        if !is_unacknowledged {
            self.isolation.begins_at = None;
        }
        let begins_at = self.isolation.begins_at.take();
        let must_leave = hears_nothing || begins_at.is_some() || self.must_leave_view(now);

        if is_unacknowledged && self.serves() && (must_leave || self.is_outranked(now)) {
            let deadline = begins_at.unwrap_or(now + self.timing.lease - self.ack_timeout());
            if now < deadline
                && self.is_acked_within(now, self.timing.lease)
                && self.try_to_promise(now)
            {
                self.isolation.begins_at = must_leave.then_some(deadline);
                return false;
            }
        }
        if !must_leave {
            return false;
        }

        let is_unreachable = self.connectivity.grade.has_failed() || begins_at.is_some();
        let event = if is_unreachable && !hears_nothing {
            Event::Unreachable
        } else {
            Event::Isolated
        };
        self.leave_view(now, event)
    }

    /// Isolates this host, and returns whether that ended the incarnation, which `event` explains.
    fn leave_view(&mut self, now: Time, event: Event) -> bool {
        // Report this before the kernel has released its slices, so that no host has to expect a
        // takeover from us.
        self.isolation.isolated = true;
        self.record_network_fault(now);
        if !self.serves() {
            self.outbox.queue_broadcast();
            return false;
        }

        self.publish(Recipients::All);
        self.emit(event);
        self.rejoin(now);
        true
    }
}
