//! Tests that `onemac switchover` waits for the hooks, and that hooks are told the previous role.

use std::fs;

use anyhow::{Result, ensure};
use onemac_test_env::{Host, Lab, Plan};

use super::{PATIENCE, PORT, run};

/// Takes two seconds if the file `slow` exists, then logs `PREVIOUS-ROLE`, and fails if the file
/// `fail-ROLE` exists.
const HOOK: &str = "cd $(cat /sys/class/net/lo/ifalias); test ! -e slow || sleep 2; echo \
                    ${ONEMAC_PREVIOUS_ROLE-unset}-$ONEMAC_ROLE >>roles; test ! -e fail-$ONEMAC_ROLE";

/// Starts a pair in which h1 is active, and empties the hooks' logs.
fn pair() -> Result<Lab> {
    let mut plan = Plan::hosts(2).lease("3s");
    plan.config.more = format!(
        "services: [{{ name: db, ports: [{PORT}], mode: single, role_hooks: [{{ when: [active, \
         standby, stopped], command: [/bin/sh, -c, '{HOOK}'] }}] }}]\n"
    );
    let lab = Lab::build(&plan)?;

    for (host, first_roles) in lab
        .hosts()
        .iter()
        .zip(["-standby standby-active", "-standby"])
    {
        // The hook finds its host's directory through the network namespace.
        let alias = format!("link set lo alias {}", host.dir().display());
        host.netns().ip(&alias)?;
        host.start_agent()?;
        wait_for_log(&lab, host, first_roles)?;
    }
    lab.wait_settled()?;
    Ok(lab)
}

/// Checks which hooks have ended since the last call.
fn take_log(host: &Host, expected: &str) -> Result<()> {
    let path = host.dir().join("roles");
    let log = fs::read_to_string(&path).unwrap_or_default();
    let found = Vec::from_iter(log.lines()).join(" ");

    ensure!(found == expected, "{} has run `{found}`", host.name());
    Ok(fs::remove_file(path)?)
}

fn wait_for_log(lab: &Lab, host: &Host, expected: &str) -> Result<()> {
    let what = format!("`{expected}` on {}", host.name());
    let has_run = || take_log(host, expected).map(|()| true);
    lab.wait_until(&what, PATIENCE, has_run).map(drop)
}

fn ensure_switchover_fails(lab: &Lab, target: &str, reason: &str) -> Result<()> {
    let output = lab.host(1).onemac(&["switchover", target])?;
    ensure!(
        output.code == 1 && output.stderr.contains(reason),
        "{output:?}"
    );

    lab.wait_until("the move to stay, without a drain", PATIENCE, || {
        let status = lab.host(1).status()?;
        let mut hosts = status["hosts"].as_array().into_iter().flatten();
        Ok(hosts.all(|host| {
            let is_active = host["slices"]["db"] == status["slices"];
            is_active == (host["name"] == target) && host["drained"][0].is_null()
        }))
    })?;
    lab.wait_settled().map(drop)
}

#[test]
#[ignore = "needs root"]
fn switchover_waits_for_both_hosts_and_reports_a_failed_hook() -> Result<()> {
    let lab = pair()?;
    let (first, second) = (lab.host(1), lab.host(2));

    for host in lab.hosts() {
        fs::write(host.dir().join("slow"), "")?;
    }
    run(first, &["switchover", "h2"])?;
    take_log(first, "active-standby")?;
    take_log(second, "standby-active")?;
    for host in lab.hosts() {
        fs::remove_file(host.dir().join("slow"))?;
    }

    fs::write(second.dir().join("fail-standby"), "")?;
    ensure_switchover_fails(&lab, "h1", "`standby` hook of db has failed on h2")?;
    take_log(first, "standby-active")?;

    // The earlier failure on the new host does not count.
    run(first, &["switchover", "h2"])?;

    fs::remove_file(second.dir().join("fail-standby"))?;
    fs::write(first.dir().join("fail-active"), "")?;
    ensure_switchover_fails(&lab, "h1", "`active` hook of db has failed on h1")
}

#[test]
#[ignore = "needs root"]
fn previous_role_outlasts_the_agent_but_not_a_reboot() -> Result<()> {
    let lab = pair()?;
    let (first, second) = (lab.host(1), lab.host(2));

    // A failed demotion is retried as a demotion.
    fs::write(first.dir().join("fail-standby"), "")?;
    ensure_switchover_fails(&lab, "h2", "has failed on h1")?;
    take_log(first, "active-standby")?;
    take_log(second, "standby-active")?;
    fs::remove_file(first.dir().join("fail-standby"))?;
    run(first, &["restart"])?;
    wait_for_log(&lab, first, "active-standby")?;

    ensure!(first.stop_agent()?.success());
    first.start_agent()?;
    wait_for_log(&lab, first, "standby-stopped stopped-standby")?;
    lab.wait_settled()?;

    second.kill_agent();
    wait_for_log(&lab, first, "standby-active")?;
    second.start_agent()?;
    wait_for_log(&lab, second, "active-standby")?;

    second.kill_agent();
    second.boot()?;
    let alias = format!("link set lo alias {}", second.dir().display());
    second.netns().ip(&alias)?;
    second.start_agent()?;
    wait_for_log(&lab, second, "-standby")
}
