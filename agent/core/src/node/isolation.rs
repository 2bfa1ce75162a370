//! Detects that this host receives nothing, in which case it must not take the silence of its peers for their failure.

use core::mem::take;

use serde::Serialize;

use super::membership::Peer;
use super::{Broken, Event, Node, Partition, Phase, Recipients};
use crate::time::Time;

/// Whether frames from other machines reach this host.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Isolation {
    /// When the service interface last received a frame from another host. This is advanced by any time spent stalled.
    pub last_frame: Time,
    /// Whether no frame has been received in this incarnation.
    pub isolated: bool,
}

impl Node {
    /// Returns whether this host is waiting for its network to work, and has yet to start its listening period.
    pub fn is_isolated(&self) -> bool {
        self.isolation.isolated
    }

    /// Returns whether this host is out of service because hardly any frames reach it.
    pub fn cannot_receive(&self, now: Time) -> bool {
        self.has_inbound_loss()
            || self.is_isolated() && now.since(self.isolation.last_frame) >= self.timing.expiry() * 2
    }

    /// Records that the service interface has received frames from other machines. A joining host starts listening on
    /// the first such frame.
    pub(super) fn handle_frame(&mut self, now: Time) {
        self.isolation.last_frame = now;
        if self.is_held_down(now) {
            return;
        }
        if take(&mut self.isolation.isolated)
            && let Phase::Joining { since } = &mut self.phase
        {
            *since = now;
            // Earlier reports do not count, because the listening period is only starting now.
            self.membership.peers.values_mut().for_each(|peer| peer.unheard = true);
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
            let silent = now.since(self.isolation.last_frame);
            silent >= self.timing.silence_timeout()
                && self.membership.peers.values().filter(long).count() >= 2
                || silent >= self.timing.isolation_timeout()
                    && self.membership.live_peers().next().is_none()
                    && self.cluster.hosts.len() > 1
        };
        let isolated = !self.is_rule_disabled(Broken::ServeWhileIsolated)
            && !self.isolation.isolated
            && (self.hold_down.is_unreachable() || hears_nothing());
        if !isolated {
            return false;
        }
        // Report this before the kernel has released its slices, so that no host has to expect a takeover from us.
        self.isolation.isolated = true;
        if !self.serves() {
            self.record_connectivity_failure(now);
            self.outbox.queue_broadcast();
            return false;
        }
        self.publish(Recipients::All);
        self.emit(if self.hold_down.is_unreachable() { Event::Unreachable } else { Event::Isolated });
        self.record_connectivity_failure(now);
        self.rejoin(now);
        true
    }

    /// Returns when the latest of the configured hosts that are silent now was last heard, or time zero if none of them ever was.
    /// Such a host may hear this one and stand by for it.
    ///
    /// Returns `None` with [`Partition::Majority`], where it could not serve in place of a host that has a quorum.
    pub fn silent_peer(&self, now: Time) -> Option<Time> {
        let others = self.cluster.hosts.keys().filter(|host| **host != self.me);
        let heard = others.map(|host| self.membership.peers.get(host).map(|peer| peer.heard));
        let silent =
            heard.filter(|heard| heard.is_none_or(|at| now.since(at) >= self.timing.silence_timeout()));
        silent.map(Option::unwrap_or_default).max().filter(|_| self.partition == Partition::Serve)
    }
}
