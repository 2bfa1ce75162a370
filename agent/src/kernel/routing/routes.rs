//! Manages the agent's routes. The agent adds no routing rules or tables, so the host's routing
//! policy is unaffected.
//!
//! Each VIP gets a local route that takes precedence over the kernel's. It gives local clients the
//! host's own address as their source, so that another host can serve them
//! (`rules/src/desired/local/hairpin.rs`). It also names the service interface, so that servers bound to
//! that interface accept local clients and health checks. A VIP with a prefix length also gets a
//! route to its subnet.
//!
//! systemd-networkd removes the routes of the service interface whenever it configures it. Local
//! clients would then connect from the VIP, and reach this host's own server even on a standby. So
//! a fallback route on the macvlan interface, which networkd leaves alone, has the same source.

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
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_REPLACE};

use crate::config::instance::names;
use crate::kernel::Kernel;
use crate::kernel::interfaces::link::{Links, ServiceInterface};
use crate::kernel::rtnl::{self, attribute, family, netlink_failure};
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
pub(crate) const LOCAL_TABLE: u8 = 255;
/// Metric of subnet routes. It is high, so that the host's own route to the same subnet wins.
const SUBNET_METRIC: u32 = 7947;

/// A route managed by the agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Route {
    kind: Kind,
    to: IpNet,
    interface: u32,
    metric: u32,
    source: Option<IpAddr>,
    mtu: Option<u32>,
}

/// Routes are added in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Subnet,
    /// The local route to a VIP on the macvlan interface, which is removed with that interface.
    Fallback,
    /// The local route to a VIP on the service interface.
    Preferred,
}

/// Returns the routes for these VIPs. `own` lists the host's addresses on the service interface.
pub(crate) fn desired_routes(
    vips: &[IpAddr],
    prefixes: &BTreeMap<IpAddr, u8>,
    own: &[IpAddr],
    service: &ServiceInterface,
    macvlan: u32,
) -> BTreeSet<Route> {
    let mut routes = BTreeSet::new();
    for vip in vips.iter().filter(|vip| !vip.is_multicast()) {
        let source = own.iter().find(|own| own.is_ipv4() == vip.is_ipv4());
        let fallback = Route {
            kind: Kind::Fallback,
            to: (*vip).into(),
            interface: macvlan,
            // The preferred IPv6 route has metric 1. Both IPv4 routes have metric 0, and the one
            // that is added later wins.
            metric: if vip.is_ipv6() { 2 } else { 0 },
            source: source.copied(),
            mtu: source.and(Some(service.mtu)),
        };

        // An IPv6 VIP needs its fallback even without a source, since the kernel's route is
        // deleted.
        if source.is_some() || fallback.replaces_kernel_route() {
            routes.insert(fallback);
        }
        if source.is_some() {
            routes.insert(Route {
                kind: Kind::Preferred,
                interface: service.index,
                metric: u32::from(vip.is_ipv6()),
                ..fallback
            });
        }

        if let Some(&length) = prefixes.get(vip)
            && let Ok(subnet) = IpNet::new(*vip, length)
        {
            routes.insert(Route {
                kind: Kind::Subnet,
                to: subnet.trunc(),
                interface: service.index,
                metric: SUBNET_METRIC,
                source: None,
                mtu: None,
            });
        }
    }
    routes
}

/// Returns the route that takes the packets of guests to the service interface.
pub(crate) fn for_guests(interface: u32) -> Route {
    Route {
        kind: Kind::Subnet,
        to: placeholders(interface),
        interface,
        metric: SUBNET_METRIC,
        source: None,
        mtu: None,
    }
}

/// Returns the destination of that route.
pub(crate) fn placeholders(interface: u32) -> IpNet {
    let (address, length) = placeholder_network(interface);
    IpNet::new_assert(address.into(), length)
}

