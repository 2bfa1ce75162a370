//! Decides when a host updates its routes, answers and announces VIPs, and keeps relaying after it
//! has left.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use onemac_core::report::HostState;
use onemac_core::slices::SliceSet;
use onemac_core::time::Time;
use onemac_core::view::ConfigId;

use super::leftover::LeftoverTraffic;
use super::{Announcer, Member, Members, Route};
use crate::agent::Agent;
use crate::core_config;

/// A stopping agent exits once no neighbour has sent it a packet for this long.
const QUIET: Duration = Duration::from_secs(1);
/// The same for `onemac drain --wait`. It is longer, because the host may be switched off without
/// further ado.
const QUIET_AFTER_DRAIN: Duration = Duration::from_secs(3);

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
    /// Returns the VIPs to answer for now. There are none without a lease, even if the agent's
    /// event loop is stuck.
    pub fn current(&self, now: Time) -> &[IpAddr] {
        if self.until.is_some_and(|until| now < until) {
            &self.vips
        } else {
            &[]
        }
    }
}

/// The state of relay mode on one host.
#[derive(Debug, Default)]
pub struct RelayRole {
    /// The host that receives each VIP's traffic.
    pub receivers: BTreeMap<IpAddr, String>,
    /// Whether the network is routed, so that the traffic which reaches a standby is lost.
    pub is_network_routed: bool,
    members: Members,
    /// Whether the kernel's routes reflect `members`.
    is_routed: bool,
    /// Whether this agent has had time to hear the other hosts. Until then, it seems to be the
    /// receiver of every VIP.
    knows_peers: bool,
    /// Whether the hosts agreed on a view at the last tick.
    was_agreed: bool,
    /// The hosts in the latest routes.
    routed_hosts: Vec<[u8; 6]>,
    /// The active configuration, and when it became active.
    config: Option<(ConfigId, Time)>,
    announcer: Announcer,
    /// The traffic that reaches this host while it should get none.
    leftover: Option<LeftoverTraffic>,
    /// When a host that has left stops relaying at the latest.
    linger_until: Option<Time>,
}

impl RelayRole {
    /// Follows any change among the hosts. Returns the routes if the kernel needs new ones.
    pub fn tick(&mut self, now: Time, agent: &Agent) -> Option<Routes> {
        let config = agent.configs.active();
        let is_new = self.config.is_none_or(|(id, _)| id != agent.config());
        if is_new {
            self.config = Some((agent.config(), now));
        }
        let members = members(agent);
        if is_new || members != self.members {
            (self.receivers, self.members, self.is_routed) =
                (members.receivers(config), members, false);
            self.announcer.restart(now);
        }
        // The ownership tables change when the hosts agree.
        self.is_routed &= self.was_agreed || !agent.agreed();
        self.was_agreed = agent.agreed();
        self.watch_leftover_traffic(now, agent);
        // After a restart or a reload, the routes in the kernel are better than incomplete reports.
        let is_informed = agent.agreed()
            || self
                .config
                .is_some_and(|(_, at)| now.since(at) >= config.timing.lease);
        if !is_informed || self.is_routed {
            return None;
        }
        (self.is_routed, self.knows_peers) = (true, true);
        let routes = routes(&self.members, agent);
        self.routed_hosts.clone_from(&routes.hosts);
        Some(routes)
    }

    fn watch_leftover_traffic(&mut self, now: Time, agent: &Agent) {
        let me = &agent.configs.me.name;
        let lingers =
            agent.state() == HostState::Left && self.receivers.values().any(|host| host != me);
        let limit = self
            .linger_until
            .unwrap_or(now + agent.configs.active().timing.drain_timeout);
        self.linger_until = lingers.then(|| {
            agent
                .stop_deadline()
                .map_or(limit, |deadline| deadline.min(limit))
        });
        let owns_nothing = |local: &Member| local.claims.values().all(SliceSet::is_empty);
        let expects_nothing = (agent.state() == HostState::Draining || self.is_network_routed)
            && self.members.0.get(me).is_some_and(owns_nothing);
        if !lingers && !expects_nothing {
            return self.leftover = None;
        }
        let leftover = self.leftover.get_or_insert(LeftoverTraffic::new(now));
        if !lingers
            && agent
                .moving_slices()
                .values()
                .any(|slices| !slices.is_empty())
        {
            leftover.record_connections(now);
        }
    }

