//! Decides whether this host's routing prevents it from serving clients. Delivery probes cannot
//! detect this, because they come from neighbours and need no reply.

use std::net::IpAddr;
use std::time::Duration;

use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::time::Time;

/// Period after agent startup during which new routes and addresses are added to the baseline.
pub(crate) const STARTUP_PERIOD: Duration = Duration::from_secs(60);

/// The routes and addresses available for replying to clients of one IP version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Connectivity {
    /// Whether there is a default route on any interface.
    pub default_route: bool,
    /// Whether the service interface has a directly connected subnet.
    pub network: bool,
    /// Whether the kernel has a source address for resolving the MAC addresses of routers and
    /// clients. For IPv6 this is the interface's link-local address, because the VIP that replies
    /// are sent from belongs to a different interface.
    pub can_resolve_neighbours: bool,
}

/// The part of the return path that a host has lost. It is sent to peers, so only append variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Missing {
    /// Its last address on the service interface.
    Address,
    /// Its IPv6 link-local address.
    LinkLocalAddress,
    /// Its default route.
    DefaultRoute,
}

/// The routes and addresses that this host had at startup. Only their loss is a fault, because a
/// cluster may have no router, and a VPN may add a default route temporarily.
#[derive(Debug)]
pub struct Baseline {
    started: Time,
    had: PerVersion<Connectivity>,
}

impl Baseline {
    /// Creates an empty baseline when the agent starts.
    pub fn new(now: Time) -> Self {
        Baseline {
            started: now,
            had: PerVersion::default(),
        }
    }

    /// Compares the current state of one IP version with the baseline, and returns what is missing.
    pub fn check(
        &mut self,
        now: Time,
        version: IpVersion,
        has: Connectivity,
        next_hops: &[IpAddr],
    ) -> Option<Missing> {
        let had = self.had.get_mut(version);
        // Routes and addresses may be configured shortly after the agent starts.
        if now.since(self.started) < STARTUP_PERIOD {
            had.default_route |= has.default_route;
            had.network |= has.network;
        }

        // A router with a link-local address carries all replies, including those for on-link
        // clients.
        let has_link_local_router =
            version == IpVersion::V6 && has.default_route && next_hops.iter().any(is_link_local);
        let has_path = has.network || has_link_local_router;

        if had.network && !has_path {
            Some(Missing::Address)
        } else if has_path && !has.can_resolve_neighbours {
            Some(Missing::LinkLocalAddress)
        } else if had.default_route && !has.default_route {
            Some(Missing::DefaultRoute)
        } else {
            None
        }
    }
}

fn is_link_local(address: &IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.is_unicast_link_local())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: Connectivity = Connectivity {
        default_route: true,
        network: true,
        can_resolve_neighbours: true,
    };
    const NO_ROUTE: Connectivity = Connectivity {
        default_route: false,
        ..ALL
    };
    const NO_ADDRESS: Connectivity = Connectivity {
        network: false,
        ..ALL
    };

    /// Returns what is missing after each state. The states are a minute apart, so the first one is
    /// the baseline.
    fn missing<const N: usize>(router: &str, states: [Connectivity; N]) -> [Option<Missing>; N] {
        let router: IpAddr = router.parse().unwrap();
        let (mut baseline, mut now) = (Baseline::new(Time::default()), Time::default());
        states.map(|state| {
            let missing =
                baseline.check(now, crate::delivery::version_of(&router), state, &[router]);
            now = now + STARTUP_PERIOD;
            missing
        })
    }

    #[test]
    fn loss_is_reported_until_it_is_repaired() {
        assert_eq!(
            missing("192.0.2.1", [ALL, NO_ROUTE, NO_ADDRESS, ALL]),
            [
                None,
                Some(Missing::DefaultRoute),
                Some(Missing::Address),
                None
            ]
        );
    }

    #[test]
    fn route_that_appears_after_startup_may_disappear() {
        assert_eq!(missing("192.0.2.1", [NO_ROUTE, ALL, NO_ROUTE]), [None; 3]);
    }

    #[test]
    fn lost_ipv6_address_is_harmless_with_a_link_local_router() {
        assert_eq!(missing("fe80::1", [ALL, NO_ADDRESS]), [None; 2]);
        assert_eq!(
            missing("2001:db8::1", [ALL, NO_ADDRESS]),
            [None, Some(Missing::Address)]
        );
    }

    #[test]
    fn ipv6_requires_a_link_local_address() {
        let states = [ALL, NO_ADDRESS].map(|state| Connectivity {
            can_resolve_neighbours: false,
            ..state
        });
        assert_eq!(
            missing("fe80::1", states),
            [Some(Missing::LinkLocalAddress); 2]
        );
    }
}
