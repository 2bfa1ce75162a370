//! Hosts that have lost a route or an address, and what a restart of their agent makes of it.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{
    Host, Incident, LAB_LEASE, Lab, PATIENCE, Plan, Verdict, addr, has_warning, owned_slices,
};

const CODE: &str = "return-path-lost";
/// Longer than a new agent takes its peers' routes on trust (5 s), plus the time to take clients.
const OBSERVATION: Duration = Duration::from_secs(5).saturating_add(LAB_LEASE.saturating_mul(2));

fn restart_in_place(host: &Host) -> Result<()> {
    let restart = host.onemac(&["restart"])?;
    ensure!(restart.code == 0, "{restart:?}");
    Ok(())
}

fn stop_and_start(host: &Host) -> Result<()> {
    host.stop_agent()?;
    host.start_agent()
}

fn kill_and_start(host: &Host) -> Result<()> {
    host.kill_agent();
    host.start_agent()
}

fn ensure_never_acquired_slices(host: &Host) -> Result<()> {
    let status = host.status()?;
    let acquired = status["counters"]["slices_acquired"].as_u64();
    ensure!(
        acquired.context("no counter")? == 0 && owned_slices(&status)? == 0,
        "the new agent has taken clients:\n{}",
        host.agent_log(40)
    );
    Ok(())
}

/// Breaks h2's return path with an `ip` command, and restarts its agent in every way.
fn ensure_restarts_remember(lab: &Lab, fault: &str, repair: &str) -> Result<()> {
    let host = lab.host(2);
    let incident = Incident::new(lab, CODE, Verdict::Warning).with_failover();
    incident.ensure_healthy()?;

    host.netns().ip(fault)?;
    incident.ensure_reported()?;

    for restart in [restart_in_place, kill_and_start, stop_and_start] {
        restart(host)?;
        sleep(OBSERVATION);
        incident.ensure_reported()?;
        ensure_never_acquired_slices(host)?;
    }

    host.netns().ip(repair)?;
    lab.wait_served("after the repair", &["h1", "h2"])?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn restarted_agent_remembers_a_lost_default_route() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2).with_gossip_network())?;

    // A management network's default route carries no replies to clients.
    let management_route = "route add ::/0 via fe80::1 dev eth1 table 100";
    lab.host(2).netns().ip(management_route)?;

    let repair = format!("route add ::/0 via {}", addr::ROUTER6);
    ensure_restarts_remember(&lab, "route del ::/0", &repair)
}

#[test]
#[ignore = "needs root"]
fn restarted_agent_remembers_a_lost_address_in_relay_mode() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2).link("relay"))?;
    let address = format!("{}/64 dev eth0", lab.host(2).v6());
    ensure_restarts_remember(
        &lab,
        &format!("address del {address}"),
        &format!("address add {address} nodad"),
    )
}

#[test]
#[ignore = "needs root"]
fn lost_route_is_remembered_without_the_event_log() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2))?;
    let host = lab.host(2);
    let incident = Incident::new(&lab, CODE, Verdict::Warning).with_failover();
    incident.ensure_healthy()?;
    host.netns().ip("route del ::/0")?;
    incident.ensure_reported()?;

    host.kill_agent();
    fs::remove_file(host.run_dir().join("events.json"))?;
    host.start_agent()?;

    sleep(OBSERVATION);
    ensure_never_acquired_slices(host)?;
    incident.ensure_reported()
}

#[test]
#[ignore = "needs root"]
fn restarted_agent_remembers_a_lost_route_while_its_peer_is_stopped() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2))?;
    let host = lab.host(2);
    let incident = Incident::new(&lab, CODE, Verdict::Warning).with_failover();
    incident.ensure_healthy()?;
    host.netns().ip("route del ::/0")?;
    incident.ensure_reported()?;

    lab.host(1).stop_agent()?;
    stop_and_start(host)?;
    lab.wait_until("h2 to serve as the last resort", PATIENCE, || {
        Ok(owned_slices(&host.status()?)? > 0)
    })?;
    sleep(OBSERVATION);
    ensure!(has_warning(&host.status()?, CODE), "the loss is forgotten");

    lab.host(1).start_agent()?;
    lab.wait_served("after h1's return", &["h1"])?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn restart_accepts_a_route_that_no_host_has_any_more() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2))?;
    for host in lab.hosts() {
        host.netns().ip("route del ::/0")?;
    }

    lab.wait_until("every host to say CRITICAL", PATIENCE, || {
        for host in lab.hosts() {
            ensure!(has_warning(&host.status()?, CODE));
            let status = host.onemac(&["status"])?.stdout;
            ensure!(status.starts_with("CRITICAL:"), "{status}");
        }
        Ok(true)
    })?;

    for host in lab.hosts() {
        restart_in_place(host)?;
    }
    lab.wait_until("both hosts to serve without the warning", PATIENCE, || {
        for host in lab.hosts() {
            let status = host.status()?;
            ensure!(!has_warning(&status, CODE) && owned_slices(&status)? > 0);
        }
        Ok(true)
    })
    .map(drop)
}
