//! Tests `link: relay` on a switch that floods no unicast frames to the hosts and lets them use
//! only their own MAC address.
//!
//! In the labs with both VIPs, h1 receives the IPv4 traffic and h2 the IPv6 traffic. A fault on one
//! of them therefore tests the receiver and the other host at once.

mod bgp;
mod clients;
mod cloud;
mod directors;
mod doctor;
mod failures;
mod frames;
mod gateways;
mod hypervisors;
mod lost_router;
mod mail_pair;
pub mod misdirected;
mod networks;
mod operations;
mod refresh;
mod whole_vips;

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::clients::tcp::ConnectionPool;
use onemac_test_env::{Host, Lab, PATIENCE, Plan, addr};

const EVERY: Duration = Duration::from_millis(100);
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
    Ok(status["receivers"][vip.to_string()]
        .as_str()
        .context("no receiver")?
        .to_owned())
}

/// Returns whether the router sends a VIP's traffic to `host`.
fn router_uses(lab: &Lab, vip: IpAddr, host: &Host) -> Result<bool> {
    Ok(lab
        .router()
        .ip(&format!("neigh show {vip}"))?
        .contains(&host.mac()))
}

/// Waits until a host's status has a warning that contains all of `words`.
fn wait_warning(lab: &Lab, host: &Host, words: &[&str]) -> Result<()> {
    let found = || {
        let warnings = host.status()?["warnings"].take();
        let mut each = warnings
            .as_array()
            .into_iter()
            .flatten()
            .map(ToString::to_string);
        ensure!(
            each.any(|warning| words.iter().all(|word| warning.contains(word))),
            "{warnings:#}"
        );
        Ok(true)
    };
    lab.wait_until(
        &format!("{} warns of {words:?}", host.name()),
        PATIENCE,
        found,
    )
    .map(drop)
}

/// Waits until the relay test has this result between all hosts, and no host has a warning.
fn wait_clean(lab: &Lab, result: &str) -> Result<()> {
    let is_clean = || {
        for host in lab.hosts() {
            let status = host.status()?;
            let mut peers = status["hosts"]
                .as_array()
                .into_iter()
                .flatten()
                .filter(|it| it["name"] != host.name());
            ensure!(
                peers.all(|peer| peer["relay_test"] == result),
                "{:#}",
                status["hosts"]
            );
            ensure!(
                status["warnings"] == serde_json::json!([]),
                "{:#}",
                status["warnings"]
            );
        }
        Ok(true)
    };
    lab.wait_until(
        &format!("no warnings, and the result `{result}`"),
        PATIENCE,
        is_clean,
    )
    .map(drop)
}

/// Waits until the hosts have run for long enough to report missing layer 2 heartbeats, which takes
/// 100 of them.
fn wait_for_segment_check() {
    std::thread::sleep(Duration::from_secs(11));
}

/// Waits until every connection of the pool has been reset.
fn wait_reset(lab: &Lab, pool: &ConnectionPool) -> Result<()> {
    let is_reset = || {
        let report = pool.report();
        ensure!(report.reset == pool.connections().len(), "{report}");
        Ok(true)
    };
    lab.wait_until("all connections are reset", PATIENCE, is_reset)
        .map(drop)
}

/// Waits for another echo on every connection of the pool.
fn wait_for_echoes(lab: &Lab, pool: &ConnectionPool) -> Result<()> {
    let so_far = pool
        .connections()
        .iter()
        .map(|it| it.answered)
        .max()
        .unwrap_or(0);
    let have_echoes = || Ok(pool.connections().iter().all(|it| it.answered > so_far));
    lab.wait_until("echoes on all connections", PATIENCE, have_echoes)
        .map(drop)
}
