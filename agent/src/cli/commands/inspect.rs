//! Queries to the agent.

use std::net::IpAddr;
use std::path::Path;

use serde::de::DeserializeOwned;

use crate::control::client;
use crate::control::config_drift;
use crate::control::messages::{Owner, Status};
use crate::observe::traffic;
use crate::util::error::Result;
use crate::util::names::natural_sort_key;
use crate::util::runtime::runtime;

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

/// Looks up the host that serves a client, by default for the first service.
pub fn owner(
    run_dir: &Path,
    client: IpAddr,
    port: Option<u16>,
    service: Option<&str>,
) -> Result<Owner> {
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

    query(run_dir, &url_path)
}
