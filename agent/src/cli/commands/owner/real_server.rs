//! Finds the real server of a client in director mode.

use std::fmt::{self, Display, Formatter};

use onemac_config::{ClusterConfig, Engine, ServerAddress, Service};
use onemac_director::{names, slots};
use onemac_rules::{Affinity, Forward};
use serde::Serialize;

use super::Query;
use crate::cli::commands::running_agent::RunningAgent;
use crate::config::instance::open_netfilter;
use crate::director::pool::{self, Server};
use crate::director::saved::SavedState;
use crate::director::{forwards, ipvs_clients};
use crate::util::error::{Failure, Result};

#[derive(Serialize)]
#[serde(tag = "result", rename_all = "snake_case")]
pub enum RealServer {
    Known {
        name: Option<String>,
        address: String,
        chosen_by: ChosenBy,
    },
    Unknown {
        why: String,
    },
}

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ChosenBy {
    Hash,
    Persistence,
    /// The client has an entry in the IPVS connection table.
    Connection,
}

/// Reads the client's server from the kernel. Returns `None` if the service has no real servers.
pub fn from_kernel(
    agent: &RunningAgent,
    service: &Service,
    query: &Query,
    is_owner: bool,
) -> Option<RealServer> {
    let backends = service.backends.as_ref()?;
    let uses_ipvs = backends.effective_engine() == Engine::Ipvs;

    let found = if !is_owner && (uses_ipvs || backends.persistence.is_some()) {
        Err(failed!("only the host that serves this client knows it"))
    } else if uses_ipvs {
        from_ipvs(agent, service, query)
    } else {
        from_rules(agent, service, query)
    };
    Some(found.unwrap_or_else(RealServer::unknown))
}

/// Computes the server that a new client gets while all servers are healthy.
pub fn from_config(
    config: &ClusterConfig,
    service: &Service,
    query: &Query,
    seed: u32,
) -> Option<RealServer> {
    service.backends.as_ref()?;

    let found = configured_forward(config, service).and_then(|forward| {
        let slot = slot_of(&forward, service, query, seed)?;
        let slots = if query.client.is_ipv4() {
            &forward.slots4
        } else {
            &forward.slots6
        };
        let index = slots.get(slot as usize).ok_or_else(no_server)?;
        RealServer::named_in_rules(
            service,
            &forward.servers[usize::from(*index)].name,
            ChosenBy::Hash,
        )
    });
    Some(found.unwrap_or_else(RealServer::unknown))
}

fn from_rules(agent: &RunningAgent, service: &Service, query: &Query) -> Result<RealServer> {
    let forward = configured_forward(&agent.config, service)?;
    let mut rules = open_netfilter().map_err(Failure::failed)?;

    let persistent = rules.persistent_server(&forward, query.client);
    if let Some(name) = persistent.map_err(Failure::failed)? {
        return RealServer::named_in_rules(service, &name, ChosenBy::Persistence);
    }

    let slot = slot_of(&forward, service, query, agent.hash_seed()?)?;
    let name = rules
        .slot_server(&forward, query.client, slot)
        .map_err(Failure::failed)?;
    RealServer::named_in_rules(service, &name.ok_or_else(no_server)?, ChosenBy::Hash)
}

fn from_ipvs(agent: &RunningAgent, service: &Service, query: &Query) -> Result<RealServer> {
    let saved = SavedState::load(agent.run_dir);
    let servers = saved.changes.servers_and_former(service, &saved.former);
    let mut virtual_services = saved.virtual_services(&agent.config);
    virtual_services.retain(|entry| entry.service == service.name);

    let found = ipvs_clients::servers_of(query.client, query.port, &virtual_services)
        .map_err(cannot!("read the IPVS connection table"))?;
    let mut found: Vec<Server> = found
        .into_iter()
        .map(|(address, port)| {
            let address = ServerAddress::Ip(address);
            let has_own_port = servers
                .iter()
                .any(|server| server.address == address && server.port == Some(port));
            Server::removed(address, has_own_port.then_some(port))
        })
        .collect();
    found.dedup();

    match &found[..] {
        [] => Err(failed!("IPVS chooses one when the client connects")),
        [server] => Ok(RealServer::known(service, server, ChosenBy::Connection)),
        several => Err(failed!(
            "the client has connections to {}; select one with --port",
            Vec::from_iter(several.iter().map(Server::text)).join(", ")
        )),
    }
}

fn configured_forward(config: &ClusterConfig, service: &Service) -> Result<Forward> {
    let forward = match &service.backends {
        Some(backends) if backends.effective_engine() == Engine::Nft => {
            forwards::projected(&config.services, service, &pool::configured(backends))
        }
        _ => None,
    };
    forward.ok_or_else(|| failed!("IPVS chooses one when the client connects"))
}

fn slot_of(forward: &Forward, service: &Service, query: &Query, seed: u32) -> Result<u32> {
    if forward.by != Affinity::ClientPort || service.ports.is_empty() {
        return Ok(forward.slot_of(query.client, None, seed));
    }
    if query.port.is_none() {
        return Err(failed!(
            "it depends on the client's port; give that with --port"
        ));
    }
    Ok(forward.slot_of(query.client, query.port, seed))
}

fn no_server() -> Failure {
    failed!("none is available for this client; see `onemac backend list`")
}

impl RealServer {
    fn known(service: &Service, server: &Server, chosen_by: ChosenBy) -> Self {
        Self::Known {
            name: names::name_of(service, server).map(String::from),
            address: server.text(),
            chosen_by,
        }
    }

    fn named_in_rules(service: &Service, name: &str, chosen_by: ChosenBy) -> Result<Self> {
        let (address, port) = slots::parse_name(name).ok_or_else(no_server)?;
        Ok(Self::known(
            service,
            &Server::removed(address, port),
            chosen_by,
        ))
    }

    fn unknown(why: Failure) -> Self {
        Self::Unknown {
            why: why.to_string(),
        }
    }
}

impl Display for RealServer {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Known {
                name,
                address,
                chosen_by,
            } => {
                let scope = match chosen_by {
                    ChosenBy::Hash => "for new connections",
                    ChosenBy::Persistence => "by persistence",
                    ChosenBy::Connection => "for its recent connections",
                };
                write!(f, "{}, {scope}", names::label(name.as_deref(), address))
            }
            Self::Unknown { why } => write!(f, "unknown: {why}"),
        }
    }
}
