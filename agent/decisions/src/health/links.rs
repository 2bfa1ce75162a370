//! Implements `track_interfaces`, and decides when a host that has lost a link gives up its
//! existing connections.
//!
//! Connections normally stay on a host whose slices have moved, because their server may still be
//! running. That is no use to clients once the host has lost a link that the service needs, or is a
//! gateway without an uplink. The same goes for a gateway with `addresses`, because the replies
//! follow those to the new host.

use std::collections::{BTreeMap, BTreeSet};

use onemac_config::{ClusterConfig, Service};
use onemac_core::node::{Input, Node};
use onemac_core::time::Time;
use onemac_core::unhealthy::Unhealthy;

use super::preempt_delay::PreemptDelays;
use super::{HealthTracker, could_serve, healthy_input, unhealthy_input};
use crate::core_config::DEFAULT_SERVICE;

/// The state of the interfaces that services track.
#[derive(Default)]
pub(super) struct TrackedLinks {
    /// The tracked interfaces of each service that has any.
    services: BTreeMap<String, BTreeSet<String>>,
    /// The interfaces of this host whose link is up, or `None` if they are not known yet.
    up: Option<BTreeSet<String>>,
    /// Services that have lost a link, each with the name of the interface.
    lost: BTreeMap<String, String>,
}

impl TrackedLinks {
    /// Recomputes `lost`, and returns the services for which it has changed.
    fn update(&mut self) -> BTreeSet<String> {
        let before = std::mem::take(&mut self.lost);
        if let Some(up) = &self.up {
            for (service, interfaces) in &self.services {
                if let Some(down) = interfaces.difference(up).next() {
                    self.lost.insert(service.clone(), down.clone());
                }
            }
        }

        let all = before.keys().chain(self.lost.keys());
        all.filter(|service| before.get(*service) != self.lost.get(*service))
            .cloned()
            .collect()
    }
}

impl HealthTracker {
    /// Updates the tracked interfaces from the configuration, and returns the resulting inputs for
    /// the core.
    pub(super) fn sync_links(&mut self, config: &ClusterConfig) -> Vec<Input> {
        let required = config
            .services
            .iter()
            .map(|service| (service.name.clone(), config.required_interfaces_of(service)));
        self.links.services = required
            .filter(|(_, interfaces)| !interfaces.is_empty())
            .collect();
        self.links.update().into_iter().map(healthy_input).collect()
    }

    /// Records which of this host's interfaces are up, and returns the resulting inputs for the
    /// core. The agent replaces a healthy input with whatever still keeps the service unhealthy.
    pub(crate) fn set_links(&mut self, now: Time, up: BTreeSet<String>) -> Vec<Input> {
        let is_first = self.links.up.replace(up).is_none();
        let changed = self.links.update();
        if is_first {
            // The previous agent may have reported a link as down that has come back since.
            let services = self.links.services.keys().cloned();
            return services.map(healthy_input).collect();
        }

        let mut inputs = Vec::new();
        for service in changed {
            let is_usable =
                !self.links.lost.contains_key(&service) && could_serve(&self.checked, &service);
            let must_wait = restart_delay(&mut self.preempt_delays, &service, is_usable, now);
            if must_wait {
                inputs.push(unhealthy_input(&service, Unhealthy::PreemptDelay));
            } else {
                inputs.push(healthy_input(service));
            }
        }
        inputs
    }

    /// Returns the reason to report if the service has lost a tracked link.
    pub(crate) fn link_failure(&self, service: &str) -> Option<String> {
        self.links
            .lost
            .get(service)
            .map(|name| format!("the tracked interface {name} is down or missing"))
    }

    /// Returns whether this host's remaining connections of a service should move to another host
    /// at once. Services that are linked by `follows` move together.
    pub(crate) fn abandons_connections(
        &self,
        now: Time,
        node: &Node,
        config: &ClusterConfig,
        name: &str,
    ) -> bool {
        let is_gateway = is_gateway(config, name);

        config.group_of(name).any(|service| {
            let has_lost_link = self.links.lost.contains_key(&service.name);
            let cannot_route =
                is_gateway && (!service.addresses.is_empty() || self.has_lost_uplink(now, service));
            (has_lost_link || cannot_route) && node.peer_can_serve(&service.name)
        })
    }

    pub(super) fn has_lost_uplink(&self, now: Time, service: &Service) -> bool {
        let mut checks = self.checked.get(&service.name).into_iter().flatten();
        checks.any(|state| {
            state.health.is_failing() && now.since(state.health.since()) >= state.grace()
        })
    }
}

/// Returns whether a service is, or is linked with, the one whose traffic the hosts route.
pub(super) fn is_gateway(config: &ClusterConfig, service: &str) -> bool {
    config.router && config.leader_name_of(service) == config.leader_name_of(DEFAULT_SERVICE)
}

/// Starts `preempt_delay` afresh if the host can serve again. Returns whether the service has to
/// wait.
fn restart_delay(delays: &mut PreemptDelays, service: &str, is_usable: bool, now: Time) -> bool {
    delays.record_unhealthy(service);
    is_usable && delays.record_healthy(service, now)
}
