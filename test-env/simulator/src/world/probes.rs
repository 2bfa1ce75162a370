//! Simulates which delivery probes arrive, and reports the results to the agents.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::delivery::{Arrival, Delivery, PerVersion};
use onemac_core::node::Input;

use super::{Event, Host, World};
use crate::clock::{MS, SimTime, nanos};
use crate::config::on_slowest_clock;
use crate::name::name;

/// Interval at which probes are sent and received probes are read.
const PROBE_INTERVAL: SimTime = 100 * MS;

/// Time of the last probe from each other host per IP version, or of that host's first report.
pub(super) type LastProbeTimes = Vec<PerVersion<SimTime>>;

impl World {
    /// Returns how long a host must receive no probes before it reports a delivery failure.
    pub fn delivery_timeout(&self) -> SimTime {
        on_slowest_clock(self.config.timing.lease.max(Duration::from_millis(800)))
    }

    pub(super) fn probes(&mut self) {
        self.schedule(self.now + PROBE_INTERVAL, Event::Probes);
        for to in 0..self.hosts.len() {
            for from in (0..self.hosts.len()).filter(|from| *from != to) {
                self.probe(from, to);
            }
            self.update_targets(to);
            if self.hosts[to].is_running(self.now) {
                let sight = self.delivery(to);
                if sight != self.hosts[to].delivery {
                    self.hosts[to].delivery = sight.clone();
                    self.feed(to, Input::Delivery(sight));
                }
            }
        }
    }

    fn probe(&mut self, from: usize, to: usize) {
        let (now, sender, receiver) = (self.now, &self.hosts[from], &self.hosts[to]);
        let hears = || receiver.node.as_ref().is_some_and(|node| node.is_peer_alive(&name(from)));
        let leaves =
            sender.is_running(now) && sender.cannot_send == 0 && sender.probes_lost == 0 && !sender.unplugged;
        let comes = |by: &Host| leaves && sender.replies_lost_since.is_none() && by.receives_client_traffic();
        let (v4, v6) = (comes(receiver), comes(receiver) && receiver.no_ipv6_delivery == 0);
        let (v4, v6) = if v4 && v6 || !hears() { (true, true) } else { (v4, v6) };
        let seen = &mut self.hosts[to].seen[from];
        if v4 {
            seen.v4 = now;
        }
        if v6 {
            seen.v6 = now;
        }
    }

    fn delivery(&self, host: usize) -> Delivery {
        let h = &self.hosts[host];
        let is_missed = |at: SimTime| self.now - at >= self.delivery_timeout();
        // If the router replies to other hosts but not to this one, this host reports all probes as dropped locally.
        if h.node.as_ref().is_some_and(|agent| agent.reachability.is_cut_off(h.clock.read(self.now), false)) {
            let others = (0..self.hosts.len()).filter(|other| *other != host);
            let missing = others.map(|other| (name(other), PerVersion { v4: true, v6: true })).collect();
            return Delivery { missing, arrival: Arrival::Dropped };
        }
        let mut missing = BTreeMap::new();
        for (other, seen) in h.seen.iter().enumerate().filter(|(other, _)| *other != host) {
            let missed = PerVersion { v4: is_missed(seen.v4), v6: is_missed(seen.v6) };
            if missed != PerVersion::default() {
                missing.insert(name(other), missed);
            }
        }
        // If only two hosts are left and one misses the other's probes, both watch for client frames.
        let hears = |other: &usize| h.node.as_ref().is_some_and(|node| node.is_peer_alive(&name(*other)));
        let alone = || (0..self.hosts.len()).filter(hears).count() == 1;
        let in_doubt =
            !missing.is_empty() || h.node.as_ref().is_some_and(|node| node.peer_misses_our_probes());
        let arrival = match (in_doubt && alone(), h.receives_client_traffic()) {
            (false, _) => Arrival::Unknown,
            (true, true) => Arrival::Clients,
            (true, false) => Arrival::Nothing,
        };
        Delivery { missing, arrival }
    }

    /// Returns whether a host is held down, because it reports a delivery failure or has not been free of faults for
    /// long enough.
    pub fn is_held_down(&self, host: usize) -> bool {
        self.hosts[host].node.as_ref().is_some_and(|node| node.has_delivery_failure() || !node.is_stable())
    }
}

/// Returns the maximum time after recovery for which a host may be held down following repeated delivery failures or
/// other faults.
pub fn max_hold_down() -> SimTime {
    nanos(onemac_core::health::MAX_HOLD_DOWN + Duration::from_secs(10))
}
