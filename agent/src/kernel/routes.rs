//! Manages the agent's routes. The agent adds no routing rules or tables, so the host's routing
//! policy is unaffected.
//!
//! Each VIP gets a local route that takes precedence over the kernel's. It gives local clients the
//! host's own address as their source, so that another host can serve them
//! (`rules/src/desired/hairpin.rs`). It also names the service interface, so that servers bound to
//! that interface accept local clients and health checks. A VIP with a prefix length also gets a
//! route to its subnet.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use futures_util::TryStreamExt;
use ipnet::IpNet;
use netlink_packet_route::RouteNetlinkMessage::{DelRoute, NewRoute};
use netlink_packet_route::route::{
    RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteMetric, RouteProtocol, RouteScope,
    RouteType,
};
use nix::errno::Errno;
use onemac_rules::{CHECKS_GROUP, LOCAL_PRIORITY, placeholder_network};
use rtnetlink::packet_core::NLM_F_CREATE;

use super::Kernel;
use super::link::{Links, ServiceInterface};
use super::rtnl::{self, attribute, family, netlink_failure};
use crate::config::instance::names;
use crate::observe::conditions::KernelFault;
use crate::observe::conditions::codes::host::LOCAL_CLIENTS_NOT_ROUTED;
use crate::util::error::Result;

const _: () = assert!(
    LOCAL_PRIORITY == onemac_checks::LOCAL_SOCKET_PRIORITY
        && CHECKS_GROUP == onemac_checks::LOCAL_CHECK_GID
);

/// Protocol number that identifies the agent's routes. List them with
/// `ip route show table all proto 147`.
const PROTOCOL: RouteProtocol = RouteProtocol::Other(147);
/// The kernel's `local` routing table (linux/rtnetlink.h).
pub(super) const LOCAL_TABLE: u8 = 255;
/// Metric of subnet routes. It is high, so that the host's own route to the same subnet wins.
const SUBNET_METRIC: u32 = 7947;

/// A route managed by the agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Route {
    /// Whether this is a local route to a VIP, as opposed to a subnet route.
    is_local: bool,
    to: IpNet,
    interface: u32,
    metric: u32,
    source: Option<IpAddr>,
    mtu: Option<u32>,
}

/// Returns the routes for these VIPs. `own` lists the host's addresses on the service interface.
pub(super) fn desired_routes(
    vips: &[IpAddr],
    prefixes: &BTreeMap<IpAddr, u8>,
    own: &[IpAddr],
    service: &ServiceInterface,
    macvlan: u32,
) -> BTreeSet<Route> {
    let mut routes = BTreeSet::new();
    for vip in vips.iter().filter(|vip| !vip.is_multicast()) {
        let local = Route {
            is_local: true,
            to: (*vip).into(),
            interface: macvlan,
            metric: 2,
            source: None,
            mtu: None,
        };

        // No IPv6 route can take precedence over the kernel's, which has metric 0. This one
        // replaces it and is removed with the interface.
        if vip.is_ipv6() {
            routes.insert(local);
        }

        if let Some(own) = own.iter().find(|own| own.is_ipv4() == vip.is_ipv4()) {
            routes.insert(Route {
                interface: service.index,
                metric: u32::from(vip.is_ipv6()),
                source: Some(*own),
                mtu: Some(service.mtu),
                ..local
            });
        }

        if let Some(&length) = prefixes.get(vip)
            && let Ok(subnet) = IpNet::new(*vip, length)
        {
            routes.insert(Route {
                is_local: false,
                to: subnet.trunc(),
                interface: service.index,
                metric: SUBNET_METRIC,
                ..local
            });
        }
    }
    routes
}

/// Returns the route that takes the packets of guests to the service interface.
pub(super) fn for_guests(interface: u32) -> Route {
    Route {
        is_local: false,
        to: placeholders(interface),
        interface,
        metric: SUBNET_METRIC,
        source: None,
        mtu: None,
    }
}

/// Returns the destination of that route.
pub(super) fn placeholders(interface: u32) -> IpNet {
    let (address, length) = placeholder_network(interface);
    IpNet::new_assert(address.into(), length)
}

