//! The routes that the active host of a `mode: single` service has. The task that manages the
//! service's addresses updates them too, because a next hop may be reachable only through those.
//!
//! A route is recorded in the run directory before it is added. The record tells the routes of
//! different instances apart, and saves listing all routes, of which a router may have a million.

pub mod manual;
mod route;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::TryStreamExt;
use nix::errno::Errno;
use onemac_config::ClusterConfig;

pub use self::route::Route;
use crate::kernel::interfaces::link::Links;
use crate::kernel::rtnl;
use crate::observe::conditions::ClientFault;
use crate::observe::conditions::codes::service::SERVICE_ROUTE_FAILED;
use crate::observe::events::{Kind, NewEvent};
use crate::observe::warnings::Warnings;
use crate::storage::boot_file::BootFile;
use crate::storage::catalog::SERVICE_ROUTES;
use crate::util::error::Result;

/// A failure is not reported at once, because a network manager or a role hook may be about to
/// set up the interface.
const WARNING_DELAY: Duration = Duration::from_secs(2);

/// The `routes` of all services.
#[derive(Clone, Debug)]
pub(crate) struct ConfiguredRoutes {
    /// Services without routes are left out.
    pub(crate) by_service: BTreeMap<String, Vec<Route>>,
    pub(crate) has_default_route: bool,
}

impl ConfiguredRoutes {
    pub(crate) fn new(config: &ClusterConfig) -> Self {
        let mut by_service: BTreeMap<String, Vec<Route>> = BTreeMap::new();
        let mut has_default_route = false;
        for service in &config.services {
            for route in &service.routes {
                by_service
                    .entry(service.name.clone())
                    .or_default()
                    .push(route.into());
                has_default_route |= route.prefix_length == 0;
            }
        }
        ConfiguredRoutes {
            by_service,
            has_default_route,
        }
    }

    pub(crate) fn of_services(&self, services: &BTreeSet<String>) -> BTreeSet<Route> {
        let lists = services.iter().filter_map(|name| self.by_service.get(name));
        lists.flatten().cloned().collect()
    }
}

/// Returns those of the routes that compete with one of the host's own. This lists all routes, so
/// the agent does not call it.
pub async fn find_competing(routes: &[Route]) -> Result<BTreeSet<&Route>> {
    let mut competing = BTreeSet::new();
    if routes.is_empty() {
        return Ok(competing);
    }

    let handle = rtnl::connect()?;
    let mut dump = Box::pin(rtnl::decodable(handle.route().dump().execute()));
    while let Some(other) = dump.try_next().await.map_err(cannot!("list the routes"))? {
        competing.extend(routes.iter().filter(|route| route.competes_with(&other)));
    }
    Ok(competing)
}

/// The routes that this instance is responsible for.
pub(crate) struct ServiceRoutes {
    /// Every route that the kernel may have.
    recorded: BootFile<BTreeSet<Route>>,
    /// The routes that the kernel had after the last update.
    installed: BTreeSet<Route>,
    failing_since: BTreeMap<Route, Instant>,
}

impl ServiceRoutes {
    pub(crate) fn load(run_dir: &Path) -> Result<Self> {
        Ok(ServiceRoutes {
            recorded: BootFile::load(run_dir, &SERVICE_ROUTES)?,
            installed: BTreeSet::new(),
            failing_since: BTreeMap::new(),
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.recorded.value.is_empty()
    }

    /// Adds those of the routes that are missing, and updates the warning.
    pub(crate) async fn add(
        &mut self,
        links: &Links,
        wanted: &BTreeSet<Route>,
        warnings: &Warnings,
    ) {
        if !wanted.is_subset(&self.recorded.value) {
            self.recorded.value.extend(wanted.iter().cloned());
            self.save();
        }

        let failed_before = std::mem::take(&mut self.failing_since);
        let mut faults = Vec::new();
        for route in wanted {
            let Err(errno) = self.add_one(links, route, warnings).await else {
                continue;
            };

            let since = failed_before
                .get(route)
                .copied()
                .unwrap_or_else(Instant::now);
            self.failing_since.insert(route.clone(), since);
            if since.elapsed() >= WARNING_DELAY {
                faults.push(ClientFault::ServiceRoute {
                    route: route.to_string(),
                    cause: route.explain(errno).into(),
                });
            }
        }
        warnings.set_all(&SERVICE_ROUTE_FAILED, faults);
    }

    async fn add_one(
        &mut self,
        links: &Links,
        route: &Route,
        warnings: &Warnings,
    ) -> std::result::Result<(), Errno> {
        let was_installed = self.installed.remove(route);
        let outcome = route.add(links).await;
        if outcome == Err(Errno::EINVAL) && route.source.is_some() {
            // The source address is gone. See `remove_with_source`.
            let _ = route.delete(links).await;
        }

        let was_missing = outcome?;
        self.installed.insert(route.clone());
        if was_missing && was_installed {
            let message = format!("the route {route} was removed; the agent has restored it");
            warnings
                .events()
                .emit(NewEvent::warning(Kind::Repaired, message));
        } else if was_missing {
            tracing::info!("added the route {route}");
        }
        Ok(())
    }

    /// Removes the routes whose source address has been missing, so that they are added afresh. The
    /// kernel keeps such an IPv6 route, but forgets its source.
    pub(crate) async fn remove_with_source(&self, links: &Links, source: IpAddr) {
        for route in &self.recorded.value {
            if route.source == Some(source) {
                let _ = route.delete(links).await;
            }
        }
    }

    /// Removes the routes other than these, and returns their descriptions.
    pub(crate) async fn remove_except(
        &mut self,
        links: &Links,
        kept: &BTreeSet<Route>,
    ) -> Result<Vec<String>> {
        let stale = &self.recorded.value - kept;

        let mut results = Vec::new();
        for route in &stale {
            match route.delete(links).await {
                Ok(has_existed) => {
                    self.recorded.value.remove(route);
                    self.installed.remove(route);
                    if has_existed {
                        results.push(Ok(format!("route {route}")));
                    }
                }
                Err(errno) => results.push(Err(failed!(
                    "cannot remove the route {route}: {}; remove it with `ip route del`",
                    errno.desc()
                ))),
            }
        }

        if !stale.is_empty() {
            self.save();
        }
        results.into_iter().collect()
    }

    /// A full disk must not keep a router from taking over.
    fn save(&self) {
        if let Err(error) = self.recorded.save() {
            tracing::warn!("{error}; a crash would leave the services' `routes` behind");
        }
    }
}
