//! Tests which ways of ending an agent leave idle connections open.

use std::fs;
use std::os::unix::net::UnixDatagram;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::{AgentOptions, Lab, owned_slices};

use super::{PATIENCE, ensure_alive, ensure_closed, open_sessions, plan, start};

/// Restarts h1's agent with a handover and then stops it, with the signals that systemd uses.
fn only_a_stop_closes(hosts: u8, link: &str, timing: &str) -> Result<()> {
    let lab = Lab::build(&plan(hosts, link, timing, ""))?;
    let h1 = lab.host(1);
    let path = h1.dir().join("notify");
    let _systemd = UnixDatagram::bind(&path)?;
    let start_unit = || {
        h1.start_agent_with(AgentOptions {
            environment: vec![("NOTIFY_SOCKET".into(), path.clone().into())],
            ..AgentOptions::default()
        })?;
        lab.wait_settled()
    };

    lab.start_echo_servers()?;
    for peer in &lab.hosts()[1..] {
        peer.start_agent()?;
    }
    start_unit()?;
    let (mut on_h1, mut others) = open_sessions(&lab)?;

    // The agent hands over because its config file is invalid.
    fs::write(h1.config_path(), "")?;
    h1.signal_agent(Signal::SIGINT)?;
    ensure!(h1.wait_agent_exit(PATIENCE)?.success());
    h1.write_config(lab.config())?;
    start_unit()?;

    // The other half stays idle, and so may have no conntrack entries.
    let half = on_h1.len() / 2;
    ensure_alive(&mut on_h1[..half])?;

    ensure!(h1.stop_agent()?.success());
    ensure_closed(&lab, &mut on_h1)?;
    ensure_alive(&mut others)
}

#[test]
#[ignore = "needs root"]
fn restart_closes_nothing_at_stop_timeout() -> Result<()> {
    only_a_stop_closes(2, "relay", "stop_timeout: 2s")
}

#[test]
#[ignore = "needs root"]
fn restart_closes_nothing_at_drain_timeout() -> Result<()> {
    only_a_stop_closes(2, "unicast", "drain_timeout: 1s, stop_timeout: 30s")
}

#[test]
#[ignore = "needs root"]
fn last_host_closes_only_when_no_agent_resumes() -> Result<()> {
    only_a_stop_closes(1, "unicast", "stop_timeout: 0s")
}

#[test]
#[ignore = "needs root"]
fn pause_and_crash_close_nothing_even_without_a_drain_timeout() -> Result<()> {
    let lab = start(&plan(2, "unicast", "drain_timeout: 0s", ""))?;
    let h1 = lab.host(1);
    let (mut on_h1, _) = open_sessions(&lab)?;
    let all_slices = u64::from(lab.config().slices);
    let wait_for_failover = || {
        lab.wait_until("h2 to take over", PATIENCE, || {
            Ok(owned_slices(&lab.host(2).status()?)? == all_slices)
        })
    };

    h1.signal_agent(Signal::SIGSTOP)?;
    wait_for_failover()?;
    h1.signal_agent(Signal::SIGCONT)?;
    lab.wait_settled()?;
    ensure_alive(&mut on_h1)?;

    h1.kill_agent();
    wait_for_failover()?;
    h1.start_agent()?;
    lab.wait_settled()?;
    ensure_alive(&mut on_h1)
}
