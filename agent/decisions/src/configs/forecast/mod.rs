//! Predicts what a new config does to the running cluster: which clients and roles move, and which
//! role hooks run.
//!
//! It takes the current view through the core's own rules for a switch of configs, and asks the
//! core for the owners before and after.

mod health;
mod placement;
#[cfg(test)]
mod tests;
mod text;

use std::collections::{BTreeMap, BTreeSet};

use onemac_config::{ClusterConfig, Mode, Role, RoleHook};
use onemac_core::node::Node;
use onemac_core::report::HostState;
use onemac_core::time::Time;
use onemac_core::unhealthy::Unhealthy;
use onemac_core::view::Member;
use serde::{Deserialize, Serialize};

use self::placement::Placement;
use crate::core_config::{affinity, services, sources};

/// The reason for each service that is unhealthy on one host.
type Failures = BTreeMap<String, Unhealthy>;

/// The state of the cluster, as one agent sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Running {
    members: BTreeMap<String, Member>,
    /// The failures of each live host.
    failures: BTreeMap<String, Failures>,
    /// The live hosts that do not serve yet, for example because they have another config.
    joining: BTreeSet<String>,
    is_agreed: bool,
}

impl Running {
    /// Returns `None` if the host has not joined the cluster.
    pub fn of(node: &Node, now: Time) -> Option<Self> {
        let view = node.view().filter(|_| node.state() != HostState::Joining)?;

        let mut failures = BTreeMap::new();
        let mut joining = BTreeSet::new();
        for host in node.status(now).hosts.iter().filter(|host| host.alive) {
            failures.insert(host.name.clone(), host.report.health_failures.clone());
            if host.report.state == HostState::Joining {
                joining.insert(host.name.clone());
            }
        }

        Some(Running {
            members: view.members.clone(),
            failures,
            joining,
            is_agreed: node.agreed(),
        })
    }
}

/// What happens when the running hosts switch to a new config.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Forecast {
    /// The effects of the switch itself.
    pub effects: Effects,
    /// The services whose placement depends on a check that has not run yet. The effects assume
    /// that such a service stays as healthy as it is, and that a new one is healthy.
    pub unchecked: BTreeSet<String>,
    /// The hosts that are added, or are running but do not serve yet.
    pub newcomers: Vec<String>,
    /// The further effects once those hosts serve and are healthy.
    pub with_newcomers: Effects,
    /// Whether the hosts agree on the state that the forecast starts from.
    pub is_agreed: bool,
}

/// The differences between two states of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Effects {
    /// The clients that get another host.
    pub moves: Vec<Move>,
    /// The services that no host will serve, unless none does now.
    pub unserved: Vec<String>,
    /// Each service that is active/standby afterwards, or was and is removed.
    pub roles: Vec<RoleChange>,
}

/// Clients that get another host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    /// The service that has their ports now.
    pub from: String,
    /// The service that will have their ports, which is usually the same one.
    pub to: String,
    /// Their part of all clients of those ports, rounded up.
    pub percent: usize,
}

/// What happens to the roles of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoleChange {
    /// The name of the service.
    pub service: String,
    /// The host that is active now.
    pub from: Option<String>,
    /// The host that will be active.
    pub to: Option<String>,
    /// The hosts that will run hooks, and the role for which each runs them.
    pub hooks: BTreeMap<String, Role>,
}

impl Forecast {
    /// Predicts the effects of replacing `active`, which must not need a restart.
    pub fn new(running: &Running, active: &ClusterConfig, new: &ClusterConfig) -> Self {
        let before = Placement::current(running, active);
        let (after, unchecked) = before.switch_to(new);

        let mut newcomers: Vec<String> = new.hosts.iter().map(|host| host.name.clone()).collect();
        newcomers.retain(|host| active.host(host).is_none() || running.joining.contains(host));
        let with_newcomers = if newcomers.is_empty() {
            Effects::default()
        } else {
            Effects::between(&after, &after.with_hosts(&newcomers))
        };

        Forecast {
            effects: Effects::between(&before, &after),
            unchecked,
            newcomers,
            with_newcomers,
            is_agreed: running.is_agreed,
        }
    }
}

impl Effects {
    fn between(before: &Placement<'_>, after: &Placement<'_>) -> Self {
        let mut unserved = services(after.config);
        unserved.retain(|name| !after.is_served(name));
        unserved.retain(|name| before.is_served(name) || !before.has_service(name));

        Effects {
            moves: moves(before, after),
            unserved,
            roles: role_changes(before, after),
        }
    }
}

fn moves(before: &Placement<'_>, after: &Placement<'_>) -> Vec<Move> {
    let mut pairs: Vec<(String, String)> = services(after.config)
        .into_iter()
        .map(|name| (name.clone(), name))
        .collect();
    for (to, from) in sources(before.config, after.config) {
        pairs.extend(from.into_iter().map(|from| (from, to.clone())));
    }
    // With another affinity, a slice has other clients. That has a warning of its own.
    pairs.retain(|(from, to)| affinity(before.config, from) == affinity(after.config, to));

    let slices = after.config.slices;
    let mut moves = Vec::new();
    for (from, to) in pairs {
        let has_moved = |slice: &u32| {
            let owners = before.owner(&from, *slice).zip(after.owner(&to, *slice));
            owners.is_some_and(|(old, new)| old != new)
        };

        let moved = (0..slices).filter(has_moved).count();
        if moved > 0 {
            let percent = (moved * 100).div_ceil(slices as usize);
            moves.push(Move { from, to, percent });
        }
    }
    moves
}

fn role_changes(before: &Placement<'_>, after: &Placement<'_>) -> Vec<RoleChange> {
    let old_services = before.config.services.iter();
    let removed = old_services.filter(|service| after.config.service(&service.name).is_none());

    let services = removed.chain(&after.config.services);
    services
        .filter(|service| service.mode == Mode::Single)
        .map(|service| RoleChange {
            service: service.name.clone(),
            from: before.active_host(&service.name).map(str::to_owned),
            to: after.active_host(&service.name).map(str::to_owned),
            hooks: hook_runs(before, after, &service.name),
        })
        .collect()
}

/// Returns the hosts that run hooks of a service, each with the role that it takes.
fn hook_runs(
    before: &Placement<'_>,
    after: &Placement<'_>,
    service: &str,
) -> BTreeMap<String, Role> {
    let old_hooks = before.hooks(service).unwrap_or_default();
    let new_hooks = after.hooks(service).unwrap_or(old_hooks);

    let mut runs = BTreeMap::new();
    for host in after.hosts() {
        let old = before.role(host, service);
        let new = after.role(host, service).unwrap_or(Role::Stopped);
        if new_hooks
            .iter()
            .any(|hook| is_due(hook, old_hooks, old, new))
        {
            runs.insert(host.clone(), new);
        }
    }
    runs
}

/// Returns whether a host runs a hook as it goes from one role to the next, by the rules of
/// [`crate::roles`].
fn is_due(hook: &RoleHook, old_hooks: &[RoleHook], old: Option<Role>, new: Role) -> bool {
    let has_run = |done: &RoleHook| {
        done.when.contains(&new) && done.command == hook.command && done.user == hook.user
    };

    hook.when.contains(&new)
        && match old {
            Some(old) if old == new => !old_hooks.iter().any(has_run),
            Some(old) => hook.repeat || !hook.when.contains(&old),
            None => true,
        }
}
