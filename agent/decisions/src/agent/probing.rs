//! Connects the router probes to the core.

use std::net::IpAddr;

use onemac_core::node::Input;
use onemac_core::time::Time;

use super::Agent;
use crate::core_config;
use crate::reachability::{PeerResult, Probe, Traffic, UnresponsivePeers};

impl Agent {
    /// Returns whether [`Self::probe`] has any work to do.
    pub fn is_probing_due(&self, now: Time) -> bool {
        self.reachability.next_deadline().is_some_and(|due| now >= due)
            || self.reachability.is_checking()
            || self.reachability.doubts_uplink()
            || self.needs_reachability_probe(now)
            || self.has_inbound_loss()
            || self.reachability.peers_miss_frames() != self.exchange.peers_miss_frames()
    }

    /// Returns the probes to send now and passes the results so far to the core. All received replies must first be
    /// passed to [`Self::reachability`].
    pub fn probe(&mut self, now: Time) -> Vec<Probe> {
        self.reachability.set_peers_miss_frames(now, self.exchange.peers_miss_frames());
        self.reachability.cannot_receive = self.cannot_receive(now);
        if !self.exchange.hears_any_peer(now) {
            self.reachability.heard_no_peer_at = Some(now);
        }
        let probes = self.reachability.poll(now, self.unresponsive(now));
        let Agent { reachability, node, configs, .. } = self;
        reachability.record_peer_results(now, |router: IpAddr| {
            let peers =
                configs.active().hosts.iter().filter(|host| node.probing_peer(now, &host.name).is_some());
            let is_limited = |host: &str| {
                let limited = node.extras_of(host).router_is_rate_limited;
                if router.is_ipv6() { limited.v6 } else { limited.v4 }
            };
            let address = router.to_string();
            peers
                .filter(|host| node.probe_results_for(&host.name).routers.get(&address) == Some(&true))
                .map(|host| {
                    if is_limited(&host.name) { PeerResult::RateLimitedReplies } else { PeerResult::Replies }
                })
                .max()
                .unwrap_or_default()
        });
        let verdict = self.reachability.verdict(now);
        if verdict != self.reachability() {
            self.handle(now, Input::Reachability(verdict));
        }
        // Missing replies alone may be due to a rate limit, and missing heartbeats to the peer's link. Together they point to this
        // host. Unlike the self-check, this also applies to a host that serves alone while its peers are held down.
        let is_lossy = self.reachability.misses_replies() && self.exchange.hears_peers_intermittently(now);
        let is_uplink_down = self.reachability.check_uplink(now, || self.node.silent_peer(now));
        let has_loss = is_lossy || is_uplink_down || self.is_behind_lossy_uplink(now);
        if has_loss != self.has_inbound_loss() {
            self.handle(now, Input::InboundLoss(has_loss));
        }
        probes
    }

    /// Handles an unsolicited ARP reply for a VIP from a peer.
    pub fn handle_peer_arp(&mut self, now: Time, host: &str) {
        if self.reachability.is_checking() && self.unresponsive_peers(now).any(|(peer, _)| peer == host) {
            self.reachability.observe(Traffic::PeerArp);
        }
    }

    /// Returns whether the router replies to a peer but hardly to this host, and this host cannot simply hand its slices over.
    ///
    /// The loss has then made that peer drop out of the view. It would do so again if this host rejoined, so the result holds for
    /// as long as the router replies only to the peer.
    fn is_behind_lossy_uplink(&self, now: Time) -> bool {
        let Some(since) = self.reachability.router_lost_since() else { return false };
        let reaches_router = |host: &str| {
            // A router with a rate limit may be spending all of its replies on that peer, so lost heartbeats must confirm the loss.
            let limited = self.extras_of(host).router_is_rate_limited;
            let is_evidence = !limited.v4 && !limited.v6 || self.exchange.hears_intermittently(now, host);
            is_evidence && self.probe_results_for(host).routers.values().any(|replies| *replies)
        };
        let peers = || self.possible_successors(now, since).filter(|host| reaches_router(host));
        peers().next().is_some() && (self.has_inbound_loss() || !peers().any(|host| self.is_peer_alive(host)))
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