/// Returns a request that deletes the preferred local route of a VIP.
pub(super) fn deletion(vip: IpAddr) -> RouteMessage {
    let metric = u32::from(vip.is_ipv6());
    Route {
        is_local: true,
        to: vip.into(),
        interface: 0,
        metric,
        source: None,
        mtu: None,
    }
    .message()
}

impl Kernel {
    /// Installs the routes unless the kernel still has them. `installed` records the last
    /// successful installation.
    pub(super) async fn ensure_routes(
        &self,
        installed: &mut Option<BTreeSet<Route>>,
        wanted: BTreeSet<Route>,
    ) {
        if installed.as_ref() == Some(&wanted) && self.links.has_routes(&wanted).await {
            return;
        }

        let failure = self.links.set_routes(&wanted).await.err();
        *installed = failure.is_none().then_some(wanted);

        let fault = failure.map(|error| KernelFault::RoutesNotInstalled {
            error: error.to_string(),
        });
        self.warnings.set(&LOCAL_CLIENTS_NOT_ROUTED, fault);
    }
}

impl Links {
    /// Whether the kernel still has these routes. This is much cheaper than listing all routes, of
    /// which a router has a million.
    pub(super) async fn has_routes(&self, routes: &BTreeSet<Route>) -> bool {
        for route in routes {
            if !self.has_route(route).await {
                return false;
            }
        }
        true
    }

    async fn has_route(&self, route: &Route) -> bool {
        if !route.is_local {
            // Try to add the route instead of looking it up, because a lookup could match a better
            // route on the host.
            let outcome = self.request(NewRoute(route.message()), NLM_F_CREATE).await;
            return outcome == Err(Errno::EEXIST);
        }

        let used = self.route_used_for(route.to.addr()).await;
        if route.replaces_kernel_route() {
            used.is_some_and(|used| used.is_local)
        } else {
            used == Some(*route)
        }
    }

    /// Replaces this instance's routes with `wanted`.
    pub(super) async fn set_routes(&self, wanted: &BTreeSet<Route>) -> Result<()> {
        let found = self.routes_of_instance().await?;
        for stale in found.difference(wanted) {
            self.delete_route(stale).await?;
        }
        for route in wanted.difference(&found) {
            self.add_route(route).await?;
        }

        for replacement in wanted.iter().filter(|route| route.replaces_kernel_route()) {
            let kernel_route = Route {
                metric: 0,
                ..*replacement
            };
            let mut message = kernel_route.message();
            message.header.protocol = RouteProtocol::Kernel;

            // Ignore errors, since the route has usually been removed already.
            let _ = self.request(DelRoute(message), 0).await;
        }
        Ok(())
    }

    async fn add_route(&self, route: &Route) -> Result<()> {
        // Without `NLM_F_APPEND`, an IPv4 route is inserted before others with the same metric.
        match self.request(NewRoute(route.message()), NLM_F_CREATE).await {
            Ok(()) | Err(Errno::EEXIST) => Ok(()),
            Err(errno) => Err(failed!(
                "cannot add the route to {}: {}",
                route.to,
                errno.desc()
            )),
        }
    }

    /// Removes the local routes that would outlive the macvlan interface. Call this before another
    /// release takes over, because 0.2.0 would never remove them and the host would keep the VIPs
    /// after that agent stopped.
    pub async fn remove_persistent_routes(&self, keep: &[IpAddr]) -> Result<()> {
        for route in self.routes_of_instance().await? {
            if route.source.is_some() && !keep.contains(&route.to.addr()) {
                self.delete_route(&route).await?;
            }
        }
        Ok(())
    }

    /// Lists all routes of one IP version that `keep` accepts.
    pub(super) async fn list_routes(
        &self,
        is_ipv4: bool,
        keep: impl Fn(&RouteMessage) -> bool,
    ) -> Result<Vec<RouteMessage>> {
        let family = family(is_ipv4);
        let mut query = RouteMessage::default();
        query.header.address_family = family;

        let _dump_lock = self.lock_for_dump().await;
        let dump = self.handle().route().get(query).execute();

        // A kernel without IPv6 returns the routes of all other families instead.
        let routes = dump.try_filter(|route| {
            std::future::ready(route.header.address_family == family && keep(route))
        });
        routes
            .try_collect()
            .await
            .map_err(|error| netlink_failure("list the routes", &error, "check `ip route`"))
    }

