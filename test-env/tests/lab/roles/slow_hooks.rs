//! Tests the order of two hosts' hooks in a move, and hooks with `kill: false`.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::{Host, Lab, Plan, warning_says};

use super::{PATIENCE, PORT, run, wait_for_clients};

/// Logs its beginning and its end. In between, it keeps printing while the file `block-ROLE` exists.
/// It fails if `fail` exists.
const HOOK: &str = "cd $(cat /sys/class/net/lo/ifalias); echo $ONEMAC_ROLE >>roles;
          while test -e block-$ONEMAC_ROLE; do echo working; sleep 0.1; done;
          echo /$ONEMAC_ROLE >>roles; test ! -e fail";

/// Long enough for an agent to have started a hook that it should not have.
const QUIET: Duration = Duration::from_secs(2);

/// Starts a pair in which h1 is active, and empties the hooks' logs.
fn pair(service_keys: &str, hook_keys: &str) -> Result<Lab> {
    let mut plan = Plan::hosts(2).lease("3s");
    plan.config.more = format!(
        "services:
  - name: db
    ports: [{PORT}]
    mode: single
    {service_keys}
    role_hooks:
      - {{ when: [active, standby, fault, stopped], command: [/bin/sh, -c, '{HOOK}'], {hook_keys} }}
"
    );

    let lab = Lab::build(&plan)?;
    for host in lab.hosts() {
        // The hosts share a file system and a configuration, so the hook finds its directory
        // through the network namespace.
        host.netns()
            .ip(&format!("link set lo alias {}", host.dir().display()))?;
    }

    lab.host(1).start_agent()?;
    wait_for_log(&lab, 1, "standby /standby active /active")?;
    lab.host(2).start_agent()?;
    wait_for_log(&lab, 2, "standby /standby")?;
    lab.wait_settled()?;

    for host in lab.hosts() {
        fs::remove_file(host.dir().join("roles"))?;
    }
    Ok(lab)
}