/// Returns a request that deletes the preferred local route of a VIP. For IPv4, a second such
/// request deletes the fallback.
pub(crate) fn deletion(vip: IpAddr) -> RouteMessage {
    let metric = u32::from(vip.is_ipv6());
    Route {
        kind: Kind::Preferred,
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
    pub(crate) async fn ensure_routes(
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
    pub(crate) async fn has_routes(&self, routes: &BTreeSet<Route>) -> bool {
        for route in routes {
            if !self.is_in_effect(route).await {
                return false;
            }
        }
        true
    }

    /// Returns whether the route is in effect. A missing subnet route or IPv4 fallback route is
    /// added as a side effect.
    async fn is_in_effect(&self, route: &Route) -> bool {
        if route.kind == Kind::Preferred {
            return self.route_used_for(route.to.addr()).await == Some(*route);
        }
        if route.replaces_kernel_route() {
            let used = self.route_used_for(route.to.addr()).await;
            return used.is_some_and(|used| used.kind != Kind::Subnet);
        }

        // Try to add the route instead of looking it up, because a lookup could match a better one.
        self.request(NewRoute(route.message()), NLM_F_CREATE).await == Err(Errno::EEXIST)
    }

    /// Replaces this instance's routes with `wanted`, and deletes the kernel's own local routes to
    /// the IPv6 VIPs, which would take precedence.
    pub(crate) async fn set_routes(&self, wanted: &BTreeSet<Route>) -> Result<()> {
        let found = self.routes_of_instance().await?;

        // A VIP must never be without a fallback, so one with an outdated source goes last.
        let mut outdated = Vec::new();
        for stale in found.difference(wanted) {
            let successor = wanted
                .iter()
                .find(|new| new.kind == stale.kind && new.to == stale.to);
            match successor {
                // `add_route` replaces it.
                Some(_) if stale.replaces_kernel_route() => {}
                Some(new) if stale.kind == Kind::Fallback && new.source != stale.source => {
                    outdated.push(stale);
                }
                _ => self.delete_route(stale).await?,
            }
        }
        for route in wanted.difference(&found) {
            self.add_route(route).await?;
        }
        for route in outdated {
            self.delete_route(route).await?;
        }

        // Of two IPv4 routes the later one wins, so a restored fallback hides the preferred route.
        for route in wanted.intersection(&found) {
            if route.kind == Kind::Preferred
                && route.to.addr().is_ipv4()
                && !self.is_in_effect(route).await
            {
                self.delete_route(route).await?;
                self.add_route(route).await?;
            }
        }

        for replacement in wanted.iter().filter(|route| route.replaces_kernel_route()) {
            let kernel_route = Route {
                metric: 0,
                source: None,
                mtu: None,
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
        let mut flags = NLM_F_CREATE;
        if route.replaces_kernel_route() {
            flags |= NLM_F_REPLACE;
        }

        match self.request(NewRoute(route.message()), flags).await {
            Ok(()) | Err(Errno::EEXIST) => Ok(()),
            Err(errno) => Err(failed!(
                "cannot add the route to {}: {}",
                route.to,
                errno.desc()
            )),
        }
    }

    /// Lists all routes of one IP version that `keep` accepts.
    pub(crate) async fn list_routes(
        &self,
        is_ipv4: bool,
        keep: impl Fn(&RouteMessage) -> bool,
    ) -> Result<Vec<RouteMessage>> {
        let request = self.handle().route().dump().match_family(family(is_ipv4));

        let _dump_lock = self.lock_for_dump().await;
        rtnl::decodable(request.execute())
            .try_filter(|route| std::future::ready(keep(route)))
            .try_collect()
            .await
            .map_err(|error| netlink_failure("list the routes", &error, "check `ip route`"))
    }

    async fn routes_of_instance(&self) -> Result<BTreeSet<Route>> {
        let mut interfaces_of_others = Vec::new();
        let mut macvlan = None;
        for link in self.all().await? {
            if link.name == names().vip_interface {
                macvlan = Some(link.index);
            }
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
            found.extend(
                routes
                    .iter()
                    .filter_map(|route| Route::parse(route, macvlan)),
            );
        }

        found.retain(|route| !interfaces_of_others.contains(&route.interface));
        Ok(found)
    }

    async fn route_used_for(&self, address: IpAddr) -> Option<Route> {
        let mut query = rtnl::route_to(address);
        query.header.flags = RouteFlags::FibMatch;

        let found = rtnl::lookup(&self.handle(), query).await?;
        Route::parse(&found, None)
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
    /// Whether this route takes the place of the kernel's local route to an IPv6 VIP. That has
    /// metric 0, so no other route could take precedence over it.
    fn replaces_kernel_route(&self) -> bool {
        self.kind == Kind::Fallback && self.to.addr().is_ipv6()
    }

    fn message(&self) -> RouteMessage {
        let mut route = RouteMessage::default();
        let header = &mut route.header;
        header.address_family = family(self.to.addr().is_ipv4());
        header.destination_prefix_length = self.to.prefix_len();
        header.protocol = PROTOCOL;
        if matches!(self.kind, Kind::Preferred | Kind::Fallback) {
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

    fn parse(route: &RouteMessage, macvlan: Option<u32>) -> Option<Self> {
        let attributes = &route.attributes;
        let metrics = attribute!(attributes, RouteAttribute::Metrics);
        let destination = rtnl::destination(route)?;
        let interface = *attribute!(attributes, RouteAttribute::Oif)?;
        let kind = match route.header.kind {
            RouteType::Local if Some(interface) == macvlan => Kind::Fallback,
            RouteType::Local => Kind::Preferred,
            _ => Kind::Subnet,
        };

        Some(Route {
            kind,
            to: IpNet::new(destination, route.header.destination_prefix_length).ok()?,
            interface,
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
