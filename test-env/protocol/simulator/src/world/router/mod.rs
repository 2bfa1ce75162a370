//! Simulates the router, or the neighbours on a network without one. The router replies to probes
//! and forwards client frames.

pub(super) mod bystander;

use std::net::{IpAddr, Ipv6Addr};
use std::rc::Rc;

use onemac_decisions::reachability::neighbours::Neighbour;
use onemac_decisions::reachability::{ClientFrame, Probe};
use onemac_decisions::resolution::Reply;

use super::{Event, Host, World};
use crate::clock::{MS, SimTime};
use crate::config::{Config, Router};
use crate::name::name;
use crate::network::{Content, Port};

/// Address and MAC address of the machine that hosts probe.
const ADDRESS: [u8; 4] = [10, 0, 255, 1];
const MAC: [u8; 6] = [2, 0, 0, 0, 255, 1];
/// The router's second address in dual-stack runs. Clients on a network without a router use only
/// IPv4.
const IPV6_ADDRESS: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1));
/// Address and MAC address of another client on a network without a router.
const OTHER_ADDRESS: [u8; 4] = [10, 0, 255, 2];
const OTHER_MAC: [u8; 6] = [2, 0, 0, 0, 255, 2];
/// Rate limit of [`Router::RateLimited`]: one reply per second, with bursts of five.
///
/// Its second is 1 % too long. Simulated timers are exact, so the router would otherwise stay in
/// phase with one host's probes and answer only that host for ever. Real timers fire a little late
/// and drift apart.
const LIMIT: (SimTime, u64) = (1010 * MS, 5);
/// What [`Router::LimitsEachSource`] leaves for a host's probes. Its other ARP frames take two of
/// the four per second, and one of a burst of four.
const LIMIT_FOR_EACH_SOURCE: (SimTime, u64) = (500 * MS, 3);

/// State of the machine that hosts probe.
#[derive(Debug, Default)]
pub struct RouterState {
    /// Number of active faults that keep it down.
    pub down: u32,
    /// When its token bucket will be full again.
    full_at: SimTime,
}

/// Returns the routers in every host's routing table.
pub(super) fn addresses(config: &Config) -> Vec<IpAddr> {
    match config.router {
        Router::None => Vec::new(),
        _ => vec![ADDRESS.into(), IPV6_ADDRESS],
    }
}

impl World {
    /// Returns whether client frames reach the hosts' network. On a flat network, other clients
    /// remain when one neighbour is unplugged.
    pub fn has_clients(&self) -> bool {
        self.config.frames_every_ms > 0
            && (self.router.down == 0 || self.config.router == Router::None)
    }

    /// Returns whether a host knows a running machine outside the cluster.
    pub fn can_probe(&self, host: &Host) -> bool {
        self.router.down == 0 && self.has_probe_target(host)
    }

    /// Returns whether a host knows a machine outside the cluster, running or not.
    pub fn has_probe_target(&self, host: &Host) -> bool {
        self.config.router != Router::None
            || host
                .node
                .as_ref()
                .is_some_and(|agent| agent.reachability().has_target())
    }

    /// Delivers a client frame to every reachable host, or in relay mode to the hosts in the
    /// neighbour cache.
    pub(super) fn send_client_frame(&mut self) {
        self.schedule(self.now + self.config.frames_every_ms * MS, Event::Client);
        if !self.has_clients() {
            return;
        }

        let (address, mac) = if self.router.down == 0 {
            (ADDRESS, MAC)
        } else {
            (OTHER_ADDRESS, OTHER_MAC)
        };
        let neighbour = (self.config.router == Router::None).then_some(address.into());
        let frame = ClientFrame { mac, neighbour };

        let recipients = self.config.relay.map(|_| self.route_client_frames());
        for host in 0..self.hosts.len() {
            if recipients.as_ref().is_none_or(|it| it.contains(&host)) {
                self.deliver_client_frame(host, frame);
            }
        }
    }

