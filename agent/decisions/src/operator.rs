//! Operator overrides for this host: its weight and its drained services.
//!
//! They persist until the machine reboots, so that a host that was taken out of service for maintenance stays out when
//! its agent restarts.

use std::collections::BTreeSet;

use onemac_core::node::{Input, Node};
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
    /// Whether all services were drained. If so, services that a later configuration adds are drained too.
    #[serde(default)]
    all: bool,
    /// The weight set by the operator, and the configured weight at that time. Changing the configured weight cancels
    /// the override.
    weight: Option<(u8, u8)>,
}

impl OperatorOverrides {
    /// Returns the overrides that are currently in effect.
    pub(crate) fn current(node: &Node, configs: &Configs) -> Self {
        let (me, defined) = (node.as_member(), configs.me.weight);
        let weight = (me.weight != defined).then_some((me.weight, defined));
        let all = services(configs.active()).iter().all(|service| me.drained.contains(service));
        OperatorOverrides { of: cluster_and_host(configs), drained: me.drained, all, weight }
    }

    /// Converts the overrides into inputs for a freshly started core.
    pub(crate) fn into_inputs(self, configs: &Configs) -> Vec<Input> {
        if self.of != cluster_and_host(configs) {
            return Vec::new();
        }
        let weight = self.weight.filter(|(_, defined)| *defined == configs.me.weight);
        let weight = weight.map(|(weight, _)| Input::Weight(weight));
        if self.all {
            return weight.into_iter().chain([Input::Drain { service: None }]).collect();
        }
        let there =
            self.drained.into_iter().filter(|service| check_service(configs.active(), service).is_ok());
        weight.into_iter().chain(there.map(|service| Input::Drain { service: Some(service) })).collect()
    }
}

fn cluster_and_host(configs: &Configs) -> (String, String) {
    (configs.active().cluster.clone(), configs.me.name.clone())
}
