//! Queries to the agent, and the `onemac owner` command.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use onemac_decisions::core_config;
use serde::de::DeserializeOwned;

use crate::config::secret::Secrets;
use crate::config::setup;
use crate::control::client;
use crate::control::config_drift;
use crate::control::messages::{Owner, Status};
use crate::observe::traffic;
use crate::util::error::{Failure, Result};
use crate::util::names::natural_sort_key;
use crate::util::runtime::runtime;
use crate::util::stdout::print_json;

pub fn query<T: DeserializeOwned>(run_dir: &Path, url_path: &str) -> Result<T> {
    runtime()?.block_on(client::get(run_dir, url_path))
}

pub fn status(run_dir: &Path) -> Result<Status> {
    query(run_dir, "/status")
}

/// Fails if the cluster has no service of that name.
pub fn check_service_exists(status: &Status, name: Option<&str>) -> Result<()> {
    let known: Vec<&str> = status
        .services
        .iter()
        .map(|service| service.name.as_str())
        .collect();
    match name.filter(|name| !known.contains(name)) {
        None => Ok(()),
        Some(name) => Err(usage!(
            "unknown service `{name}`; the services are {}",
            known.join(", ")
        )),
    }
}

/// Returns the agent's status, with the packet counters read from the kernel.
pub fn full_status(run_dir: &Path) -> Result<Status> {
    let mut status = status(run_dir)?;
    status.counters.packets = traffic::Counters::default().read();
    Ok(status)
}

/// Like [`full_status`], with a note if the config file has changed.
pub fn annotated_status(run_dir: &Path) -> Result<Status> {
    let mut status = full_status(run_dir)?;
    let drift = runtime()?.block_on(config_drift::note(run_dir, &status));
    status.notes.extend(drift);
    Ok(status)
}

/// Like [`annotated_status`], but sorted for display: live hosts first, in natural order (h2 before
/// h10).
pub fn sorted_status(run_dir: &Path) -> Result<Status> {
    let mut status = annotated_status(run_dir)?;
    status
        .hosts
        .sort_by_cached_key(|host| (!host.alive, natural_sort_key(&host.name)));
    Ok(status)
}

/// Implements `onemac owner` by querying the agent.
pub fn owner_from_agent(
    client: IpAddr,
    port: Option<u16>,
    service: Option<&str>,
    run_dir: &Path,
    json: bool,
) -> Result<()> {
    // Colons are fine in a query (RFC 3986, 3.4).
    let mut url_path = format!("/owner?client={client}");
    if let Some(port) = port {
        url_path += &format!("&port={port}");
    }
    if let Some(name) = service {
        // Percent-encode the name, so that any input reaches the agent and gets a proper "unknown
        // service" error.
        url_path += "&service=";
        url_path.extend(name.bytes().map(|byte| format!("%{byte:02X}")));
    }

    let owner: Owner = query(run_dir, &url_path)?;
    print_owner(&owner, json)
}

/// Implements `onemac owner --config` by computing the owner from the config file.
pub fn owner_from_file(
    client: IpAddr,
    port: Option<u16>,
    service: Option<String>,
    file: &Path,
    alive: Option<&[String]>,
    json: bool,
) -> Result<()> {
    let config = setup::load_config(file)?;
    let secrets = Secrets::load(&setup::secret_path(file, &config))?;
    let alive = setup::alive_hosts(&config, alive)?;

    let known = setup::services(&config);
    let service = service.unwrap_or_else(|| known.first().cloned().unwrap_or_default());
    core_config::check_service(&config, &service).map_err(Failure::usage)?;
    setup::require_port(&config, &service, port).map_err(Failure::usage)?;

    let affinity = setup::affinity(&config, &service);
    let slice = affinity.slice_of(client, port, config.slices, secrets.hash_seed());
    let owner = core_config::table(&config, &service, &alive)
        .owner(slice)
        .map(String::from);

    let ownership = Owner {
        client,
        service,
        slice,
        owner,
        claimed_by: None,
        not_serving: BTreeMap::new(),
    };
    print_owner(&ownership, json)
}

fn print_owner(owner: &Owner, json: bool) -> Result<()> {
    if json {
        return print_json(owner);
    }

    let place = format!(
        "{} is in slice {} of service {}",
        owner.client, owner.slice, owner.service
    );
    match (&owner.owner, &owner.claimed_by) {
        (Some(name), _) => println!("{place}, owned by {name}"),
        // This host has not joined the cluster yet.
        (None, Some(name)) => println!("{place}, currently served by {name}"),
        (None, None) => println!("{place}, which has no owner"),
    }

    for (host, why) in &owner.not_serving {
        println!("{host} is not serving {}: {why}", owner.service);
    }

    if let Some(claimant) = &owner.claimed_by
        && let Some(new_owner) = &owner.owner
        && claimant != new_owner
    {
        println!("the slice is being handed over and is still served by {claimant}");
    }
    Ok(())
}
