//! Ends an incarnation whose lease has expired, and works out whose fault that was.

use alloc::string::String;
use core::mem::take;
use core::time::Duration;

use super::{Broken, Event, Node, Partition};
use crate::time::Time;

impl Node {
    /// Rejoins if the lease has expired, because another host may already be taking over. `gap` is
    /// the time since the last step.
    pub(super) fn check_lease(&mut self, now: Time, gap: Duration) {
        if !self.lease_expired(now) || self.is_rule_disabled(Broken::NoGuards) {
            return;
        }

        if let Some(pause) = self.recent_pause(now, gap) {
            self.connectivity.damper.record_fault(now);
            self.emit(Event::Stalled {
                gap_ms: pause.as_millis() as u64,
            });
            self.rejoin_with_roles(now);
        } else if let Some(host) = self.stalling_peer(now) {
            // This host is healthy, so it is not held down.
            self.emit(Event::PeerStalled { host });
            self.rejoin_with_roles(now);
        } else {
            if self.unresponsive_peers(now) > 0 {
                self.record_network_fault(now);
            }

            // The kernel's lease expires slightly earlier than requested.
            let was_renewed = self.lease.granted > Some(now + self.timing.heartbeat);
            self.emit(if was_renewed {
                Event::RenewalFailed
            } else {
                Event::LeaseExpired
            });
            self.rejoin(now);
        }
    }

    /// Rejoins, and becomes active again for the same services unless a peer has by then.
    fn rejoin_with_roles(&mut self, now: Time) {
        let holds = take(&mut self.holds);
        let staying = take(&mut self.staying);
        self.rejoin(now);
        self.holds = holds;
        self.staying = staying;
    }

    /// Returns the length of a pause of this agent that has left too little time to renew the
    /// lease.
    fn recent_pause(&self, now: Time, gap: Duration) -> Option<Duration> {
        if self.is_pause(gap) {
            return Some(gap);
        }
        let (resumed, length) = self.last_pause?;
        (now.since(resumed) < self.ack_timeout()).then_some(length)
    }

    /// Returns the only live peer, if its outdated acknowledgement has ended the lease and its
    /// heartbeats have been interrupted too. A peer that merely does not hear this host keeps
    /// sending them.
    fn stalling_peer(&self, now: Time) -> Option<String> {
        let mut peers = self.membership.live_peers();
        let peer = peers.next()?;
        if peers.next().is_some() {
            return None;
        }

        let heartbeat = self.timing.heartbeat;
        let silence = now.since(peer.heard);
        let has_ended_lease = !peer.has_acked_within(now, self.timing.lease - heartbeat)
            && silence < self.timing.silence_timeout() + heartbeat;
        let was_interrupted =
            silence > heartbeat * 3 / 2 || now.since(peer.back) < self.timing.silence_timeout();
        let is_healthy = self.partition == Partition::Serve && !self.connectivity.grade.has_fault();

        (has_ended_lease && was_interrupted && is_healthy).then(|| peer.report.host.clone())
    }
}
