//! Tests that IPv6 clients are either forwarded, or the operator is told which sysctl they need.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::{
    Host, Lab, PATIENCE, Plan, RealServer, Server, addr, client_v4, client_v6, fetch_tcp,
    has_warning,
};

const CODE: &str = "ipv6-forwarding-disabled";
const SYSCTL: &str = "net.ipv6.conf.all.forwarding";
const PORT: u16 = 9000;
const NAT: &str = "
services:
  - name: web
    ports: [9000]
    backends: { method: nat, snat: true, servers: [{ address: 192.0.2.151 }, { address: '2001:db8:0:1::2:1' }] }
";

/// Returns whether a command names the sysctl, and if so requires that it also explains the effect
/// on router advertisements.
fn names_sysctl(host: &Host, command: &[&str]) -> Result<bool> {
    let output = host.onemac(command)?;
    let is_named = output.stdout.contains(SYSCTL);
    if is_named {
        ensure!(output.stdout.contains("accept_ra=2"), "{output:?}");
    }
    Ok(is_named)
}

fn doctor_names_sysctl(host: &Host) -> Result<bool> {
    let file = host.config_path().display().to_string();
    names_sysctl(host, &["doctor", &file, "--host", &host.name()])
}

fn wait_for_warning(lab: &Lab, is_expected: bool) -> Result<()> {
    let host = lab.host(1);
    lab.wait_until(&format!("{CODE} to be {is_expected}"), PATIENCE, || {
        Ok(has_warning(&host.status()?, CODE) == is_expected)
    })?;

    ensure!(names_sysctl(host, &["status"])? == is_expected);
    Ok(())
}

fn wait_for_reply(lab: &Lab, client: IpAddr, vip: IpAddr) -> Result<()> {
    let vip = SocketAddr::new(vip, PORT);
    lab.wait_until(&format!("a reply from {vip}"), PATIENCE, || {
        Ok(fetch_tcp(lab.clients(), client, vip, 1, Duration::from_secs(1))? == "s1")
    })
    .map(drop)
}

fn reload_with(lab: &Lab, services: &str) -> Result<()> {
    let mut config = lab.config().clone();
    config.more = services.into();
    lab.host(1).write_config(&config)?;

    let reload = lab.host(1).onemac(&["reload"])?;
    ensure!(reload.code == 0, "{reload:?}");
    Ok(())
}

/// Before Linux 6.17 the operator has to act, and from then on nobody may be bothered.
#[test]
#[ignore = "needs root"]
fn nat_serves_ipv6_or_names_the_sysctl() -> Result<()> {
    let mut plan = Plan::hosts(1).lease("3s");
    plan.config.more = NAT.into();
    let lab = Lab::build(&plan)?;
    let machine = RealServer::start(&lab, 1)?;
    let _server = Server::start(machine.netns(), "s1", &[machine.v4(), machine.v6()], PORT)?;

    let host = lab.host(1);
    let needs_operator = !host.can_force_ipv6_forwarding()?;
    ensure!(doctor_names_sysctl(host)? == needs_operator);

    lab.start_agents()?;
    wait_for_reply(&lab, client_v4(1)[0], addr::VIP4.into())?;
    wait_for_warning(&lab, needs_operator)?;
    let setting = host.netns().run("sysctl", &["-n", SYSCTL])?;
    ensure!(setting.trim() == "0", "the agent has set {SYSCTL}");

    reload_with(&lab, "")?;
    wait_for_warning(&lab, false)?;
    reload_with(&lab, NAT)?;
    wait_for_warning(&lab, needs_operator)?;

    host.allow_ipv6_nat()?;
    wait_for_warning(&lab, false)?;
    wait_for_reply(&lab, client_v6(1)[0], addr::VIP6.into())
}

/// An interface's own setting makes no kernel forward IPv6.
#[test]
#[ignore = "needs root"]
fn router_needs_the_global_sysctl() -> Result<()> {
    let mut plan = Plan::hosts(1).lease("3s");
    plan.config.more = "router: true\n".into();
    let lab = Lab::build(&plan)?;
    let host = lab.host(1);
    host.netns().sysctl(&[
        ("net.ipv4.ip_forward", "1"),
        ("net.ipv6.conf.eth0.forwarding", "1"),
    ])?;
    ensure!(doctor_names_sysctl(host)?);

    lab.start_agents()?;
    wait_for_warning(&lab, true)?;
    host.netns().sysctl(&[(SYSCTL, "1")])?;
    wait_for_warning(&lab, false)
}
