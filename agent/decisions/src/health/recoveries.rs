//! Keeps a host that leaves the role `fault` a standby until its hooks have ended, for at most one
//! lease.
//!
//! A `standby` hook with `kill: false` that stops a server could otherwise end after the `active`
//! hook has started it. keepalived avoids that by staying a backup for its master-down interval.
//!
//! The host reports [`Unhealthy::PreemptDelay`] meanwhile. That begins during the fault, because a
//! single healthy report could start a handover.
//!
//! Hosts that recover together, as after a switch's reboot, also wait for the preferred one. It is
//! usually the one with a server to stop, and would otherwise lose the service to a quicker peer.

use std::collections::{BTreeMap, BTreeSet};

use onemac_config::{ClusterConfig, Role, Service};
use onemac_core::node::{Input, Node};
use onemac_core::report::{HostState, Report};
use onemac_core::time::Time;
use onemac_core::unhealthy::Unhealthy;

use super::{HealthTracker, healthy_input};
use crate::roles::{Roles, holds};

/// The services for which this host is not eligible yet, even if it is healthy.
pub(super) type Recoveries = BTreeMap<String, Recovery>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Recovery {
    /// The role is still `fault`, so the `standby` hooks have not been queued.
    Faulty,
    /// The hooks have been queued, and are awaited until this time.
    AwaitingHooks(Time),
}

/// Returns whether a `standby` hook of the service may still run beside the next hooks.
pub(crate) fn has_lasting_standby_hook(service: &Service) -> bool {
    let mut hooks = service.role_hooks.iter();
    hooks.any(|hook| !hook.kill && hook.when.contains(&Role::Standby))
}

impl HealthTracker {
    /// Begins and ends the waits, and returns the resulting inputs for the core. The hooks of the
    /// current `roles` must have been queued.
    pub(crate) fn update_recoveries(
        &mut self,
        now: Time,
        node: &Node,
        (config, me): (&ClusterConfig, &str),
        roles: &Roles,
        has_running_hooks: bool,
    ) -> Vec<Input> {
        let before = std::mem::take(&mut self.recoveries);

        for service in &config.services {
            let name = &service.name;
            let recovery = match (roles.get(name), before.get(name)) {
                (Some(Role::Fault), _) if !is_last_resort(node, config, service) => {
                    Recovery::Faulty
                }
                (Some(Role::Standby), Some(Recovery::Faulty)) => {
                    Recovery::AwaitingHooks(now + config.timing.lease)
                }
                (Some(Role::Standby), Some(&recovery)) => recovery,
                _ => continue,
            };

            if let Recovery::AwaitingHooks(until) = recovery {
                // A joining host may not have heard the preferred one yet.
                let is_unready = has_running_hooks || node.state() == HostState::Joining;
                let awaits_itself = is_unready && now < until;

                // The preferred host may have recovered a moment later, and need its whole lease.
                let awaits_peer = now < until + config.timing.lease / 2
                    && is_preferred_peer_waiting(node, config, service, me);
                if !awaits_itself && !awaits_peer {
                    continue;
                }
            }

            // A host gets its slices before its role, and must not lose them again.
            if waits_after_fault(config, name) && !holds(&node.own_claims(), name) {
                self.recoveries.insert(name.clone(), recovery);
            }
        }

        // The agent replaces a healthy input with whatever keeps the service unhealthy.
        let waited = BTreeSet::from_iter(before.keys());
        let waiting = BTreeSet::from_iter(self.recoveries.keys());
        let changed = waited.symmetric_difference(&waiting);
        changed.map(|&name| healthy_input(name.clone())).collect()
    }

    /// Returns whether this host has recovered in a service, and waits for its hooks.
    pub(crate) fn awaits_hooks(&self) -> bool {
        let mut recoveries = self.recoveries.values();
        recoveries.any(|recovery| *recovery != Recovery::Faulty)
    }

    /// Returns the inputs that end the waits of the agent that this one resumes from. No check would
    /// do so for a service that has none. A tracked link does, once its state is known.
    pub(crate) fn end_inherited_recoveries(
        &self,
        config: &ClusterConfig,
        unhealthy: BTreeSet<String>,
    ) -> Vec<Input> {
        let services = config.services.iter();
        services
            .filter(|service| config.required_interfaces_of(service).is_empty())
            .map(|service| service.name.clone())
            .filter(|name| unhealthy.contains(name) && waits_after_fault(config, name))
            .filter(|name| self.unhealthy_reason(name).is_none())
            .map(healthy_input)
            .collect()
    }
}

/// Linked services wait together, so that their `active` hooks keep their order.
fn waits_after_fault(config: &ClusterConfig, service: &str) -> bool {
    config.group_of(service).any(has_lasting_standby_hook)
}

/// Returns whether this host may have to serve in spite of a delivery failure. It could not if it
/// reported the service as unhealthy.
fn is_last_resort(node: &Node, config: &ClusterConfig, service: &Service) -> bool {
    let mut peers = listed_hosts(config, service).filter_map(|host| node.live_report(host));
    let is_available = |peer: &Report| {
        may_serve(peer, service) && !peer.health_failures.contains_key(&service.name)
    };

    node.has_delivery_failure() && !peers.any(is_available)
}

fn is_preferred_peer_waiting(
    node: &Node,
    config: &ClusterConfig,
    service: &Service,
    me: &str,
) -> bool {
    listed_hosts(config, service)
        .take_while(|&host| host != me)
        .filter_map(|host| node.live_report(host))
        .filter(|peer| peer.weight > 0 && !peer.drained.contains(&service.name))
        .any(|peer| peer.health_failures.get(&service.name) == Some(&Unhealthy::PreemptDelay))
}

/// Returns whether a peer would be given the service if it were healthy.
fn may_serve(peer: &Report, service: &Service) -> bool {
    peer.state.is_serving()
        && peer.weight > 0
        && !peer.no_delivery
        && !peer.drained.contains(&service.name)
}

/// Returns the hosts that may serve a service, in order of preference.
fn listed_hosts<'a>(
    config: &'a ClusterConfig,
    service: &'a Service,
) -> impl Iterator<Item = &'a str> {
    let listed = &config.leader_of(service).hosts;
    let all = config.hosts.iter().filter(|_| listed.is_empty());

    let names = listed.iter().map(|host| host.name.as_str());
    names.chain(all.map(|host| host.name.as_str()))
}
