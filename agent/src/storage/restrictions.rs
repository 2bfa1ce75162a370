//! The contents of the files that keep clients away from this host across a reboot.

use std::collections::BTreeSet;

use onemac_decisions::agent::Agent;
use onemac_decisions::operator::PersistentDrain;
use serde::{Deserialize, Serialize};

use super::catalog::{self, DurableEntry};
use super::durable_file::Contents;

impl Contents for PersistentDrain {
    const ENTRY: DurableEntry = catalog::DRAIN;

    fn is_empty(&self) -> bool {
        PersistentDrain::is_empty(self)
    }
}

/// The services in which a host is barred as a second primary.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Bars {
    /// With `host`, this keeps a copy of the file from barring another host.
    cluster: String,
    host: String,
    services: BTreeSet<String>,
}

impl Bars {
    pub fn of(agent: &Agent) -> Self {
        Bars {
            cluster: agent.configs().active().cluster.clone(),
            host: agent.configs().me.name.clone(),
            services: agent.healths().bars().clone(),
        }
    }

    /// Returns the services, unless the bars are those of another host.
    pub fn services_of(&self, cluster: &str, host: &str) -> BTreeSet<String> {
        if self.cluster == cluster && self.host == host {
            self.services.clone()
        } else {
            BTreeSet::new()
        }
    }
}

impl Contents for Bars {
    const ENTRY: DurableEntry = catalog::BARS;

    fn is_empty(&self) -> bool {
        self.services.is_empty()
    }

    /// A command can only lift a bar.
    fn can_come_from_command(&self, before: &Self) -> bool {
        !before.services.is_subset(&self.services)
    }
}
