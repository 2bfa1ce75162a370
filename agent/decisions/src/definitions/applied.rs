//! A definition that `onemac apply` has brought here, kept for the hosts that were away.

use std::collections::BTreeSet;

use onemac_core::node::Node;
use onemac_core::view::DefinitionId;
use serde::{Deserialize, Serialize};

use super::naming::Named;
use crate::message::VERSION;

/// Limit of remembered names of former definitions; each definition has two.
const FORMER_MAX: usize = 64;

/// The last applied definition, and the hosts that have yet to get it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// Text of the file, with its comments.
    pub text: String,
    name: DefinitionId,
    /// Hosts of the definition that did not run when it was applied.
    pub away: BTreeSet<String>,
    /// Names of the definitions that were replaced meanwhile. Any other one is an operator's own work, and stays.
    former: Vec<DefinitionId>,
}

impl Applied {
    /// Notes that `text`, which reads as `new`, replaces the definition in force.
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

    /// Returns what must survive a reboot. The text is left out, because the config file has it and may hold credentials.
    pub fn without_text(&self) -> Applied {
        let is_pending = !self.away.is_empty();
        if is_pending { Applied { text: String::new(), ..self.clone() } } else { Applied::default() }
    }

    /// Restores the text after a reboot, if the config file is still the applied one.
    pub fn with_text(self, text: String, file: &Named) -> Applied {
        if file.whole == self.name { Applied { text, ..self } } else { Applied::default() }
    }

    /// Forgets the hosts that have returned with another definition than a replaced one, and returns those that need the text now.
    pub fn returned(&mut self, node: &Node, in_force: &Named) -> Vec<String> {
        let is_former = |host: &String| node.living(host).map(|r| self.former.contains(&r.definition));
        self.away.retain(|host| is_former(host) != Some(false));
        let is_ours = in_force.whole == self.name && node.state().serves() && node.staged().is_none();
        let needs = |host: &&String| is_ours && is_former(host) == Some(true) && node.speaks(host) > VERSION;
        self.away.iter().filter(needs).cloned().collect()
    }
}
