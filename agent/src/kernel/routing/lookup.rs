//! Looks up the routes that the kernel would use to reach other machines.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netlink_packet_route::route::{RouteAttribute, RouteMessage};
use rtnetlink::Handle;

use crate::kernel::rtnl::{self, attribute};
use crate::util::error::Result;

/// The route that a packet for an address takes out of this host.
pub struct Route {
    pub device: u32,
    pub by_gateway: bool,
    /// The gateway, unless it has the other IP version.
    pub gateway: Option<IpAddr>,
}

pub async fn lookup_route(handle: &Handle, to: IpAddr) -> Option<Route> {
    query_route(handle, rtnl::route_to(to)).await
}

async fn query_route(handle: &Handle, query: RouteMessage) -> Option<Route> {
    let found = rtnl::lookup(handle, query).await?;

    let device = *attribute!(found.attributes, RouteAttribute::Oif)?;
    Some(Route {
        device,
        by_gateway: rtnl::has_gateway(&found.attributes),
        gateway: rtnl::gateway(&found.attributes),
    })
}

/// Returns the route of a reply from one of this host's addresses.
pub async fn reply_route(handle: &Handle, from: IpAddr, to: IpAddr) -> Option<Route> {
    let mut query = rtnl::route_to(to);
    query.header.source_prefix_length = rtnl::host_prefix(&from);
    query.attributes.push(RouteAttribute::Source(from.into()));

    query_route(handle, query).await
}

/// Returns the interface by which a reply from one of this host's addresses leaves, or `None` if
/// the kernel has no usable route.
pub async fn reply_interface(from: IpAddr, to: IpAddr) -> Result<Option<String>> {
    let Some(route) = reply_route(&rtnl::connect()?, from, to).await else {
        return Ok(None);
    };
    let name = nix::net::if_::if_indextoname(route.device)
        .map_err(cannot!("find the interface of the route"))?;
    Ok(Some(name.to_string_lossy().into_owned()))
}

/// Returns the interfaces through which these servers are reached.
pub async fn egress_interfaces(servers: BTreeSet<IpAddr>) -> Result<BTreeSet<String>> {
    if servers.is_empty() {
        return Ok(BTreeSet::new());
    }

    let handle = rtnl::connect()?;
    let mut devices = BTreeSet::new();
    for server in servers {
        if let Some(Route { device, .. }) = lookup_route(&handle, server).await
            && let Ok(name) = nix::net::if_::if_indextoname(device)
        {
            devices.insert(name.to_string_lossy().into_owned());
        }
    }

    devices.remove("lo");
    Ok(devices)
}
