//! Decides when a host updates its routes, answers and announces VIPs, and keeps relaying after it has left.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use onemac_core::report::HostState;
use onemac_core::time::Time;
use onemac_core::view::ConfigId;

use super::{Announcer, Members, Route};
use crate::agent::Agent;
use crate::core_config;

/// A stopping agent exits once no neighbour has sent it a packet for this long.
const QUIET: Duration = Duration::from_secs(1);

/// What the kernel needs to know about the other live hosts.
#[derive(Clone, Debug, Default)]
pub struct Routes {
    /// The hosts' MAC addresses. Frames from them count as relayed.
    pub hosts: Vec<[u8; 6]>,
    /// The route of each slice, by service.
    pub services: BTreeMap<String, BTreeMap<u32, Route>>,
}

/// The VIPs for which a host answers ARP requests and neighbour solicitations.
#[derive(Clone, Debug, Default)]
pub struct OwnVips {
    /// The VIPs.
    pub vips: Vec<IpAddr>,
    /// The end of the lease.
    pub until: Option<Time>,
}

impl OwnVips {
    /// Returns the VIPs to answer for now. There are none without a lease, even if the agent's event loop is stuck.
    pub fn current(&self, now: Time) -> &[IpAddr] {
        if self.until.is_some_and(|until| now < until) { &self.vips } else { &[] }
    }
}

/// The state of relay mode on one host.
#[derive(Debug, Default)]
pub struct RelayRole {
    /// The host that receives each VIP's traffic.
    pub receivers: BTreeMap<IpAddr, String>,
    members: Members,
    /// Whether the kernel's routes reflect `members`.
    is_routed: bool,
    /// Whether this agent has had time to hear the other hosts. Until then, it seems to be the receiver of every VIP.
    knows_peers: bool,
    /// Whether the hosts agreed on a view at the last tick.
    was_agreed: bool,
    /// The hosts in the latest routes.
    routed_hosts: Vec<[u8; 6]>,
    /// The active configuration, and when it became active.
    config: Option<(ConfigId, Time)>,
    announcer: Announcer,
    linger: Option<Linger>,
}

/// The traffic that reaches a host after it has left.
#[derive(Debug)]
struct Linger {
    until: Time,
    last_packet: Time,
    packets: Option<u64>,
}

impl RelayRole {
    /// Follows any change among the hosts. Returns the routes if the kernel needs new ones.
    pub fn tick(&mut self, now: Time, agent: &Agent) -> Option<Routes> {
        let (config, me) = (agent.configs.active(), &agent.configs.me.name);
        let is_new = self.config.is_none_or(|(id, _)| id != agent.config());
        if is_new {
            self.config = Some((agent.config(), now));
        }
        let members = members(agent);
        if is_new || members != self.members {
            (self.receivers, self.members, self.is_routed) = (members.receivers(config), members, false);
            self.announcer.restart(now);
        }
        // The ownership tables change when the hosts agree.
        self.is_routed &= self.was_agreed || !agent.agreed();
        self.was_agreed = agent.agreed();
        if agent.state() == HostState::Left && self.receivers.values().any(|host| host != me) {
            let until = now + config.timing.drain_timeout;
            self.linger.get_or_insert(Linger { until, last_packet: now, packets: None });
        } else {
            self.linger = None;
        }
        // After a restart or a reload, the routes in the kernel are better than incomplete reports.
        let is_informed =
            agent.agreed() || self.config.is_some_and(|(_, at)| now.since(at) >= config.timing.lease);
        if !is_informed || self.is_routed {
            return None;
        }
        (self.is_routed, self.knows_peers) = (true, true);
        let routes = routes(&self.members, agent);
        self.routed_hosts.clone_from(&routes.hosts);
        Some(routes)
    }

    /// Returns the routes that the kernel needs before a change of slice states, if it does not know all hosts yet.
    ///
    /// A host reports that it is ready for a slice as soon as the change is applied. Its kernel must recognise the frames
    /// that the owner relays from then on.
    pub fn routes_before_change(&mut self, agent: &Agent) -> Option<Routes> {
        let members = agent.agreed().then(|| members(agent))?;
        if members.0.values().filter_map(|member| member.mac).all(|mac| self.routed_hosts.contains(&mac)) {
            return None;
        }
        let routes = routes(&members, agent);
        self.routed_hosts.clone_from(&routes.hosts);
        self.is_routed = false;
        Some(routes)
    }

    /// Returns the VIPs that this host receives.
    pub fn own_vips(&self, agent: &Agent) -> OwnVips {
        let own =
            self.receivers.iter().filter(|(_, host)| self.knows_peers && **host == agent.configs.me.name);
        OwnVips { vips: own.map(|(vip, _)| *vip).collect(), until: agent.lease_until }
    }

    /// Returns whether this host's VIPs must be announced now, and if so, counts the announcement as sent.
    pub fn poll_announcement(&mut self, now: Time, agent: &Agent) -> bool {
        // Do not attract traffic before the kernel knows where to send it. Without a lease, nothing would be sent.
        let has_lease = agent.lease_until.is_some_and(|until| now < until);
        self.is_routed && has_lease && self.announcer.poll(now)
    }

    /// Records the kernel's count of packets to relay, or `None` if it could not be read. It is only needed once the
    /// host [has left](Self::has_left).
    pub fn record_packets(&mut self, now: Time, packets: Option<u64>) {
        if let Some(linger) = self.linger.as_mut().filter(|linger| linger.packets != packets) {
            (linger.packets, linger.last_packet) = (packets, now);
        }
    }

    /// Returns whether this host has left the cluster and neighbours may still be sending to it.
    pub fn has_left(&self) -> bool {
        self.linger.is_some()
    }

    /// Returns whether this host has left the cluster but should keep relaying.
    pub fn is_lingering(&self, now: Time) -> bool {
        self.linger.as_ref().is_some_and(|linger| now < linger.until && now.since(linger.last_packet) < QUIET)
    }
}

fn members(agent: &Agent) -> Members {
    let removed = agent.configs.saved_state().leaving.values();
    let peers = agent.configs.active().hosts.iter().map(|host| &host.name).chain(removed);
    Members::new(agent, &agent.configs.me.name, peers.map(String::as_str))
}

fn routes(members: &Members, agent: &Agent) -> Routes {
    let of_service = |service: String| {
        let mut routes = members.routes(&service, agent.table(&service));
        // The others treat a host that has left like a client, so the owner sends the copies for it.
        if agent.state() == HostState::Left {
            routes.values_mut().for_each(|route| route.holders.clear());
        }
        (service, routes)
    };
    Routes {
        hosts: members.0.values().filter_map(|member| member.mac).collect(),
        services: core_config::services(agent.configs.active()).into_iter().map(of_service).collect(),
    }
}
