//! Compares a pair whose VIP is on a hypervisor's bridge with its imported config.

use std::fs;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::{Host, Lab, PATIENCE, Plan, Server, binary};

use super::probe::{PORT, Probe};
use super::setups::Clients;
use super::{
    config_path, host_options, read_template, start_keepalived, with_passing_check, write_config,
};
use crate::host_setup::{call_iptables, move_to_bridge, routed_container};

const VIP: Clients = Clients::Routed(&["192.0.2.53"]);

#[test]
#[ignore = "needs root"]
fn keepalived_serves_after_docker_is_installed() -> Result<()> {
    let lab = build(&template("br0")?)?;
    let master = start_keepalived(lab.host(1))?;
    let _backup = start_keepalived(lab.host(2))?;

    install_docker_and_cut_power(&lab, || master.signal_all(Signal::SIGKILL))
}

#[test]
#[ignore = "needs root"]
fn imported_pair_serves_after_docker_is_installed() -> Result<()> {
    serve_imported(&template("br0")?)
}

#[test]
#[ignore = "needs root"]
fn imported_pair_with_a_check_serves_after_docker_is_installed() -> Result<()> {
    serve_imported(&with_passing_check(&template("br0")?))
}

fn serve_imported(template: &str) -> Result<()> {
    let lab = build(template)?;
    import(&lab)?;
    lab.start_agents()?;
    lab.wait_settled()?;

    install_docker_and_cut_power(&lab, || Ok(()))
}

#[test]
#[ignore = "needs root"]
fn rehearsal_and_agent_reject_a_port_of_the_bridge() -> Result<()> {
    const CAUSE: &str = "on eth0: it is a port of the bridge or bond br0";
    let lab = build(&template("eth0")?)?;
    let host = lab.host(1);
    import(&lab)?;

    let rehearsal = host.onemac(&["doctor", &host.config_path().display().to_string()])?;
    let mut problems = rehearsal.stdout.lines().filter(|it| it.starts_with('!'));
    ensure!(problems.any(|it| it.contains(CAUSE)), "{rehearsal:?}");

    host.start_agent()?;
    host.wait_agent_exit(PATIENCE)?;
    ensure!(host.agent_log(5).contains(CAUSE), "{}", host.agent_log(5));
    Ok(())
}

/// Returns a keepalived.conf that names `interface`.
fn template(interface: &str) -> Result<String> {
    Ok(read_template("master-backup")?.replace("eth0", interface))
}

/// Builds two hosts with the bridge br0.
fn build(template: &str) -> Result<Lab> {
    let lab = Lab::build(&Plan::hosts(2))?;

    for (index, host) in lab.hosts().iter().enumerate() {
        move_to_bridge(host)?;
        call_iptables(host, "0")?;
        write_config(host, index, template)?;
    }
    Ok(lab)
}

fn import(lab: &Lab) -> Result<()> {
    let hosts = lab.hosts();
    let mut command = lab.host(1).netns().command(&binary()?.to_string_lossy());
    command.args(["import", "keepalived"]);
    command.args(host_options(hosts));
    let output = command.args(hosts.iter().map(config_path)).output()?;
    ensure!(output.status.success(), "{output:?}");

    for host in hosts {
        fs::write(host.config_path(), &output.stdout)?;
    }
    Ok(())
}

/// `kill_master` ends the processes on h1 that the lab does not know of.
fn install_docker_and_cut_power(lab: &Lab, kill_master: impl Fn() -> Result<()>) -> Result<()> {
    let probe = Probe::new(lab, VIP)?;
    let mut servers = Vec::new();
    for host in lab.hosts() {
        servers.push(publish_port(lab, host)?);
    }
    probe.wait_for("h1", "before the bridge filters")?;

    for host in lab.hosts() {
        call_iptables(host, "1")?;
    }
    probe.wait_for("h1", "while the bridge filters")?;

    kill_master()?;
    lab.host(1).power_off()?;
    probe.wait_for("h2", "after the power cut")
}

/// Starts a server in a container, and publishes its port as Docker does.
fn publish_port(lab: &Lab, host: &Host) -> Result<Server> {
    let container = routed_container(lab, host)?;
    host.netns().sysctl(&[("net.ipv4.ip_forward", "1")])?;

    let table = format!(
        "table ip nat {{ chain PREROUTING {{ type nat hook prerouting priority dstnat;
        fib daddr type local tcp dport {PORT} dnat to 10.99.0.2; }}; }}"
    );
    host.netns().run("nft", &[&table])?;
    Server::start(&container, &host.name(), &[[10, 99, 0, 2].into()], PORT)
}
