//! Reads a director's IPVS table, and compares it with one that ipvsadm has made.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use onemac_test_env::{Lab, PATIENCE, run};
use onemac_testkit::Netns;
use onemac_testkit::command::run_with_input;

use super::site::running_directors;

pub fn ipvsadm(netns: &Netns, arguments: &str) -> Result<String> {
    netns.within(|| run("ipvsadm", &Vec::from_iter(arguments.split_whitespace())))
}

/// Runs ipvsadm's commands, one to a line, in one process.
pub fn restore(netns: &Netns, commands: &str) -> Result<()> {
    let input: String = commands
        .lines()
        .flat_map(|line| [line.trim(), "\n"])
        .collect();
    netns.within(|| run_with_input(Command::new("ipvsadm").arg("--restore"), &input).map(drop))
}

/// Returns the commands that would create the table.
pub fn read(netns: &Netns) -> Result<BTreeSet<String>> {
    Ok(ipvsadm(netns, "-Sn")?.lines().map(str::to_owned).collect())
}

/// Checks that there is neither a virtual service nor a sync daemon.
pub fn ensure_empty(netns: &Netns) -> Result<()> {
    let left = ipvsadm(netns, "-Sn")? + &ipvsadm(netns, "-L --daemon")?;
    ensure!(left.is_empty(), "IPVS still has:\n{left}");
    Ok(())
}

/// Waits until every director has the table that ipvsadm makes of these commands.
pub fn wait_for(lab: &Lab, commands: &str) -> Result<()> {
    let reference = Netns::new()?;
    // The kernel rejects all real servers until the namespace has an address of its own.
    reference.within(|| run("ip", &["link", "set", "lo", "up"]))?;
    restore(&reference, commands)?;
    let expected = read(&reference)?;
    ensure!(expected.len() == commands.lines().count(), "{expected:#?}");

    wait_until(lab, &format!("the table {expected:#?}"), |table| {
        *table == expected
    })
}

/// Waits until the real servers with these numbers have these weights in a `direct` service.
pub fn wait_for_weights(lab: &Lab, port: u16, weights: &[(u8, u32)]) -> Result<()> {
    let line = |(n, weight): &(u8, u32)| {
        format!("-a -t 192.0.2.53:{port} -r 192.0.2.15{n}:{port} -g -w {weight}")
    };
    let expected: BTreeSet<String> = weights.iter().map(line).collect();

    wait_until(lab, &format!("{expected:?}"), |table| {
        table.is_superset(&expected)
    })
}

/// Waits until the table of every running director is as expected.
pub fn wait_until(
    lab: &Lab,
    what: &str,
    is_expected: impl Fn(&BTreeSet<String>) -> bool,
) -> Result<()> {
    for host in running_directors(lab) {
        lab.wait_until(what, PATIENCE, || {
            let table = read(host.netns())?;
            ensure!(is_expected(&table), "{} has {table:#?}", host.name());
            Ok(true)
        })?;
    }
    Ok(())
}

/// Reads a file of `/proc/net`.
pub fn proc_file(netns: &Netns, name: &str) -> Result<String> {
    netns.within(|| Ok(fs::read_to_string(format!("/proc/thread-self/net/{name}"))?))
}

/// Waits until each director knows `count` established connections, whichever forwards them.
pub fn wait_until_synchronised(lab: &Lab, count: usize) -> Result<()> {
    for host in lab.hosts() {
        lab.wait_until("the connections to be synchronised", PATIENCE, || {
            let connections = proc_file(host.netns(), "ip_vs_conn")?;
            ensure!(
                connections.matches("ESTABLISHED").count() >= count,
                "{connections}"
            );
            Ok(true)
        })?;
    }
    Ok(())
}
