//! Decides when a host updates its routes, answers and announces VIPs, and keeps relaying after it
//! has left.
//!
//! The kernel's routes follow the cluster with a delay, which has these effects. A host that
//! becomes the receiver as it joins can drop packets for a few milliseconds. While the receiver's
//! routes are out of date, a datagram of a service with `track: sessions` can reach its owner
//! twice. If the receiver's kernel takes more than 100 ms to follow a handover, new flows of the
//! moving slices are dropped until it has caught up.
//!
//! A stopping host is shown as `left` while it keeps relaying.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use onemac_core::report::HostState;
use onemac_core::slices::SliceSet;
use onemac_core::time::Time;
use onemac_core::view::ConfigId;

use super::leftover::LeftoverTraffic;
use super::{Announcement, Announcer, LocalState, Members, Refresh, Route};
use crate::core_config;
use crate::defect::Defect;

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

/// Which VIPs a host receives, and what its kernel knows about the other hosts.
#[derive(Debug, Default)]
pub(super) struct RelayRole {
    /// The host that receives each VIP's traffic.
    pub receivers: BTreeMap<IpAddr, String>,
    /// Whether the network is routed, so that the traffic which reaches a standby is lost.
    pub is_network_routed: bool,
    members: Members,
    /// Whether the kernel's routes reflect `members`.
    has_current_routes: bool,
    /// Whether this agent has had time to hear the other hosts. Until then, it seems to be the
    /// receiver of every VIP.
    knows_peers: bool,
    /// Whether this agent has resumed from a checkpoint, and has had no reload since.
    has_resumed: bool,
    /// Whether the hosts agreed on a view at the last tick.
    was_agreed: bool,
    /// The hosts in the latest routes.
    routed_hosts: Vec<[u8; 6]>,
    /// The active configuration, and when it became active.
    config: Option<(ConfigId, Time)>,
    announcer: Announcer,
    refresh: Refresh,
    /// The traffic that reaches this host while it should get none.
    leftover: Option<LeftoverTraffic>,
    /// When a host that has left stops relaying at the latest.
    linger_until: Option<Time>,
}

impl RelayRole {
    /// Follows any change among the hosts. Returns the routes if the kernel needs new ones.
    pub fn tick(&mut self, now: Time, local: LocalState) -> Option<Routes> {
        self.follow_members(now, local);
        self.watch_leftover_traffic(now, local);

        if self.has_current_routes || !self.is_informed(now, local) {
            return None;
        }

        self.has_current_routes = true;
        if self.knows_peers && Defect::StaleRoutes.is(local.defect) {
            return None;
        }

        self.knows_peers = true;
        let routes = routes(&self.members, local);
        self.routed_hosts.clone_from(&routes.hosts);
        Some(routes)
    }

    /// After a restart or a reload, the routes in the kernel are better than incomplete reports.
    fn is_informed(&self, now: Time, local: LocalState) -> bool {
        let lease = local.config().timing.lease;
        let has_waited = self.config.is_some_and(|(_, at)| now.since(at) >= lease);

        // While a host is down, a restarted agent hears the others long before it agrees with them.
        let node = local.node;
        let has_heard_all = || {
            !local
                .known_hosts()
                .any(|host| node.awaits_first_report(host))
        };

        node.agreed() || has_waited || (self.has_resumed && has_heard_all())
    }

    /// Updates the receivers, and marks the routes as outdated if the cluster has changed.
    fn follow_members(&mut self, now: Time, local: LocalState) {
        let has_new_config = self.config.is_none_or(|(id, _)| id != local.node.config());
        if has_new_config {
            self.has_resumed = self.config.is_none() && local.node.state() != HostState::Joining;
            self.config = Some((local.node.config(), now));
        }

        let hosts = local.known_hosts();
        if has_new_config || !self.members.are_current(local.node, local.name(), hosts) {
            self.members = members(local);
            self.receivers = self.members.receivers(local.config());
            self.has_current_routes = false;
            self.announcer.restart(now);
            self.refresh = Refresh::of(local.node, local.configs);
        }

        // The ownership tables change when the hosts agree.
        if local.node.agreed() && !self.was_agreed {
            self.has_current_routes = false;
        }
        self.was_agreed = local.node.agreed();
    }

