//! Connects the router probes to the core.

use std::net::IpAddr;

use onemac_core::node::Input;
use onemac_core::time::Time;

use super::Agent;
use crate::for_core;
use crate::reachability::{Probe, Traffic, Unresponsive};

impl Agent {
    /// Returns whether [`Self::probe`] has any work to do.
    pub fn is_probing_due(&self, now: Time) -> bool {
        self.reachability.due().is_some_and(|due| now >= due)
            || self.reachability.is_checking()
            || self.wants_answers(now)
    }

    /// Returns the probes to send now and passes the results so far to the core. All received replies must first be
    /// passed to [`Self::reachability`].
    pub fn probe(&mut self, now: Time) -> Vec<Probe> {
        let probes = self.reachability.poll(now, self.unresponsive(now));
        let Agent { reachability, node, definitions, .. } = self;
        reachability.compare(now, |router: IpAddr| {
            let mut peers = definitions.in_force().hosts.iter().filter(|host| node.hears(&host.name));
            let router = router.to_string();
            peers.any(|host| node.findings_of(&host.name).routers.get(&router) == Some(&true))
        });
        let verdict = self.reachability.verdict(now);
        if verdict != self.reached() {
            self.handle(now, Input::Reached(verdict));
        }
        probes
    }

    /// Handles an unsolicited ARP reply for a VIP from a peer.
    pub fn heard_peer_by_arp(&mut self, now: Time, host: &str) {
        if self.reachability.is_checking() && self.unresponsive_peers(now).any(|(peer, _)| peer == host) {
            self.reachability.observe(Traffic::PeerArp);
        }
    }

    fn unresponsive(&self, now: Time) -> Option<Unresponsive> {
        if !self.wants_answers(now) {
            return None;
        }
        let recently = for_core::timing(self.definitions.in_force()).expiry() * 2;
        let mut peers = Unresponsive { is_serving: self.state().serves(), ..Unresponsive::default() };
        for (host, heard) in self.unresponsive_peers(now) {
            peers.recent += usize::from(now.since(heard) < recently);
            if !self.extras_of(host).self_check_failed {
                peers.last_heard = peers.last_heard.max(Some(heard));
            }
        }
        Some(peers)
    }
}
