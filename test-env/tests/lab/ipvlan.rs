//! An interface cannot have both ipvlan and macvlan interfaces. The rehearsal must find that before
//! the cutover without creating an interface, and the agent must name the cause. Not every kernel
//! has ipvlan, so `test-env/test` runs these labs on User Mode Linux.

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::{CommandOutput, Host, Lab, PATIENCE, Plan, addr};

use crate::migration::{start_keepalived, write_config};

const KEEPALIVED: &str = "vrrp_instance web {
    interface eth0
    virtual_router_id 51
    use_ipvlan web0 192.0.2.21
    virtual_ipaddress {
        192.0.2.53/24
    }
}
";

fn build() -> Result<Lab> {
    let mut plan = Plan::hosts(2).link("relay");
    plan.config.vips = vec![addr::VIP4.into()];
    plan.config.more += "services: [{ name: default, mode: single }]\n";
    Lab::build(&plan)
}

fn rehearse(host: &Host) -> Result<CommandOutput> {
    let config = host.config_path().display().to_string();
    host.onemac(&["doctor", &config, "--host", "h1"])
}

fn ensure_rehearsal_passes(host: &Host, finding: &str) -> Result<()> {
    let rehearsal = rehearse(host)?;
    ensure!(
        rehearsal.code == 0 && rehearsal.stdout.contains(finding),
        "{rehearsal:?}"
    );
    Ok(())
}

fn ensure_agent_fails(host: &Host, reason: &str) -> Result<()> {
    host.start_agent()?;
    ensure!(!host.wait_agent_exit(PATIENCE)?.success());

    let log = host.agent_log(10);
    ensure!(log.contains(reason), "{log}");
    Ok(())
}

/// The kernel numbers interfaces in sequence, so a gap would show one that existed for a moment.
fn next_index(host: &Host) -> Result<u32> {
    let listing = host
        .netns()
        .ip("link add counter type bridge\nlink show counter\nlink del counter")?;
    let (index, _) = listing.split_once(':').context("no index")?;
    Ok(index.parse()?)
}

#[test]
#[ignore = "needs root and ipvlan"]
fn rehearsal_creates_no_interface_and_only_notes_that_of_keepalived() -> Result<()> {
    let lab = build()?;
    let host = lab.host(1);

    let before = next_index(host)?;
    ensure_rehearsal_passes(host, "eth0 is up")?;
    ensure!(
        next_index(host)? == before + 1,
        "the rehearsal has created an interface"
    );

    write_config(host, 0, KEEPALIVED)?;
    let mut keepalived = start_keepalived(host)?;
    lab.wait_until("keepalived to become master", PATIENCE, || {
        let addresses = host.netns().ip("address")?;
        Ok(addresses.contains("web0@eth0") && addresses.contains("192.0.2.53/"))
    })?;
    ensure_rehearsal_passes(host, "use_ipvlan")?;

    keepalived.signal(Signal::SIGTERM)?;
    keepalived.wait_exit(PATIENCE)?;
    let links = host.netns().ip("link")?;
    ensure!(!links.contains("web0"), "{links}");
    Ok(())
}

#[test]
#[ignore = "needs root and ipvlan"]
fn interfaces_of_the_host_and_of_containers_are_named_as_the_cause() -> Result<()> {
    let lab = build()?;
    let host = lab.host(1);

    host.netns()
        .ip("link add link eth0 name ct0 type ipvlan mode l2")?;
    ensure_agent_fails(host, "ipvlan uses it (ct0)")?;

    host.netns()
        .ip(&format!("link set ct0 netns {}", lab.neighbour().name()))?;
    let rehearsal = rehearse(host)?;
    let is_failure = |line: &str| line.starts_with('!') && line.contains("on eth0: ipvlan");
    ensure!(
        rehearsal.code == 1 && rehearsal.stdout.lines().any(is_failure),
        "{rehearsal:?}"
    );
    ensure_agent_fails(host, "on eth0: ipvlan probably")
}