    fn watch_leftover_traffic(&mut self, now: Time, local: LocalState) {
        let me = local.name();
        let lingers =
            local.node.state() == HostState::Left && self.receivers.values().any(|host| host != me);
        self.linger_until = lingers.then(|| self.linger_deadline(now, local));

        let member = self.members.0.get(me);
        let owns_nothing =
            member.is_some_and(|member| member.claims.values().all(SliceSet::is_empty));
        let expects_nothing =
            owns_nothing && (local.node.state() == HostState::Draining || self.is_network_routed);
        if !lingers && !expects_nothing {
            self.leftover = None;
            return;
        }

        let leftover = self.leftover.get_or_insert(LeftoverTraffic::new(now));
        let has_connections = !local.node.moving_slices().values().all(BTreeMap::is_empty);
        if has_connections && !lingers {
            leftover.record_connections(now);
        }
    }

    /// Lingering ends `drain_timeout` after it began, or at the stop deadline if that is earlier.
    fn linger_deadline(&self, now: Time, local: LocalState) -> Time {
        let drain_timeout = local.config().timing.drain_timeout;
        let limit = self.linger_until.unwrap_or(now + drain_timeout);
        local.stop_deadline.map_or(limit, |stop| stop.min(limit))
    }

    /// Returns the routes that the kernel needs before a change of slice states, if it does not
    /// know all hosts yet.
    ///
    /// A host reports that it is ready for a slice as soon as the change is applied. Its kernel
    /// must recognise the frames that the owner relays from then on.
    pub fn routes_before_change(&mut self, local: LocalState) -> Option<Routes> {
        if !local.node.agreed() {
            return None;
        }

        let members = members(local);
        let mut macs = members.0.values().filter_map(|member| member.mac);
        if macs.all(|mac| self.routed_hosts.contains(&mac)) {
            return None;
        }

        let routes = routes(&members, local);
        self.routed_hosts.clone_from(&routes.hosts);
        self.has_current_routes = false;
        Some(routes)
    }

    /// Returns the VIPs that this host receives.
    pub fn own_vips(&self, local: LocalState) -> OwnVips {
        let own = self
            .receivers
            .iter()
            .filter(|(_, host)| self.knows_peers && **host == local.name());
        OwnVips {
            vips: own.map(|(vip, _)| *vip).collect(),
            until: local.lease_until,
        }
    }

    /// Returns the announcement of this host's VIPs that is due, if any, and counts it as sent.
    pub fn poll_announcement(&mut self, now: Time, local: LocalState) -> Option<Announcement> {
        // Do not attract traffic before the kernel knows where to send it. Without a lease, nothing
        // would be sent.
        let has_lease = local.lease_until.is_some_and(|until| now < until);
        if !self.has_current_routes || !has_lease {
            return None;
        }
        self.announcer.poll(now, self.refresh)
    }

    /// Returns how often [`Self::record_packets`] must be called, if at all.
    pub fn counting_interval(&self) -> Option<Duration> {
        match self.leftover {
            None => None,
            Some(_) if self.linger_until.is_some() => Some(QUIET / 10),
            // A host may stay drained for days.
            Some(_) => Some(QUIET / 2),
        }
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

fn members(local: LocalState) -> Members {
    Members::new(local.node, local.name(), local.known_hosts())
}

fn routes(members: &Members, local: LocalState) -> Routes {
    let mut services = BTreeMap::new();
    for service in core_config::services(local.config()) {
        let mut routes = members.routes(&service, local.node.table(&service));
        // The others treat a host that has left like a client, so the owner sends the copies for
        // it.
        if local.node.state() == HostState::Left {
            for route in routes.values_mut() {
                route.holders.clear();
            }
        }
        services.insert(service, routes);
    }

    Routes {
        hosts: members.0.values().filter_map(|member| member.mac).collect(),
        services,
    }
}
