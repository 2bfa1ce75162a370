//! Routes and addresses by which this host answers clients. When the service device is taken down and up again, the kernel
//! forgets its default route and its IPv6 addresses: requests arrive, but answers cannot leave.
//!
//! The agent reports only the loss of what existed at its start: a cluster may have no router, and a VPN may bring a default
//! route for an hour.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use onemac_core::sight::{IpVersion, PerVersion};
use parking_lot::Mutex;

use crate::observe::warnings::Warnings;

/// Routes and addresses for answers to clients of one IP version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Ways {
    /// Whether there is a default route, on any device.
    pub default_route: bool,
    /// Whether the service device has a network of its own.
    pub network: bool,
    /// Whether there is an address from which the kernel asks for the MAC addresses of routers and clients. For IPv6 that is the
    /// device's link-local address: the shared address, from which the answers come, belongs to another device.
    pub asks: bool,
}

/// Combines the ways that existed at two times.
pub(super) fn either(one: PerVersion<Ways>, other: PerVersion<Ways>) -> PerVersion<Ways> {
    let both = |a: Ways, b: Ways| Ways {
        default_route: a.default_route || b.default_route,
        network: a.network || b.network,
        asks: a.asks || b.asks,
    };
    PerVersion { v4: both(one.v4, other.v4), v6: both(one.v6, other.v6) }
}

/// Lost ways and next hops. Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct WayBack {
    /// Whether IPv4 and IPv6 have lost a way.
    lost: Arc<[AtomicBool; 2]>,
    next_hops: Arc<Mutex<Vec<IpAddr>>>,
    /// Whether no router of IPv4, and of IPv6, answers this host, though they answer another one.
    cut_off: Arc<[AtomicBool; 2]>,
}

impl WayBack {
    /// Compares present and former ways for the IP versions of the shared addresses, and warns of a loss.
    pub(super) fn judge(
        &self,
        (had, now): (PerVersion<Ways>, PerVersion<Ways>),
        device: &str,
        shared: &[IpAddr],
        warnings: &Warnings,
    ) {
        for (version, name) in [(IpVersion::V4, "IPv4"), (IpVersion::V6, "IPv6")] {
            let is_shared = shared.iter().any(|vip| vip.is_ipv6() == (version == IpVersion::V6));
            let lost = match (had.of(version), now.of(version)) {
                _ if !is_shared => None,
                (had, now) if had.network && !now.network => {
                    Some(format!("{device} has lost its {name} address"))
                }
                // Every host needs a link-local address.
                (_, now) if now.network && !now.asks => {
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

    /// Replaces the next hops of this host's routes by the service device.
    pub(super) fn lead_by(&self, next_hops: Vec<IpAddr>) {
        *self.next_hops.lock() = next_hops;
    }

    /// Sets whether the routers of an IP version reply to another host and not to this one.
    pub fn set_cut_off(&self, version: IpVersion, is_cut_off: bool) {
        self.cut_off[place(version)].store(is_cut_off, Ordering::Relaxed);
    }

    /// Returns the routers on the service wire to which this host sends answers.
    pub fn next_hops(&self) -> Vec<IpAddr> {
        self.next_hops.lock().clone()
    }

    /// Whether clients of that IP version get no answer from this host.
    pub fn is_lost(&self, version: IpVersion) -> bool {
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
    fn what_was_there_and_is_gone_is_lost_until_it_returns() {
        let (way_back, warnings) = (WayBack::default(), Warnings::default());
        let shared = ["192.0.2.53".parse().unwrap()];
        // No shared address is of IPv6.
        let ways = |(default_route, network)| {
            let v6 = Ways { default_route, network: true, asks: false };
            PerVersion { v4: Ways { default_route, network, asks: true }, v6 }
        };
        let lost = |had, now| {
            way_back.judge((ways(had), ways(now)), "eth0", &shared, &warnings);
            assert!(!way_back.is_lost(IpVersion::V6), "nobody needs it");
            assert_eq!(warnings.list().len(), usize::from(way_back.is_lost(IpVersion::V4)));
            way_back.is_lost(IpVersion::V4)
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
    fn without_a_link_local_address_nobody_is_answered_by_ipv6() {
        let (way_back, warnings) = (WayBack::default(), Warnings::default());
        let shared = ["2001:db8::53".parse().unwrap()];
        for asks in [true, false, true] {
            let v6 = Ways { default_route: true, network: true, asks };
            let ways = PerVersion { v4: Ways::default(), v6 };
            way_back.judge((ways, ways), "eth0", &shared, &warnings);
            assert_eq!(way_back.is_lost(IpVersion::V6), !asks);
        }
    }
}