    async fn routes_of_instance(&self) -> Result<BTreeSet<Route>> {
        let mut interfaces_of_others = Vec::new();
        for link in self.all().await? {
            if names().belongs_to_other_instance(&link.name) {
                interfaces_of_others.push(link.index);
                interfaces_of_others.extend(link.macvlan_on);
            }
        }

        let mut found = BTreeSet::new();
        for is_ipv4 in [true, false] {
            let routes = self
                .list_routes(is_ipv4, |route| route.header.protocol == PROTOCOL)
                .await?;
            found.extend(routes.iter().filter_map(Route::parse));
        }

        found.retain(|route| !interfaces_of_others.contains(&route.interface));
        Ok(found)
    }

    async fn route_used_for(&self, address: IpAddr) -> Option<Route> {
        let mut query = rtnl::route_to(address).ok()?;
        query.header.flags = RouteFlags::FibMatch;

        let replies = self.handle().route().get(query).execute();
        let found: Vec<RouteMessage> = replies.try_collect().await.ok()?;
        Route::parse(found.first()?)
    }

    async fn delete_route(&self, route: &Route) -> Result<()> {
        // Omit the MTU. The kernel reports metrics that were never set, and rejects a deletion
        // whose metrics do not match.
        let without_mtu = Route {
            mtu: None,
            ..*route
        };

        match self.request(DelRoute(without_mtu.message()), 0).await {
            Ok(()) | Err(Errno::ESRCH | Errno::ENODEV) => Ok(()),
            Err(errno) => Err(failed!(
                "cannot delete the route to {}: {}",
                route.to,
                errno.desc()
            )),
        }
    }
}

impl Route {
    /// Whether this route takes the place of the kernel's local route to an IPv6 VIP.
    fn replaces_kernel_route(&self) -> bool {
        self.is_local && self.source.is_none()
    }

    fn message(&self) -> RouteMessage {
        let mut route = RouteMessage::default();
        let header = &mut route.header;
        header.address_family = family(self.to.addr().is_ipv4());
        header.destination_prefix_length = self.to.prefix_len();
        header.protocol = PROTOCOL;
        if self.is_local {
            header.table = LOCAL_TABLE;
            header.kind = RouteType::Local;
            header.scope = RouteScope::Host;
        } else {
            header.table = RouteHeader::RT_TABLE_MAIN;
            header.kind = RouteType::Unicast;
            header.scope = RouteScope::Link;
        }

        let attributes = &mut route.attributes;
        attributes.extend([
            RouteAttribute::Destination(self.to.addr().into()),
            RouteAttribute::Oif(self.interface),
            RouteAttribute::Priority(self.metric),
        ]);
        if let Some(source) = self.source {
            attributes.push(RouteAttribute::PrefSource(source.into()));
        }
        if let Some(mtu) = self.mtu {
            attributes.push(RouteAttribute::Metrics(vec![RouteMetric::Mtu(mtu)]));
        }
        route
    }

    fn parse(route: &RouteMessage) -> Option<Self> {
        let attributes = &route.attributes;
        let metrics = attribute!(attributes, RouteAttribute::Metrics);
        let destination = rtnl::destination(route)?;

        Some(Route {
            is_local: route.header.kind == RouteType::Local,
            to: IpNet::new(destination, route.header.destination_prefix_length).ok()?,
            interface: *attribute!(attributes, RouteAttribute::Oif)?,
            metric: attribute!(attributes, RouteAttribute::Priority)
                .copied()
                .unwrap_or(0),
            source: attribute!(attributes, RouteAttribute::PrefSource).and_then(rtnl::ip),
            mtu: metrics
                .and_then(|metrics| attribute!(metrics, RouteMetric::Mtu))
                .copied(),
        })
    }
}
