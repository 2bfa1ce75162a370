//! Messages to and from the thread that looks after real servers.

use std::collections::BTreeMap;
use std::path::PathBuf;

use onemac_config::Definition;

use super::astray::Astray;
use super::changes::Changes;
use super::forwards::Hosts;
use super::pool::{self, Server};
use crate::control::messages::{Backend, Traffic};
use crate::observe::conditions::Unhealthy;
use crate::observe::events::{self, Kind, Level};

/// A message to the thread.
pub enum Instruction {
    /// This definition is in force; checks find relative paths here; clients come by this device; slices are hashed with
    /// this seed.
    Follow { definition: Box<Definition>, hosts: Hosts, base: PathBuf, device: String, seed: u32 },
    /// Another director has connections whose servers the slots do not tell.
    Astray(Astray),
    /// Operators have changed servers.
    Changes(Changes),
}

/// A message from the thread.
pub struct Update {
    /// All real servers, by service.
    pub servers: BTreeMap<String, Servers>,
    /// Reason why this host cannot forward a service to any server; `None` if it can.
    pub ill: BTreeMap<String, Option<String>>,
    /// Servers that have become healthy or unhealthy.
    pub health_changes: Vec<HealthChange>,
    /// Reports for the other directors.
    pub astray: Vec<Astray>,
}

/// Real servers of a service that have become healthy or unhealthy together.
pub struct HealthChange {
    pub service: String,
    pub ill: bool,
    /// Each with the reason, if it is unhealthy.
    pub servers: Vec<(String, Option<String>)>,
}

impl HealthChange {
    /// The event for operators about these servers.
    pub fn into_event(self) -> events::News {
        let HealthChange { service, ill, servers } = self;
        let (which, are) = if servers.len() == 1 { ("real server", "is") } else { ("real servers", "are") };
        let with_reason = |(server, why): &(String, Option<String>)| match why {
            Some(why) => format!("{server} ({})", Unhealthy::decode(why)),
            None => server.clone(),
        };
        let text = format!(
            "{which} of service {service} {are} {}: {}",
            if ill { "unhealthy" } else { "healthy again" },
            servers.iter().map(with_reason).collect::<Vec<_>>().join(", ")
        );
        match ill {
            true => events::News::warning(Kind::ServerIll, text),
            false => events::News::new(Kind::ServerWell, Level::Info, text),
        }
        .service(service)
        .servers(servers.into_iter().map(|(server, _)| server).collect())
    }
}

/// The real servers of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Servers {
    pub listed: Vec<Backend>,
    /// Operators' deviations from the definition.
    pub deviations: Vec<String>,
    /// Servers that get new clients while too few are healthy, in words.
    pub last_resort: Option<String>,
    /// Traffic to all of them and back: total, and recent value per second.
    pub traffic: Traffic,
    pub per_second: Traffic,
}

impl Servers {
    /// Whether the check of a server has failed, as far as this host knows. `usual` is the service's port.
    pub fn is_ill(&self, server: &Server, usual: Option<u16>) -> bool {
        let (address, port) = (pool::print(server.address, None), server.port.or(usual));
        let mut known = self.listed.iter().filter(|b| b.address == address && b.port == port);
        known.any(|b| b.why.as_deref().is_some_and(|why| Unhealthy::decode(why).is_fault()))
    }
}
