//! Operator overrides for this host: its weight and its drained services.
//!
//! They persist until the machine reboots, so that a host that was taken out of service for
//! maintenance stays out when its agent restarts. A [`PersistentDrain`] also outlasts a reboot.

use std::collections::BTreeSet;

use onemac_core::node::{Input, Node, Sources, inherits_drain};
use serde::{Deserialize, Serialize};

use crate::configs::Configs;
use crate::core_config::{check_service, services};

/// The overrides that an operator has set for this host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperatorOverrides {
    /// Names of the cluster and host that the overrides apply to.
    of: (String, String),
    /// Services that are drained on this host.
    drained: BTreeSet<String>,
    /// Whether all services were drained. If so, services that a later configuration adds are
    /// drained too.
    #[serde(default)]
    all: bool,
    /// The weight set by the operator, and the configured weight at that time. Changing the
    /// configured weight cancels the override.
    weight: Option<(u8, u8)>,
}

impl OperatorOverrides {
    /// Returns the overrides that are currently in effect.
    pub(crate) fn current(node: &Node, configs: &Configs) -> Self {
        let me = node.as_member();
        let configured = configs.me.weight;
        let weight = (me.weight != configured).then_some((me.weight, configured));
        let all = services(configs.active())
            .iter()
            .all(|service| me.drained.contains(service));

        OperatorOverrides {
            of: cluster_and_host(configs),
            drained: me.drained,
            all,
            weight,
        }
    }

    /// Converts the overrides into inputs for a freshly started core.
    pub(crate) fn into_inputs(self, configs: &Configs) -> Vec<Input> {
        if self.of != cluster_and_host(configs) {
            return Vec::new();
        }

        let mut inputs = Vec::new();
        if let Some((weight, configured)) = self.weight
            && configured == configs.me.weight
        {
            inputs.push(Input::Weight(weight));
        }

        if self.all {
            inputs.push(Input::Drain { service: None });
            return inputs;
        }
        for service in self.drained {
            if check_service(configs.active(), &service).is_ok() {
                inputs.push(Input::Drain {
                    service: Some(service),
                });
            }
        }
        inputs
    }
}

/// The drains that the operator has asked to outlast a reboot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PersistentDrain {
    /// Names of the cluster and host, so that a copy of the file does not drain another host.
    of: (String, String),
    /// Whether all services are drained, including those that a later configuration adds.
    all: bool,
    services: BTreeSet<String>,
}

impl PersistentDrain {
    /// Returns whether no drain outlasts a reboot.
    pub fn is_empty(&self) -> bool {
        !self.all && self.services.is_empty()
    }

    /// Returns whether the service stays drained after a reboot.
    pub fn covers(&self, service: &str) -> bool {
        self.all || self.services.contains(service)
    }

    /// Adds one service, or all if `service` is `None`.
    pub(crate) fn add(&mut self, configs: &Configs, service: Option<&str>) {
        self.remove_foreign(configs);
        self.of = cluster_and_host(configs);
        self.all |= service.is_none();
        self.services.extend(service.map(String::from));
    }

    /// Removes one service, or all if `service` is `None`.
    pub(crate) fn remove(&mut self, configs: &Configs, service: Option<&str>) {
        let Some(resumed) = service else {
            *self = Self::default();
            return;
        };

        self.services = services(configs.active())
            .into_iter()
            .filter(|name| self.covers(name) && name != resumed)
            .collect();
        self.all = false;
        if self.is_empty() {
            *self = Self::default();
        }
    }

    /// Follows a config change, after which the core has the services in `drained` drained. A drain
    /// that a new service has inherited outlasts a reboot if the original did.
    pub(crate) fn follow(&mut self, mut drained: BTreeSet<String>, sources: &Sources) {
        drained.retain(|name| {
            self.services.contains(name) || inherits_drain(sources, name, &self.services)
        });
        self.services = drained;

        if self.is_empty() {
            *self = Self::default();
        }
    }

    /// Forgets a drain that was stored by another host or cluster.
    pub(crate) fn remove_foreign(&mut self, configs: &Configs) {
        if self.of != cluster_and_host(configs) {
            *self = Self::default();
        }
    }

    /// Converts the drain into inputs for a core that already has the services in `drained` drained.
    pub(crate) fn inputs(&self, configs: &Configs, drained: &BTreeSet<String>) -> Vec<Input> {
        if self.all && drained.is_empty() {
            return vec![Input::Drain { service: None }];
        }

        let missing = services(configs.active())
            .into_iter()
            .filter(|service| self.covers(service) && !drained.contains(service));
        missing
            .map(|service| Input::Drain {
                service: Some(service),
            })
            .collect()
    }
}

fn cluster_and_host(configs: &Configs) -> (String, String) {
    (configs.active().cluster.clone(), configs.me.name.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn persistent_drain_follows_renamed_and_removed_services() {
        let mut drain = PersistentDrain {
            services: names(&["web"]),
            ..PersistentDrain::default()
        };
        // `mail` is drained only until the next reboot, and `default` gets one of the ports of
        // `web`.
        let sources = ["www", "default"].map(|name| (name.to_owned(), names(&["web"])));
        drain.follow(names(&["mail", "www"]), &sources.into());
        assert_eq!(drain.services, names(&["www"]));
        drain.follow(names(&["mail"]), &Sources::new());
        assert!(drain.is_empty());
    }
}
