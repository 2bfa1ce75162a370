//! One of a service's `routes`, and the requests that add and delete it.

use std::fmt;
use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage::{DelRoute, NewRoute};
use netlink_packet_route::route::{
    RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use nix::errno::Errno;
use onemac_config::ServiceRoute;
use rtnetlink::packet_core::NLM_F_CREATE;
use serde::{Deserialize, Serialize};

use crate::kernel::interfaces::link::Links;
use crate::kernel::rtnl::{self, attribute, family};
use crate::kernel::service_addresses::interface_index;

/// Marks these routes. The kernel deletes a route only if its protocol matches the request's.
const PROTOCOL: RouteProtocol = RouteProtocol::Other(148);

/// A route as it is given to the kernel, and recorded in the run directory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Route {
    /// Routes without a next hop sort first, because they may lead to the next hops of the others.
    via: Option<IpAddr>,
    to: IpAddr,
    prefix_length: u8,
    interface: Option<String>,
    pub(super) source: Option<IpAddr>,
    metric: u32,
    table: u32,
}

impl From<&ServiceRoute> for Route {
    fn from(route: &ServiceRoute) -> Self {
        Route {
            via: route.via,
            to: route.to,
            prefix_length: route.prefix_length,
            interface: route.interface.clone(),
            source: route.source,
            metric: route.effective_metric(),
            table: route.effective_table(),
        }
    }
}

impl Route {
    /// Adds the route, and returns whether it was missing. It replaces nothing, not even a route
    /// to the same destination with the same metric.
    pub(super) async fn add(&self, links: &Links) -> Result<bool, Errno> {
        match links.request(NewRoute(self.message()?), NLM_F_CREATE).await {
            Ok(()) => Ok(true),
            Err(Errno::EEXIST) => Ok(false),
            Err(errno) => Err(errno),
        }
    }

    /// Deletes the route, and returns whether it existed.
    pub(super) async fn delete(&self, links: &Links) -> Result<bool, Errno> {
        let Ok(message) = self.message() else {
            return Ok(false);
        };

        // A route without an interface exists once for each one that has led to its next hop.
        let mut has_existed = false;
        loop {
            match links.request(DelRoute(message.clone()), 0).await {
                Ok(()) => has_existed = true,
                Err(Errno::ESRCH | Errno::ENODEV | Errno::EOPNOTSUPP) => return Ok(has_existed),
                Err(errno) => return Err(errno),
            }
        }
    }

    /// Returns whether `other` is the host's own route, with the same destination, metric and
    /// table but another next hop. The kernel may then use either.
    pub(super) fn competes_with(&self, other: &RouteMessage) -> bool {
        let header = &other.header;
        let has_same_destination = header.address_family == family(self.to.is_ipv4())
            && header.destination_prefix_length == self.prefix_length
            && rtnl::destination(other).is_none_or(|to| to == self.to);

        let metric = attribute!(other.attributes, RouteAttribute::Priority).unwrap_or(&0);
        let table = attribute!(other.attributes, RouteAttribute::Table);
        let via = rtnl::gateway(&other.attributes);

        header.protocol != PROTOCOL
            && has_same_destination
            && *metric == self.metric
            && table == Some(&self.table)
            && via != self.via
    }

    /// Explains why the kernel has refused to add the route.
    pub(super) fn explain(&self, errno: Errno) -> &'static str {
        match errno {
            Errno::ENODEV => "there is no such interface",
            Errno::ENETDOWN => "the interface is down",
            Errno::ENETUNREACH | Errno::EHOSTUNREACH => {
                "the next hop is not on a network that this host is connected to"
            }
            Errno::EINVAL if self.source.is_some() => "this host does not have the source address",
            Errno::EACCES if self.to.is_ipv6() => "IPv6 is disabled on the interface",
            _ => errno.desc(),
        }
    }

    /// Fails if the interface does not exist.
    fn message(&self) -> Result<RouteMessage, Errno> {
        let mut message = RouteMessage::default();
        let header = &mut message.header;
        header.address_family = family(self.to.is_ipv4());
        header.destination_prefix_length = self.prefix_length;
        header.protocol = PROTOCOL;
        header.kind = RouteType::Unicast;
        if self.via.is_none() {
            header.scope = RouteScope::Link;
        }

        let attributes = &mut message.attributes;
        attributes.extend([
            RouteAttribute::Destination(self.to.into()),
            RouteAttribute::Priority(self.metric),
            RouteAttribute::Table(self.table),
        ]);
        if let Some(via) = self.via {
            attributes.push(RouteAttribute::Gateway(via.into()));
        }
        if let Some(name) = &self.interface {
            let index = interface_index(name).ok_or(Errno::ENODEV)?;
            attributes.push(RouteAttribute::Oif(index));
        }
        if let Some(source) = self.source {
            attributes.push(RouteAttribute::PrefSource(source.into()));
        }
        Ok(message)
    }
}

/// Uses the syntax of `ip route`.
impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.to, self.prefix_length)?;
        if let Some(via) = self.via {
            write!(f, " via {via}")?;
        }
        if let Some(interface) = &self.interface {
            write!(f, " dev {interface}")?;
        }
        if let Some(source) = self.source {
            write!(f, " src {source}")?;
        }
        if self.metric != 0 {
            write!(f, " metric {}", self.metric)?;
        }
        if self.table != u32::from(RouteHeader::RT_TABLE_MAIN) {
            write!(f, " table {}", self.table)?;
        }
        Ok(())
    }
}
