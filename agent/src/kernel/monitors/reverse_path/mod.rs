//! Monitors the kernel's IPv4 reverse path filter, `rp_filter`. If it is strict and replies to
//! remote clients leave through an interface other than the service interface, this host drops
//! their requests, even though delivery probes from its neighbours get through.
//!
//! Any machine can cause such drops, so they raise a warning but never move clients.
//!
//! Counting costs a route lookup for each packet, so the rules do it only on a host whose filter is
//! strict and whose default route uses another interface.

mod drops;

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use netlink_packet_route::route::{RouteAttribute, RouteFlags};
use parking_lot::Mutex;
use rtnetlink::Handle;

use self::drops::{Counters, Drops};
use crate::kernel::netfilter::Netfilter;
use crate::kernel::rtnl::{self, attribute};
use crate::kernel::sysctl;
use crate::observe::conditions::ClientFault;
use crate::observe::conditions::codes::network::REVERSE_PATH_FILTER;
use crate::observe::warnings::Warnings;
use crate::util::clock;

/// An address that only a default route should match. It is reserved for benchmarking (RFC 2544),
/// and nothing is sent to it.
const DISTANT_CLIENT: Ipv4Addr = Ipv4Addr::new(198, 19, 255, 254);

/// The interfaces of a host that replies to remote clients through another interface than the
/// service interface.
#[derive(Clone, Debug)]
pub struct AsymmetricRoute {
    pub interface: String,
    pub reply_interface: String,
}

impl AsymmetricRoute {
    /// Whether the filter drops the requests of these clients. The sysctls must be polled, because
    /// the kernel sends no notification when they change.
    pub fn is_filtered(&self) -> bool {
        const STRICT: u32 = 1;

        // The kernel uses the larger of the two values.
        let global = sysctl::read("net/ipv4/conf/all/rp_filter").unwrap_or(0);
        let own = sysctl::read(&format!("net/ipv4/conf/{}/rp_filter", self.interface));
        global.max(own.unwrap_or(0)) == STRICT
    }

    pub fn into_fault(self) -> ClientFault {
        ClientFault::ReversePathFilter {
            interface: self.interface,
            reply_interface: self.reply_interface,
        }
    }
}

/// Returns the interfaces through which the kernel would reply to a remote client, using the first
/// of these source addresses that it accepts. The filter performs the same lookup, so this respects
/// policy routing.
pub(crate) async fn interfaces_to_clients(handle: &Handle, sources: Vec<IpAddr>) -> Vec<u32> {
    for source in sources {
        let mut query = rtnl::route_to(DISTANT_CLIENT.into());
        query.header.flags = RouteFlags::FibMatch;
        query.header.source_prefix_length = 32;
        query.attributes.push(RouteAttribute::Source(source.into()));

        if let Some(route) = rtnl::lookup(handle, query).await {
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
#[derive(Clone, Debug)]
pub struct ReversePath {
    route: Arc<Mutex<Option<AsymmetricRoute>>>,
    /// `None` unless the rules count packets.
    drops: Arc<Mutex<Option<Drops>>>,
}

impl ReversePath {
    /// `is_counting` says whether the installed rules count packets.
    pub(crate) fn new(route: Option<AsymmetricRoute>, is_counting: bool) -> Self {
        ReversePath {
            route: Arc::new(Mutex::new(route)),
            drops: Arc::new(Mutex::new(is_counting.then(Drops::default))),
        }
    }

    pub(crate) fn set_route(&self, route: Option<AsymmetricRoute>) {
        *self.route.lock() = route;
    }

    /// Counts the drops for as long as there can be any, and updates the warning.
    pub(crate) async fn check(&self, netfilter: &Netfilter, warnings: &Warnings) {
        let route = self.route.lock().clone();
        let Some(route) = route.filter(AsymmetricRoute::is_filtered) else {
            if self.drops.lock().take().is_some() {
                netfilter.stop_counting_reverse_path_failures();
            }
            warnings.clear(&REVERSE_PATH_FILTER);
            return;
        };

        let failed_for_vip = netfilter.count_reverse_path_failures().await;
        let dropped = onemac_linux::net_counters::tcp("IPReversePathFilter").ok();

        let now = clock::now();
        let mut drops = self.drops.lock();
        let drops = drops.get_or_insert_default();
        if let (Some(dropped), Some(failed_for_vip)) = (dropped, failed_for_vip) {
            drops.record(
                now,
                Counters {
                    dropped,
                    failed_for_vip,
                },
            );
        }

        let fault = drops.affect_clients(now).then(|| route.into_fault());
        warnings.set(&REVERSE_PATH_FILTER, fault);
    }
}
