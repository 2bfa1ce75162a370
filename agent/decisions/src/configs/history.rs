//! Numbers the configs that a host has run, so that the newer of two configs wins whichever host
//! boots first.

use onemac_core::generation::Generation;
use onemac_core::node::Node;
use onemac_core::view::ConfigId;
use serde::{Deserialize, Serialize};

use super::HashedConfig;

/// A config's digest and generation. The default value represents a host that has not stored one
/// yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The config digest, excluding host-local keys.
    digest: ConfigId,
    /// The generation of that config.
    pub generation: Generation,
}

impl History {
    /// Returns the history for an agent that starts with this config. If the file changed while no
    /// agent was running, its age is unknown, so it starts a new lineage.
    pub(super) fn resume_with(self, config: &HashedConfig) -> History {
        if self.digest == config.common {
            return self;
        }

        let Generation { number, lineage } = self.generation;
        let seed = [
            &config.common.0[..],
            &number.to_le_bytes(),
            &lineage.to_le_bytes(),
        ];
        let hash = blake3::hash(&seed.concat());
        let lineage = u64::from_le_bytes(std::array::from_fn(|i| hash.as_bytes()[i]));

        History {
            digest: config.common,
            generation: Generation { number: 0, lineage },
        }
    }

    /// Gives a config that was just activated by `apply` or `reload` a higher number than all other
    /// known configs.
    pub(super) fn advance(&mut self, node: &Node, config: &HashedConfig) {
        if self.digest == config.common {
            return;
        }
        self.digest = config.common;

        let others = node
            .generations()
            .filter(|(_, is_ours)| !is_ours)
            .map(|(generation, _)| generation);
        let newest = others.fold(self.generation, Ord::max);
        self.generation = Generation {
            number: newest.number.saturating_add(1),
            ..newest
        };

        self.adopt(node);
    }

    /// Adopts the highest generation among the hosts with the same config. Returns whether ours
    /// changed.
    pub(super) fn adopt(&mut self, node: &Node) -> bool {
        let same = node
            .generations()
            .filter(|(_, is_ours)| *is_ours)
            .map(|(generation, _)| generation);
        let newest = same.fold(self.generation, Ord::max);

        let has_changed = newest != self.generation;
        self.generation = newest;
        has_changed
    }
}
