//! Completes the initial kernel state with the forwarding to real servers.

use onemac_config::{ClusterConfig, Host};
use onemac_rules::DesiredState;

use super::client_probe;
use super::forwards::{self, Hosts, Neighbours};
use crate::config::secret::Secrets;
use crate::config::setup;
use crate::util::memory;

/// Returns the initial kernel state for this host, in which it accepts no traffic.
pub fn initial_state(config: &ClusterConfig, host: &Host, secrets: &Secrets) -> DesiredState {
    DesiredState {
        forwards: forwards::initial(config, &Hosts::new(config, host), &Neighbours::new()),
        connections: forwards::max_connections(memory::total_kib()),
        serves_directors: forwards::hosts_are_real_servers(config),
        test_clients: client_probe::clients(config),
        ..setup::state_without_forwarding(config, host, secrets)
    }
}
