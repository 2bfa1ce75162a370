//! An operator's decisions for this host: its weight, and its drained services. They are kept until the machine boots, so that a
//! host that was taken out for a repair stays out when its agent starts anew.

use std::collections::BTreeSet;

use onemac_core::node::{Input, Node};
use serde::{Deserialize, Serialize};

use crate::definitions::Definitions;
use crate::for_core::{check_service, services};

/// The decisions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decided {
    /// Cluster and host of the decisions.
    of: (String, String),
    /// Services that are drained on this host.
    drained: BTreeSet<String>,
    /// Whether all services were drained: one that a later definition adds is then drained too.
    #[serde(default)]
    all: bool,
    /// Weight by the operator, and weight in the definition at that time: a changed definition overrides the decision.
    weight: Option<(u8, u8)>,
}

impl Decided {
    /// Returns the decisions that hold now.
    pub(crate) fn present(node: &Node, definitions: &Definitions) -> Self {
        let (me, defined) = (node.as_member(), definitions.me.weight);
        let weight = (me.weight != defined).then_some((me.weight, defined));
        let all = services(definitions.in_force()).iter().all(|service| me.drained.contains(service));
        Decided { of: of(definitions), drained: me.drained, all, weight }
    }

    /// Returns the decisions as inputs for a core that begins anew.
    pub(crate) fn inputs(self, definitions: &Definitions) -> Vec<Input> {
        if self.of != of(definitions) {
            return Vec::new();
        }
        let weight = self.weight.filter(|(_, defined)| *defined == definitions.me.weight);
        let weight = weight.map(|(weight, _)| Input::Weight(weight));
        if self.all {
            return weight.into_iter().chain([Input::Drain { service: None }]).collect();
        }
        let there =
            self.drained.into_iter().filter(|service| check_service(definitions.in_force(), service).is_ok());
        weight.into_iter().chain(there.map(|service| Input::Drain { service: Some(service) })).collect()
    }
}

fn of(definitions: &Definitions) -> (String, String) {
    (definitions.in_force().cluster.clone(), definitions.me.name.clone())
}
