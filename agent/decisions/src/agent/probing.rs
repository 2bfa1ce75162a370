//! Connects the router probes to the core.

use std::net::IpAddr;

use onemac_core::node::Input;
use onemac_core::time::Time;

use super::Agent;
use crate::core_config;
use crate::reachability::{Probe, Traffic, UnresponsivePeers};

impl Agent {
    /// Returns whether [`Self::probe`] has any work to do.
    pub fn is_probing_due(&self, now: Time) -> bool {
        self.reachability.next_deadline().is_some_and(|due| now >= due)
            || self.reachability.is_checking()
            || self.needs_reachability_probe(now)
    }

    /// Returns the probes to send now and passes the results so far to the core. All received replies must first be
    /// passed to [`Self::reachability`].
    pub fn probe(&mut self, now: Time) -> Vec<Probe> {
        let probes = self.reachability.poll(now, self.unresponsive(now));
        let Agent { reachability, node, configs, .. } = self;
        reachability.record_peer_results(now, |router: IpAddr| {
            let mut peers = configs.active().hosts.iter().filter(|host| node.is_peer_alive(&host.name));
            // A router with a rate limit may spend all of its replies on that peer, which says nothing about our link.
            let is_limited = |host: &str| {
                let limited = node.extras_of(host).router_is_rate_limited;
                if router.is_ipv6() { limited.v6 } else { limited.v4 }
            };
            let address = router.to_string();
            peers.any(|host| {
                node.probe_results_for(&host.name).routers.get(&address) == Some(&true)
                    && !is_limited(&host.name)
            })
        });
        let verdict = self.reachability.verdict(now);
        if verdict != self.reachability() {
            self.handle(now, Input::Reachability(verdict));
        }
        probes
    }

    /// Handles an unsolicited ARP reply for a VIP from a peer.
    pub fn handle_peer_arp(&mut self, now: Time, host: &str) {
        if self.reachability.is_checking() && self.unresponsive_peers(now).any(|(peer, _)| peer == host) {
            self.reachability.observe(Traffic::PeerArp);
        }
    }

    fn unresponsive(&self, now: Time) -> Option<UnresponsivePeers> {
        if !self.needs_reachability_probe(now) {
            return None;
        }
        let recently = core_config::timing(self.configs.active()).expiry() * 2;
        let mut peers =
            UnresponsivePeers { is_serving: self.state().is_serving(), ..UnresponsivePeers::default() };
        for (host, heard) in self.unresponsive_peers(now) {
            peers.recent += usize::from(now.since(heard) < recently);
            let extras = self.extras_of(host);
            peers.reports_rate_limit |= extras.router_is_rate_limited.v4 || extras.router_is_rate_limited.v6;
            if !extras.self_check_failed {
                peers.last_heard = peers.last_heard.max(Some(heard));
            }
        }
        if !peers.is_serving {
            // Over a very lossy link, a report's body can take much longer to arrive than its heartbeats.
            let heartbeats = self.exchange.undelivered_heartbeats();
            let healthy = heartbeats.filter(|(host, _)| !self.extras_of(host).self_check_failed);
            peers.last_heard = peers.last_heard.max(healthy.map(|(_, at)| at).max());
        }
        Some(peers)
    }
}
