//! Simulates which delivery probes arrive, and reports the results to the agents.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::node::Input;
use onemac_core::sight::{Arrival, PerVersion, Sight};

use super::{Event, Host, World};
use crate::clock::{At, MS, nanos};
use crate::config::slowest;
use crate::name::name;

/// Interval at which probes are sent and received probes are read.
const EVERY: At = 100 * MS;

/// Time of the last probe from each other host per IP version, or of that host's first report.
pub(super) type Seen = Vec<PerVersion<At>>;

impl World {
    /// Returns how long a host must receive no probes before it reports a delivery failure.
    pub fn blind_after(&self) -> At {
        slowest(self.config.timing.lease.max(Duration::from_millis(800)))
    }

    pub(super) fn probes(&mut self) {
        self.at(self.now + EVERY, Event::Probes);
        for to in 0..self.hosts.len() {
            for from in (0..self.hosts.len()).filter(|from| *from != to) {
                self.probe(from, to);
            }
            self.update_targets(to);
            if self.hosts[to].awake(self.now) {
                let sight = self.sight(to);
                if sight != self.hosts[to].sight {
                    self.hosts[to].sight = sight.clone();
                    self.feed(to, Input::Sight(sight));
                }
            }
        }
    }

    fn probe(&mut self, from: usize, to: usize) {
        let (now, sender, receiver) = (self.now, &self.hosts[from], &self.hosts[to]);
        let hears = || receiver.node.as_ref().is_some_and(|node| node.hears(&name(from)));
        let leaves = sender.awake(now) && sender.mute == 0 && sender.muffled == 0 && !sender.unplugged;
        let comes = |by: &Host| leaves && sender.answers_vanish.is_none() && by.is_reached();
        let (v4, v6) = (comes(receiver), comes(receiver) && receiver.unreached6 == 0);
        let (v4, v6) = if v4 && v6 || !hears() { (true, true) } else { (v4, v6) };
        let seen = &mut self.hosts[to].seen[from];
        if v4 {
            seen.v4 = now;
        }
        if v6 {
            seen.v6 = now;
        }
    }

    fn sight(&self, host: usize) -> Sight {
        let h = &self.hosts[host];
        let is_missed = |at: At| self.now - at >= self.blind_after();
        // If the router replies to other hosts but not to this one, this host reports all probes as dropped locally.
        if h.node.as_ref().is_some_and(|agent| agent.reachability.is_cut_off(h.clock.read(self.now), false)) {
            let others = (0..self.hosts.len()).filter(|other| *other != host);
            let unseen = others.map(|other| (name(other), PerVersion { v4: true, v6: true })).collect();
            return Sight { unseen, arrival: Arrival::Dropped };
        }
        let mut unseen = BTreeMap::new();
        for (other, seen) in h.seen.iter().enumerate().filter(|(other, _)| *other != host) {
            let missed = PerVersion { v4: is_missed(seen.v4), v6: is_missed(seen.v6) };
            if missed != PerVersion::default() {
                unseen.insert(name(other), missed);
            }
        }
        // If only two hosts are left and one misses the other's probes, both watch for client frames.
        let hears = |other: &usize| h.node.as_ref().is_some_and(|node| node.hears(&name(*other)));
        let alone = || (0..self.hosts.len()).filter(hears).count() == 1;
        let in_doubt = !unseen.is_empty() || h.node.as_ref().is_some_and(|node| node.is_missed());
        let arrival = match (in_doubt && alone(), h.is_reached()) {
            (false, _) => Arrival::Unknown,
            (true, true) => Arrival::Clients,
            (true, false) => Arrival::Nothing,
        };
        Sight { unseen, arrival }
    }

    /// Returns whether a host is held down, because it reports a delivery failure or has not been free of faults for
    /// long enough.
    pub fn is_held_out(&self, host: usize) -> bool {
        self.hosts[host].node.as_ref().is_some_and(|node| node.as_member().blind || !node.is_sound())
    }
}

/// Returns the maximum time after recovery for which a host may be held down following repeated delivery failures or
/// other faults.
pub fn held_out_max() -> At {
    nanos(onemac_core::health::MAX_PAUSE + Duration::from_secs(10))
}
