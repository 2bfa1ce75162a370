//! Tests that clients never return by themselves to a server that may have outdated data.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::{Lab, Plan, has_warning};

use super::database::{self, fail_check, pass_check, wait_until_recorded};
use super::{PATIENCE, run, serving_host, wait_for_clients};

/// How long a role check must pass on two hosts before one is barred: 30 s, plus `fall` times the
/// check's `timeout`.
const BAR_DELAY: Duration = Duration::from_secs(30 + 2 * 10);
/// Several times what a move takes once the hosts know that a check passes.
const MOVE_ALLOWANCE: Duration = Duration::from_secs(2);
/// How soon the agent repeats a failed write of its bars.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Waits until h2 shows this state for the check of the host with this number.
fn wait_for_check(lab: &Lab, host: usize, state: &str) -> Result<()> {
    let what = format!("the check of h{host} to be {state}");
    lab.wait_until(&what, BAR_DELAY + PATIENCE, || {
        let status = lab.host(2).status()?;
        let check = &status["hosts"][host - 1]["services"]["db"]["check"];
        Ok(check == state && status["view"]["agreed"] == true)
    })
    .map(drop)
}

fn ensure_clients_stay_on(lab: &Lab, host: &str) -> Result<()> {
    sleep(MOVE_ALLOWANCE);
    let serving = serving_host(lab, PATIENCE)?;
    ensure!(serving == host, "the clients have moved to {serving}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn former_primary_is_barred_until_a_switchover() -> Result<()> {
    let (lab, _servers) = database::start(Plan::hosts(2), "preempt: true,", "role: true,")?;
    let (former, promoted) = (lab.host(1), lab.host(2));
    wait_until_recorded(&lab, former)?;

    fail_check(former)?;
    pass_check(promoted)?;
    wait_for_clients(&lab, "h2")?;

    pass_check(former)?;
    wait_for_check(&lab, 1, "passing")?;
    ensure_clients_stay_on(&lab, "h2")?;

    wait_for_check(&lab, 1, "barred")?;
    for host in lab.hosts() {
        let status = host.onemac(&["status"])?.stdout;
        let has_advice = status.contains("role: replica") && status.contains("cannot know");
        ensure!(status.contains("CRITICAL") && has_advice, "{status}");
    }

    // The bar outlasts the loss of the active host, and then a reboot.
    fail_check(promoted)?;
    wait_for_check(&lab, 2, "not-primary")?;
    former.stop_agent()?;
    fs::remove_dir_all(former.run_dir())?;
    former.start_agent()?;
    lab.wait_until("h1 to have rejoined", PATIENCE, || {
        Ok(promoted.status()?["hosts"][0]["state"] == "serving")
    })?;
    wait_for_check(&lab, 1, "barred")?;
    let reply = serving_host(&lab, MOVE_ALLOWANCE);
    ensure!(reply.is_err(), "a client has reached {reply:?}");

    pass_check(promoted)?;
    wait_for_clients(&lab, "h2")?;
    wait_for_check(&lab, 2, "passing")?;

    // A bar that a reboot would bring back is not reported as lifted.
    let file = former.config_path().with_extension("yaml.bars.json");
    fs::remove_file(&file)?;
    fs::create_dir(&file)?;
    let refusal = promoted.onemac(&["switchover", "h1"])?.stderr;
    ensure!(refusal.contains("a reboot will undo this"), "{refusal}");

    let is_unsaved = || Ok(has_warning(&former.status()?, "record-not-saved"));
    lab.wait_until("a warning about the file", PATIENCE, is_unsaved)?;
    fs::remove_dir(&file)?;
    lab.wait_until("the next attempt", RETRY_DELAY + PATIENCE, || {
        is_unsaved().map(|is_unsaved| !is_unsaved)
    })?;

    wait_for_check(&lab, 1, "passing")?;
    let output = run(promoted, &["switchover", "h1"])?;
    ensure!(!output.contains("stays drained"), "{output}");
    ensure_clients_stay_on(&lab, "h1")
}

#[test]
#[ignore = "needs root"]
fn drained_host_stays_active_until_a_switchover() -> Result<()> {
    let (lab, _servers) = database::start(Plan::hosts(2), "", "")?;
    let (primary, replica) = (lab.host(1), lab.host(2));
    pass_check(replica)?;
    wait_for_check(&lab, 2, "passing")?;
    run(replica, &["drain", "--persist"])?;

    fail_check(primary)?;
    wait_for_clients(&lab, "h2")?;
    pass_check(primary)?;
    wait_for_check(&lab, 1, "passing")?;
    ensure_clients_stay_on(&lab, "h2")?;

    run(replica, &["restart"])?;
    ensure_clients_stay_on(&lab, "h2")?;
    let status = primary.onemac(&["status"])?.stdout;
    ensure!(
        status.contains("h2 is drained, but has become active"),
        "{status}"
    );

    run(primary, &["switchover", "h1"])?;
    ensure!(serving_host(&lab, PATIENCE)? == "h1");
    let status = replica.status()?;
    ensure!(
        status["services"][0]["persistent_drain"] == true,
        "{status}"
    );
    Ok(())
}
