//! Monitors the return path, meaning the routes and addresses that this host needs to reply to
//! clients. When the service interface goes down and comes back up, the kernel drops its default
//! route and IPv6 addresses, so requests arrive but replies cannot be sent.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::time::Time;
use onemac_decisions::delivery::return_path::{Baseline, Connectivity, Loss, Missing};
use onemac_decisions::delivery::versions;
use onemac_decisions::reachability::default_router::DefaultRoutes;
use parking_lot::Mutex;

use crate::observe::conditions::ClientFault;
use crate::observe::problems::ProblemId;
use crate::observe::warnings::Warnings;
use crate::util::clock;

/// A shorter loss moves no clients. A restart of systemd-networkd removes the host's addresses and
/// routes for a moment.
const GRACE: Duration = Duration::from_secs(1);

/// What a scan has found while the service interface had a carrier.
#[derive(Clone, Debug, Default)]
pub struct Routing {
    pub interface: String,
    pub client_addresses: Vec<IpAddr>,
    pub connectivity: PerVersion<Connectivity>,
    /// Whether the IPv4 default route would disappear if this host stepped down.
    pub needs_floating_address: bool,
    pub next_hops: Vec<IpAddr>,
    pub default_routes: PerVersion<DefaultRoutes>,
}

/// Tracks the next hops and whether the return path is broken. Clones share the same state.
#[derive(Clone, Debug)]
pub struct ReturnPath {
    state: Arc<Mutex<State>>,
    warnings: Warnings,
}

#[derive(Debug)]
struct State {
    baseline: Baseline,
    /// The last scan with a carrier.
    routing: Option<Routing>,
    had_carrier: bool,
    losses: PerVersion<Option<Loss>>,
    /// The time from which a loss moves the clients.
    broken_from: PerVersion<Option<Time>>,
    counts_earlier_loss: PerVersion<bool>,
    ignores_default_route: bool,
    /// [`Routing::needs_floating_address`] of the last scan with an intact IPv4 return path. Only an
    /// `active` hook would add such a route again, so its loss must not keep this host from serving.
    route_needed_floating_address: bool,
}

impl ReturnPath {
    pub(crate) fn new(warnings: Warnings) -> Self {
        let state = State {
            baseline: Baseline::new(clock::now()),
            routing: None,
            had_carrier: false,
            losses: PerVersion::default(),
            broken_from: PerVersion::default(),
            counts_earlier_loss: PerVersion { v4: true, v6: true },
            ignores_default_route: false,
            route_needed_floating_address: false,
        };
        ReturnPath {
            state: Arc::new(Mutex::new(state)),
            warnings,
        }
    }

    /// Continues the previous agent's [`Self::losses`].
    pub fn inherit_losses(&self, losses: PerVersion<bool>) {
        let now = clock::now();
        let mut state = self.state.lock();

        state.baseline.inherit_losses(losses);
        state.compare_with_baseline(now);
        self.report(&mut state, now);
    }

    /// Returns the IP versions whose loss the next agent must inherit.
    pub fn losses(&self) -> PerVersion<bool> {
        let state = self.state.lock();
        // Without a carrier since the start, nothing is known of a repair.
        if state.routing.is_none() {
            return state.baseline.earlier_losses();
        }

        let [v4, v6] = IpVersion::BOTH.map(|version| state.broken_from.get(version).is_some());
        PerVersion { v4, v6 }
    }

    /// Compares a scan with the baseline, and warns of what was lost. `routing` is `None` while the
    /// service interface has no carrier.
    pub(crate) fn check(&self, routing: Option<Routing>) {
        let now = clock::now();
        let mut state = self.state.lock();

        let had_carrier = std::mem::replace(&mut state.had_carrier, routing.is_some());
        let Some(routing) = routing else {
            return;
        };

        let has_route = routing.connectivity.v4.default_route;
        let needs_floating_address = routing.needs_floating_address;
        state.routing = Some(routing);
        state.compare_with_baseline(now);

        // An ordinary route depends on the floating address too while the host's own is missing.
        if has_route && state.losses.v4.is_none() {
            state.route_needed_floating_address = needs_floating_address;
        }

        // A host whose link has only just come up has no clients to keep.
        let grace = if had_carrier { GRACE } else { Duration::ZERO };
        self.report(&mut state, now + grace);
    }

    /// Updates the warnings. A new loss moves the clients at `deadline`.
    fn report(&self, state: &mut State, deadline: Time) {
        for version in IpVersion::BOTH {
            let fault = state.fault(version);

            let broken_from = state.broken_from.get_mut(version);
            if fault.is_some() {
                broken_from.get_or_insert(deadline);
            } else {
                *broken_from = None;
            }

            let id = ProblemId::lost_return_path(version);
            self.warnings.set(id, fault);
        }
    }

    /// Sets the IP versions in which a loss from before this agent's start is a fault.
    pub fn count_earlier_loss(&self, counts: PerVersion<bool>) {
        let mut state = self.state.lock();
        if state.counts_earlier_loss != counts {
            state.counts_earlier_loss = counts;
            self.report(&mut state, clock::now());
        }
    }

