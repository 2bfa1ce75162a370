//! Kills an agent while it changes a large IPVS table.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::ops::Range;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::Placement::Lan;
use onemac_test_env::{Host, Lab, PATIENCE, Plan, RealServer};

use super::site::{self, DIRECT, SYNC, onemac, server_list};
use super::table;
use crate::director::deploys::site::connect;

const ROUNDS: u64 = 20;
const PORTS: Range<u16> = 20000..20080;
const SHIFTED_PORTS: Range<u16> = 20040..20120;

/// Lists what an agent may change on a director.
const KERNEL_STATE: &str = "set -e
ipvsadm -Sn
ipvsadm -L --daemon
nft list ruleset
ip -o -4 address
ip -br link | cut -d ' ' -f 1
grep -r '' /proc/sys/net/ipv4/vs /proc/sys/net/ipv4/conf /proc/sys/net/ipv4/ip_forward";

/// Returns a plan with one virtual service for each port, and one that never changes.
fn plan(scheduler: &str, weight: u8, ports: Range<u16>) -> Plan {
    let servers = server_list(Lan, &[1, 2, 3]);
    let config = format!(
        "{SYNC}
services:
  - {{ name: web, ports: [80], backends: {{ {DIRECT}, scheduler: wlc, {servers} }} }}
  - name: many
    ports: [{}-{}]
    backends: {{ {DIRECT}, scheduler: {scheduler}, servers: [
      {{ address: 192.0.2.151, weight: {weight} }},
      {{ address: 192.0.2.152 }},
      {{ address: 192.0.2.153, weight: {weight} }}] }}",
        ports.start,
        ports.end - 1
    );
    site::plan(1, &config)
}

fn build() -> Result<(Lab, Vec<RealServer>)> {
    let lab = site::build(&plan("rr", 1, PORTS))?;
    // The directors check a service's first port.
    let checked_ports = [PORTS.start, SHIFTED_PORTS.start];
    let servers = site::start_prepared_servers(&lab, "web", &[1, 2, 3], &checked_ports)?;
    Ok((lab, servers))
}

/// Returns delays of up to 400 ms. Most are short, because a fast machine needs little time.
fn delay(round: u64) -> Duration {
    Duration::from_millis(round * round)
}

/// Starts an agent, and returns as soon as it has changed the table.
fn start_until_table_changes(host: &Host) -> Result<()> {
    let read = || table::proc_file(host.netns(), "ip_vs");
    let before = read()?;
    host.forget_short_runs();
    host.start_agent()?;

    // The lab's usual polling would miss most of the change.
    let start = Instant::now();
    while read()? == before {
        ensure!(
            start.elapsed() < PATIENCE,
            "the agent has not changed the table"
        );
        thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}

fn kill(host: &Host) -> Result<()> {
    host.kill_agent();
    println!("killed with {} entries", table::read(host.netns())?.len());
    Ok(())
}

#[test]
#[ignore = "needs root and IPVS"]
fn clean_removes_all_that_a_killed_agent_has_left() -> Result<()> {
    let (lab, _servers) = build()?;
    let host = lab.host(1);
    let kernel_state = || -> Result<BTreeSet<String>> {
        let listing = host.netns().run("sh", &["-c", KERNEL_STATE])?;
        Ok(listing.lines().map(str::to_owned).collect())
    };
    let before = kernel_state()?;

    for round in 0..ROUNDS {
        start_until_table_changes(host)?;
        thread::sleep(delay(round));
        if round % 3 == 2 {
            // This agent is killed while it shuts down.
            host.signal_agent(Signal::SIGTERM)?;
            thread::sleep(delay(ROUNDS - round));
        }
        kill(host)?;

        onemac(&lab, 1, "clean")?;
        let after = kernel_state()?;
        let changed: Vec<_> = before.symmetric_difference(&after).collect();
        ensure!(changed.is_empty(), "round {round} has changed {changed:#?}");
    }
    Ok(())
}

#[test]
#[ignore = "needs root and IPVS"]
fn next_agent_completes_the_table_and_breaks_no_connection() -> Result<()> {
    let (lab, _servers) = build()?;
    let host = lab.host(1);
    site::start_directors(&lab)?;
    let mut connections = connect(&lab, 20)?;
    host.kill_agent();

    let plans = [plan("wrr", 2, SHIFTED_PORTS), plan("rr", 1, PORTS)];
    for (round, plan) in (0..ROUNDS).zip(plans.iter().cycle()) {
        host.write_config(&plan.config)?;
        start_until_table_changes(host)?;
        thread::sleep(delay(round));
        kill(host)?;
    }

    host.forget_short_runs();
    site::start_directors(&lab)?;
    connections.request()?;

    let mut commands = String::new();
    for (port, scheduler) in PORTS.map(|port| (port, "rr")).chain([(80, "wlc")]) {
        writeln!(commands, "-A -t 192.0.2.53:{port} -s {scheduler}")?;
        for n in 1..=3 {
            writeln!(commands, "-a -t 192.0.2.53:{port} -r 192.0.2.15{n} -g -w 1")?;
        }
    }
    table::wait_for(&lab, &commands)
}
