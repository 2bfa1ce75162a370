//! Messages to and from the real server worker thread.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use onemac_config::ClusterConfig;
use onemac_director::names;
use onemac_director::replication::Actions;
use onemac_director::status::ChangedServer;
pub use onemac_director::status::{HealthChange, Servers};

use super::changes::Changes;
use super::forwards::Hosts;
use super::pool::Key;
use crate::observe::conditions::Unhealthy;
use crate::observe::events::{self, Kind, Level};

/// A message to the worker thread.
pub enum Instruction {
    /// Applies a new active configuration. Relative paths in health checks start at `config_dir`,
    /// `interface` is the service interface, and `seed` is the seed of the slice hash.
    Reconfigure {
        config: Box<ClusterConfig>,
        hosts: Hosts,
        config_dir: PathBuf,
        interface: String,
        seed: u32,
    },
    /// Operators have made runtime changes to the servers.
    Changes(Changes),
}

/// A message to the event loop.
pub enum Update {
    Servers(ServerUpdate),
    Replication(Actions),
}

/// The state of the servers, from the worker thread.
pub struct ServerUpdate {
    /// All real servers, by service.
    pub servers: BTreeMap<String, Servers>,
    /// For each service, the reason why this host cannot forward it to any server, or `None` if it
    /// can.
    pub unhealthy: BTreeMap<String, Option<String>>,
    /// Services that are unhealthy only because their servers' checks are refused and have never
    /// run.
    pub refused: BTreeSet<String>,
    /// Servers that have become healthy or unhealthy.
    pub health_changes: Vec<HealthChange>,
    /// The removed servers that still have connections.
    pub removed_in_use: BTreeSet<Key>,
}

/// Converts a change into an operator event.
pub fn health_event(change: HealthChange) -> events::NewEvent {
    let HealthChange {
        service,
        unhealthy,
        servers,
    } = change;

    let subject = if servers.len() == 1 {
        format!("real server of service {service} is")
    } else {
        format!("real servers of service {service} are")
    };
    let list = list_with_reasons(&servers);
    let event = if unhealthy {
        let text = format!("{subject} unhealthy: {list}");
        events::NewEvent::warning(Kind::ServerUnhealthy, text)
    } else {
        let text = format!("{subject} healthy again: {list}");
        events::NewEvent::new(Kind::ServerHealthy, Level::Info, text)
    };

    let addresses = servers.into_iter().map(|server| server.address).collect();
    event.service(service).servers(addresses)
}

fn list_with_reasons(servers: &[ChangedServer]) -> String {
    let items = servers.iter().map(|server| {
        let label = names::label(server.name.as_deref(), &server.address);
        match &server.why {
            Some(reason) => format!("{label} ({})", Unhealthy::decode(reason)),
            None => label,
        }
    });
    items.collect::<Vec<_>>().join(", ")
}
