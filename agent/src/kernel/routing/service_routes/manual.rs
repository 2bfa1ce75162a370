//! Lists the routes that have been added with `ip route`, which is how role hooks add theirs.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteProtocol};
use serde::{Deserialize, Serialize};

use crate::kernel::interfaces::link::Interface;
use crate::kernel::interfaces::lister::Lister;
use crate::kernel::rtnl::{self, attribute, family};
use crate::util::error::Result;

/// A route with the protocol `boot`, which is the default of `ip route`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ManualRoute {
    pub to: IpAddr,
    pub prefix_length: u8,
    pub table: u32,
    pub metric: u32,
    /// `None` if the route has several next hops, or none.
    pub interface: Option<String>,
}

/// The manual routes at one moment.
pub struct ManualRoutes {
    pub routes: BTreeSet<ManualRoute>,
    interfaces: Vec<Interface>,
}

impl ManualRoutes {
    pub async fn read() -> Result<Self> {
        let interfaces = Lister::connect()?.interfaces().await?;

        // With strict checking, the kernel filters by protocol, and leaves out a full BGP table.
        let (connection, handle, _) = rtnetlink::new_connection_with_strict_check()
            .map_err(cannot!("open a netlink socket"))?;
        tokio::spawn(connection);

        let mut routes = BTreeSet::new();
        for any in [
            IpAddr::from(Ipv4Addr::UNSPECIFIED),
            Ipv6Addr::UNSPECIFIED.into(),
        ] {
            let request = handle
                .route()
                .dump()
                .match_family(family(any.is_ipv4()))
                .match_protocol(RouteProtocol::Boot);
            let mut found = rtnl::collect(request.execute())
                .await
                .map_err(cannot!("list the routes"))?;

            // A kernel without IPv6 returns the routes of all other families instead.
            found.retain(|route| route.header.address_family == family(any.is_ipv4()));
            routes.extend(found.iter().map(|route| parse(route, any, &interfaces)));
        }
        Ok(ManualRoutes { routes, interfaces })
    }

    /// Whether the route is missing although its interface works. One that has been given another
    /// next hop is not missing.
    pub fn is_missing(&self, route: &ManualRoute) -> bool {
        let exists = self.routes.iter().any(|other| {
            other.to == route.to
                && other.prefix_length == route.prefix_length
                && other.table == route.table
                && other.metric == route.metric
        });
        !exists
            && route
                .interface
                .as_ref()
                .is_none_or(|name| self.has_carrier(name))
    }

    fn has_carrier(&self, name: &str) -> bool {
        self.interfaces
            .iter()
            .any(|link| link.name == name && link.carrier)
    }
}

/// `any` is the destination of a default route.
fn parse(route: &RouteMessage, any: IpAddr, interfaces: &[Interface]) -> ManualRoute {
    let attributes = &route.attributes;
    let index = attribute!(attributes, RouteAttribute::Oif);
    let interface = interfaces.iter().find(|link| Some(&link.index) == index);

    ManualRoute {
        to: rtnl::destination(route).unwrap_or(any),
        prefix_length: route.header.destination_prefix_length,
        table: *attribute!(attributes, RouteAttribute::Table).unwrap_or(&0),
        metric: *attribute!(attributes, RouteAttribute::Priority).unwrap_or(&0),
        interface: interface.map(|link| link.name.clone()),
    }
}
