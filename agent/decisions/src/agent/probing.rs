//! Connects the router probes to the core.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use onemac_core::grade::ProbeState;
use onemac_core::node::Input;
use onemac_core::time::Time;

use super::Agent;
use crate::reachability::{Peers, Probe};

impl Agent {
    /// Returns whether [`Self::probe`] has any work to do.
    pub fn is_probing_due(&self, now: Time) -> bool {
        self.reachability.is_due(now, self.peers(now))
            || self.wants_client_frames(now)
            || self.current_probe_state() != self.probe_state
    }

    /// Returns whether client frames should be passed to [`Self::reachability`]. Capturing them costs CPU time, so this is rarely true.
    pub fn wants_client_frames(&self, now: Time) -> bool {
        self.configs.active().hosts.len() > 1
            && (self.reachability.wants_client_frames() || self.wants_outside_frames(now))
    }

    /// Returns the probes to send now and passes the results so far to the core. All received replies must first be
    /// passed to [`Self::reachability`].
    pub fn probe(&mut self, now: Time) -> Vec<Probe> {
        if let Some(is_from_target) =
            self.reachability.take_contact().filter(|_| self.own_grade().has_failed())
        {
            self.handle(now, Input::OutsideFrame { is_from_target });
        }
        let probes = self.reachability.poll(now, self.peers(now));
        let state = self.current_probe_state();
        if std::mem::replace(&mut self.probe_state, state) != state {
            self.handle(now, Input::Probes(state));
        }
        probes
    }

    /// Handles an unsolicited ARP reply for a VIP from a peer, which arrived at some time between `earliest` and `now`.
    pub fn handle_peer_arp(&mut self, now: Time, earliest: Time, host: &str) {
        let heartbeat = self.configs.active().timing.heartbeat;
        let is_evidence = |heard| follows_missing_heartbeat(heartbeat, heard, earliest..=now);
        if self.unresponsive_peers(now).any(|(peer, heard)| peer == host && is_evidence(heard)) {
            self.reachability.handle_arp_without_heartbeats();
        }
    }

    fn current_probe_state(&self) -> ProbeState {
        let vips = &self.configs.active().vips;
        ProbeState {
            answered: self.reachability.results(),
            is_improving: self.reachability.is_improving(),
            is_dual_stack: vips.iter().any(IpAddr::is_ipv4) && vips.iter().any(IpAddr::is_ipv6),
        }
    }

    fn peers(&self, now: Time) -> Peers {
        Peers {
            unresponsive: self.unresponsive_peers(now).count(),
            miss_frames: self.exchange.peers_miss_frames(),
            miss_probes: self.peer_misses_our_probes(),
            are_steady: self.reaches_all_peers(now),
        }
    }
}

/// Returns whether a frame shows that a peer is still running although its heartbeats are missing. One that may have arrived before
/// the next heartbeat was due does not, because the peer may have failed right after sending it.
fn follows_missing_heartbeat(heartbeat: Duration, heard: Time, arrival: RangeInclusive<Time>) -> bool {
    arrival.start().since(heard) >= heartbeat && arrival.end().since(heard) > heartbeat * 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arp_frame_that_waited_in_the_socket_does_not_show_a_running_peer() {
        let ms = Time::from_millis;
        let shows = |earliest, now| {
            follows_missing_heartbeat(Duration::from_millis(50), ms(1000), ms(earliest)..=ms(now))
        };
        assert!(shows(1050, 1125) && shows(1125, 1125));
        assert!(!shows(975, 1125) && !shows(1049, 1125) && !shows(1090, 1100));
    }
}
