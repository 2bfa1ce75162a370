//! `onemac owner`: shows which host and real server serve a client, and what may be in its way.

mod output;
mod real_server;
mod replies;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use onemac_config::ClusterConfig;
use onemac_decisions::core_config;

use self::output::{Lookup, ServiceEntry};
use super::inspect;
use super::running_agent::RunningAgent;
use crate::config::secret::Secrets;
use crate::config::setup;
use crate::control::messages::Owner;
use crate::doctor::{ClientFirewall, FirewallVerdict};
use crate::observe::overview::is_incidental;
use crate::util::error::{Failure, Result};

/// What the operator has asked for.
pub struct Query {
    pub client: IpAddr,
    pub port: Option<u16>,
    /// `None` selects all services.
    pub service: Option<String>,
}

/// Looks a client up in the running agent and in this host's kernel.
pub fn from_agent(query: &Query, run_dir: &Path) -> Result<Lookup> {
    let agent = RunningAgent::query(run_dir)?;
    let mut lookup = look_up(query, &agent.config, |service| {
        inspect::owner(run_dir, query.client, query.port, Some(service))
    })?;

    let mut firewall = None;
    for entry in &mut lookup.services {
        let vips = reachable_vips(&agent.config, &entry.service, query.client);
        let Some(&vip) = vips.first() else {
            entry.lacks_vip = true;
            continue;
        };

        let is_local = is_served_here(&agent, entry);
        if let Some(service) = agent.config.service(&entry.service) {
            entry.real_server = real_server::from_kernel(&agent, service, query, is_local);
        }

        if query.service.is_none() && is_incidental(&agent.config, &entry.service) {
            continue;
        }
        if !is_local {
            entry.check_on = entry.serving_host().cloned();
            continue;
        }

        let firewall = firewall.get_or_insert_with(|| {
            ClientFirewall::read(&agent.config, &agent.status, query.client)
        });
        entry.firewall = Some(match firewall {
            Ok(firewall) => firewall.check(&entry.service, &vips),
            Err(why) => FirewallVerdict::not_checked(why),
        });
        entry.replies = Some(replies::check(&agent, &entry.service, vip, query.client));
    }
    Ok(lookup)
}

/// Computes the result from a config file, assuming that all servers are healthy.
pub fn from_file(query: &Query, file: &Path, alive: Option<&[String]>) -> Result<Lookup> {
    let config = setup::load_config(file)?;
    let seed = Secrets::load(&setup::secret_path(file, &config))?.hash_seed();
    let alive = setup::alive_hosts(&config, alive)?;

    let mut lookup = look_up(query, &config, |service| {
        let affinity = setup::affinity(&config, service);
        let slice = affinity.slice_of(query.client, query.port, config.slices, seed);
        let table = core_config::table(&config, service, &alive);
        Ok(Owner {
            client: query.client,
            service: service.into(),
            slice,
            owner: table.owner(slice).map(String::from),
            claimed_by: None,
            not_serving: BTreeMap::new(),
        })
    })?;

    for entry in &mut lookup.services {
        if let Some(service) = config.service(&entry.service) {
            entry.real_server = real_server::from_config(&config, service, query, seed);
        }
    }
    Ok(lookup)
}

/// Finds the owner for each selected service. A missing port is an error only for the first one,
/// whose slice is a required key of the JSON.
fn look_up(
    query: &Query,
    config: &ClusterConfig,
    owner_of: impl Fn(&str) -> Result<Owner>,
) -> Result<Lookup> {
    let mut names = match &query.service {
        Some(name) => vec![name.clone()],
        None => setup::services(config),
    };

    let first_name = names.remove(0);
    core_config::check_service(config, &first_name).map_err(Failure::usage)?;
    setup::require_port(config, &first_name, query.port).map_err(Failure::usage)?;
    let first = owner_of(&first_name)?;

    let mut services = vec![ServiceEntry::from(first.clone())];
    for service in names {
        services.push(match setup::require_port(config, &service, query.port) {
            Ok(()) => owner_of(&service)?.into(),
            Err(_) => ServiceEntry {
                service,
                ..ServiceEntry::default()
            },
        });
    }
    Ok(Lookup { first, services })
}

/// Returns the service's client addresses that have the client's IP version.
fn reachable_vips(config: &ClusterConfig, service: &str, client: IpAddr) -> Vec<IpAddr> {
    let mut vips = config.client_addresses_of(service);
    vips.retain(|vip| vip.is_ipv4() == client.is_ipv4());
    vips
}

/// Returns whether any of the client's connections to a service come to this host.
fn is_served_here(agent: &RunningAgent, entry: &ServiceEntry) -> bool {
    if entry.slice.is_none() {
        let mut services = agent.status.services.iter();
        return services.any(|service| service.name == entry.service && service.owned > 0);
    }
    entry.serving_host() == Some(&agent.status.host)
}
