//! Tests how long a stopping agent waits, and which drains outlast a reboot.

use std::fs;
use std::io::{ErrorKind, Read};
use std::net::{Ipv4Addr, TcpStream};

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::{Host, Lab, Plan, owned_slices};

use super::{PATIENCE, connect, echo, ensure_output, owner, row, wait_for};

const CLIENT: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 77);

fn start(timing: &str) -> Result<Lab> {
    let mut plan = Plan::hosts(2);
    plan.config.more +=
        &format!("timing: {{ lease: 3s, {timing} }}\nmetrics: {{ listen: '127.0.0.1:9946' }}\n");
    let lab = Lab::start(&plan)?;
    lab.start_echo_servers()?;
    Ok(lab)
}

/// Opens an idle connection and sends SIGTERM to its host. Returns that host, the other one and the
/// connection.
fn stop_with_idle_connection(lab: &Lab) -> Result<(&Host, &Host, TcpStream)> {
    let name = owner(lab, CLIENT.into())?;
    let (host, other) = (
        lab.host_named(&name)?,
        lab.host(if name == "h1" { 2 } else { 1 }),
    );
    let mut stream = connect(lab, CLIENT)?;
    echo(&mut stream)?;
    let expected = format!(
        "for 1 open connection (from {}) to close; to stop now, run `kill ",
        stream.local_addr()?
    );
    host.signal_agent(Signal::SIGTERM)?;
    wait_for(lab, "the wait to be logged", || {
        Ok(host.agent_log(20).contains(&expected))
    })?;
    Ok((host, other, stream))
}

fn ensure_left_in_order(lab: &Lab, host: &Host, other: &Host) -> Result<()> {
    ensure!(
        host.wait_agent_exit(PATIENCE)?.success(),
        "{}",
        host.agent_log(20)
    );
    wait_for(lab, "an orderly departure", || {
        Ok(row(&other.status()?, &host.name())?["state"] == "left")
    })?;
    Prober::new(lab.clients(), 20, 20)
        .udp()?
        .ensure_answered_once("after the stop")
}

/// Starts the agent again, and checks that the connection that was given up does not hold up a
/// drain.
fn ensure_next_drain_finishes(lab: &Lab, host: &Host) -> Result<()> {
    host.start_agent()?;
    lab.wait_settled()?;
    ensure_output(
        host,
        0,
        &["drain"],
        &["ends when the host reboots", "--persist"],
    )?;
    wait_for(lab, "the drain to finish", || {
        let status = host.status()?;
        Ok(owned_slices(&status)? == 0 && row(&status, &host.name())?["moving"] == 0)
    })
}

#[test]
#[ignore = "needs root"]
fn stop_without_a_wait_forgets_its_connections() -> Result<()> {
    let lab = start("stop_timeout: 0s")?;
    let host = lab.host_named(&owner(&lab, CLIENT.into())?)?;
    let mut stream = connect(&lab, CLIENT)?;
    echo(&mut stream)?;
    ensure!(host.stop_agent()?.success(), "{}", host.agent_log(20));
    ensure_next_drain_finishes(&lab, host)
}

#[test]
#[ignore = "needs root"]
fn stop_timeout_ends_the_wait_for_an_idle_connection() -> Result<()> {
    let lab = start("stop_timeout: 8s")?;
    let (host, other, mut stream) = stop_with_idle_connection(&lab)?;
    echo(&mut stream)?;
    ensure_left_in_order(&lab, host, other)?;
    ensure!(
        host.agent_log(20).contains("gave up 1 open connection"),
        "{}",
        host.agent_log(20)
    );

    // Both ends learn of it, although the client sends nothing.
    let outcome = stream
        .read_to_end(&mut Vec::new())
        .map_err(|error| error.kind());
    ensure!(outcome == Err(ErrorKind::ConnectionReset), "{outcome:?}");
    wait_for(&lab, "the server", || Ok(host.echo_connections() == 0))?;
    ensure_next_drain_finishes(&lab, host)
}

#[test]
#[ignore = "needs root"]
fn second_signal_ends_the_wait() -> Result<()> {
    let lab = start("stop_timeout: 1h")?;
    let (host, other, _stream) = stop_with_idle_connection(&lab)?;
    let public = host.netns().run(
        "curl",
        &["--silent", "--fail", "http://127.0.0.1:9946/status.json"],
    )?;
    ensure!(
        !public.contains(&CLIENT.to_string()),
        "the client's address is served over HTTP: {public}"
    );
    // Two signals in quick succession count as one.
    std::thread::sleep(std::time::Duration::from_secs(1));
    host.signal_agent(Signal::SIGTERM)?;
    ensure_left_in_order(&lab, host, other)
}

#[test]
#[ignore = "needs root"]
fn only_a_persistent_drain_outlasts_a_reboot() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2).lease("3s"))?;
    let (here, there) = (lab.host(1), lab.host(2));
    let reboot_into = |state: &str, slices: u64| {
        ensure!(there.stop_agent()?.success());
        fs::remove_dir_all(there.run_dir())?;
        there.start_agent()?;
        wait_for(&lab, state, || {
            let status = there.status()?;
            Ok(status["state"] == state
                && status["view"]["agreed"] == true
                && owned_slices(&status)? == slices)
        })
    };
    let file = there.config_path().with_extension("yaml.drain.json");
    fs::create_dir(&file)?;
    ensure_output(
        here,
        1,
        &["drain", "--host", "h2", "--persist"],
        &["a reboot will undo this", "drain.json"],
    )?;
    fs::remove_dir(&file)?;
    reboot_into("serving", 512)?;

    ensure_output(
        here,
        0,
        &["drain", "--host", "h2", "--persist"],
        &["across a reboot"],
    )?;
    ensure!(file.exists(), "the reply came before the file was written");
    reboot_into("draining", 0)?;
    ensure_output(
        there,
        0,
        &["status"],
        &["h2 is drained, even after a reboot"],
    )?;
    ensure_output(here, 0, &["resume", "--host", "h2"], &[])?;
    ensure!(!file.exists());
    ensure_output(here, 0, &["drain", "--host", "h2"], &[])?;
    reboot_into("serving", 512)
}
