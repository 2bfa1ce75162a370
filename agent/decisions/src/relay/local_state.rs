//! What relay mode reads from the rest of the agent.

use std::collections::BTreeSet;

use onemac_config::ClusterConfig;
use onemac_core::node::Node;
use onemac_core::time::Time;

use crate::configs::Configs;
use crate::defect::Defect;
use crate::delivery::relay::RelayTests;

#[derive(Clone, Copy)]
pub(crate) struct LocalState<'a> {
    pub node: &'a Node,
    pub configs: &'a Configs,
    pub tests: &'a RelayTests,
    /// When the kernel's lease expires.
    pub lease_until: Option<Time>,
    /// When a stopping agent gives up its connections.
    pub stop_deadline: Option<Time>,
    /// Whether the kernel is still being set up for the active config.
    pub is_installing_config: bool,
    pub defect: Option<Defect>,
}

impl<'a> LocalState<'a> {
    pub(super) fn config(self) -> &'a ClusterConfig {
        self.configs.active()
    }

    pub(super) fn name(self) -> &'a str {
        &self.configs.me.name
    }

    /// Returns each configured host, and each removed one that may still be running, once.
    pub(super) fn known_hosts(self) -> impl Iterator<Item = &'a str> {
        let config = self.config();
        let configured = config.hosts.iter().map(|host| host.name.as_str());

        let removed = self.configs.saved_state().leaving.values();
        let removed: BTreeSet<&str> = removed.map(String::as_str).collect();
        configured.chain(
            removed
                .into_iter()
                .filter(|host| config.host(host).is_none()),
        )
    }
}
