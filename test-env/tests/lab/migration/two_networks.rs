//! Compares keepalived pairs that have VIPs on two networks with their imported configs.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::{Host, PATIENCE, binary};

use super::{config_path, read_template, start_keepalived, write_config};
use crate::addresses::TwoNetworks;

#[test]
#[ignore = "needs root"]
fn nat_router_with_a_sync_group() -> Result<()> {
    compare("nat-router", true)
}

#[test]
#[ignore = "needs root"]
fn proxy_with_addresses_on_another_device() -> Result<()> {
    compare("two-networks", false)
}

fn compare(template: &str, is_router: bool) -> Result<()> {
    let pair = TwoNetworks::build(is_router)?;
    let (lab, h1) = (&pair.lab, pair.lab.host(1));
    for (index, host) in lab.hosts().iter().enumerate() {
        write_config(host, index, &read_template(template)?)?;
    }
    import(lab.hosts(), is_router)?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let served_when_hung = run_faults(&pair, &format!("{template}, onemac"), |signal| {
        h1.signal_agent(signal)
    })?;
    ensure!(
        served_when_hung == 0,
        "the hung host serves {served_when_hung} addresses"
    );

    // The rollback, in the order of the guide. h1 first has to recover, with the addresses of its
    // killed agent.
    h1.set_cable(true)?;
    h1.set_gossip_cable(true)?;
    h1.start_agent()?;
    lab.wait_settled()?;
    pair.wait_for("h1")?;
    ensure!(lab.host(2).stop_agent()?.success() && h1.stop_agent()?.success());
    let master = start_keepalived(h1)?;
    pair.wait_for("h1")?;
    let backup = start_keepalived(lab.host(2))?;
    lab.wait_until("the backup to start", PATIENCE, || {
        Ok(backup.log_tail(50).contains("BACKUP STATE"))
    })?;

    let served_when_hung = run_faults(&pair, &format!("{template}, keepalived"), |signal| {
        master.signal_all(signal)
    })?;
    ensure!(
        served_when_hung == 2,
        "keepalived has no fence, so its hung master should serve"
    );
    Ok(())
}

/// Checks that all addresses move together after each fault of h1, and leaves that host switched
/// off. Returns how many addresses on the second network it still served while its daemon hung.
fn run_faults(
    pair: &TwoNetworks,
    name: &str,
    signal: impl Fn(Signal) -> Result<()>,
) -> Result<usize> {
    let h1 = pair.lab.host(1);
    let fails_over = |fault: &str| {
        pair.wait_for("h2")
            .map(|time| eprintln!("{name}, {fault}: {} ms", time.as_millis()))
    };
    pair.wait_for("h1")?;
    h1.set_gossip_cable(false)?;
    fails_over("second link lost")?;
    h1.set_gossip_cable(true)?;
    pair.wait_for("h1")?;

    h1.set_cable(false)?;
    fails_over("first link lost")?;
    h1.set_cable(true)?;
    pair.wait_for("h1")?;

    signal(Signal::SIGSTOP)?;
    fails_over("hung daemon")?;
    let served = pair.served_directly_by(h1)?;
    signal(Signal::SIGCONT)?;
    pair.wait_for("h1")?;

    signal(Signal::SIGKILL)?;
    h1.power_off()?;
    fails_over("power cut")?;
    Ok(served)
}

/// Imports the hosts' files, and removes the `timing` that imitates keepalived.
fn import(hosts: &[Host], is_router: bool) -> Result<()> {
    let router = if is_router { "--router" } else { "--no-router" };
    let output = Command::new(binary()?)
        .args(["import", "keepalived", router])
        .args(hosts.iter().map(config_path))
        .output()?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let (mut yaml, mut is_timing) = (String::new(), false);
    for line in String::from_utf8(output.stdout)?.split_inclusive('\n') {
        is_timing = line.starts_with("timing:") || is_timing && line.starts_with(' ');
        yaml.extend((!is_timing).then_some(line));
    }
    hosts
        .iter()
        .try_for_each(|host| Ok(fs::write(host.config_path(), &yaml)?))
}
