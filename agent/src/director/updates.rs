//! Messages to and from the real server worker thread.

use std::collections::BTreeMap;
use std::path::PathBuf;

use onemac_config::ClusterConfig;

use super::changes::Changes;
use super::forwards::Hosts;
use super::pinned::PinnedConnections;
use super::pool::{self, Server};
use crate::control::messages::{Backend, Traffic};
use crate::observe::conditions::Unhealthy;
use crate::observe::events::{self, Kind, Level};

/// A message to the worker thread.
pub enum Instruction {
    /// Applies a new active configuration. `base` is the directory for relative paths in health checks, `device` is the
    /// service interface, and `seed` is the seed of the slice hash.
    Reconfigure { config: Box<ClusterConfig>, hosts: Hosts, base: PathBuf, device: String, seed: u32 },
    /// Another director has pinned connections, whose servers cannot be derived from the slots.
    Pinned(PinnedConnections),
    /// Operators have made runtime changes to the servers.
    Changes(Changes),
}

/// A message from the worker thread.
pub struct Update {
    /// All real servers, by service.
    pub servers: BTreeMap<String, Servers>,
    /// For each service, the reason why this host cannot forward it to any server, or `None` if it can.
    pub unhealthy: BTreeMap<String, Option<String>>,
    /// Servers that have become healthy or unhealthy.
    pub health_changes: Vec<HealthChange>,
    /// Reports of pinned connections for the other directors.
    pub pinned: Vec<PinnedConnections>,
}

/// Real servers of one service that became healthy or unhealthy at the same time.
pub struct HealthChange {
    pub service: String,
    pub unhealthy: bool,
    /// The servers, each with the reason if it is unhealthy.
    pub servers: Vec<(String, Option<String>)>,
}

impl HealthChange {
    /// Converts this change into an operator event.
    pub fn into_event(self) -> events::NewEvent {
        let HealthChange { service, unhealthy, servers } = self;
        let (which, are) = if servers.len() == 1 { ("real server", "is") } else { ("real servers", "are") };
        let with_reason = |(server, why): &(String, Option<String>)| match why {
            Some(why) => format!("{server} ({})", Unhealthy::decode(why)),
            None => server.clone(),
        };
        let text = format!(
            "{which} of service {service} {are} {}: {}",
            if unhealthy { "unhealthy" } else { "healthy again" },
            servers.iter().map(with_reason).collect::<Vec<_>>().join(", ")
        );
        match unhealthy {
            true => events::NewEvent::warning(Kind::ServerUnhealthy, text),
            false => events::NewEvent::new(Kind::ServerHealthy, Level::Info, text),
        }
        .service(service)
        .servers(servers.into_iter().map(|(server, _)| server).collect())
    }
}

/// The real servers of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Servers {
    pub listed: Vec<Backend>,
    /// Descriptions of the runtime changes that override the configuration.
    pub deviations: Vec<String>,
    /// Description of the servers that get new clients while too few are healthy.
    pub last_resort: Option<String>,
    /// Traffic to and from all of the servers, as totals and as recent per-second rates.
    pub traffic: Traffic,
    pub per_second: Traffic,
}

impl Servers {
    /// Returns whether a server's health check is known to be failing on this host. `usual` is the service's port.
    pub fn is_unhealthy(&self, server: &Server, usual: Option<u16>) -> bool {
        let (address, port) = (pool::format_server(server.address, None), server.port.or(usual));
        let mut known = self.listed.iter().filter(|b| b.address == address && b.port == port);
        known.any(|b| b.why.as_deref().is_some_and(|why| Unhealthy::decode(why).is_fault()))
    }
}
