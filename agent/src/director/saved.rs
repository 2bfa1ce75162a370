//! Real server state saved to a file in the run directory, so that the next agent can start without
//! changing the forwarding.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use onemac_config::ClusterConfig;
use onemac_director::selector::PreviousRun;
use onemac_rules::Forward;
use serde::{Deserialize, Serialize};

use super::changes::{Changes, Drains};
use super::forwards::{self, Hosts, Neighbours};
use super::pool::{self, Key};
use super::virtual_services::{self, VirtualService};
use crate::util::files::{self, boot_id};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedState {
    /// Boot ID. A reboot closes all connections, so it also discards the runtime changes.
    boot: String,
    pub changes: Changes,
    #[serde(default)]
    drains: Drains,
    #[serde(rename = "ill")]
    pub unhealthy: BTreeSet<Key>,
    /// Servers that were removed by a reload while they still had connections.
    #[serde(default)]
    pub former: BTreeSet<Key>,
    neighbours: Vec<(IpAddr, [u8; 6])>,
    /// Whether this agent resumes the incarnation of the agent that wrote the file. If so, servers
    /// that were healthy are assumed to still be healthy.
    #[serde(skip)]
    pub continued: bool,
}

fn path(run_dir: &Path) -> PathBuf {
    run_dir.join("backends.json")
}

/// Removes the file.
pub fn remove(run_dir: &Path) {
    let _ = fs::remove_file(path(run_dir));
}

impl SavedState {
    pub fn new(
        changes: Changes,
        unhealthy: BTreeSet<Key>,
        former: BTreeSet<Key>,
        neighbours: &Neighbours,
    ) -> Self {
        let neighbours = neighbours
            .iter()
            .map(|(address, mac)| (*address, mac.0))
            .collect();

        SavedState {
            boot: boot_id(),
            drains: changes.drains(),
            changes,
            unhealthy,
            former,
            neighbours,
            continued: false,
        }
    }

    /// Reads the file. Returns the empty state if there is no readable file from the current boot.
    pub fn load(run_dir: &Path) -> Self {
        let mut saved = files::read(&path(run_dir))
            .filter(|saved: &SavedState| saved.boot == boot_id())
            .unwrap_or_default();
        saved.changes.merge(saved.drains.clone().into());
        saved
    }

    pub fn store(&self, run_dir: &Path) {
        let path = path(run_dir);
        if let Err(error) = files::write(&path, self) {
            tracing::warn!(
                "cannot write {}: {error}; runtime changes to real servers will be lost on restart",
                path.display()
            );
        }
    }

    pub fn previous_run(&self) -> PreviousRun {
        PreviousRun {
            changes: self.changes.clone(),
            unhealthy: self.unhealthy.clone(),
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
            BTreeSet::new(),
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
