//! Decides whether this host's routing prevents it from serving clients. Delivery probes cannot
//! detect this, because they come from neighbours and need no reply.
//!
//! A route or address that a host has lost moves its clients. The next agent learns of the loss
//! from the open `return-path-lost` event. The loss may have been intended, so that agent counts it
//! only while a peer's default router answers, or did when that peer stopped.

use std::net::IpAddr;
use std::time::Duration;

use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::probe_results::DefaultRouter;
use onemac_core::time::Time;

use super::Surroundings;

/// Period after agent startup during which new routes and addresses are added to the baseline.
pub(crate) const STARTUP_PERIOD: Duration = Duration::from_mins(1);
/// Time for a peer that has just started to get a reply from its router.
const PEER_ROUTER_TIMEOUT: Duration = Duration::from_secs(5);

/// The routes and addresses available for replying to clients of one IP version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Connectivity {
    /// Whether there is a default route on any interface.
    pub default_route: bool,
    /// Whether a default route in any table has its gateway on the service interface.
    pub router: bool,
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
#[derive(Debug, Default)]
pub struct Baseline {
    started: Time,
    had: PerVersion<Connectivity>,
    /// Whether the previous agent has reported a loss that has not been repaired since.
    has_earlier_loss: PerVersion<bool>,
}

/// The result of a comparison with the baseline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// This agent has seen it disappear, or no host can do without it.
    Certain(Missing),
    /// It disappeared before this agent started. That may have been intended, so it counts only if
    /// [`WantedEvidence::earlier_loss`](super::WantedEvidence::earlier_loss) says so.
    Earlier(Missing),
}

impl Loss {
    /// Returns what is missing, if that is a fault.
    pub fn fault(self, counts_earlier_loss: bool) -> Option<Missing> {
        match self {
            Loss::Certain(missing) => Some(missing),
            Loss::Earlier(missing) => counts_earlier_loss.then_some(missing),
        }
    }
}

impl Baseline {
    /// Creates an empty baseline when the agent starts.
    pub fn new(now: Time) -> Self {
        Baseline {
            started: now,
            had: PerVersion::default(),
            has_earlier_loss: PerVersion::default(),
        }
    }

    /// Continues the [losses](crate::agent::Findings::lost_return_path) of the previous agent.
    pub fn inherit_losses(&mut self, losses: PerVersion<bool>) {
        self.has_earlier_loss = losses;
    }

    /// Returns the inherited losses that have not been repaired.
    pub fn earlier_losses(&self) -> PerVersion<bool> {
        self.has_earlier_loss
    }

    /// Compares the current state of one IP version with the baseline, and returns what is missing.
    pub fn check(
        &mut self,
        now: Time,
        version: IpVersion,
        has: Connectivity,
        next_hops: &[IpAddr],
    ) -> Option<Loss> {
        // A router with a link-local address carries all replies, including those for on-link
        // clients.
        let has_link_local_router =
            version == IpVersion::V6 && has.default_route && next_hops.iter().any(is_link_local);
        let has_path = has.network || has_link_local_router;
        let has_route = has.default_route || has.router;

        // IPv4 routes disappear with an interface's last address, so a host that has a router but
        // no address is meant to have none.
        let needs_no_address = version == IpVersion::V4 && has.router;
        let has_earlier_loss = self.has_earlier_loss.get_mut(version);
        let is_repaired = *has_earlier_loss && has_route && (has_path || needs_no_address);
        *has_earlier_loss &= !is_repaired;

        // Routes and addresses may be configured shortly after the agent starts.
        let had = self.had.get_mut(version);
        if is_repaired || now.since(self.started) < STARTUP_PERIOD {
            had.default_route |= has.default_route;
            had.network |= has.network;
        }

        if had.network && !has_path {
            Some(Loss::Certain(Missing::Address))
        } else if has_path && !has.can_resolve_neighbours {
            Some(Loss::Certain(Missing::LinkLocalAddress))
        } else if had.default_route && !has.default_route {
            Some(Loss::Certain(Missing::DefaultRoute))
        } else if !*has_earlier_loss {
            None
        } else if has_route {
            Some(Loss::Earlier(Missing::Address))
        } else {
            Some(Loss::Earlier(Missing::DefaultRoute))
        }
    }
}

