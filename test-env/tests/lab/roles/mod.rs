//! Tests active/standby services: roles and their hooks, switchovers, and tracked links.

mod active_checks;
mod added_services;
mod background;
mod blackouts;
mod database;
mod hook_failures;
mod hooks;
mod links;
mod planned_moves;
mod published_ports;
mod reloads;
mod slow_hooks;
mod stale_copies;
mod stops;
mod switchover;

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::{Host, Lab, PATIENCE, addr, client_v4, fetch_tcp};

const PORT: u16 = 9000;

/// Runs a command that must succeed, and returns its output.
fn run(host: &Host, arguments: &[&str]) -> Result<String> {
    let output = host.onemac(arguments)?;
    ensure!(output.code == 0, "{arguments:?}: {output:?}");
    Ok(output.stdout)
}

/// Returns the name of the host that replies to a client.
fn serving_host(lab: &Lab, timeout: Duration) -> Result<String> {
    fetch_tcp(
        lab.clients(),
        client_v4(1)[0],
        SocketAddr::new(addr::VIP4.into(), PORT),
        1,
        timeout,
    )
}

fn wait_for_clients(lab: &Lab, host: &str) -> Result<()> {
    let is_served = || Ok(serving_host(lab, Duration::from_secs(1))? == host);
    lab.wait_until(&format!("{host} to serve clients"), PATIENCE, is_served)
        .map(drop)
}

/// Adds an interface to a host, and connects it to the bridge `wan` on the switch.
fn add_uplink(lab: &Lab, host: &Host) -> Result<()> {
    let (switch, port) = (lab.switch().netns(), format!("wan-{}", host.name()));
    if switch.ip("link show wan").is_err() {
        switch.ip("link add wan up type bridge")?;
    }
    host.netns().ip(&format!(
        "link add uplink up type veth peer name {port} netns {}",
        switch.name()
    ))?;
    switch
        .ip(&format!("link set {port} master wan up"))
        .map(drop)
}

/// Plugs or unplugs the far end of a host's uplink.
fn set_uplink(lab: &Lab, host: &Host, state: &str) -> Result<()> {
    lab.switch()
        .netns()
        .ip(&format!("link set wan-{} {state}", host.name()))
        .map(drop)
}