    /// Returns the routes that the kernel needs before a change of slice states, if it does not
    /// know all hosts yet.
    ///
    /// A host reports that it is ready for a slice as soon as the change is applied. Its kernel
    /// must recognise the frames that the owner relays from then on.
    pub fn routes_before_change(&mut self, agent: &Agent) -> Option<Routes> {
        let members = agent.agreed().then(|| members(agent))?;
        if members
            .0
            .values()
            .filter_map(|member| member.mac)
            .all(|mac| self.routed_hosts.contains(&mac))
        {
            return None;
        }
        let routes = routes(&members, agent);
        self.routed_hosts.clone_from(&routes.hosts);
        self.is_routed = false;
        Some(routes)
    }

    /// Returns the VIPs that this host receives.
    pub fn own_vips(&self, agent: &Agent) -> OwnVips {
        let own = self
            .receivers
            .iter()
            .filter(|(_, host)| self.knows_peers && **host == agent.configs.me.name);
        OwnVips {
            vips: own.map(|(vip, _)| *vip).collect(),
            until: agent.lease_until,
        }
    }

    /// Returns whether this host's VIPs must be announced now, and if so, counts the announcement
    /// as sent.
    pub fn poll_announcement(&mut self, now: Time, agent: &Agent) -> bool {
        // Do not attract traffic before the kernel knows where to send it. Without a lease, nothing
        // would be sent.
        let has_lease = agent.lease_until.is_some_and(|until| now < until);
        self.is_routed && has_lease && self.announcer.poll(now)
    }

    /// Returns how often [`Self::record_packets`] must be called, if at all.
    pub fn counting_interval(&self) -> Option<Duration> {
        // A host may stay drained for days.
        self.leftover.as_ref().map(|_| {
            if self.linger_until.is_some() {
                QUIET / 10
            } else {
                QUIET / 2
            }
        })
    }

    /// Records the kernel's count of packets to relay, or `None` if it could not be read.
    pub fn record_packets(&mut self, now: Time, packets: Option<u64>) {
        if let Some((leftover, packets)) = self.leftover.as_mut().zip(packets) {
            leftover.record(now, packets);
        }
    }

    /// Returns whether this host has left the cluster but should keep relaying.
    pub fn is_lingering(&self, now: Time) -> bool {
        self.linger_until.is_some_and(|until| now < until) && !self.is_quiet_for(now, QUIET)
    }

    /// Returns whether this host is drained, and no machine sends it VIP traffic any more.
    pub fn is_idle(&self, now: Time) -> bool {
        self.is_quiet_for(now, QUIET_AFTER_DRAIN)
    }

    /// Returns whether a machine keeps sending VIP traffic to this host, although it should get
    /// none.
    pub fn has_stale_sender(&self, now: Time) -> bool {
        self.leftover
            .as_ref()
            .is_some_and(|leftover| leftover.persists(now))
    }

    fn is_quiet_for(&self, now: Time, duration: Duration) -> bool {
        self.leftover
            .as_ref()
            .is_some_and(|leftover| leftover.is_quiet_for(now, duration))
    }
}

fn members(agent: &Agent) -> Members {
    let removed = agent.configs.saved_state().leaving.values();
    let peers = agent
        .configs
        .active()
        .hosts
        .iter()
        .map(|host| &host.name)
        .chain(removed);
    Members::new(agent, &agent.configs.me.name, peers.map(String::as_str))
}

fn routes(members: &Members, agent: &Agent) -> Routes {
    let of_service = |service: String| {
        let mut routes = members.routes(&service, agent.table(&service));
        // The others treat a host that has left like a client, so the owner sends the copies for
        // it.
        if agent.state() == HostState::Left {
            routes.values_mut().for_each(|route| route.holders.clear());
        }
        (service, routes)
    };
    Routes {
        hosts: members.0.values().filter_map(|member| member.mac).collect(),
        services: core_config::services(agent.configs.active())
            .into_iter()
            .map(of_service)
            .collect(),
    }
}
