//! Monitors the return path, meaning the routes and addresses that this host needs to reply to
//! clients. When the service interface goes down and comes back up, the kernel drops its default
//! route and IPv6 addresses, so requests arrive but replies cannot be sent.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::time::Time;
use onemac_decisions::delivery::return_path::{Baseline, Connectivity, Missing};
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

/// Tracks the next hops and whether the return path is broken. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct ReturnPath {
    /// Since when a required route or address has been missing, for IPv4 and IPv6.
    lost_since: Arc<Mutex<[Option<Time>; 2]>>,
    next_hops: Arc<Mutex<Vec<IpAddr>>>,
    default_routes: Arc<Mutex<PerVersion<Option<DefaultRoutes>>>>,
    ignores_default_route: Arc<AtomicBool>,
}

impl ReturnPath {
    /// Compares the current routes and addresses with the baseline for each IP version that has a
    /// VIP, and warns if any were lost.
    pub(crate) fn check(
        &self,
        baseline: &mut Baseline,
        current: PerVersion<Connectivity>,
        device: &str,
        vips: &[IpAddr],
        warnings: &Warnings,
    ) {
        for version in IpVersion::BOTH {
            let missing = baseline.check(
                clock::now(),
                version,
                *current.get(version),
                &self.next_hops(),
            );

            let is_ignored = missing == Some(Missing::DefaultRoute)
                && self.ignores_default_route.load(Ordering::Relaxed);
            let is_needed = !is_ignored && versions(vips).contains(&version);
            let lost = if is_needed { missing } else { None };
            self.record(version, lost);

            let is_ipv6 = version == IpVersion::V6;
            let fault = lost.map(|missing| ClientFault::ReturnPathLost {
                is_ipv6,
                interface: device.into(),
                missing,
            });
            warnings.set(ProblemId::lost_return_path(version), fault);
        }
    }

    fn record(&self, version: IpVersion, lost: Option<Missing>) {
        let since = &mut self.lost_since.lock()[version_index(version)];
        if lost.is_some() {
            since.get_or_insert_with(clock::now);
        } else {
            *since = None;
        }
    }

    /// Sets whether the default route may disappear. A route that needs one of a service's
    /// `addresses` exists only on the active host, and a standby must remain able to take over.
    pub(crate) fn ignore_default_route(&self, is_ignored: bool) {
        self.ignores_default_route
            .store(is_ignored, Ordering::Relaxed);
    }

    /// Sets the next hops of this host's routes through the service interface.
    pub(crate) fn set_next_hops(&self, next_hops: Vec<IpAddr>) {
        *self.next_hops.lock() = next_hops;
    }

    /// Returns the routers on the service network through which this host sends replies.
    pub fn next_hops(&self) -> Vec<IpAddr> {
        self.next_hops.lock().clone()
    }

    pub(crate) fn set_default_routes(&self, version: IpVersion, routes: DefaultRoutes) {
        *self.default_routes.lock().get_mut(version) = Some(routes);
    }

    /// Returns this host's default routes, or `None` until they have been read.
    pub fn default_routes(&self, version: IpVersion) -> Option<DefaultRoutes> {
        self.default_routes.lock().get(version).clone()
    }

    /// Returns whether this host is unable to reply to clients of the given IP version.
    pub fn is_broken(&self, now: Time, version: IpVersion) -> bool {
        let since = self.lost_since.lock()[version_index(version)];
        since.is_some_and(|since| now.since(since) >= GRACE)
    }
}

fn version_index(version: IpVersion) -> usize {
    usize::from(version == IpVersion::V6)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_route_is_reported_only_for_ip_versions_with_a_vip() {
        let (path, warnings) = (ReturnPath::default(), Warnings::default());
        let (mut baseline, vips) = (Baseline::new(clock::now()), ["192.0.2.53".parse().unwrap()]);
        for default_route in [true, false, true] {
            let state = Connectivity {
                default_route,
                network: true,
                can_resolve_neighbours: true,
            };
            let before = clock::now();
            path.check(
                &mut baseline,
                PerVersion {
                    v4: state,
                    v6: state,
                },
                "eth0",
                &vips,
                &warnings,
            );
            assert_eq!(
                IpVersion::BOTH.map(|version| path.is_broken(clock::now() + GRACE, version)),
                [!default_route, false]
            );
            assert!(!path.is_broken(before + GRACE / 2, IpVersion::V4));
            assert_eq!(warnings.list().len(), usize::from(!default_route));
        }
    }
}
