//! Tests that a reload runs no role hook without cause.

use std::fs;

use anyhow::{Result, ensure};
use onemac_test_env::{Host, Lab, Plan, RealServer};

use super::{PATIENCE, run};

/// A shell condition that holds on h1.
const IS_FIRST_HOST: &str = "grep -q /h1$ /sys/class/net/lo/ifalias";

/// Returns an active/standby service whose hook records each role in the host's directory.
fn database(settings: &str) -> String {
    format!(
        "  - {{ name: db, mode: single, {settings}, role_hooks: [{{ when: [active, standby, \
         fault], command: [/bin/sh, -c, 'echo $ONEMAC_ROLE >>$(cat \
         /sys/class/net/lo/ifalias)/roles'] }}] }}\n"
    )
}

/// Starts a pair that has only a shared service.
fn pair() -> Result<Lab> {
    let mut plan = Plan::hosts(2).lease("3s");
    plan.config.more += "services:\n  - { name: web, ports: [80] }\n";
    let lab = Lab::start(&plan)?;
    for host in lab.hosts() {
        let alias = format!("link set lo alias {}", host.dir().display());
        host.netns().ip(&alias)?;
    }
    Ok(lab)
}

/// Reloads the first config with one more service.
fn reload_with(lab: &Lab, service: &str) -> Result<()> {
    for host in lab.hosts() {
        fs::write(host.config_path(), lab.config().to_string() + service)?;
    }
    run(lab.host(1), &["reload"])?;
    run(lab.host(2), &["reload", "--wait"]).map(drop)
}

fn roles(host: &Host) -> Vec<String> {
    let log = fs::read_to_string(host.dir().join("roles")).unwrap_or_default();
    log.lines().map(str::to_owned).collect()
}

fn was_promoted(host: &Host) -> bool {
    roles(host).iter().any(|role| role == "active")
}

/// Waits until one host has run its `active` hook, and asserts that the other one has not.
fn ensure_only_promotion(lab: &Lab, expected: usize, other: usize) -> Result<()> {
    lab.wait_until("a promotion", PATIENCE, || {
        Ok(lab.hosts().iter().any(was_promoted))
    })?;
    lab.wait_until("both hosts to have a role", PATIENCE, || {
        let (first, second) = (lab.host(expected), lab.host(other));
        Ok(was_promoted(second) || (was_promoted(first) && !roles(second).is_empty()))
    })?;

    ensure!(!was_promoted(lab.host(other)), "h{other} was promoted");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn added_ports_run_no_hook() -> Result<()> {
    let lab = pair()?;
    reload_with(&lab, &database("ports: [5432]"))?;
    ensure_only_promotion(&lab, 1, 2)?;
    let before = roles(lab.host(1));

    for last_port in 5433..5437 {
        reload_with(&lab, &database(&format!("ports: [5432-{last_port}]")))?;
        lab.wait_settled()?;
    }

    // Hooks run in order, so this one comes after any that the reloads have caused.
    run(lab.host(1), &["drain"])?;
    lab.wait_until("h1 to step down", PATIENCE, || {
        Ok(was_promoted(lab.host(2)) && roles(lab.host(1)).len() > before.len())
    })?;
    let ran = roles(lab.host(1)).split_off(before.len());
    ensure!(ran == ["standby"], "h1 ran the hooks {ran:?}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn added_service_does_not_promote_a_replica() -> Result<()> {
    let lab = pair()?;
    let check = format!(
        "{{ type: exec, role: true, timeout: 10s, command: [/bin/sh, -c, 'sleep 0.5; ! \
         {IS_FIRST_HOST}'] }}"
    );
    reload_with(&lab, &database(&format!("ports: [5432], check: {check}")))?;
    ensure_only_promotion(&lab, 2, 1)
}

/// The check of the preferred director is the slower one.
#[test]
#[ignore = "needs root"]
fn added_real_servers_promote_only_one_director() -> Result<()> {
    let lab = pair()?;
    let server = RealServer::start(&lab, 1)?;
    let check = format!(
        "{{ type: exec, timeout: 10s, command: [/bin/sh, -c, 'if {IS_FIRST_HOST}; then sleep 2; \
         fi'] }}"
    );
    let backends = format!(
        "{{ method: direct, check: {check}, servers: [{{ address: {} }}] }}",
        server.v4()
    );
    let settings = format!("ports: [5432], preempt: true, backends: {backends}");
    reload_with(&lab, &database(&settings))?;

    // The promotion of h2 could follow a premature one of h1.
    lab.wait_until("h1 to have checked the server", PATIENCE, || {
        let status = lab.host(1).status()?;
        Ok(status["services"][1]["backends"][0]["healthy"] == true)
    })?;
    ensure_only_promotion(&lab, 1, 2)
}
