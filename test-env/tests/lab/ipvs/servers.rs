//! Tests what becomes of clients when real servers are drained, hang, fail and return.

use anyhow::{Result, ensure};
use onemac_test_env::Placement::{BehindDirectors, Lan};
use onemac_test_env::{Lab, PATIENCE, RealServer, addr, client_v4};

use super::clients::{self, wait_served_by};
use super::site::{self, CHECK, DIRECT, GATEWAY, SYNC, onemac, server_list, vip};
use super::table;
use crate::director::deploys::site::connect;

/// Starts two directors, and the real servers with these numbers. The last is the sorry server.
fn start(top_keys: &str, backend_keys: &str, numbers: &[u8]) -> Result<(Lab, Vec<RealServer>)> {
    let sorry = numbers.len();
    let servers = server_list(Lan, &numbers[..sorry - 1]);
    let config = format!(
        "{top_keys}
services:
  - name: web
    ports: [80]
    backends: {{ {DIRECT}, {backend_keys}, {CHECK}, {servers}, sorry: {{ address: 192.0.2.15{sorry} }} }}"
    );

    let lab = site::build(&site::plan(2, &config))?;
    let servers = site::start_prepared_servers(&lab, "web", numbers, &[])?;
    site::start_directors(&lab)?;
    Ok((lab, servers))
}

#[test]
#[ignore = "needs root and IPVS"]
fn connections_outlast_a_drain_and_a_failed_director() -> Result<()> {
    let (lab, _servers) = start(SYNC, "scheduler: wlc", &[1, 2, 3])?;
    let mut connections = connect(&lab, 20)?;
    lab.wait_until("the agents to count the connections", PATIENCE, || {
        let statuses = [lab.host(1).status()?, lab.host(2).status()?];
        let servers = statuses.iter().flat_map(site::backends);
        let count: u64 = servers.filter_map(|it| it["connections"].as_u64()).sum();
        Ok(count >= 20)
    })?;
    table::wait_until_synchronised(&lab, 20)?;

    onemac(&lab, 1, "backend drain 192.0.2.151 --service web")?;
    wait_served_by(&lab, vip(80), &["s2"])?;
    connections.request()?;
    onemac(&lab, 1, "backend weight 192.0.2.151 1 --service web")?;
    wait_served_by(&lab, vip(80), &["s1", "s2"])?;

    site::kill_first_director(&lab)?;
    connections.request()?;
    site::revive_first_director(&lab)
}

#[test]
#[ignore = "needs root and IPVS"]
fn hung_and_failed_servers_get_no_clients() -> Result<()> {
    let (lab, mut servers) = start(SYNC, "scheduler: wlc", &[1, 2, 3])?;

    servers[0].set_web_suspended(true)?;
    wait_served_by(&lab, vip(80), &["s2"])?;
    servers[0].set_web_suspended(false)?;
    wait_served_by(&lab, vip(80), &["s1", "s2"])?;

    servers[0].stop_web()?;
    wait_served_by(&lab, vip(80), &["s2"])?;
    servers[1].stop_web()?;
    wait_served_by(&lab, vip(80), &["s3"])?;

    servers[..2]
        .iter_mut()
        .try_for_each(RealServer::start_web)?;
    wait_served_by(&lab, vip(80), &["s1", "s2"])
}

#[test]
#[ignore = "needs root and IPVS"]
fn quorum_selects_the_sorry_server_or_the_other_director() -> Result<()> {
    let (lab, mut servers) = start("", "scheduler: rr, quorum: 2", &[1, 2, 3, 4])?;
    clients::ensure_served_by(&lab, vip(80), &["s1", "s2", "s3"])?;

    servers[0].stop_web()?;
    wait_served_by(&lab, vip(80), &["s2", "s3"])?;
    servers[1].stop_web()?;
    wait_served_by(&lab, vip(80), &["s4"])?;
    servers[..2]
        .iter_mut()
        .try_for_each(RealServer::start_web)?;
    wait_served_by(&lab, vip(80), &["s1", "s2", "s3"])?;
    wait_until_first_owns(&lab, lab.config().slices / 2)?;

    // Only h1 loses its quorum.
    let director = lab.host(1).netns();
    let cut = "table ip cut { chain out { type filter hook output priority 0; \
               ip daddr { 192.0.2.151, 192.0.2.152 } drop; }; }";
    director.run("nft", &[cut])?;
    wait_until_first_owns(&lab, 0)?;
    wait_served_by(&lab, vip(80), &["s1", "s2", "s3"])?;

    director.run("nft", &["delete table ip cut"])?;
    wait_until_first_owns(&lab, lab.config().slices / 2)
}

fn wait_until_first_owns(lab: &Lab, slices: u32) -> Result<()> {
    // Servers that have failed twice are held down for a while.
    lab.wait_until(&format!("h1 to own {slices} slices"), PATIENCE * 2, || {
        let status = lab.host(1).status()?;
        let mut services = status["services"].as_array().into_iter().flatten();
        Ok(services.any(|service| service["name"] == "web" && service["owned"] == slices))
    })
    .map(drop)
}

#[test]
#[ignore = "needs root and IPVS"]
fn nat_keeps_clients_on_one_server_and_moves_those_of_a_silent_one() -> Result<()> {
    let servers = server_list(BehindDirectors, &[1, 2]);
    let backends = format!("{GATEWAY}, scheduler: rr, {CHECK}, {servers}");
    let config = format!(
        "{SYNC}
services:
  - {{ name: web, ports: [80], backends: {{ {backends} }} }}
  - {{ name: pair, ports: [81, 82], backends: {{ {backends}, fwmark: 7, persistence: 300s }} }}"
    );
    let lab = site::build(&site::plan(2, &config))?;
    let servers = site::start_servers(&lab, BehindDirectors, &[1, 2], &[81, 82])?;
    site::start_directors(&lab)?;
    clients::ensure_one_server_each(&lab, &client_v4(12), addr::VIP4.into(), [81, 82])?;

    // These clients connect before the directors have noticed.
    let silence = "table ip dead { chain in { type filter hook input priority 0; drop; }; }";
    servers[0].netns().run("nft", &[silence])?;
    let answers = clients::served_by(&lab, &client_v4(12), vip(80))?;
    ensure!(answers.iter().all(|server| server == "s2"), "{answers:?}");
    Ok(())
}
