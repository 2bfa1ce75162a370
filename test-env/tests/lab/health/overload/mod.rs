//! Tests that a busy server keeps its clients and is reported, whereas a broken one loses them.

mod models;

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::{Host, Lab};

use self::models::{Model, PORT, Workers};
use super::cluster::{
    DNS, PATIENCE, build, owned_per_host, start, wait_owned, wait_service_moved_off,
};

#[test]
#[ignore = "needs root"]
fn full_socket_is_excused_until_the_server_hangs() -> Result<()> {
    keeps_clients_until_hung(Model::FullSocket)
}

#[test]
#[ignore = "needs root"]
fn rate_cap_is_excused_until_the_server_hangs() -> Result<()> {
    keeps_clients_until_hung(Model::RateCap)
}

#[test]
#[ignore = "needs root"]
fn accept_queue_is_excused_until_the_server_hangs() -> Result<()> {
    keeps_clients_until_hung(Model::AcceptQueue)
}

#[test]
#[ignore = "needs root"]
fn internal_queue_is_excused_until_the_server_hangs() -> Result<()> {
    keeps_clients_until_hung(Model::InternalQueue)
}

#[test]
#[ignore = "needs root"]
fn replies_alone_excuse_no_timeout() -> Result<()> {
    let (lab, _servers) = start_model(Model::NoUpstream)?;
    let _clients = Model::NoUpstream.start_clients(lab.clients())?;

    wait_for_status(&lab, lab.host(1), "[service-unhealthy]").map(drop)
}

#[test]
#[ignore = "needs root"]
fn closed_port_comes_last_when_every_check_fails() -> Result<()> {
    let lab = start(2, DNS)?;
    wait_owned(&lab, "dns", &[512; 2])?;
    lab.host(2).kill_nameserver();
    wait_service_moved_off(&lab, lab.host(2), "dns", "refused")?;

    super::cluster::block_health_checks(lab.host(1))?;
    wait_for_status(&lab, lab.host(2), "no response")?;

    wait_owned(&lab, "dns", &[1024, 0])?;
    Prober::new(lab.clients(), 30, 30)
        .udp()?
        .ensure_answered_once("with no healthy host")?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn command_supplies_the_signal() -> Result<()> {
    let services = "  - { name: busy, ports: [7000], load_signal: { command: [/bin/echo, 30%] } }
  - { name: broken, ports: [7001], load_signal: { command: [/bin/echo, high] } }\n";
    let lab = start(2, services)?;

    let status = wait_for_status(&lab, lab.host(1), "busy is overloaded on h1, h2")?;
    ensure!(
        status.contains("no other serving host reports room"),
        "{status}"
    );
    wait_for_status(&lab, lab.host(1), "broken has no load signal")?;

    lab.wait_until("both warnings are logged", PATIENCE, || {
        let log = lab.host(1).agent_log(100);
        Ok(log.contains("[service-overloaded]") && log.contains("[load-signal-missing]"))
    })?;
    Ok(())
}

fn keeps_clients_until_hung(model: Model) -> Result<()> {
    let (lab, servers) = start_model(model)?;
    let status = lab.host(1).onemac(&["status"])?.stdout;
    ensure!(!status.contains("overloaded"), "{status}");

    let clients = model.start_clients(lab.clients())?;
    let status = wait_for_status(&lab, lab.host(1), "while there is room on")?;
    let busy = if status.contains("overloaded on h1") {
        1
    } else {
        2
    };

    // This lasts three times as long as a check needs to fail.
    for _ in 0..9 {
        sleep(Duration::from_secs(1));
        ensure!(
            owned_per_host(&lab, "app")? == [512; 2],
            "{}",
            lab.host(busy).agent_log(20)
        );
    }

    servers[busy - 1].hang();
    wait_service_moved_off(&lab, lab.host(busy), "app", "within")?;
    drop(clients);
    Ok(())
}

fn start_model(model: Model) -> Result<(Lab, Vec<Workers>)> {
    let keys = model.service_keys();
    let lab = build(
        2,
        &format!("  - {{ name: app, ports: [{PORT}], {keys} }}\n"),
    )?;
    let servers = lab
        .hosts()
        .iter()
        .map(|host| model.start_server(host.netns()))
        .collect::<Result<_>>()?;

    lab.start_agents()?;
    wait_owned(&lab, "app", &[512; 2])?;
    Ok((lab, servers))
}

/// Waits until a host's status contains a text, and returns the status as one line.
fn wait_for_status(lab: &Lab, host: &Host, wanted: &str) -> Result<String> {
    let mut status = String::new();
    lab.wait_until(wanted, PATIENCE, || {
        let output = host.onemac(&["status"])?.stdout;
        status = Vec::from_iter(output.split_whitespace()).join(" ");
        ensure!(status.contains(wanted), "{output}");
        Ok(true)
    })?;
    Ok(status)
}
