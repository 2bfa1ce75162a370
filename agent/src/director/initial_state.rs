//! Completes the initial kernel state with the forwarding to real servers.

use onemac_config::{ClusterConfig, Host};
use onemac_rules::DesiredState;

use super::client_probe;
use super::forwards::{self, Hosts, Neighbours};
use crate::config::secret::Secrets;
use crate::config::setup;

/// Returns the initial kernel state for this host, in which it accepts no traffic.
pub fn initial_state(config: &ClusterConfig, host: &Host, secrets: &Secrets) -> DesiredState {
    DesiredState {
        forwards: forwards::initial(config, &Hosts::new(config, host), &Neighbours::new()),
        connections: forwards::max_connections(memory_kib()),
        serves_directors: forwards::hosts_are_real_servers(config),
        test_clients: client_probe::clients(config),
        ..setup::state_without_forwarding(config, host, secrets)
    }
}

/// Returns this machine's total memory in KiB, or 0 if the kernel does not report it.
fn memory_kib() -> u64 {
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    total
        .and_then(|total| total.trim().strip_suffix(" kB")?.parse().ok())
        .unwrap_or(0)
}
