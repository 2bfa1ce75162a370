//! Runs Debian's server packages on three hosts against their usual clients.

use std::ops::Range;

use anyhow::{Context, Result, ensure};
use onemac_test_env::known_phrase;
use onemac_test_env::servers::applications::{CLIENTS, Deployment};

/// Deploys an application and checks that it serves all clients.
fn working(name: &str) -> Result<Deployment> {
    let deployment = Deployment::start(name, Some("3s".into()))?;
    let served = deployment.served_clients()?;
    ensure!(
        served == CLIENTS,
        "{name} served {served} clients:\n{}",
        deployment.status()?
    );
    Ok(deployment)
}

/// Checks how many clients a misconfigured application serves, and that the status gives `advice`.
fn ensure_diagnosed(name: &str, expected: Range<usize>, advice: &str) -> Result<()> {
    let deployment = Deployment::start(name, Some("3s".into()))?;
    let (served, status) = (deployment.served_clients()?, deployment.status()?);
    ensure!(
        expected.contains(&served) && status.contains(advice),
        "{name} served {served} clients:\n{status}"
    );
    Ok(())
}

fn ensure_sessions_survive_a_drain(name: &str) -> Result<()> {
    let (survivors, output) = working(name)?.drain()?.context("no sessions")?;
    ensure!(
        survivors == CLIENTS,
        "{survivors} sessions survived:\n{output}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn active_ftp_works_and_its_transfers_survive_a_drain() -> Result<()> {
    ensure_sessions_survive_a_drain("ftp-active")
}

#[test]
#[ignore = "needs root"]
fn passive_ftp_works_and_drain_warns_about_its_data_connections() -> Result<()> {
    let (_, output) = working("ftp-passive")?.drain()?.context("no sessions")?;
    ensure!(
        output.contains("related connections of open sessions (ftp"),
        "{output}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn tftp_works_and_fails_over_when_following_default_service() -> Result<()> {
    working("tftp")?.fail_over().map(drop)
}

#[test]
#[ignore = "needs root"]
fn suggested_setting_delivers_fragments_to_single_mode_vpn() -> Result<()> {
    ensure_diagnosed(
        "openvpn-single-apart",
        0..CLIENTS,
        "add `- { name: default, follows: vpn }`",
    )?;
    working("openvpn-single").map(drop)
}

#[test]
#[ignore = "needs root"]
fn connections_to_unlisted_port_survive_a_drain() -> Result<()> {
    ensure_sessions_survive_a_drain("nginx-unnamed")
}

#[test]
#[ignore = "needs root"]
fn warns_when_related_ports_are_in_separate_services() -> Result<()> {
    ensure_diagnosed("ftp-apart", 1..CLIENTS, "set `mode: single` for ftp")
}

#[test]
#[ignore = "needs root"]
fn suggests_fix_for_replies_from_wrong_address() -> Result<()> {
    ensure_diagnosed("memcached-wildcard", 0..1, "start it with `-l 192.0.2.53`")?;
    let status = working("memcached")?.status()?;
    let wrong_source = known_phrase(" listens on the wildcard address");
    ensure!(
        !status.contains(&format!("memcached{wrong_source}")),
        "{status}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn udp_sessions_survive_a_drain() -> Result<()> {
    ensure_sessions_survive_a_drain("openvpn")
}

#[test]
#[ignore = "needs root"]
fn warns_when_server_binds_only_boot_time_addresses() -> Result<()> {
    ensure_diagnosed("coturn-wildcard", 0..1, "not on VIP")?;
    working("coturn").map(drop)
}
