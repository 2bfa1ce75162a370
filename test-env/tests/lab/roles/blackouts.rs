//! Tests that after a blackout, only the last active host of a database resumes by itself.

use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::{Host, Lab, Plan, Server, has_warning, known_event_kind};
use serde_json::json;

use super::database::{self, fail_check, pass_check, power_on, state_on, wait_until_recorded};
use super::{PATIENCE, run, serving_host, wait_for_clients};

/// Several times what a host takes to serve once nothing keeps it from doing so.
const TAKEOVER_ALLOWANCE: Duration = Duration::from_secs(2);

/// Starts a cluster in which h1 is the primary.
fn cluster(plan: Plan) -> Result<(Lab, Vec<Server>)> {
    let (lab, servers) = database::start(plan, "", "role: true,")?;
    wait_until_recorded(&lab, lab.host(1))?;
    Ok((lab, servers))
}

/// Cuts the power of h1, and promotes h2. Both servers are primaries from then on.
fn fail_over(lab: &Lab) -> Result<()> {
    lab.host(1).power_off()?;
    pass_check(lab.host(2))?;
    wait_until_recorded(lab, lab.host(2))
}

fn cut_all_power(lab: &Lab) -> Result<()> {
    lab.hosts().iter().try_for_each(Host::power_off)
}

/// Checks that a host whose server is a primary has joined the cluster, and waits for these hosts.
fn ensure_waits(lab: &Lab, host: &Host, awaited: &[&str]) -> Result<()> {
    let what = format!("{} to wait for {awaited:?}", host.name());
    lab.wait_until(&what, PATIENCE, || {
        let status = host.status()?;
        let state = state_on(&status, host);
        let has_joined = status["state"] == "serving" && status["view"]["agreed"] == true;
        let is_waiting = state["check"] == "waiting" && state["waits_for"] == json!(awaited);
        Ok((has_joined && is_waiting) || has_been_active(host)?)
    })?;

    let reply = serving_host(lab, TAKEOVER_ALLOWANCE);
    ensure!(reply.is_err(), "a client has reached {reply:?}");
    ensure!(!has_been_active(host)?, "{} has been active", host.name());
    Ok(())
}

/// Returns whether the host has been active since its boot.
fn has_been_active(host: &Host) -> Result<bool> {
    let kind = known_event_kind("service_active");
    let mut events = host.events()?.into_iter();
    Ok(events.any(|event| event["kind"] == kind && event["service"] == "db"))
}

fn ensure_only_new_primary_resumes(lab: &Lab) -> Result<()> {
    wait_for_clients(lab, "h2")?;
    ensure!(!has_been_active(lab.host(1))?, "h1 has been active");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn old_primary_that_boots_first_waits() -> Result<()> {
    let (lab, _servers) = cluster(Plan::hosts(2))?;
    let (old, new) = (lab.host(1), lab.host(2));
    fail_over(&lab)?;
    new.power_off()?;

    let _old_server = power_on(old)?;
    ensure_waits(&lab, old, &["h2"])?;

    let _new_server = power_on(new)?;
    ensure_only_new_primary_resumes(&lab)
}

#[test]
#[ignore = "needs root"]
fn old_primary_that_boots_second_waits_for_a_slow_recovery_in_relay_mode() -> Result<()> {
    let (lab, _servers) = cluster(Plan::hosts(2).link("relay"))?;
    let (old, new) = (lab.host(1), lab.host(2));
    fail_over(&lab)?;
    new.power_off()?;

    fail_check(new)?;
    let _new_server = power_on(new)?;
    let _old_server = power_on(old)?;
    lab.wait_until("h1 to hear that the check fails on h2", PATIENCE, || {
        Ok(state_on(&old.status()?, new)["check"] == "not-primary")
    })?;
    ensure_waits(&lab, old, &["h2"])?;

    old.stop_agent()?;
    old.start_agent()?;
    ensure_waits(&lab, old, &["h2"])?;

    pass_check(new)?;
    ensure_only_new_primary_resumes(&lab)
}

/// h3 misses the failover, and so confirms the outdated record of h1.
#[test]
#[ignore = "needs root"]
fn old_primary_waits_for_every_host_of_four() -> Result<()> {
    let (lab, _servers) = cluster(Plan::hosts(4))?;
    lab.host(3).power_off()?;
    fail_over(&lab)?;
    cut_all_power(&lab)?;

    let _first_servers = [power_on(lab.host(3))?, power_on(lab.host(1))?];
    ensure_waits(&lab, lab.host(1), &["h2", "h4"])?;

    let _last_servers = [power_on(lab.host(4))?, power_on(lab.host(2))?];
    ensure_only_new_primary_resumes(&lab)
}

#[test]
#[ignore = "needs root"]
fn primary_resumes_after_booting_with_its_replica_or_beside_it() -> Result<()> {
    let (lab, _servers) = cluster(Plan::hosts(2))?;
    let (primary, replica) = (lab.host(1), lab.host(2));

    cut_all_power(&lab)?;
    let _booted_servers = [power_on(replica)?, power_on(primary)?];
    wait_until_recorded(&lab, primary)?;

    primary.power_off()?;
    let _rebooted_server = power_on(primary)?;
    wait_for_clients(&lab, "h1")
}

#[test]
#[ignore = "needs root"]
fn wait_outlasts_a_restart_and_ends_with_a_switchover() -> Result<()> {
    let (lab, _servers) = cluster(Plan::hosts(2))?;
    let primary = lab.host(1);
    cut_all_power(&lab)?;

    let _server = power_on(primary)?;
    ensure_waits(&lab, primary, &["h2"])?;

    let is_accepted = || run(primary, &["restart"]).map(|_| true);
    lab.wait_until("a restart", PATIENCE, is_accepted)?;
    ensure_waits(&lab, primary, &["h2"])?;

    let command = "onemac switchover h1 --service db";
    lab.wait_until("the status to give the command", PATIENCE, || {
        let status = primary.status()?;
        let has_command = status["warnings"].to_string().contains(command);
        Ok(has_warning(&status, "awaiting-last-active") && has_command)
    })?;
    run(primary, &["switchover", "h1", "--service", "db"])?;
    wait_for_clients(&lab, "h1")
}

#[test]
#[ignore = "needs root"]
fn managed_primary_resumes_alone() -> Result<()> {
    let (lab, _servers) = database::start(Plan::hosts(2), "", "role: managed,")?;
    wait_until_recorded(&lab, lab.host(1))?;
    cut_all_power(&lab)?;

    let _server = power_on(lab.host(1))?;
    wait_for_clients(&lab, "h1")
}
