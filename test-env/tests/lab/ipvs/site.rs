//! Builds directors and real servers, and makes directors fail and return.

use std::fs;
use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Host, Lab, PATIENCE, Placement, Plan, RealServer, addr};
use serde_json::Value;

use super::{clients, table};
pub use crate::director::deploys::site::onemac;
use crate::director::deploys::site::wait_until_both_direct;

pub const DIRECT: &str = "method: direct, engine: ipvs";
pub const GATEWAY: &str =
    "method: nat, engine: ipvs, gateway: { address: 10.77.0.254, interface: eth1 }";
pub const CHECK: &str =
    "check: { type: http, port: 80, interval: 2s, timeout: 2s, fall: 2, rise: 1 }";
pub const SYNC: &str = "sync: { interface: eth1, id: 7 }";

pub fn vip(port: u16) -> SocketAddr {
    (addr::VIP4, port).into()
}

/// Returns the `servers` key for the real servers with these numbers.
pub fn server_list(placement: Placement, numbers: &[u8]) -> String {
    let network = match placement {
        Placement::Lan => "192.0.2",
        Placement::BehindDirectors => "10.77.0",
    };
    let servers: Vec<String> = numbers
        .iter()
        .map(|n| format!("{{ name: s{n}, address: {network}.15{n} }}"))
        .collect();
    format!("servers: [{}]", servers.join(", "))
}

/// Returns a plan with the IPv4 VIP and these further keys. The directors get a second interface.
pub fn plan(directors: u8, keys: &str) -> Plan {
    let mut plan = Plan::hosts(directors).lease("4s");
    plan.gossip_network = true;
    plan.config.vips = vec![addr::VIP4.into()];
    plan.config.more = format!("{keys}\n");
    plan
}

pub fn build(plan: &Plan) -> Result<Lab> {
    ensure!(
        fs::exists("/proc/net/ip_vs")?,
        "this kernel has no IPVS; run the lab with `test-env/test --uml`"
    );
    Lab::build(plan)
}

/// Starts real servers, whose nginx listens on `ports` as well as on 80 and 8080.
pub fn start_servers(
    lab: &Lab,
    placement: Placement,
    numbers: &[u8],
    ports: &[u16],
) -> Result<Vec<RealServer>> {
    // With this buffer, a large response fits into the socket, and so outlasts a client's FIN.
    let listen = |port| format!("listen {port} sndbuf=128k; listen [::]:{port};");
    let directives: String = ports.iter().map(listen).collect();

    numbers
        .iter()
        .map(|number| RealServer::start_with(lab, *number, placement, &directives))
        .collect()
}

/// Starts real servers on the LAN, and prepares them for `service` with `onemac realserver`.
pub fn start_prepared_servers(
    lab: &Lab,
    service: &str,
    numbers: &[u8],
    ports: &[u16],
) -> Result<Vec<RealServer>> {
    let servers = start_servers(lab, Placement::Lan, numbers, ports)?;
    for server in &servers {
        server.prepare(lab.host(1), service)?;
    }
    Ok(servers)
}

pub fn start_directors(lab: &Lab) -> Result<()> {
    lab.start_agents()?;
    wait_until_ready(lab)?;

    for host in 1..=lab.hosts().len() {
        lab.wait_until("`status --check` to succeed", PATIENCE, || {
            onemac(lab, host, "status --check").map(|_| true)
        })?;
    }
    Ok(())
}

/// Waits until every director has its share of the slices, and forwards to every real server.
pub fn wait_until_ready(lab: &Lab) -> Result<()> {
    lab.wait_settled()?;
    lab.wait_until("all real servers to be in use", PATIENCE, || {
        for host in lab.hosts() {
            let status = host.status()?;
            let unhealthy = backends(&status).find(|server| server["healthy"] != true);
            ensure!(unhealthy.is_none(), "{}: {unhealthy:?}", host.name());

            let table = table::read(host.netns())?;
            ensure!(
                !table.iter().any(|line| line.contains("-w 0")),
                "{table:#?}"
            );
        }
        Ok(true)
    })?;

    if lab.hosts().len() == 2 {
        wait_until_both_direct(lab)?;
    }
    Ok(())
}

/// Returns the real servers of all services in a status.
pub fn backends(status: &Value) -> impl Iterator<Item = &Value> {
    let services = status["services"].as_array().into_iter().flatten();
    services
        .filter_map(|service| service["backends"].as_array())
        .flatten()
}

pub fn running_directors(lab: &Lab) -> impl Iterator<Item = &Host> {
    lab.hosts().iter().filter(|host| host.agent_is_running())
}

/// Kills the agent of h1, and waits until h2 has all slices.
pub fn kill_first_director(lab: &Lab) -> Result<()> {
    lab.host(1).kill_agent();
    lab.wait_settled().map(drop)
}

/// Checks that `onemac clean` removes all that h1's killed agent had in IPVS, and starts another.
pub fn revive_first_director(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    onemac(lab, 1, "clean")?;
    table::ensure_empty(host.netns())?;

    host.start_agent()?;
    wait_until_ready(lab)
}

/// Checks that these servers answer every client while h1 has failed, and when it is back.
pub fn fail_over_and_back(lab: &Lab, service: SocketAddr, servers: &[&str]) -> Result<()> {
    kill_first_director(lab)?;
    clients::wait_served_by(lab, service, servers)?;

    revive_first_director(lab)?;
    clients::served_by(lab, &clients::usual(), service)?;
    clients::wait_served_by(lab, service, servers)
}

/// Replaces a part of the config on every director, and reloads it.
pub fn reload_with(lab: &Lab, old: &str, new: &str) -> Result<()> {
    for host in lab.hosts() {
        let config = fs::read_to_string(host.config_path())?;
        let (before, after) = config.split_once(old).context("nothing to replace")?;
        fs::write(host.config_path(), [before, new, after].concat())?;
    }
    (1..=lab.hosts().len()).try_for_each(|host| onemac(lab, host, "reload").map(drop))
}

/// Waits until a line of h1's `onemac backend list` has all of these words.
pub fn wait_until_listed(lab: &Lab, words: &[&str]) -> Result<()> {
    lab.wait_until(&format!("a server with {words:?}"), PATIENCE, || {
        ensure_listed(lab, words).map(|()| true)
    })
    .map(drop)
}

pub fn ensure_listed(lab: &Lab, words: &[&str]) -> Result<()> {
    let list = onemac(lab, 1, "backend list")?;
    let has_all = |line: &str| words.iter().all(|word| line.contains(word));
    ensure!(list.lines().any(has_all), "no line has {words:?}:\n{list}");
    Ok(())
}