    fn deliver_client_frame(&mut self, host: usize, frame: ClientFrame) {
        let machine = &mut self.hosts[host];
        let loss = machine.port.inbound.loss.max(machine.uplink_loss);
        if !machine.receives_client_traffic() || self.rng.chance(loss) {
            let is_behind_failed_uplink = machine.uplink_loss > 0 && machine.receives_vip_frames();
            if is_behind_failed_uplink && self.config.has_noisy_neighbour() {
                self.notify_frame(host);
            }
            return;
        }

        let sender = Neighbour {
            mac: frame.mac,
            address: frame.neighbour,
        };
        machine.probes.neighbours.record(sender, false);

        if let Some(agent) = &mut machine.node
            && !machine.kernel.is_frozen
            && agent.wants_client_frames(machine.clock.read(self.now))
        {
            agent.handle_client_frame(frame);
        }
        self.notify_frame(host);
    }

    pub(super) fn send_router_probe(&mut self, host: usize, probe: Probe) {
        self.log(|| format!("  {} probes {}", name(host), probe.target));
        if probe.target == bystander::ADDRESS {
            self.ask_bystander(host);
            return;
        }
        self.counts.router_probes += u64::from(probe.target.is_ipv4());

        if let Some(at) = self.reply_time(host, probe.target) {
            let reply = Event::Reply {
                host,
                agent: self.hosts[host].agent,
                from: probe.target,
            };
            self.schedule(at, reply);
        }
    }

    /// Returns when the reply to a probe that is sent now leaves the host's switch port, if it
    /// does.
    fn reply_time(&mut self, host: usize, target: IpAddr) -> Option<SimTime> {
        let machine = &self.hosts[host];
        let is_connected = machine.can_send_frames()
            && !machine.uplink_blocks
            && machine.off_segment == 0
            && (target.is_ipv4() || machine.ipv6_replies_lost == 0);
        let Port { inbound, outbound } = machine.port;
        let frame = Content::Frame(Rc::from([0; 64]));

        let arrival = outbound.delivery_time(&mut self.rng, self.now, &frame)?;
        if !is_connected || !self.target_replies(target, host, arrival) {
            return None;
        }
        inbound.delivery_time(&mut self.rng, arrival + MS, &frame)
    }

    fn target_replies(&mut self, target: IpAddr, host: usize, at: SimTime) -> bool {
        let (full_at, (interval, burst)) = match self.config.router {
            _ if target == IpAddr::from(OTHER_ADDRESS) => return true,
            _ if self.router.down > 0 => return false,
            // The rate limits apply to ARP.
            _ if target.is_ipv6() => return true,
            Router::Plain | Router::None => return true,
            Router::LimitsEachSource => (
                &mut self.hosts[host].arp_limit_full_at,
                LIMIT_FOR_EACH_SOURCE,
            ),
            Router::RateLimited => (&mut self.router.full_at, LIMIT),
        };

        let has_token = *full_at < at + interval * burst;
        if has_token {
            *full_at = at.max(*full_at) + interval;
        }
        has_token
    }

    /// Puts a probe reply into an agent's socket.
    pub(super) fn deliver_probe_reply(&mut self, host: usize, agent: u64, from: IpAddr) {
        if from == bystander::ADDRESS {
            self.deliver_bystander_reply(host);
            return;
        }

        let machine = &mut self.hosts[host];
        let is_received = machine.agent == agent
            && machine.receives_segment_frames()
            && !machine.is_hypervisor_queue_full()
            && (machine.uplink_loss == 0 || !self.rng.chance(machine.uplink_loss));

        if is_received && machine.node.is_some() {
            let mac = if from == IpAddr::from(OTHER_ADDRESS) {
                OTHER_MAC
            } else {
                MAC
            };
            let reply = Reply {
                address: from,
                advertised: Some(mac),
                sender: mac,
                is_multicast: false,
                is_for_this_host: true,
            };
            let sender = Neighbour {
                mac,
                address: Some(from),
            };
            machine.probes.neighbours.record(sender, true);
            self.queue_reply(host, reply);
            self.log(|| format!("  {} gets a probe reply from {from}", name(host)));
            self.notify_frame(host);
        }
    }
}
