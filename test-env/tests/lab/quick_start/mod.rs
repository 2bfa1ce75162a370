//! Tests clusters that run what `onemac init` writes, and an operator's first steps with them.

mod added_vips;
mod after_init;
mod ftp;
mod nonlocal_bind;
mod other_ports;
mod rollback;
mod site;
mod wifi;

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Host, LAB_LEASE, Lab, Plan, addr, client_v4};

const PATIENCE: Duration = LAB_LEASE.saturating_mul(20);
/// Stands for the host of a client that is not served.
const FAILED: &str = "failed";

/// Builds a lab whose files come from `onemac init` with these options and from `onemac join`. The
/// only edit is a lease that a busy machine can keep. The agents are not started.
pub fn init(hosts: u8, options: &str) -> Result<Lab> {
    let mut plan = Plan::hosts(hosts);
    plan.config.vips = vec![addr::VIP4.into()];
    let lab = Lab::build(&plan)?;

    create_cluster(&lab, 1, options, |_| "")?;

    let timing = format!("\ntiming: {{ lease: {}s }}\nhosts:", LAB_LEASE.as_secs());
    for host in lab.hosts() {
        edit_config(host, "\nhosts:", &timing)?;
    }
    Ok(lab)
}

/// Runs `init` on the host with the number `first`, and `join` on the others. Returns the output of
/// each `join`. `prelude` gives the shell commands to run before, in the same mount namespace.
fn create_cluster(
    lab: &Lab,
    first: usize,
    options: &str,
    prelude: fn(&Host) -> &'static str,
) -> Result<Vec<String>> {
    let first = lab.host(first);
    let peers = lab
        .hosts()
        .iter()
        .filter(|host| host.name() != first.name());

    let mut command = format!(
        "init --host {} --vip {} {options}",
        first.name(),
        addr::VIP4
    );
    for peer in peers.clone() {
        command += &format!(" --peer {}={}", peer.name(), peer.v4());
    }
    let output = set_up(first, prelude(first), &command)?;

    let join = format!("join {}", token_in(&output)?);
    peers
        .map(|peer| set_up(peer, prelude(peer), &join))
        .collect()
}

/// Finds the token in the output of `onemac init`. It must not be part of a command, which sudo
/// would log.
fn token_in(output: &str) -> Result<&str> {
    let mut lines = output.lines().map(str::trim);
    let token = lines.find(|line| line.starts_with("onemac2_") || line.starts_with("onemac3_"));
    token.with_context(|| format!("no line has only the token:\n{output}"))
}

fn set_up(host: &Host, prelude: &str, command: &str) -> Result<String> {
    fs::remove_file(host.config_path())?;
    fs::remove_file(host.dir().join("secret.key"))?;

    let script = format!("{prelude}\nexec \"$@\"");
    let output = host
        .netns()
        .command("sh")
        .args(["-ec", &script, "sh"])
        .arg(host.binary_path()?)
        .args(command.split_whitespace())
        .arg("--config")
        .arg(host.config_path())
        .output()?;
    ensure!(output.status.success(), "{command}: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

pub fn edit_config(host: &Host, old: &str, new: &str) -> Result<()> {
    let text = fs::read_to_string(host.config_path())?;
    ensure!(text.contains(old), "no `{old}` in:\n{text}");
    Ok(fs::write(host.config_path(), text.replace(old, new))?)
}

/// Runs a command, in which FILE stands for the host's config file, and returns all of its output.
fn run(host: &Host, command: &str, expected_code: i32) -> Result<String> {
    let file = host.config_path().display().to_string();
    let words: Vec<&str> = command
        .split(' ')
        .map(|word| if word == "FILE" { &file } else { word })
        .collect();

    let output = host.onemac(&words)?;
    ensure!(output.code == expected_code, "{command}: {output:?}");
    Ok(output.stdout + &output.stderr)
}

/// Returns one client of each host. The secret is random, so they differ from run to run.
fn client_of_each_host(
    lab: &Lab,
    request: impl Fn(IpAddr) -> Result<String>,
) -> Result<Vec<IpAddr>> {
    let mut candidates = client_v4(200).into_iter().cycle();
    let mut hosts = BTreeSet::new();
    let mut clients = Vec::new();

    lab.wait_until("every host to serve", PATIENCE, || {
        let status = lab.host(1).status()?;
        let mut members = status["hosts"].as_array().into_iter().flatten();
        Ok(members.all(|host| host["slices"]["default"].as_u64() > Some(0)))
    })?;
    lab.wait_settled()?;

    lab.wait_until("a client of each host", PATIENCE, || {
        let client = candidates.next().context("no clients")?;
        if hosts.insert(request(client)?) {
            clients.push(client);
        }
        Ok(clients.len() == lab.hosts().len())
    })?;
    Ok(clients)
}

/// Waits until exactly these hosts answer the clients.
fn wait_served_by(
    lab: &Lab,
    clients: &[IpAddr],
    request: impl Fn(IpAddr) -> Result<String>,
    expected: &[&str],
) -> Result<()> {
    let expected: BTreeSet<String> = expected.iter().map(ToString::to_string).collect();
    lab.wait_until(&format!("replies from {expected:?}"), PATIENCE, || {
        let replies: BTreeSet<String> = clients
            .iter()
            .map(|client| request(*client).unwrap_or_else(|_| FAILED.into()))
            .collect();
        ensure!(replies == expected, "the replies came from {replies:?}");
        Ok(true)
    })?;
    Ok(())
}

fn wait_for_status(lab: &Lab, text: &str) -> Result<()> {
    lab.wait_until(text, PATIENCE, || {
        let status = run(lab.host(1), "status", 0)?;
        ensure!(status.contains(text), "{status}");
        Ok(true)
    })?;
    Ok(())
}
