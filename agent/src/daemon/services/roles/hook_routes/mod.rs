//! Notices when a route that an `active` hook has added disappears, as it does when
//! systemd-networkd restarts. The route is not the agent's, so only the hooks can restore it.
//! They run again after about two seconds.
//!
//! A route counts as a hook's if it appears while the hook runs, and an `ip route` command for it
//! is in the hook, or in a script that the hook names by its full path. Routes that a binary or a
//! systemd unit adds do not count, and neither do those with an explicit `proto`. If the script
//! computes the destination, every route that appears meanwhile is watched, but one that stays
//! missing raises no warning.
//!
//! A hook with `kill: false` may add its routes long after its timeout, so they are learnt until it
//! has ended or is overdue.

mod hook_text;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use ipnet::IpNet;
use onemac_config::{Role, RoleHook, Service};
use onemac_core::time::Time;
use serde::{Deserialize, Serialize};

use self::hook_text::{HookText, Origin};
use super::hook_id::HookId;
use super::lasting_runs::OVERDUE_AFTER;
use crate::doctor::find_program;
use crate::kernel::routing::service_routes::manual::{ManualRoute, ManualRoutes};
use crate::storage::boot_file::BootFile;
use crate::storage::catalog::HOOK_ROUTES;
use crate::util::runtime::runtime;

/// How long hooks that keep running may remove routes, as one does that restarts the network. After
/// that, a missing route counts as lost, because the hooks may be hanging.
const SETTLING_TIME: Duration = Duration::from_secs(10);

/// The routes of each service's `active` hooks. They are saved, because a restart runs no hooks.
pub(super) struct HookRoutes {
    services: BootFile<BTreeMap<String, Record>>,
}

#[derive(Default, Serialize, Deserialize)]
struct Record {
    /// Digests of the hooks' commands, whose arguments may contain secrets.
    hooks: BTreeSet<String>,
    routes: BTreeSet<ManualRoute>,
    /// Those of `routes` that the hooks name. The rest may be another program's.
    #[serde(default)]
    named: BTreeSet<ManualRoute>,
    #[serde(default)]
    learning: Option<Learning>,
    /// `None` until this agent has been active for the service.
    #[serde(skip)]
    service: Option<Service>,
    #[serde(skip)]
    state: State,
}

/// A run of the hooks that may still add routes.
#[derive(Serialize, Deserialize)]
struct Learning {
    started: Time,
    /// The routes at the last listing. Any other is new.
    seen: BTreeSet<ManualRoute>,
    /// The lost routes that the hooks name.
    to_restore: BTreeSet<ManualRoute>,
    /// Whether this agent has started the hooks, and so can tell when they have ended.
    #[serde(skip)]
    is_own: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Inactive,
    /// The hooks are at work, and may remove routes.
    Settling,
    Complete,
    /// A route was missing at the last check. Whatever removed it may still be at work.
    Suspect,
    /// The hooks have been asked to run again.
    Lost,
}

impl HookRoutes {
    pub(super) fn load(run_dir: &Path) -> Self {
        let services = BootFile::open(run_dir, &HOOK_ROUTES);
        HookRoutes { services }
    }

    pub(super) fn is_watching(&self) -> bool {
        let mut records = self.services.value.values();
        records.any(|record| record.is_watched() || record.is_learning())
    }

    /// Keeps the record, because a route that outlives the role will not be new the next time.
    pub(super) fn stop_watching(&mut self, service: &str) {
        if let Some(record) = self.services.value.get_mut(service) {
            record.state = State::Inactive;
        }
    }

    /// Starts watching the routes of a service for which this host is active, and no hooks are due.
    /// Does nothing if the routes cannot be listed.
    pub(super) fn watch(&mut self, service: &Service) {
        let Some(current) = list() else {
            return;
        };

        let record = self.record_of(service);
        record.attribute_routes(service, &current);
        record.state = match record.state {
            State::Inactive if record.is_learning() => State::Settling,
            State::Settling => State::Settling,
            _ => State::Complete,
        };
        self.save();
    }

    /// Prepares for a run of a service's `active` hooks, whose routes [`Self::learn`] then finds.
    /// Does nothing if the routes cannot be listed.
    pub(super) fn expect_changes(&mut self, service: &Service, now: Time) {
        let Some(current) = list() else {
            return;
        };

        let record = self.record_of(service);
        let mut to_restore = record.named.clone();
        to_restore.retain(|route| record.state == State::Lost && current.is_missing(route));

        // An earlier run may have added routes that have not been learnt yet.
        let seen = match record.learning.take() {
            Some(earlier) if earlier.is_own => &earlier.seen & &current.routes,
            _ => current.routes,
        };
        record.learning = Some(Learning {
            started: now,
            seen,
            to_restore,
            is_own: true,
        });
        record.state = State::Settling;
        self.save();
    }