fn log(host: &Host) -> String {
    let log = fs::read_to_string(host.dir().join("roles")).unwrap_or_default();
    log.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn ensure_log(host: &Host, expected: &str) -> Result<()> {
    let found = log(host);
    ensure!(found == expected, "{} has run `{found}`", host.name());
    Ok(())
}

fn wait_for_log(lab: &Lab, host: usize, expected: &str) -> Result<()> {
    let has_run = || ensure_log(lab.host(host), expected).map(|()| true);
    lab.wait_until(&format!("`{expected}` on h{host}"), PATIENCE, has_run)
        .map(drop)
}

fn block(host: &Host, role: &str) -> Result<()> {
    Ok(fs::write(host.dir().join(format!("block-{role}")), "")?)
}

fn unblock(host: &Host, role: &str) -> Result<()> {
    Ok(fs::remove_file(host.dir().join(format!("block-{role}")))?)
}

/// Moves the service to h2 as `onemac switchover` does, but does not wait for the hooks.
fn move_to_second_host(lab: &Lab) -> Result<()> {
    let first = lab.host(1);
    run(first, &["drain", "--service", "db"])?;
    lab.wait_until("h2 to become active", PATIENCE, || {
        Ok(lab.host(2).status()?["services"][0]["role"] == "active")
    })?;
    run(first, &["resume", "--service", "db"]).map(drop)
}

fn restart(lab: &Lab, host: &Host) -> Result<()> {
    let is_accepted = || run(host, &["restart"]).map(|_| true);
    lab.wait_until("a restart", PATIENCE, is_accepted)?;
    lab.wait_settled().map(drop)
}

fn has_hook_warning(host: &Host) -> Result<bool> {
    Ok(warning_says(&host.status()?, "role-hook-failed", "/bin/sh"))
}

#[test]
#[ignore = "needs root"]
fn promotion_follows_the_demotion_in_a_move_and_a_stop() -> Result<()> {
    let lab = pair("", "timeout: 10m")?;
    let (first, second) = (lab.host(1), lab.host(2));
    let _servers = [first.start_server(PORT)?, second.start_server(PORT)?];

    block(first, "standby")?;
    move_to_second_host(&lab)?;
    wait_for_clients(&lab, "h2")?;
    std::thread::sleep(QUIET);
    ensure_log(second, "")?;

    unblock(first, "standby")?;
    wait_for_log(&lab, 2, "active /active")?;

    // A second signal ends the wait for connections, but not the one for hooks.
    block(second, "stopped")?;
    second.signal_agent(Signal::SIGTERM)?;
    wait_for_clients(&lab, "h1")?;
    wait_for_log(&lab, 2, "active /active stopped")?;
    std::thread::sleep(QUIET);
    second.signal_agent(Signal::SIGTERM)?;
    std::thread::sleep(QUIET);
    ensure_log(first, "standby /standby")?;

    unblock(second, "stopped")?;
    wait_for_log(&lab, 1, "standby /standby active /active")?;
    ensure!(second.wait_agent_exit(PATIENCE)?.success());
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn promotion_follows_a_stop_with_a_preempt_delay() -> Result<()> {
    let lab = pair("preempt: true\n    preempt_delay: 2s", "timeout: 10m")?;
    let (first, second) = (lab.host(1), lab.host(2));
    let _servers = [first.start_server(PORT)?, second.start_server(PORT)?];
    lab.wait_until("the end of the standby's delay", PATIENCE, || {
        let hosts = first.status()?["hosts"].to_string();
        Ok(!hosts.contains("preempt_delay"))
    })?;

    block(first, "stopped")?;
    first.signal_agent(Signal::SIGTERM)?;
    wait_for_clients(&lab, "h2")?;
    std::thread::sleep(QUIET);
    ensure_log(second, "")?;

    unblock(first, "stopped")?;
    wait_for_log(&lab, 2, "active /active")
}

#[test]
#[ignore = "needs root"]
fn wait_for_the_old_host_does_not_count_towards_the_start_period() -> Result<()> {
    let check = "check: { type: exec, user: root, active_only: true, start_period: 3s, interval: \
                 500ms, timeout: 500ms, command: [/bin/sh, -c, 'test ! -e $(cat /sys/class/net/lo/ifalias)/down'] }";
    let lab = pair(check, "timeout: 10m")?;
    let (first, second) = (lab.host(1), lab.host(2));

    fs::write(second.dir().join("down"), "")?;
    block(first, "standby")?;
    move_to_second_host(&lab)?;
    std::thread::sleep(QUIET * 4);

    fs::remove_file(second.dir().join("down"))?;
    unblock(first, "standby")?;
    wait_for_log(&lab, 2, "active /active")?;
    ensure_log(first, "standby /standby")
}

#[test]
#[ignore = "needs root"]
fn hook_without_kill_outlives_its_timeout_a_restart_and_a_stop() -> Result<()> {
    let lab = pair("", "timeout: 1s, kill: false")?;
    let first = lab.host(1);

    block(first, "standby")?;
    run(first, &["switchover", "h2"])?;
    wait_for_log(&lab, 2, "active /active")?;
    restart(&lab, first)?;
    ensure!(!has_hook_warning(first)?);

    ensure!(first.stop_agent()?.success());
    std::thread::sleep(QUIET);
    ensure_log(first, "standby stopped /stopped")?;

    // The next agent starts a second copy, and ignores release 0.12.0's list of running hooks.
    let old_list = first.run_dir().join("running-hooks.json");
    fs::write(&old_list, "[]")?;
    first.start_agent()?;
    wait_for_log(&lab, 1, "standby stopped /stopped standby")?;
    ensure!(!old_list.exists());

    unblock(first, "standby")?;
    let expected = "standby stopped /stopped standby /standby /standby";
    wait_for_log(&lab, 1, expected)
}

#[test]
#[ignore = "needs root"]
fn hanging_hook_runs_again_and_its_outdated_failure_is_only_logged() -> Result<()> {
    let lab = pair("", "timeout: 1s, kill: false")?;
    let first = lab.host(1);

    block(first, "standby")?;
    run(first, &["switchover", "h2"])?;
    run(first, &["switchover", "h1"])?;
    wait_for_log(&lab, 1, "standby active /active")?;

    run(first, &["switchover", "h2"])?;
    run(first, &["switchover", "h1"])?;
    wait_for_log(&lab, 1, "standby active /active standby active /active")?;

    fs::write(first.dir().join("fail"), "")?;
    unblock(first, "standby")?;
    lab.wait_until("both runs to fail", PATIENCE, || {
        let log = first.agent_log(100);
        Ok(log.matches("has failed after later hooks").count() == 2)
    })?;
    ensure!(!has_hook_warning(first)?);
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn hook_that_fails_after_its_timeout_raises_the_warning() -> Result<()> {
    let lab = pair("", "timeout: 1s, kill: false")?;
    let (first, second) = (lab.host(1), lab.host(2));

    block(first, "standby")?;
    block(second, "active")?;
    run(first, &["switchover", "h2"])?;
    wait_for_log(&lab, 2, "active")?;
    lab.wait_until("the timeout", PATIENCE, || {
        let log = second.agent_log(100);
        Ok(log.contains("`active` hook /bin/sh of service db continues"))
    })?;

    for (host, role) in [(first, "standby"), (second, "active")] {
        ensure!(!has_hook_warning(host)?);
        fs::write(host.dir().join("fail"), "")?;
        unblock(host, role)?;
        lab.wait_until("the warning", PATIENCE, || has_hook_warning(host))?;
    }

    fs::remove_file(second.dir().join("fail"))?;
    restart(&lab, second)?;
    wait_for_log(&lab, 2, "active /active active /active")?;
    ensure!(!has_hook_warning(second)?);
    Ok(())
}
