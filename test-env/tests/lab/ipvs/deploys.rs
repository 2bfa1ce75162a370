//! Tests drains, slow start, and what becomes of UDP and persistent clients.

use anyhow::{Result, ensure};
use onemac_test_env::Placement::Lan;
use onemac_test_env::{Lab, RealServer, client_v4};

use super::clients::{ensure_exactly, served_by};
use super::site::{self, CHECK, DIRECT, onemac, server_list, vip};
use super::table;
use super::udp::{UdpClients, start_responders};
use crate::director::deploys::site::connect;

const UDP_PORT: u16 = 5300;

#[test]
#[ignore = "needs root and IPVS"]
fn drain_moves_udp_and_persistent_clients_only_on_request() -> Result<()> {
    let backends = format!("{DIRECT}, {CHECK}, {}", server_list(Lan, &[1, 2]));
    let config = format!(
        "services:
  - name: web
    ports: [80]
    backends: {{ {backends}, scheduler: rr, fwmark: 7, persistence: 300s, slow_start: 1h }}
  - name: echo
    ports: [{UDP_PORT}]
    protocols: [udp]
    backends: {{ {backends}, sorry: {{ address: 192.0.2.153 }} }}"
    );
    let lab = site::build(&site::plan(1, &config))?;
    let mut servers = site::start_prepared_servers(&lab, "echo", &[1, 2, 3], &[])?;
    let _responders = start_responders(&servers, UDP_PORT)?;
    site::start_directors(&lab)?;
    wait_for_table(&lab, "rr", [1, 1])?;

    let udp = UdpClients::open(&lab, 20, UDP_PORT)?;
    drain_first_server(&lab, &udp)?;
    resume_with_slow_start(&lab)?;
    ensure_drain_names_idle_connection(&lab)?;

    servers[..2].iter_mut().try_for_each(RealServer::stop_web)?;
    udp.wait_served_by(&lab, &["s3"])?;
    servers[0].start_web()?;
    udp.wait_served_by(&lab, &["s1"])
}

fn drain_first_server(lab: &Lab, udp: &UdpClients) -> Result<()> {
    let persistent = || served_by(lab, &client_v4(8), vip(80));
    let udp_before = udp.query()?;
    let persistent_before = persistent()?;
    ensure_exactly(&udp_before, &["s1", "s2"])?;
    ensure_exactly(&persistent_before, &["s1", "s2"])?;

    let output = onemac(lab, 1, "backend drain s1 --wait --timeout 2m")?;
    ensure!(
        output.contains("UDP clients ") && output.contains(" 4 persistent clients"),
        "{output}"
    );
    ensure!(udp.query()? == udp_before, "UDP clients have moved");
    ensure!(
        persistent()? == persistent_before,
        "persistent clients have moved"
    );

    onemac(
        lab,
        1,
        "backend drain s1 --move-clients --wait --timeout 2m",
    )?;
    ensure_exactly(&udp.query()?, &["s2"])?;
    ensure_exactly(&persistent()?, &["s2"])
}

fn resume_with_slow_start(lab: &Lab) -> Result<()> {
    onemac(lab, 1, "backend resume s1 --wait --timeout 2m")?;
    wait_for_table(lab, "wrr", [1, 10])?;

    site::reload_with(lab, "slow_start: 1h", "slow_start: 1s")?;
    wait_for_table(lab, "rr", [1, 1])
}

fn ensure_drain_names_idle_connection(lab: &Lab) -> Result<()> {
    let idle = connect(lab, 1)?;
    ensure!(
        idle.connections_to("s2") == 1,
        "a persistent client has left s2"
    );

    let drain = lab
        .host(1)
        .onemac(&["backend", "drain", "s2", "--wait", "--timeout", "12s"])?;
    let output = [drain.stdout, drain.stderr].concat();
    ensure!(
        drain.code == 1 && output.contains(", idle for "),
        "{output}"
    );
    onemac(lab, 1, "backend resume s2").map(drop)
}

/// Waits for the table with this scheduler and these weights in the web service.
fn wait_for_table(lab: &Lab, scheduler: &str, [first, second]: [u8; 2]) -> Result<()> {
    let commands = format!(
        "-A -f 7 -s {scheduler} -p 300
         -a -f 7 -r 192.0.2.151 -g -w {first}
         -a -f 7 -r 192.0.2.152 -g -w {second}
         -A -u 192.0.2.53:{UDP_PORT} -s mh
         -a -u 192.0.2.53:{UDP_PORT} -r 192.0.2.151 -g -w 1
         -a -u 192.0.2.53:{UDP_PORT} -r 192.0.2.152 -g -w 1"
    );
    table::wait_for(lab, &commands)
}
