//! Monitors the kernel's IPv4 reverse path filter, `rp_filter`. If it is strict and replies to
//! remote clients leave through an interface other than the service interface, this host drops
//! their requests, even though delivery probes from its neighbours get through.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use futures_util::TryStreamExt;
use netlink_packet_route::route::{RouteAttribute, RouteFlags, RouteMessage};
use onemac_decisions::delivery::return_path::FilterDrops;
use parking_lot::Mutex;
use rtnetlink::Handle;

use crate::kernel::rtnl::{self, attribute};
use crate::kernel::sysctl;
use crate::observe::conditions::ClientFault;
use crate::observe::conditions::codes::network::REVERSE_PATH_FILTER;
use crate::observe::warnings::Warnings;

/// An address that only a default route should match. It is reserved for benchmarking (RFC 2544),
/// and nothing is sent to it.
const DISTANT_CLIENT: Ipv4Addr = Ipv4Addr::new(198, 19, 255, 254);

/// A route to remote clients that does not use the service interface.
#[derive(Clone, Debug)]
pub(crate) struct ReturnRoute {
    pub interface: String,
    /// Whether other routes use a router on the service interface, in which case all actual clients
    /// may be behind it.
    pub has_routed_clients: bool,
}

/// Returns the interfaces through which the kernel would reply to a remote client, using the first
/// of these source addresses that it accepts. The filter performs the same lookup, so this respects
/// policy routing.
pub(crate) async fn interfaces_to_clients(handle: &Handle, sources: Vec<IpAddr>) -> Vec<u32> {
    for source in sources {
        let Ok(mut query) = rtnl::route_to(DISTANT_CLIENT.into()) else {
            break;
        };
        query.header.flags = RouteFlags::FibMatch;
        query.header.source_prefix_length = 32;
        query.attributes.push(RouteAttribute::Source(source.into()));

        let replies = handle.route().get(query).execute();
        let found: Vec<RouteMessage> = replies.try_collect().await.unwrap_or_default();
        if let Some(route) = found.first() {
            let hops = attribute!(route.attributes, RouteAttribute::MultiPath)
                .into_iter()
                .flatten();
            let single = attribute!(route.attributes, RouteAttribute::Oif).copied();
            return hops.map(|hop| hop.interface_index).chain(single).collect();
        }
    }
    Vec::new()
}

/// Tracks whether reverse path filtering drops client packets. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct ReversePath {
    drops: Arc<Mutex<FilterDrops>>,
    /// Name of the service interface, and the route to remote clients if it uses a different
    /// interface.
    routes: Arc<Mutex<(String, Option<ReturnRoute>)>>,
}

impl ReversePath {
    /// Records the current route and checks the sysctls.
    pub(crate) fn update_route(
        &self,
        service: &str,
        route: Option<ReturnRoute>,
        warnings: &Warnings,
    ) {
        *self.routes.lock() = (service.to_owned(), route);
        self.check(warnings);
    }

    /// Reads the sysctls and updates the warning. They must be polled because the kernel sends no
    /// notification when they change.
    pub(crate) fn check(&self, warnings: &Warnings) {
        let (service, route) = self.routes.lock().clone();
        let filtered_route = match route {
            Some(route) if is_strict(&service) => Some(route),
            _ => None,
        };

        let dropped = if filtered_route.is_some() {
            read_drop_counter()
        } else {
            None
        };
        self.drops.lock().record(crate::util::clock::now(), dropped);

        let fault = match filtered_route {
            Some(route) if !route.has_routed_clients || self.drops_clients() => {
                Some(ClientFault::ReversePathFilter {
                    interface: service,
                    reply_interface: route.interface,
                })
            }
            _ => None,
        };
        warnings.set(&REVERSE_PATH_FILTER, fault);
    }

    /// Returns whether this host is known to drop client packets. This stays `false` as long as all
    /// clients are on its own network.
    pub fn drops_clients(&self) -> bool {
        self.drops.lock().drops_clients()
    }
}

fn is_strict(interface: &str) -> bool {
    const STRICT: u32 = 1;

    // The kernel uses the larger of the two values.
    let global = sysctl::read("net/ipv4/conf/all/rp_filter").unwrap_or(0);
    let own = sysctl::read(&format!("net/ipv4/conf/{interface}/rp_filter")).unwrap_or(0);
    global.max(own) == STRICT
}

fn read_drop_counter() -> Option<u64> {
    super::netstat::counter("IPReversePathFilter")
}