/// When a peer last had a working default router. If none has, the cluster can do without.
#[derive(Debug)]
pub(super) struct PeerRouters {
    seen_at: PerVersion<Time>,
}

impl PeerRouters {
    /// Assumes that they have one, so that this host takes no clients before it has heard them.
    pub(super) fn new(now: Time) -> Self {
        PeerRouters {
            seen_at: PerVersion { v4: now, v6: now },
        }
    }

    /// The last report of a peer that has stopped still counts, because that repairs nothing.
    pub(super) fn update(&mut self, now: Time, around: Surroundings) {
        // Without word from any peer, nothing suggests that the cluster can do without.
        let is_unknown = !around.peers().any(|peer| around.node.is_heard(peer));

        for peer in around.peers() {
            let routers = &around.node.details_of(peer).default_routers;
            for version in IpVersion::BOTH {
                if is_unknown || *routers.get(version) == DefaultRouter::Answers {
                    *self.seen_at.get_mut(version) = now;
                }
            }
        }
    }

    pub(super) fn exist(&self, now: Time) -> PerVersion<bool> {
        let [v4, v6] = IpVersion::BOTH
            .map(|version| now.since(*self.seen_at.get(version)) < PEER_ROUTER_TIMEOUT);
        PerVersion { v4, v6 }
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
        router: true,
        network: true,
        can_resolve_neighbours: true,
    };
    const NO_ROUTE: Connectivity = Connectivity {
        default_route: false,
        router: false,
        ..ALL
    };
    const NO_ADDRESS: Connectivity = Connectivity {
        network: false,
        ..ALL
    };

    /// Returns the loss after each state. The states are a minute apart, so the first one is the
    /// baseline.
    fn losses<const N: usize>(
        has_earlier_loss: PerVersion<bool>,
        router: &str,
        states: [Connectivity; N],
    ) -> [Option<Loss>; N] {
        let router: IpAddr = router.parse().unwrap();
        let mut now = Time::default();
        let mut baseline = Baseline::new(now);
        baseline.inherit_losses(has_earlier_loss);

        states.map(|state| {
            let loss = baseline.check(now, crate::delivery::version_of(&router), state, &[router]);
            now = now + STARTUP_PERIOD;
            loss
        })
    }

    fn missing<const N: usize>(router: &str, states: [Connectivity; N]) -> [Option<Missing>; N] {
        losses(PerVersion::default(), router, states).map(|loss| match loss? {
            Loss::Certain(missing) => Some(missing),
            Loss::Earlier(_) => panic!("no earlier agent has lost anything"),
        })
    }

    const LOST_IPV4: PerVersion<bool> = PerVersion {
        v4: true,
        v6: false,
    };
    const LOST_IPV6: PerVersion<bool> = PerVersion {
        v4: false,
        v6: true,
    };

    #[test]
    fn earlier_loss_lasts_until_a_repair_that_joins_the_baseline() {
        assert_eq!(
            losses(LOST_IPV4, "192.0.2.1", [NO_ROUTE, NO_ROUTE, ALL, NO_ROUTE]),
            [
                Some(Loss::Earlier(Missing::DefaultRoute)),
                Some(Loss::Earlier(Missing::DefaultRoute)),
                None,
                Some(Loss::Certain(Missing::DefaultRoute)),
            ]
        );
        assert_eq!(
            losses(LOST_IPV6, "2001:db8::1", [NO_ADDRESS, ALL]),
            [Some(Loss::Earlier(Missing::Address)), None]
        );
        assert_eq!(losses(LOST_IPV4, "fe80::1", [NO_ROUTE]), [None]);
    }

    #[test]
    fn route_repairs_an_earlier_loss_on_a_host_without_an_ipv4_address() {
        let nothing = Connectivity {
            network: false,
            ..NO_ROUTE
        };
        assert_eq!(
            losses(LOST_IPV4, "192.0.2.1", [nothing, NO_ADDRESS]),
            [Some(Loss::Earlier(Missing::DefaultRoute)), None]
        );
    }

    #[test]
    fn restart_accepts_a_route_that_has_moved_to_another_table() {
        let moved = Connectivity {
            router: true,
            ..NO_ROUTE
        };
        assert_eq!(losses(LOST_IPV4, "192.0.2.1", [moved, moved]), [None; 2]);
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
