//! Stores a config received through `onemac apply`, for the hosts that were offline at the time.

use std::collections::BTreeSet;

use onemac_core::node::Node;
use onemac_core::view::ConfigId;
use serde::{Deserialize, Serialize};

use super::id_scheme::HashedConfig;

/// Maximum number of previous config IDs to remember. Each config has two IDs.
const FORMER_MAX: usize = 64;

/// The most recently applied config, and the hosts that have not received it yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// The contents of the file, including comments.
    pub text: String,
    name: ConfigId,
    /// Hosts in the config that were not running when it was applied.
    #[serde(rename = "away")]
    pub offline: BTreeSet<String>,
    /// IDs of the configs that have been replaced since. Any other config was edited by an operator
    /// and is left alone.
    former: Vec<ConfigId>,
}

impl Applied {
    /// Records that `text`, which parses to `new`, replaces the active config.
    pub fn replace(
        &mut self,
        node: &Node,
        me: &str,
        active: &HashedConfig,
        text: &str,
        new: &HashedConfig,
    ) {
        if self.offline.is_empty() {
            self.former.clear();
        }
        if active.common != new.common && !self.former.contains(&active.full_id) {
            self.former.extend([active.full_id, active.common]);
            let excess = self.former.len().saturating_sub(FORMER_MAX);
            self.former.drain(..excess);
        }

        self.offline = new
            .hosts
            .iter()
            .filter(|host| *host != me && !node.is_peer_alive(host))
            .cloned()
            .collect();
        self.text = text.into();
        self.name = new.full_id;
    }

    /// Returns whether this is the record of `config`.
    pub fn is_for(&self, config: &HashedConfig) -> bool {
        self.name == config.full_id
    }

    /// Returns the state that must survive a reboot. The text is omitted, because it is already in
    /// the config file and may contain credentials.
    pub fn without_text(&self) -> Applied {
        let is_pending = !self.offline.is_empty();
        if is_pending {
            Applied {
                text: String::new(),
                ..self.clone()
            }
        } else {
            Applied::default()
        }
    }

    /// Restores the text after a reboot, if the config file is still the applied one.
    pub fn with_text(self, text: String, file: &HashedConfig) -> Applied {
        if file.full_id == self.name {
            Applied { text, ..self }
        } else {
            Applied::default()
        }
    }

    /// Returns the hosts that have come back and need the text now. Hosts that came back with a
    /// config other than a replaced one are dropped from the list.
    pub fn returned_hosts(&mut self, node: &Node, active: &HashedConfig) -> Vec<String> {
        self.offline.retain(|host| {
            node.live_report(host)
                .is_none_or(|report| self.former.contains(&report.config))
        });

        let is_serving_it =
            self.is_for(active) && node.state().is_serving() && node.staged().is_none();
        if !is_serving_it {
            return Vec::new();
        }

        self.offline
            .iter()
            .filter(|host| node.is_peer_alive(host))
            .cloned()
            .collect()
    }
}
