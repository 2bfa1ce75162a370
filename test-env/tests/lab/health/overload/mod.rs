//! Tests that a busy server is reported, and keeps its clients only if the other hosts need it.

mod all_slow;
mod models;

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::{Host, Lab, PATIENCE, known_code, known_phrase};
use serde_json::Value;

use self::models::{Model, PORT, SERVICE_TIME, Workers};
use super::cluster::{
    DNS, build, owned_per_host, service_status, start, wait_owned, wait_service_moved_off,
};

/// Starts the reason of a host that leaves although its timeouts could be excused.
const ON_TRIAL: &str = "overloaded: ";

#[test]
#[ignore = "needs root"]
fn full_socket_is_excused_until_the_server_hangs() -> Result<()> {
    keeps_clients_until_hung(Model::FullSocket, "unicast")
}

#[test]
#[ignore = "needs root"]
fn relay_full_socket_is_excused_until_the_server_hangs() -> Result<()> {
    keeps_clients_until_hung(Model::FullSocket, "relay")
}

#[test]
#[ignore = "needs root"]
fn rate_cap_is_excused_until_the_server_hangs() -> Result<()> {
    keeps_clients_until_hung(Model::RateCap, "unicast")
}

#[test]
#[ignore = "needs root"]
fn accept_queue_is_excused_until_the_server_hangs() -> Result<()> {
    keeps_clients_until_hung(Model::AcceptQueue, "unicast")
}

#[test]
#[ignore = "needs root"]
fn internal_queue_is_excused_until_the_server_hangs() -> Result<()> {
    keeps_clients_until_hung(Model::InternalQueue, "unicast")
}

#[test]
#[ignore = "needs root"]
fn replies_alone_excuse_no_timeout() -> Result<()> {
    let (lab, _servers) = start_model(Model::NoUpstream, "unicast", &[SERVICE_TIME; 2])?;
    let _clients = start_clients_of(&lab, lab.host(1), Model::NoUpstream)?;

    wait_for_status(&lab, lab.host(1), "[service-unhealthy]")?;
    let log = lab.host(1).agent_log(100);
    ensure!(!log.contains(known_phrase(ON_TRIAL)), "{log}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn host_with_a_full_socket_leaves_if_its_peers_have_room() -> Result<()> {
    slow_host_leaves(Model::FullSocket, 4)
}

#[test]
#[ignore = "needs root"]
fn host_with_an_accept_queue_leaves_if_its_peer_has_room() -> Result<()> {
    slow_host_leaves(Model::AcceptQueue, 2)
}

#[test]
#[ignore = "needs root"]
fn runaway_client_is_suspected_and_becomes_critical() -> Result<()> {
    let (lab, _servers) = start_model(Model::FullSocket, "unicast", &[SERVICE_TIME; 2])?;
    let _client = start_clients_of(&lab, lab.host(1), Model::FullSocket)?;
    let observer = lab.host(2);
    let exit_code = |args: &[&str]| observer.onemac(args).map(|output| output.code);

    let status = wait_for_status(&lab, observer, "h1 gets far more than its share")?;
    ensure!(!status.contains(known_phrase("balance: load")), "{status}");

    lab.wait_until("the overload is critical", PATIENCE * 2, || {
        Ok(exit_code(&["status", "--nagios"])? == 2)
    })?;
    ensure!(exit_code(&["status", "--check"])? == 0);
    ensure!(exit_code(&["status", "--nagios", "--service", "default"])? != 2);
    wait_owned(&lab, "app", &[512; 2])?;

    let status = observer.status()?;
    let overload = |host: usize| &status["hosts"][host]["services"]["app"]["overload"];
    ensure!(overload(0)["loss_percent"].as_u64() > Some(10), "{status}");
    ensure!(overload(1).is_null(), "{status}");

    let metrics = observer.onemac(&["metrics"])?.stdout;
    ensure!(
        metrics.matches("onemac_host_loss_ratio{").count() == 1,
        "{metrics}"
    );
    ensure!(
        metrics.contains(r#"code="service-overloaded",urgent="true""#),
        "{metrics}"
    );
    Ok(())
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

fn slow_host_leaves(model: Model, hosts: usize) -> Result<()> {
    let mut service_times = vec![Duration::ZERO; hosts];
    service_times[0] = SERVICE_TIME;
    let (lab, _servers) = start_model(model, "unicast", &service_times)?;
    let _clients = start_clients_of(&lab, lab.host(1), model)?;

    // Without clients its check passes, so it leaves again and again.
    lab.wait_until("h1 is held down for longer than at first", PATIENCE, || {
        Ok(service_status(lab.host(1), "app")?["held_out_s"].as_u64() > Some(5))
    })?;
    wait_service_moved_off(&lab, lab.host(1), "app", "")?;

    let log = lab.host(1).agent_log(100);
    ensure!(log.contains(ON_TRIAL), "{log}");
    Ok(())
}

fn keeps_clients_until_hung(model: Model, link: &str) -> Result<()> {
    let (lab, servers) = start_model(model, link, &[SERVICE_TIME; 2])?;
    let status = lab.host(1).onemac(&["status"])?.stdout;
    ensure!(
        !status.contains(known_code("service-overloaded")),
        "{status}"
    );
    ensure!(!status.contains(known_phrase("overloaded")), "{status}");

    let clients = [
        start_clients_of(&lab, lab.host(1), model)?,
        start_clients_of(&lab, lab.host(2), model)?,
    ];
    wait_for_status(&lab, lab.host(1), "overloaded on h1, h2")?;

    // This lasts three times as long as a check needs to fail.
    for _ in 0..9 {
        sleep(Duration::from_secs(1));
        ensure!(
            owned_per_host(&lab, "app")? == [512; 2],
            "{}",
            lab.host(1).agent_log(20)
        );
    }

    servers[0].hang();
    wait_service_moved_off(&lab, lab.host(1), "app", "within")?;
    drop(clients);
    Ok(())
}

/// Starts clients that all reach this host.
fn start_clients_of(lab: &Lab, host: &Host, model: Model) -> Result<Workers> {
    for address in model.client_addresses() {
        let output = host.onemac(&["owner", &address.to_string(), "--service", "app", "--json"])?;
        if serde_json::from_str::<Value>(&output.stdout)?["owner"] == host.name() {
            return model.start_clients(lab.clients(), address);
        }
    }
    bail!("{} has no client", host.name())
}

/// Starts one host for each of the service times.
fn start_model(
    model: Model,
    link: &str,
    service_times: &[Duration],
) -> Result<(Lab, Vec<Workers>)> {
    let keys = model.service_keys();
    let lab = build(
        service_times.len() as u8,
        &format!("  - {{ name: app, ports: [{PORT}], {keys} }}\nlink: {link}\n"),
    )?;
    let servers = lab
        .hosts()
        .iter()
        .zip(service_times)
        .map(|(host, time)| model.start_server(host.netns(), *time))
        .collect::<Result<_>>()?;

    lab.start_agents()?;
    let hosts = service_times.len();
    wait_owned(&lab, "app", &vec![1024 / hosts as u64; hosts])?;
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