    /// Works out and saves which new routes belong to the hooks, and starts watching them.
    /// `is_running` tells whether a service's `active` hooks are still running.
    ///
    /// Returns the hooks that have failed to restore a route, each with its destination. That route
    /// is no longer watched.
    pub(super) fn learn(
        &mut self,
        now: Time,
        is_running: impl Fn(&str) -> bool,
    ) -> Vec<(HookId, String)> {
        if !self.services.value.values().any(Record::is_learning) {
            return Vec::new();
        }
        let Some(current) = list() else {
            return Vec::new();
        };

        let mut failures = Vec::new();
        let mut has_changed = false;
        for (name, record) in &mut self.services.value {
            let Some(learning) = record.learning.as_ref().filter(|_| record.is_learning()) else {
                continue;
            };

            let age = now.since(learning.started);
            let has_ended = age >= OVERDUE_AFTER || (learning.is_own && !is_running(name));
            if has_ended || age >= SETTLING_TIME {
                has_changed |= record.add_new_routes(&current);
            }
            if has_ended {
                failures.extend(record.finish_learning(&current));
                has_changed = true;
            }
        }

        if has_changed {
            self.save();
        }
        failures
    }

    /// Returns the record of a service, brought up to date with its config.
    fn record_of(&mut self, service: &Service) -> &mut Record {
        let hooks: BTreeSet<String> = active_hooks(service).map(digest).collect();
        let record = self.services.value.entry(service.name.clone()).or_default();

        // A hook that a reload has removed may have added any of the routes.
        if !record.hooks.is_subset(&hooks) {
            record.routes.clear();
            record.named.clear();
        }
        record.hooks = hooks;
        record.service = Some(service.clone());
        record
    }

    fn save(&self) {
        if let Err(error) = self.services.save() {
            tracing::warn!("{error}; after a restart, the hooks' routes may no longer be watched");
        }
    }

    /// Returns the services that have lost a route since the last check but one.
    pub(super) fn check(&mut self) -> Vec<LostRoute> {
        let Some(now) = list() else {
            return Vec::new();
        };

        let mut lost = Vec::new();
        for (service, record) in &mut self.services.value {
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
    /// Adds the routes that have appeared since the last listing. Returns whether the record may have
    /// changed.
    fn add_new_routes(&mut self, current: &ManualRoutes) -> bool {
        let (Some(learning), Some(service)) = (&mut self.learning, self.service.clone()) else {
            return false;
        };

        if self.state == State::Settling {
            self.routes.retain(|route| current.routes.contains(route));
            self.named.retain(|route| current.routes.contains(route));
            self.state = State::Complete;
        } else if learning.seen == current.routes {
            return false;
        }

        self.routes.extend(&current.routes - &learning.seen);
        learning.seen.clone_from(&current.routes);
        self.attribute_routes(&service, current);
        true
    }

    /// Returns the first hook and a route's destination, if the hooks have failed to restore it.
    fn finish_learning(&mut self, current: &ManualRoutes) -> Option<(HookId, String)> {
        let learning = self.learning.take()?;
        if self.state == State::Inactive {
            return None;
        }

        let mut to_restore = learning.to_restore.iter();
        let missing = to_restore.find(|route| current.is_missing(route))?;

        let service = self.service.as_ref()?;
        let hook = HookId::new(&service.name, Role::Active, active_hooks(service).next()?);
        Some((hook, destination(missing)))
    }

    /// Decides which routes are the hooks'.
    fn attribute_routes(&mut self, service: &Service, current: &ManualRoutes) {
        self.attribute_by_scripts(service);

        // A route that a hook's command line names counts even if it existed before.
        for route in &current.routes {
            if active_hooks(service).any(|hook| names_route(&hook.command, route)) {
                self.named.insert(route.clone());
                self.routes.insert(route.clone());
            }
        }
    }

    /// Forgets the routes that other programs have added, and notes those that the hooks name.
    fn attribute_by_scripts(&mut self, service: &Service) {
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

    fn is_learning(&self) -> bool {
        self.learning.is_some() && self.service.is_some()
    }

    fn is_watched(&self) -> bool {
        matches!(self.state, State::Complete | State::Suspect) && !self.routes.is_empty()
    }
}

/// Lists the routes. This blocks.
fn list() -> Option<ManualRoutes> {
    let listing = runtime().and_then(|runtime| runtime.block_on(ManualRoutes::read()));
    listing.inspect_err(|error| tracing::debug!("{error}")).ok()
}

pub(super) fn active_hooks(service: &Service) -> impl Iterator<Item = &RoleHook> {
    service
        .role_hooks
        .iter()
        .filter(|hook| hook.when.contains(&Role::Active))
}

fn destination(route: &ManualRoute) -> String {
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
