//! Stores a config received through `onemac apply`, for the hosts that were offline at the time.

use std::collections::BTreeSet;

use onemac_core::node::Node;
use onemac_core::view::DefinitionId;
use serde::{Deserialize, Serialize};

use super::naming::Named;
use crate::message::VERSION;

/// Maximum number of previous config IDs to remember. Each config has two IDs.
const FORMER_MAX: usize = 64;

/// The most recently applied config, and the hosts that have not received it yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// The contents of the file, including comments.
    pub text: String,
    name: DefinitionId,
    /// Hosts in the config that were not running when it was applied.
    pub away: BTreeSet<String>,
    /// IDs of the configs that have been replaced since. Any other config was edited by an operator and is left alone.
    former: Vec<DefinitionId>,
}

impl Applied {
    /// Records that `text`, which parses to `new`, replaces the active config.
    pub fn replace(&mut self, node: &Node, me: &str, in_force: &Named, (text, new): (&str, &Named)) {
        if self.away.is_empty() {
            self.former.clear();
        }
        if in_force.common != new.common && !self.former.contains(&in_force.whole) {
            self.former.extend([in_force.whole, in_force.common]);
            self.former.drain(..self.former.len().saturating_sub(FORMER_MAX));
        }
        self.away = new.hosts.iter().filter(|host| *host != me && !node.hears(host)).cloned().collect();
        (self.text, self.name) = (text.into(), new.whole);
    }

    /// Returns the state that must survive a reboot. The text is omitted, because it is already in the config file and
    /// may contain credentials.
    pub fn without_text(&self) -> Applied {
        let is_pending = !self.away.is_empty();
        if is_pending { Applied { text: String::new(), ..self.clone() } } else { Applied::default() }
    }

    /// Restores the text after a reboot, if the config file is still the applied one.
    pub fn with_text(self, text: String, file: &Named) -> Applied {
        if file.whole == self.name { Applied { text, ..self } } else { Applied::default() }
    }

    /// Returns the hosts that have come back and need the text now. Hosts that came back with a config other than a
    /// replaced one are dropped from the list.
    pub fn returned(&mut self, node: &Node, in_force: &Named) -> Vec<String> {
        let is_former = |host: &String| node.living(host).map(|r| self.former.contains(&r.definition));
        self.away.retain(|host| is_former(host) != Some(false));
        let is_ours = in_force.whole == self.name && node.state().serves() && node.staged().is_none();
        let needs = |host: &&String| is_ours && is_former(host) == Some(true) && node.speaks(host) > VERSION;
        self.away.iter().filter(needs).cloned().collect()
    }
}
