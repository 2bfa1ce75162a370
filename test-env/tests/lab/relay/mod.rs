//! Tests `link: relay` on a switch that floods no unicast frames to the hosts and lets them use only their own MAC address.

mod bgp;
mod clients;
mod directors;
mod doctor;
mod failures;
mod gateways;
pub mod misdirected;
mod networks;
mod operations;

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use onemac_test_env::dns::Prober;
use onemac_test_env::{Host, Lab, Plan, addr};

const EVERY: Duration = Duration::from_millis(100);
const PATIENCE: Duration = Duration::from_secs(40);
const VIPS: [IpAddr; 2] = [IpAddr::V4(addr::VIP4), IpAddr::V6(addr::VIP6)];

fn plan(hosts: u8) -> Plan {
    Plan::hosts(hosts).lease("3s").link("relay")
}

fn prober(lab: &Lab) -> Prober {
    Prober::new(lab.clients(), 40, 40)
}

/// Returns the host that receives a VIP's traffic, according to `host`.
fn receiver(host: &Host, vip: IpAddr) -> Result<String> {
    let status = host.status()?;
    Ok(status["receivers"][vip.to_string()].as_str().context("no receiver")?.to_owned())
}

/// Returns whether the router sends a VIP's traffic to `host`.
fn router_uses(lab: &Lab, vip: IpAddr, host: &Host) -> Result<bool> {
    Ok(lab.router().ip(&format!("neigh show {vip}"))?.contains(&host.mac()))
}
