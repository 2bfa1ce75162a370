//! Monitors the return path, meaning the routes and addresses that this host needs to reply to clients. When the
//! service interface goes down and comes back up, the kernel drops its default route and IPv6 addresses, so requests
//! arrive but replies cannot be sent.
//!
//! The agent only reports the loss of something that existed at startup, because a cluster may have no router, and a
//! VPN may add a default route temporarily.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use onemac_core::delivery::{IpVersion, PerVersion};
use parking_lot::Mutex;

use crate::observe::warnings::Warnings;

/// The routes and addresses available for replying to clients of one IP version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Connectivity {
    /// Whether there is a default route on any interface.
    pub default_route: bool,
    /// Whether the service interface has a directly connected subnet.
    pub network: bool,
    /// Whether the kernel has a source address for resolving the MAC addresses of routers and clients. For IPv6 this is
    /// the interface's link-local address, because the VIP that replies are sent from belongs to a different interface.
    pub can_resolve_neighbours: bool,
}

/// Returns the union of two snapshots.
pub(super) fn merge(
    one: PerVersion<Connectivity>,
    other: PerVersion<Connectivity>,
) -> PerVersion<Connectivity> {
    let both = |a: Connectivity, b: Connectivity| Connectivity {
        default_route: a.default_route || b.default_route,
        network: a.network || b.network,
        can_resolve_neighbours: a.can_resolve_neighbours || b.can_resolve_neighbours,
    };
    PerVersion { v4: both(one.v4, other.v4), v6: both(one.v6, other.v6) }
}

/// Tracks the next hops and whether the return path is broken. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct ReturnPath {
    /// Whether a required route or address has been lost, for IPv4 and IPv6.
    lost: Arc<[AtomicBool; 2]>,
    next_hops: Arc<Mutex<Vec<IpAddr>>>,
    /// Whether the routers respond to another host but not to this one, for IPv4 and IPv6.
    cut_off: Arc<[AtomicBool; 2]>,
}

impl ReturnPath {
    /// Compares the current routes and addresses with the baseline for each IP version that has a VIP, and warns if any
    /// were lost.
    pub(super) fn check(
        &self,
        (had, now): (PerVersion<Connectivity>, PerVersion<Connectivity>),
        device: &str,
        shared: &[IpAddr],
        warnings: &Warnings,
    ) {
        for (version, name) in [(IpVersion::V4, "IPv4"), (IpVersion::V6, "IPv6")] {
            let is_shared = shared.iter().any(|vip| vip.is_ipv6() == (version == IpVersion::V6));
            // A router with a link-local address still carries the replies, including those for on-link clients.
            let has_link_local_router = version == IpVersion::V6
                && self
                    .next_hops()
                    .iter()
                    .any(|hop| matches!(hop, IpAddr::V6(hop) if hop.is_unicast_link_local()));
            let lost = match (had.get(version), now.get(version)) {
                _ if !is_shared => None,
                (had, now)
                    if had.network && !now.network && !(has_link_local_router && now.default_route) =>
                {
                    Some(format!("{device} has lost its {name} address"))
                }
                // Every host needs a link-local address.
                (_, now) if now.network && !now.can_resolve_neighbours => {
                    Some(format!("{device} has no link-local address (fe80::)"))
                }
                (had, now) if had.default_route && !now.default_route => {
                    Some(format!("this host has lost its {name} default route"))
                }
                _ => None,
            };
            self.lost[place(version)].store(lost.is_some(), Ordering::Relaxed);
            let what = lost.map(|lost| format!("{lost}, so it cannot reply to all {name} clients"));
            let advice = "restore it (compare `ip address` and `ip route` with another host), or restart this host's \
                 networking; if you removed it on purpose, run `onemac restart`";
            warnings.set(&format!("way back of {name}"), what, advice);
        }
    }

    /// Sets the next hops of this host's routes through the service interface.
    pub(super) fn set_next_hops(&self, next_hops: Vec<IpAddr>) {
        *self.next_hops.lock() = next_hops;
    }

    /// Sets whether the routers of an IP version reply to another host and not to this one.
    pub fn set_cut_off(&self, version: IpVersion, is_cut_off: bool) {
        self.cut_off[place(version)].store(is_cut_off, Ordering::Relaxed);
    }

    /// Returns the routers on the service network through which this host sends replies.
    pub fn next_hops(&self) -> Vec<IpAddr> {
        self.next_hops.lock().clone()
    }

    /// Returns whether this host is unable to reply to clients of the given IP version.
    pub fn is_broken(&self, version: IpVersion) -> bool {
        [&self.lost, &self.cut_off].iter().any(|fails| fails[place(version)].load(Ordering::Relaxed))
    }
}

fn place(version: IpVersion) -> usize {
    usize::from(version == IpVersion::V6)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_lost_route_until_it_is_restored() {
        let (way_back, warnings) = (ReturnPath::default(), Warnings::default());
        let shared = ["192.0.2.53".parse().unwrap()];
        // There is no IPv6 VIP in this test.
        let ways = |(default_route, network)| {
            let v6 = Connectivity { default_route, network: true, can_resolve_neighbours: false };
            PerVersion { v4: Connectivity { default_route, network, can_resolve_neighbours: true }, v6 }
        };
        let lost = |had, now| {
            way_back.check((ways(had), ways(now)), "eth0", &shared, &warnings);
            assert!(!way_back.is_broken(IpVersion::V6), "nobody needs it");
            assert_eq!(warnings.list().len(), usize::from(way_back.is_broken(IpVersion::V4)));
            way_back.is_broken(IpVersion::V4)
        };
        let all = (true, true);
        assert!(lost(all, (false, true)) && lost(all, (false, false)) && lost(all, (true, false)));
        assert!(!lost(all, all));
        assert!(
            !lost((false, true), (false, true)) && !lost((false, true), all),
            "a cluster without a router"
        );
    }

    #[test]
    fn lost_ipv6_address_is_harmless_with_a_link_local_router() {
        let (path, warnings) = (ReturnPath::default(), Warnings::default());
        let vips = ["2001:db8::53".parse().unwrap()];
        let state = |network| {
            let v6 = Connectivity { default_route: true, network, can_resolve_neighbours: true };
            PerVersion { v4: Connectivity::default(), v6 }
        };
        for (router, is_broken) in [("fe80::1", false), ("2001:db8::1", true)] {
            path.set_next_hops(vec![router.parse().unwrap()]);
            path.check((state(true), state(false)), "eth0", &vips, &warnings);
            assert_eq!(path.is_broken(IpVersion::V6), is_broken, "{router}");
        }
    }

    #[test]
    fn ipv6_return_path_requires_link_local_address() {
        let (way_back, warnings) = (ReturnPath::default(), Warnings::default());
        let shared = ["2001:db8::53".parse().unwrap()];
        for can_resolve_neighbours in [true, false, true] {
            let v6 = Connectivity { default_route: true, network: true, can_resolve_neighbours };
            let ways = PerVersion { v4: Connectivity::default(), v6 };
            way_back.check((ways, ways), "eth0", &shared, &warnings);
            assert_eq!(way_back.is_broken(IpVersion::V6), !can_resolve_neighbours);
        }
    }
}