    /// Sets whether the default route may disappear. A route that needs a service's address on
    /// another interface exists only on the active host, and a standby must be able to take over.
    pub(crate) fn ignore_default_route(&self, is_ignored: bool) {
        let mut state = self.state.lock();
        state.ignores_default_route = is_ignored;
        if is_ignored {
            self.report(&mut state, clock::now());
        }
    }

    /// Returns the routers on the service network through which this host sends replies.
    pub fn next_hops(&self) -> Vec<IpAddr> {
        match &self.state.lock().routing {
            Some(routing) => routing.next_hops.clone(),
            None => Vec::new(),
        }
    }

    /// Returns this host's default routes, or `None` until they have been read.
    pub fn default_routes(&self, version: IpVersion) -> Option<DefaultRoutes> {
        let state = self.state.lock();
        Some(state.routing.as_ref()?.default_routes.get(version).clone())
    }

    /// Returns whether this host is unable to reply to clients of the given IP version.
    pub fn is_broken(&self, now: Time, version: IpVersion) -> bool {
        let broken_from = *self.state.lock().broken_from.get(version);
        broken_from.is_some_and(|from| now >= from)
    }
}

impl State {
    fn compare_with_baseline(&mut self, now: Time) {
        let Some(routing) = &self.routing else { return };

        for version in IpVersion::BOTH {
            let has = *routing.connectivity.get(version);
            let loss = self.baseline.check(now, version, has, &routing.next_hops);
            *self.losses.get_mut(version) = loss;
        }
    }

    /// Returns the loss of an IP version, if it affects the clients of a VIP.
    fn fault(&self, version: IpVersion) -> Option<ClientFault> {
        let routing = self.routing.as_ref()?;
        let loss = (*self.losses.get(version))?;
        let missing = loss.fault(*self.counts_earlier_loss.get(version))?;

        let has_left_with_role = version == IpVersion::V4 && self.route_needed_floating_address;
        let is_ignored =
            missing == Missing::DefaultRoute && (self.ignores_default_route || has_left_with_role);
        if is_ignored || !versions(&routing.client_addresses).contains(&version) {
            return None;
        }

        Some(ClientFault::ReturnPathLost {
            is_ipv6: version == IpVersion::V6,
            interface: routing.interface.clone(),
            missing,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WORKING: Connectivity = Connectivity {
        default_route: true,
        router: true,
        network: true,
        can_resolve_neighbours: true,
    };
    const NO_ROUTE: Connectivity = Connectivity {
        default_route: false,
        router: false,
        ..WORKING
    };

    fn routing(state: Connectivity) -> Routing {
        Routing {
            client_addresses: vec!["192.0.2.53".parse().unwrap()],
            connectivity: PerVersion {
                v4: state,
                v6: state,
            },
            ..Routing::default()
        }
    }

    #[test]
    fn route_that_needed_a_floating_address_may_disappear() {
        let path = ReturnPath::new(Warnings::default());

        for needs_floating_address in [true, false] {
            path.check(Some(Routing {
                needs_floating_address,
                ..routing(WORKING)
            }));
            path.check(Some(routing(NO_ROUTE)));

            let is_broken = path.is_broken(clock::now() + GRACE, IpVersion::V4);
            assert_eq!(is_broken, !needs_floating_address);
        }
    }

    #[test]
    fn route_that_outlived_the_hosts_own_address_is_still_missed() {
        let path = ReturnPath::new(Warnings::default());
        let without_address = Connectivity {
            network: false,
            ..WORKING
        };

        path.check(Some(routing(WORKING)));
        path.check(Some(Routing {
            needs_floating_address: true,
            ..routing(without_address)
        }));
        path.check(Some(routing(NO_ROUTE)));

        assert!(path.is_broken(clock::now() + GRACE, IpVersion::V4));
    }

    #[test]
    fn lost_route_is_reported_only_for_ip_versions_with_a_vip() {
        let warnings = Warnings::default();
        let path = ReturnPath::new(warnings.clone());

        for state in [WORKING, NO_ROUTE, WORKING] {
            let before = clock::now();
            path.check(Some(routing(state)));
            assert_eq!(
                IpVersion::BOTH.map(|version| path.is_broken(clock::now() + GRACE, version)),
                [!state.default_route, false]
            );
            assert!(!path.is_broken(before + GRACE / 2, IpVersion::V4));
            assert_eq!(warnings.list().len(), usize::from(!state.default_route));
        }
    }

    #[test]
    fn inherited_loss_is_passed_on_until_a_scan_finds_the_repair() {
        let lost = PerVersion {
            v4: true,
            v6: false,
        };
        let path = ReturnPath::new(Warnings::default());
        path.inherit_losses(lost);
        assert_eq!(path.losses(), lost);

        path.check(Some(routing(NO_ROUTE)));
        assert_eq!(path.losses(), lost);

        path.check(Some(routing(WORKING)));
        assert_eq!(path.losses(), PerVersion::default());
    }

    #[test]
    fn link_that_returns_without_its_route_gets_no_grace() {
        let path = ReturnPath::new(Warnings::default());
        for scan in [Some(WORKING), None, Some(NO_ROUTE)] {
            path.check(scan.map(routing));
        }
        assert!(path.is_broken(clock::now(), IpVersion::V4));
    }
}
