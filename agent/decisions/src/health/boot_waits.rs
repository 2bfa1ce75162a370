//! Applies the rule of the [last active host](super::last_active) to this host's services.
//!
//! To the core, a host that waits is a barred one. It reports the service as unhealthy, and gets no
//! clients of the linked services either.

use std::collections::{BTreeMap, BTreeSet};

use onemac_config::{ClusterConfig, Service};
use onemac_core::node::{Input, Node, Sources};
use onemac_core::report::LastActive;

use super::last_active::{BootWait, Contact, Facts, Peer};
use super::{HealthTracker, healthy_input};
use crate::roles::{Roles, holds};

impl HealthTracker {
    /// Returns the last active host of each service, which must be stored across reboots.
    pub fn last_active_hosts(&self) -> BTreeMap<String, LastActive> {
        let waits = self.boot_waits.iter();
        waits
            .filter_map(|(service, wait)| Some((service.clone(), wait.record.clone()?)))
            .collect()
    }

    /// Returns the services in which this host has not been released since its boot. The later
    /// agents of this boot must inherit them.
    pub fn unreleased_services(&self) -> BTreeSet<String> {
        let waits = self.boot_waits.iter();
        waits
            .filter(|(_, wait)| wait.is_unreleased)
            .map(|(service, _)| service.clone())
            .collect()
    }

    /// Returns the services in which this host waits and is not barred as well, each with the hosts
    /// that it waits for.
    pub fn awaited_hosts(&self) -> BTreeMap<String, Vec<String>> {
        let waits = self.boot_waits.iter();
        waits
            .filter(|(service, wait)| !wait.awaited.is_empty() && !self.bars().contains(*service))
            .map(|(service, wait)| (service.clone(), wait.awaited.clone()))
            .collect()
    }

    pub(super) fn waits_after_boot(&self, service: &str) -> bool {
        let wait = self.boot_waits.get(service);
        wait.is_some_and(|wait| !wait.awaited.is_empty())
    }

    /// Takes over the state of earlier agents. `unreleased` is `None` after a boot. The waits begin
    /// with [`Self::update_boot_waits`].
    pub(crate) fn inherit_boot_waits(
        &mut self,
        config: &ClusterConfig,
        records: BTreeMap<String, LastActive>,
        unreleased: Option<&BTreeSet<String>>,
    ) {
        let stored_names =
            BTreeSet::from_iter(records.keys().chain(unreleased.into_iter().flatten()));

        for Service { name, .. } in services_with_wait(config) {
            let stored_name = stored_name(config, name, &stored_names);
            let is_unreleased = unreleased.is_none_or(|services| services.contains(stored_name));
            let wait = BootWait::inherited(records.get(stored_name).cloned(), is_unreleased);
            self.boot_waits.insert(name.clone(), wait);
        }
    }

    /// Passes the record and the wait of a service on to the new ones that take over its traffic, as
    /// after a change of its name. Call this before their health is passed to the core.
    pub(crate) fn carry_over_boot_waits(
        &mut self,
        before: &ClusterConfig,
        after: &ClusterConfig,
        sources: &Sources,
    ) {
        for Service { name, .. } in services_with_wait(after) {
            if before.service(name).is_some() {
                continue;
            }

            let from = sources.get(name).into_iter().flatten();
            let waits = from.filter_map(|source| self.boot_waits.get(source));

            // The numbers of two services cannot be compared, so one that still waits goes first.
            if let Some(wait) = waits.max_by_key(|wait| wait.is_unreleased).cloned() {
                self.boot_waits.insert(name.clone(), wait);
            }
        }
    }

    /// Updates the records and the waits of the host `me`, and returns the resulting inputs for the
    /// core.
    pub(crate) fn update_boot_waits(
        &mut self,
        node: &Node,
        config: &ClusterConfig,
        me: &str,
        roles: &Roles,
    ) -> Vec<Input> {
        let mut before = std::mem::take(&mut self.boot_waits);
        let mut changed = Vec::new();

        for service in services_with_wait(config) {
            let name = &service.name;
            let mut wait = before.remove(name).unwrap_or_default();
            let was_waiting = !wait.awaited.is_empty();

            wait.update(&Facts {
                me,
                listed: listed_hosts(config, service),
                peers: peers(node, config, me, name),
                is_active: is_active(node, roles, name),
                has_stepped_down: wait.is_unreleased && self.has_stepped_down(node, config, name),
            });

            let is_waiting = !wait.awaited.is_empty();
            if is_waiting != was_waiting {
                changed.push(name.clone());
            }
            self.boot_waits.insert(name.clone(), wait);
        }

        // The rule no longer applies to the remaining services.
        before.retain(|_, wait| !wait.awaited.is_empty());
        changed.extend(before.into_keys());

        // The agent replaces a healthy input with whatever keeps the service unhealthy.
        changed.into_iter().map(healthy_input).collect()
    }
}

fn services_with_wait(config: &ClusterConfig) -> impl Iterator<Item = &Service> {
    let services = config.services.iter();
    services.filter(|service| service.waits_after_boot())
}

/// Returns the name under which an earlier agent has stored a service. A new service is taken to
/// have been renamed while no agent ran if exactly one stored service has left the config.
fn stored_name<'a>(
    config: &ClusterConfig,
    service: &'a String,
    stored_names: &BTreeSet<&'a String>,
) -> &'a String {
    let mut removed = Vec::from_iter(stored_names.iter().copied());
    removed.retain(|name| config.service(name).is_none());

    match removed[..] {
        [former] if !stored_names.contains(service) => former,
        _ => service,
    }
}

fn listed_hosts<'a>(config: &'a ClusterConfig, service: &Service) -> Vec<&'a str> {
    let leader = config.service(service.leader_name()).unwrap_or(service);
    let hosts = config.hosts.iter().map(|host| host.name.as_str());
    hosts.filter(|host| leader.allows_host(host)).collect()
}

/// Slices that a previous agent or another service has left behind do not count, and nor do those
/// that a host which has left could not hand over.
fn is_active(node: &Node, roles: &Roles, service: &str) -> bool {
    node.state().is_member() && holds(&node.own_claims(), service) && !roles.is_undecided(service)
}

fn peers<'a>(node: &'a Node, config: &'a ClusterConfig, me: &str, service: &str) -> Vec<Peer<'a>> {
    let others = config.hosts.iter().filter(|host| host.name != me);
    others.map(|host| peer(node, &host.name, service)).collect()
}

fn peer<'a>(node: &'a Node, name: &'a str, service: &str) -> Peer<'a> {
    let record = node.details_of(name).last_active.get(service);
    let report = node.live_report(name).filter(|_| node.is_heard(name));

    let contact = match report {
        None => Contact::Unheard,
        Some(_) if !node.has_current_protocol(name) => Contact::PreviousRelease,
        // With another config, the peer may have its record under another name.
        Some(report) if record.is_none() && report.config != node.config() => Contact::Unheard,
        Some(_) => Contact::Heard,
    };

    Peer {
        name,
        contact,
        record,
        is_active: report.is_some_and(|report| holds(&report.claims, service)),
    }
}
