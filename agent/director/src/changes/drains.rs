//! The details of drains. The changes hold a drain only as weight 0, and their format is fixed, so
//! the details are sent and stored separately.

use onemac_config::Service;
use serde::{Deserialize, Serialize};

use super::{Changes, Entry, configured_weight};
use crate::pool::{Key, Server};

/// How a server was drained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Drain {
    pub previous_weight: u16,
    pub moves_clients: bool,
}

/// The changes that are drains, each with its details.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drains(Vec<(Key, Entry, Drain)>);

impl From<Drains> for Changes {
    fn from(drains: Drains) -> Self {
        let mut changes = Changes::default();
        for (key, mut entry, drain) in drains.0 {
            entry.drain = Some(drain);
            changes.entries.insert(key, entry);
        }
        changes
    }
}

impl Changes {
    /// Returns what serialising the changes leaves out. [Merging](Self::merge) it restores that.
    pub fn drains(&self) -> Drains {
        let drains = self
            .entries
            .iter()
            .filter_map(|(key, entry)| Some((key.clone(), entry.clone(), entry.drain?)));
        Drains(drains.collect())
    }

    /// Returns the weight that a server would have without its drain.
    pub(crate) fn undrained_weight(&self, service: &Service, server: &Server) -> u16 {
        if server.weight > 0 {
            return server.weight;
        }

        match self
            .entries
            .get(&server.key(service))
            .and_then(|entry| entry.drain)
        {
            Some(drain) => drain.previous_weight,
            None => configured_weight(service, &server.text()).unwrap_or(0),
        }
    }
}
