//! Imports setups that need more than a comparison with keepalived, and follows the notes' advice.

use std::fs;
use std::net::Ipv4Addr;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use onemac_test_env::{Host, Lab, PATIENCE, Plan, Server, addr, binary};

use super::probe::{PORT, Probe};
use super::setups::Clients;
use super::{config_path, host_options, read_template, write_config};

#[test]
#[ignore = "needs root"]
fn kubeadm_check_works_unchanged() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let config = import(&lab, &read_template("kubeadm")?)?;
    install(&lab, &config)?;
    let first = serve(lab.host(1), PORT)?;
    let _second = serve(lab.host(2), PORT)?;
    ensure!(doctor_passes(&lab)?);

    lab.start_agents()?;
    wait_for_clients(&lab, "h1")?;
    drop(first);
    wait_for_clients(&lab, "h2")
}

#[test]
#[ignore = "needs root"]
fn whole_vip_leaves_a_failed_own_real_server() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let template = read_template("own-real-server")?
        .replace("9000", "3306")
        .replace("lb_algo wrr", "delay_loop 1")
        .replace("weight 1", "TCP_CHECK {\n}");
    install(&lab, &import(&lab, &template)?)?;
    let checked = serve(lab.host(1), 3306)?;
    let _others = [
        serve(lab.host(2), 3306)?,
        serve(lab.host(1), PORT)?,
        serve(lab.host(2), PORT)?,
    ];

    lab.start_agents()?;
    wait_for_clients(&lab, "h1")?;
    drop(checked);
    wait_for_clients(&lab, "h2")
}

#[test]
#[ignore = "needs root"]
fn nat_without_a_return_path_is_reported_and_snat_serves() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let virtual_server = format!(
        "virtual_server {} {PORT} {{\nprotocol TCP\nlb_kind NAT\nlb_algo mh\n\
         real_server {} {PORT} {{\n}}\n}}\n",
        addr::VIP4,
        addr::NEIGHBOUR4
    );
    let config = import(&lab, &(read_template("nopreempt")? + &virtual_server))?;
    ensure!(has_question(&config, "`snat: true`"), "{config}");
    install(&lab, &config)?;
    ensure!(!doctor_passes(&lab)?);

    install(
        &lab,
        &config.replace("method: nat\n", "method: nat\n      snat: true\n"),
    )?;
    ensure!(doctor_passes(&lab)?);
    let _server = Server::start(lab.neighbour(), "real", &[addr::NEIGHBOUR4.into()], PORT)?;
    lab.start_agents()?;
    wait_for_clients(&lab, "real")
}

#[test]
#[ignore = "needs root"]
fn advised_active_only_check_keeps_a_broken_host_out() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let config = import_hooked_server(&lab)?;
    ensure!(has_question(&config, "remove `preempt`"), "{config}");
    install(&lab, &config.replace("    preempt: true\n", ""))?;

    let _server = boot_broken_preferred_host(&lab)?;
    wait_for_clients(&lab, "h2")?;
    ensure!(activations(lab.host(1)) == 0);
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn broken_host_preempts_only_once_until_it_is_needed() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    install(&lab, &import_hooked_server(&lab)?)?;

    let server = boot_broken_preferred_host(&lab)?;
    let preferred = lab.host(1);
    lab.wait_until("h1 to give up", PATIENCE, || {
        Ok(preferred.status()?["warnings"]
            .to_string()
            .contains("restart the agent to retry"))
    })?;
    wait_for_clients(&lab, "h2")?;
    ensure!(activations(preferred) == 1);

    let _repaired = serve(preferred, PORT)?;
    drop(server);
    wait_for_clients(&lab, "h1")
}

#[test]
#[ignore = "needs root"]
fn startup_delay_postpones_the_failback_of_a_rebooted_master() -> Result<()> {
    const DELAY: Duration = Duration::from_secs(15);

    let lab = Lab::build(&Plan::hosts(2))?;
    let setting = format!("global_defs {{\nvrrp_startup_delay {}", DELAY.as_secs());
    let template = read_template("master-backup")?.replace("global_defs {", &setting);
    install(&lab, &import(&lab, &template)?)?;
    let _backup = serve(lab.host(2), PORT)?;
    lab.host(2).start_agent()?;
    wait_for_clients(&lab, "h2")?;

    let booted_at = Instant::now();
    let _master = serve(lab.host(1), PORT)?;
    lab.host(1).start_agent()?;
    lab.wait_until("h1 to become active", DELAY + PATIENCE, || {
        Ok(lab
            .host(1)
            .agent_log(1000)
            .contains("this host is active for service"))
    })?;
    let waited = booted_at.elapsed();
    ensure!(waited >= DELAY, "h1 took the VIP after {waited:?}");
    wait_for_clients(&lab, "h1")
}

/// Imports a pair whose hook seems to start the tested server, and adds `active_only`.
fn import_hooked_server(lab: &Lab) -> Result<String> {
    let template = read_template("owner-weight")?
        .replace("255", "150")
        .replace("9001'", &format!("{PORT}' proxy"))
        .replace("state BACKUP", "notify \"/bin/true systemctl start proxy\"");
    let keys = "type: exec, active_only: true, start_period: 1s,";
    Ok(import(lab, &template)?.replace("type: exec,", keys))
}

/// Starts h2 with its server, and then h1 without one.
fn boot_broken_preferred_host(lab: &Lab) -> Result<Server> {
    let server = serve(lab.host(2), PORT)?;
    lab.host(2).start_agent()?;
    wait_for_clients(lab, "h2")?;

    lab.host(1).start_agent()?;
    lab.wait_settled()?;
    Ok(server)
}

fn activations(host: &Host) -> usize {
    host.agent_log(1000)
        .matches("this host is active for service web")
        .count()
}

/// Returns the imported config, whose header repeats the notes.
pub(super) fn import(lab: &Lab, template: &str) -> Result<String> {
    for (index, host) in lab.hosts().iter().enumerate() {
        write_config(host, index, template)?;
    }

    let output = Command::new(binary()?)
        .args(["import", "keepalived"])
        .args(host_options(lab.hosts()))
        .args(lab.hosts().iter().map(config_path))
        .output()?;
    ensure!(!output.stdout.is_empty(), "{output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

fn has_question(config: &str, text: &str) -> bool {
    config
        .lines()
        .any(|line| line.contains("unknown: ") && line.contains(text))
}

pub(super) fn install(lab: &Lab, config: &str) -> Result<()> {
    for host in lab.hosts() {
        fs::write(host.config_path(), config)?;
    }
    Ok(())
}

fn doctor_passes(lab: &Lab) -> Result<bool> {
    let host = lab.host(1);
    let output = host.onemac(&["doctor", &host.config_path().display().to_string()])?;
    eprintln!("{}", output.stdout);
    Ok(output.code == 0)
}

pub(super) fn serve(host: &Host, port: u16) -> Result<Server> {
    Server::start(
        host.netns(),
        &host.name(),
        &[Ipv4Addr::UNSPECIFIED.into()],
        port,
    )
}

fn wait_for_clients(lab: &Lab, server: &str) -> Result<()> {
    Probe::new(lab, Clients::Routed(&["192.0.2.53"]))?.wait_for(server, "to serve")
}
