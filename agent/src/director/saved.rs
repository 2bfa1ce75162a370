//! Real server state saved to a file in the run directory, so that the next agent can start without
//! changing the forwarding. A reboot closes all connections, so it also discards the runtime changes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use onemac_config::ClusterConfig;
use onemac_director::selector::{PreviousRun, Selection};
use onemac_rules::Forward;
use serde::{Deserialize, Serialize};

use super::changes::{Changes, Drains};
use super::forwards::{self, Hosts, Neighbours};
use super::pool::{self, Key};
use super::virtual_services::{self, VirtualService};
use crate::storage::boot_file::BootFile;
use crate::storage::catalog::REAL_SERVERS;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedState {
    pub changes: Changes,
    #[serde(default)]
    drains: Drains,
    #[serde(rename = "ill")]
    pub unhealthy: BTreeSet<Key>,
    /// Those of them whose check has never run.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    unchecked: BTreeSet<Key>,
    /// Servers that were removed by a reload while they still had connections.
    #[serde(default)]
    pub former: BTreeSet<Key>,
    neighbours: Vec<(IpAddr, [u8; 6])>,
    /// Whether this agent resumes the incarnation of the agent that wrote the file. If so, servers
    /// that were healthy are assumed to still be healthy.
    #[serde(skip)]
    pub continued: bool,
}

impl SavedState {
    pub fn new(
        changes: Changes,
        selection: &Selection,
        former: BTreeSet<Key>,
        neighbours: &Neighbours,
    ) -> Self {
        let neighbours = neighbours
            .iter()
            .map(|(address, mac)| (*address, mac.0))
            .collect();

        SavedState {
            drains: changes.drains(),
            changes,
            unhealthy: selection.unhealthy_servers.clone(),
            unchecked: selection.unchecked_servers.clone(),
            former,
            neighbours,
            continued: false,
        }
    }

    /// Reads the file. Returns the empty state if there is no readable file from the current boot.
    pub fn load(run_dir: &Path) -> Self {
        let mut saved: Self = BootFile::open(run_dir, &REAL_SERVERS).value;
        saved.changes.merge(saved.drains.clone().into());
        saved
    }

    pub fn store(&self, run_dir: &Path) {
        if let Err(error) = BootFile::new(run_dir, &REAL_SERVERS, self).save() {
            tracing::warn!("{error}; runtime changes to real servers will be lost on restart");
        }
    }

    pub fn previous_run(&self) -> PreviousRun {
        PreviousRun {
            changes: self.changes.clone(),
            unhealthy: self.unhealthy.clone(),
            unchecked: self.unchecked.clone(),
            former: self.former.clone(),
            continued: self.continued,
        }
    }

    pub fn neighbours(&self) -> Neighbours {
        self.neighbours
            .iter()
            .map(|(address, mac)| (*address, (*mac).into()))
            .collect()
    }

    /// Returns the servers of a service as last known to the previous agent.
    fn servers(&self, service: &onemac_config::Service) -> Vec<pool::Server> {
        let mut servers = self.changes.servers_and_former(service, &self.former);
        for server in &mut servers {
            server.healthy = !self.unhealthy.contains(&server.key(service));
        }
        servers
    }

    /// Returns the initial IPVS virtual services, built from the saved servers.
    pub fn virtual_services(&self, config: &ClusterConfig) -> Vec<VirtualService> {
        config
            .services
            .iter()
            .flat_map(|service| {
                virtual_services::for_service(&config.vips, service, &self.servers(service))
            })
            .collect()
    }

    /// Returns the initial forwarding rules, which match the previous agent's if nothing has
    /// changed since.
    pub fn forwards(
        &self,
        config: &ClusterConfig,
        hosts: &Hosts,
        found: Neighbours,
    ) -> Vec<Forward> {
        let mut neighbours = self.neighbours();
        neighbours.extend(found);

        config
            .services
            .iter()
            .filter_map(|service| {
                let targets = pool::targets(service.backends.as_ref()?, &self.servers(service));
                forwards::forward(&config.services, service, &targets, hosts, &neighbours)
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::director::example;

    /// A removed server's ID is still stored in the marks of its connections.
    #[test]
    fn removed_server_stays_in_rules_after_restart() {
        let config = example::forwarding("method: direct, servers: [{ address: 192.0.2.21 }]");
        let former = [("web".to_owned(), "192.0.2.22".to_owned())].into();
        let saved = SavedState::new(
            Changes::default(),
            &Selection::default(),
            former,
            &Neighbours::new(),
        );
        let hosts = Hosts::new(&config, &config.hosts[0]);
        let forwards = saved.forwards(&config, &hosts, Neighbours::new());
        let names: Vec<&str> = forwards[0]
            .servers
            .iter()
            .map(|server| server.name.as_str())
            .collect();
        assert_eq!(names, ["192.0.2.21", "192.0.2.22"]);
        assert!(
            forwards[0].slots4.iter().all(|slot| *slot == 0),
            "it gets nothing new"
        );
    }
}
