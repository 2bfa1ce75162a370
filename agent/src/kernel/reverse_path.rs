//! The kernel's IPv4 reverse-path check, `rp_filter`. If it is strict and replies to distant clients leave through another
//! interface than the service interface, this host drops their requests, although the delivery probes of its neighbours pass.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::TryStreamExt;
use netlink_packet_route::route::{RouteAttribute, RouteFlags, RouteMessage};
use parking_lot::Mutex;
use rtnetlink::Handle;

use super::rtnl::{self, attribute};
use super::sysctl;
use crate::observe::warnings::Warnings;

/// Key of the warning about the reverse-path check.
const KEY: &str = "rp_filter";

/// An address that only a default route leads to. It is reserved for benchmarks (RFC 2544), and nothing is sent to it.
const DISTANT_CLIENT: Ipv4Addr = Ipv4Addr::new(198, 19, 255, 254);

/// Drops within this time that must be clients' packets; every machine gets a stray packet now and then.
const CLIENTS: u64 = 10;
const WITHIN: Duration = Duration::from_secs(10);

/// Packets dropped by the strict check.
#[derive(Debug, Default)]
struct Drops {
    /// Start of the present count, and total at that time.
    counted: Option<(Instant, u64)>,
    /// Whether clients' packets were among them.
    clients: bool,
}

impl Drops {
    /// Notes the packets dropped since the boot; none: the check is not strict.
    fn note(&mut self, at: Instant, dropped: Option<u64>) {
        let Some(dropped) = dropped else { return *self = Drops::default() };
        let (since, before) = *self.counted.get_or_insert((at, dropped));
        self.clients |= dropped >= before + CLIENTS;
        if at.duration_since(since) >= WITHIN {
            self.counted = Some((at, dropped));
        }
    }
}

/// A route to distant clients that does not use the service interface.
#[derive(Clone, Debug)]
pub(super) struct ReturnRoute {
    pub interface: String,
    /// Whether other routes lead to a router on the service interface, so that the real clients may all be there.
    pub has_routed_clients: bool,
}

/// Returns the interfaces through which the kernel replies to a distant client, from the first of these sources that it accepts.
/// This is the lookup that the check makes, so it follows policy routing.
pub(super) async fn interfaces_to_clients(handle: &Handle, sources: Vec<IpAddr>) -> Vec<u32> {
    for source in sources {
        let Ok(mut query) = rtnl::route_to(DISTANT_CLIENT.into()) else { break };
        (query.header.flags, query.header.source_prefix_length) = (RouteFlags::FibMatch, 32);
        query.attributes.push(RouteAttribute::Source(source.into()));
        let found: Vec<RouteMessage> =
            handle.route().get(query).execute().try_collect().await.unwrap_or_default();
        if let Some(route) = found.first() {
            let hops = attribute!(route.attributes, RouteAttribute::MultiPath).into_iter().flatten();
            let single = attribute!(route.attributes, RouteAttribute::Oif).copied();
            return hops.map(|hop| hop.interface_index).chain(single).collect();
        }
    }
    Vec::new()
}

/// Whether the check drops clients' packets. Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct ReversePath {
    drops: Arc<Mutex<Drops>>,
    /// Name of the service interface, and the route to distant clients if it uses another one.
    routes: Arc<Mutex<(String, Option<ReturnRoute>)>>,
}

impl ReversePath {
    /// Notes the routes and checks the settings.
    pub(super) fn judge(&self, service: &str, route: Option<ReturnRoute>, warnings: &Warnings) {
        *self.routes.lock() = (service.to_owned(), route);
        self.look(warnings);
    }

    /// Reads the settings, and warns. The kernel sends no notification of their changes.
    pub(super) fn look(&self, warnings: &Warnings) {
        let (service, route) = self.routes.lock().clone();
        let value = |device: &str| sysctl::read(&format!("net/ipv4/conf/{device}/rp_filter")).unwrap_or(0);
        // The larger value counts.
        let route = route.filter(|_| value("all").max(value(&service)) == 1);
        let dropped = route.as_ref().and_then(|_| dropped(&fs::read_to_string("/proc/net/netstat").ok()?));
        self.drops.lock().note(Instant::now(), dropped);
        let route = route.filter(|route| !route.has_routed_clients || self.drops_clients());
        let what = route.map(|ReturnRoute { interface, .. }| {
            format!(
                "{service} has strict reverse path filtering (rp_filter is 1), but replies to remote clients are routed through \
                 {interface}, so this host drops the IPv4 requests of those clients"
            )
        });
        let advice = format!(
            "run `sysctl -w net/ipv4/conf/{service}/rp_filter=2`, or route the replies to clients through {service}"
        );
        warnings.set(KEY, what, advice);
    }

    /// Whether this host certainly drops clients' packets. Where all clients are on its own network, it has dropped none yet.
    pub fn drops_clients(&self) -> bool {
        self.drops.lock().clients
    }
}

/// Reads the number of packets dropped since the boot. The file has a line of names and one of numbers.
fn dropped(netstat: &str) -> Option<u64> {
    let mut lines = netstat.lines().filter(|line| line.starts_with("TcpExt:"));
    let [names, numbers] = [lines.next()?, lines.next()?].map(str::split_whitespace);
    names.zip(numbers).find(|(name, _)| *name == "IPReversePathFilter")?.1.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strays_are_no_clients() {
        let (start, mut drops) = (Instant::now(), Drops::default());
        let mut note = |second, dropped| {
            drops.note(start + Duration::from_secs(second), dropped);
            drops.clients
        };
        // One drop every two seconds, for an hour; 1,000 before the check was strict.
        assert!(!(0..3600).any(|second| note(second, Some(1000 + second / 2))));
        assert!(note(3601, Some(2815)) && note(4000, Some(2815)), "until the setting is right");
        assert!(!note(4001, None) && !note(4002, Some(2815)));
    }

    #[test]
    fn the_counter_is_found() {
        let text = "TcpExt: SyncookiesSent IPReversePathFilter TCPSACKReneging\nTcpExt: 3 17 5\nIpExt: InNoRoutes\nIpExt: 0\n";
        assert_eq!(dropped(text), Some(17));
        assert_eq!(dropped("TcpExt: SyncookiesSent\nTcpExt: 3\n"), None);
        assert!(fs::read_to_string("/proc/net/netstat").is_ok_and(|text| dropped(&text).is_some()));
    }
}
