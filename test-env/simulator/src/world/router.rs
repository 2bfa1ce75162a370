//! Simulates the router, or the neighbours on a network without one. The router replies to probes and forwards client
//! frames.

use std::net::IpAddr;
use std::rc::Rc;

use onemac_core::node::Input;
use onemac_core::probe_results::ProbeResults;
use onemac_decisions::reachability::Traffic;

use super::{Event, Host, World};
use crate::clock::{MS, SimTime};
use crate::config::Router;
use crate::name::name;
use crate::network::Content;

/// Address and MAC address of the machine that hosts probe.
const ADDRESS: [u8; 4] = [10, 0, 255, 1];
const MAC: [u8; 6] = [2, 0, 0, 0, 255, 1];
/// MAC address of the other clients on a network without a router.
const OTHER_MAC: [u8; 6] = [2, 0, 0, 0, 255, 2];
/// Rate limit of [`Router::RateLimited`]: one reply per second, with bursts of five.
const LIMIT: (SimTime, u64) = (1000 * MS, 5);

/// State of the machine that hosts probe.
#[derive(Debug, Default)]
pub struct RouterState {
    /// Number of active faults that keep it down.
    pub down: u32,
    /// When its token bucket will be full again.
    full_at: SimTime,
}

impl World {
    /// Returns whether client frames reach the hosts' network. On a flat network, other clients remain when one
    /// neighbour is unplugged.
    pub fn has_clients(&self) -> bool {
        self.config.frames_every_ms > 0 && (self.router.down == 0 || self.config.router == Router::None)
    }

    /// Returns whether a host knows a running machine outside the cluster.
    pub fn can_probe(&self, host: &Host) -> bool {
        self.router.down == 0 && self.has_probe_target(host)
    }

    /// Returns whether a host knows a machine outside the cluster, running or not.
    pub fn has_probe_target(&self, host: &Host) -> bool {
        self.config.router != Router::None || host.knows_neighbour
    }

    /// Delivers a client frame to every reachable host, or in relay mode to the hosts in the neighbour cache.
    pub(super) fn client(&mut self) {
        self.schedule(self.now + self.config.frames_every_ms * MS, Event::Client);
        if !self.has_clients() {
            return;
        }
        let is_probed = self.router.down == 0;
        let traffic = match self.config.router {
            Router::None => Traffic::Local(if is_probed { MAC } else { OTHER_MAC }),
            Router::Plain | Router::RateLimited => Traffic::Routed,
        };
        let recipients = self.config.relay.map(|_| self.route_client_frames());
        for host in
            (0..self.hosts.len()).filter(|host| recipients.as_ref().is_none_or(|it| it.contains(host)))
        {
            let h = &mut self.hosts[host];
            if !h.receives_client_traffic() || self.rng.chance(h.port.0.loss.max(h.uplink_loss)) {
                continue;
            }
            h.knows_neighbour |= is_probed;
            if let Some(agent) = h.node.as_mut().filter(|agent| agent.reachability.wants_traffic()) {
                agent.reachability.observe(traffic);
            }
            self.notify_frame(host);
        }
    }

    /// Sets an agent's probe targets and passes its probe results on to its peers.
    pub(super) fn update_targets(&mut self, host: usize) {
        let h = &mut self.hosts[host];
        let Some(agent) = h.node.as_mut().filter(|_| h.paused_until <= self.now) else { return };
        let target = [IpAddr::from(ADDRESS)];
        let (routers, neighbours): (&[IpAddr], &[IpAddr]) = match self.config.router {
            _ if h.unplugged => (&[], &[]),
            Router::None if h.knows_neighbour => (&[], &target),
            Router::None => (&[], &[]),
            _ => (&target, &[]),
        };
        agent.reachability.set_targets(routers, neighbours);
        let known = &agent.probe_results_for(&name(host)).routers;
        if !agent.reachability.router_states().map(|(_, replies)| replies).eq(known.values().copied()) {
            let routers = agent.reachability.router_states().map(|(at, replies)| (at.to_string(), replies));
            let findings = ProbeResults { routers: routers.collect(), ..ProbeResults::default() };
            self.feed(host, Input::ProbeResults(Box::new(findings)));
        } else if agent.is_probing_due(h.clock.read(self.now)) {
            self.follow_up(host);
        }
    }

    /// Sends an agent's probes that are due.
    pub(super) fn send_probes(&mut self, host: usize) {
        let h = &mut self.hosts[host];
        let now = h.clock.read(self.now);
        let Some(agent) = h.node.as_mut().filter(|agent| agent.is_probing_due(now)) else { return };
        for _ in agent.probe(now) {
            self.counts.router_probes += 1;
            let h = &self.hosts[host];
            let ((into, out), agent) = (h.port, h.agent);
            let is_connected = h.can_send_frames() && !h.uplink_blocks && h.off_segment == 0;
            let frame = Content::Frame(Rc::from([0; 64]));
            let there = out.delivery_time(&mut self.rng, self.now, &frame).filter(|_| is_connected);
            let replied = there.filter(|at| self.router_replies(*at));
            if let Some(at) = replied.and_then(|at| into.delivery_time(&mut self.rng, at + MS, &frame)) {
                self.schedule(at, Event::Reply { host, agent });
            }
        }
    }

    fn router_replies(&mut self, at: SimTime) -> bool {
        let (interval, burst) = LIMIT;
        let has_token = self.router.full_at < at + interval * burst;
        if self.config.router == Router::RateLimited && has_token && self.router.down == 0 {
            self.router.full_at = self.router.full_at.max(at) + interval;
        }
        self.router.down == 0 && has_token
    }

    /// Delivers a probe reply. A paused agent finds it in its socket before it counts any probe as lost.
    pub(super) fn reply(&mut self, host: usize, agent: u64) {
        let h = &mut self.hosts[host];
        let is_received = h.agent == agent
            && h.cannot_receive + h.off_segment == 0
            && !h.unplugged
            && (h.uplink_loss == 0 || !self.rng.chance(h.uplink_loss));
        if let Some(agent) = h.node.as_mut().filter(|_| is_received) {
            agent.reachability.handle_reply(h.clock.read(self.now), ADDRESS.into(), MAC);
            self.notify_frame(host);
        }
    }
}
