//! Notices when a route that an `active` hook has added disappears, as it does when
//! systemd-networkd restarts. The route is not the agent's, so only the hooks can restore it.

mod hook_text;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use ipnet::IpNet;
use onemac_config::{Role, RoleHook, Service};
use serde::{Deserialize, Serialize};

use self::hook_text::{HookText, Origin};
use crate::doctor::find_program;
use crate::kernel::routing::service_routes::manual::{ManualRoute, ManualRoutes};
use crate::util::files;
use crate::util::runtime::runtime;

const FILE: &str = "hook-routes.json";

/// The routes of each service's `active` hooks. They are saved, because a restart runs no hooks.
pub(super) struct HookRoutes {
    file: PathBuf,
    services: BTreeMap<String, Record>,
}

#[derive(Default, Serialize, Deserialize)]
struct Record {
    /// Digests of the hooks' commands, whose arguments may contain secrets.
    hooks: BTreeSet<String>,
    routes: BTreeSet<ManualRoute>,
    /// Those of `routes` that the hooks name. The rest may be another program's.
    #[serde(default)]
    named: BTreeSet<ManualRoute>,
    #[serde(skip)]
    state: State,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Inactive,
    Complete,
    /// A route was missing at the last check. Whatever removed it may still be at work.
    Suspect,
    /// The hooks have been asked to run again.
    Lost,
}

impl HookRoutes {
    pub(super) fn load(run_dir: &Path) -> Self {
        let file = run_dir.join(FILE);
        let services = files::read(&file).unwrap_or_default();
        HookRoutes { file, services }
    }

    pub(super) fn is_watching(&self) -> bool {
        self.services.values().any(Record::is_watched)
    }

    /// Keeps the record, because a route that outlives the role will not be new the next time.
    pub(super) fn stop_watching(&mut self, service: &str) {
        if let Some(record) = self.services.get_mut(service) {
            record.state = State::Inactive;
        }
    }

    /// Works out and saves which routes belong to the hooks of a service for which this host is
    /// active, and starts watching them. Does nothing if the routes cannot be listed.
    ///
    /// `before` is the listing from before the hooks, if any have just run. Returns a lost route
    /// that they name but have failed to restore, which is then no longer watched.
    pub(super) fn watch(
        &mut self,
        service: &Service,
        before: Option<&ManualRoutes>,
    ) -> Option<ManualRoute> {
        let current = list()?;
        let hooks: BTreeSet<String> = active_hooks(service).map(digest).collect();
        let record = self.services.entry(service.name.clone()).or_default();

        // A hook that a reload has removed may have added any of the routes.
        if !record.hooks.is_subset(&hooks) {
            record.routes.clear();
            record.named.clear();
        }
        record.hooks = hooks;

        let mut not_restored = None;
        if let Some(before) = before {
            if record.state == State::Lost {
                not_restored = record
                    .named
                    .iter()
                    .find(|route| current.is_missing(route))
                    .cloned();
            }
            record.routes.retain(|route| current.routes.contains(route));
            record.named.retain(|route| current.routes.contains(route));
            record.routes.extend(&current.routes - &before.routes);
        }
        record.attribute_routes(service);

        // A route that a hook names counts even if it existed before.
        for route in current.routes {
            if active_hooks(service).any(|hook| names_route(&hook.command, &route)) {
                record.named.insert(route.clone());
                record.routes.insert(route);
            }
        }

        record.state = State::Complete;
        if let Err(error) = files::write(&self.file, &self.services) {
            tracing::warn!("{error}; after a restart, the hooks' routes may no longer be watched");
        }
        not_restored
    }

    /// Returns the services that have lost a route since the last check but one.
    pub(super) fn check(&mut self) -> Vec<LostRoute> {
        let Some(now) = list() else {
            return Vec::new();
        };

        let mut lost = Vec::new();
        for (service, record) in &mut self.services {
            if !record.is_watched() {
                continue;
            }

            match record.routes.iter().find(|route| now.is_missing(route)) {
                None => record.state = State::Complete,
                Some(_) if record.state == State::Complete => record.state = State::Suspect,
                Some(route) => {
                    record.state = State::Lost;
                    lost.push(LostRoute {
                        service: service.clone(),
                        destination: destination(route),
                    });
                }
            }
        }
        lost
    }
}

/// A route that a service's hooks should restore.
pub struct LostRoute {
    pub service: String,
    pub destination: String,
}

impl Record {
    /// Forgets the routes that other programs have added, and notes those that the hooks name.
    fn attribute_routes(&mut self, service: &Service) {
        let unattributed = &self.routes - &self.named;
        if unattributed.is_empty() {
            return;
        }

        let commands: Vec<String> = active_hooks(service)
            .map(|hook| hook.command.join(" "))
            .collect();
        let text = HookText::read(&commands.join("\n"), find_program);

        for route in unattributed {
            let destination = IpNet::new(route.to, route.prefix_length);
            match destination.map(|destination| text.origin(destination)) {
                Ok(Origin::Hook) => {
                    self.named.insert(route);
                }
                Ok(Origin::Uncertain) => {}
                Ok(Origin::OtherProgram) | Err(_) => {
                    self.routes.remove(&route);
                }
            }
        }
    }

    fn is_watched(&self) -> bool {
        matches!(self.state, State::Complete | State::Suspect) && !self.routes.is_empty()
    }
}

/// Lists the routes. This blocks.
pub(super) fn list() -> Option<ManualRoutes> {
    let listing = runtime().and_then(|runtime| runtime.block_on(ManualRoutes::read()));
    listing.inspect_err(|error| tracing::debug!("{error}")).ok()
}

pub(super) fn active_hooks(service: &Service) -> impl Iterator<Item = &RoleHook> {
    service
        .role_hooks
        .iter()
        .filter(|hook| hook.when.contains(&Role::Active))
}

pub(super) fn destination(route: &ManualRoute) -> String {
    format!("{}/{}", route.to, route.prefix_length)
}

fn digest(hook: &RoleHook) -> String {
    blake3::hash(hook.command.join("\0").as_bytes()).to_string()
}

/// Whether a command line, which may be a shell's, runs `ip route` for this destination.
fn names_route(command: &[String], route: &ManualRoute) -> bool {
    let line = command.join(" ");
    let words: Vec<&str> = line.split([' ', ';', '\n']).collect();

    let has_destination = words.contains(&destination(route).as_str())
        || words.contains(&route.to.to_string().as_str())
        || (route.prefix_length == 0 && words.contains(&"default"));
    let has_metric =
        [0, 1024].contains(&route.metric) || words.contains(&route.metric.to_string().as_str());
    words.contains(&"route") && has_destination && has_metric
}
