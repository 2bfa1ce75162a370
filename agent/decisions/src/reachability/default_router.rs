//! Detects a host that has never had a working default router, because its gateway is mistyped or
//! it has booted without a default route.
//!
//! A host cannot tell that by itself, since a cluster may have no router. It therefore compares
//! itself with its peers. Even then, the router may only be ignoring its probes, so the result is a
//! warning and moves no clients.

use std::net::IpAddr;
use std::time::Duration;

use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::probe_results::DefaultRouter;
use onemac_core::time::Time;

use super::Reachability;
use super::prober::Prober;
use crate::delivery::return_path::STARTUP_PERIOD;

/// How long a fault must last. This leaves time to probe each of several new routers twice.
const CONFIRMATION_TIME: Duration = Duration::from_secs(10);

/// A host's default routes of one IP version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DefaultRoutes {
    /// Their gateways on the service interface.
    pub routers: Vec<IpAddr>,
    /// Whether one of them uses another interface or has no gateway, so that no probe tests it.
    pub has_untested: bool,
}

impl DefaultRoutes {
    /// Returns what the probes say about these routes, whether or not the host needs them.
    fn assess(&self, prober: &Prober) -> DefaultRouter {
        let mut states = prober.router_states();
        if states.any(|(router, replies)| replies && self.routers.contains(&router)) {
            return DefaultRouter::Answers;
        }

        // Members of the cluster are not probed, so a route through one is never a fault.
        let mut routers = self.routers.iter();
        let are_all_silent = routers.all(|router| prober.has_never_heard(*router));
        if self.has_untested || !are_all_silent {
            return DefaultRouter::Unknown;
        }

        match self.routers.first() {
            Some(router) => DefaultRouter::NeverAnswered(router.to_string()),
            None => DefaultRouter::Missing,
        }
    }
}

/// Holds back a fault until it has lasted, and the host has had time to configure its network.
#[derive(Debug, Default)]
pub(super) struct DefaultRouterMonitor {
    fault_since: Option<Time>,
    /// Whether the previous agent has reported a fault, and no router has answered since.
    is_inherited: bool,
    reported: DefaultRouter,
}

impl DefaultRouterMonitor {
    fn update(&mut self, now: Time, started: Time, state: DefaultRouter) {
        let has_started_up = now.since(started) >= STARTUP_PERIOD;
        if !state.is_fault() {
            self.is_inherited &= !has_started_up && state != DefaultRouter::Answers;
            self.fault_since = None;
            self.reported = state;
            return;
        }

        let since = *self.fault_since.get_or_insert(now);
        let is_confirmed = has_started_up && now.since(since) >= CONFIRMATION_TIME;
        self.reported = if is_confirmed || self.is_inherited {
            state
        } else {
            DefaultRouter::Unknown
        };
    }
}

impl Reachability {
    /// Continues the previous agent's [`Self::router_faults`], which need no new confirmation.
    pub(crate) fn inherit_router_faults(&mut self, faults: PerVersion<bool>) {
        for version in IpVersion::BOTH {
            self.default_routers.get_mut(version).is_inherited = *faults.get(version);
        }
    }

    /// Returns the IP versions in which a router is missing or silent. One that has stopped
    /// answering counts too, because it will never have answered the next agent.
    pub(crate) fn router_faults(&self) -> PerVersion<bool> {
        let [v4, v6] = IpVersion::BOTH.map(|version| {
            let monitor = self.default_routers.get(version);
            let mut routers = self.probers.get(version).router_states();
            let has_silent_router = routers.any(|(_, replies)| !replies);

            monitor.reported.is_fault() || monitor.is_inherited || has_silent_router
        });
        PerVersion { v4, v6 }
    }

    /// Returns what the probes say about a host's default routes, whether or not it needs them.
    pub(crate) fn assess_routes(
        &self,
        version: IpVersion,
        routes: &DefaultRoutes,
    ) -> DefaultRouter {
        routes.assess(self.probers.get(version))
    }

    /// Records the state of the default router. `started` is when the agent started.
    pub(crate) fn update_default_router(
        &mut self,
        now: Time,
        started: Time,
        version: IpVersion,
        state: DefaultRouter,
    ) {
        let monitor = self.default_routers.get_mut(version);
        monitor.update(now, started, state);
    }

    /// Returns what this host reports about its default router.
    pub(crate) fn default_router(&self, version: IpVersion) -> &DefaultRouter {
        &self.default_routers.get(version).reported
    }
}

#[cfg(test)]
mod tests {
    use onemac_core::time::Timing;

    use super::*;
    use crate::reachability::Peers;

    #[test]
    fn routes_are_faulty_only_if_none_can_work() {
        let [working, mistyped, member] = [1, 254, 12].map(|n| IpAddr::from([192, 0, 2, n]));
        let mut prober = Prober::new(Timing {
            heartbeat: Duration::from_millis(100),
            lease: Duration::from_millis(800),
        });
        prober.set_routers(vec![working, mistyped], false);
        prober.handle_reply(working, [2; 6], Peers::default());

        let never_answered = DefaultRouter::NeverAnswered(mistyped.to_string());
        let cases = [
            (vec![], false, DefaultRouter::Missing),
            (vec![mistyped], false, never_answered),
            (vec![mistyped, working], false, DefaultRouter::Answers),
            (vec![member], false, DefaultRouter::Unknown),
            (vec![], true, DefaultRouter::Unknown),
            (vec![mistyped], true, DefaultRouter::Unknown),
        ];
        for (routers, has_untested, expected) in cases {
            let routes = DefaultRoutes {
                routers,
                has_untested,
            };
            assert_eq!(routes.assess(&prober), expected, "{routes:?}");
        }
    }

    #[test]
    fn fault_waits_for_the_startup_and_for_its_confirmation() {
        let mut monitor = DefaultRouterMonitor::default();
        let mut is_reported = |second: u64, state| {
            monitor.update(Time::from_millis(second * 1000), Time::default(), state);
            monitor.reported.is_fault()
        };

        assert!(!is_reported(0, DefaultRouter::Missing));
        assert!(!is_reported(59, DefaultRouter::Missing));
        assert!(is_reported(60, DefaultRouter::Missing));
        assert!(!is_reported(61, DefaultRouter::Answers));

        assert!(!is_reported(100, DefaultRouter::Missing));
        assert!(!is_reported(109, DefaultRouter::Missing));
        assert!(is_reported(110, DefaultRouter::Missing));
    }

    #[test]
    fn inherited_fault_is_reported_at_once_until_a_router_answers() {
        let mut monitor = DefaultRouterMonitor {
            is_inherited: true,
            ..DefaultRouterMonitor::default()
        };
        let mut is_reported = |second: u64, state| {
            monitor.update(Time::from_millis(second * 1000), Time::default(), state);
            monitor.reported.is_fault()
        };

        assert!(!is_reported(0, DefaultRouter::Unknown));
        assert!(is_reported(1, DefaultRouter::Missing));
        assert!(!is_reported(2, DefaultRouter::Answers));
        assert!(!is_reported(3, DefaultRouter::Missing));
    }
}
