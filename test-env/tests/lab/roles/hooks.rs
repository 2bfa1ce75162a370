//! Tests role events, role hooks and the role metric.

use std::fs;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::{Host, Lab, Plan};
use serde_json::Value;

use super::{PATIENCE, PORT, add_uplink, run, set_uplink};

/// Builds a pair whose hook waits while the file `block` exists, fails if `fail` does, and
/// otherwise logs its role.
fn pair() -> Result<Lab> {
    let mut plan = Plan::hosts(2).lease("3s");
    plan.config.more = format!(
        "services:
  - name: app
    ports: [{PORT}]
    mode: single
    preempt: true
    track_interfaces: [uplink]
    role_hooks:
      - when: [active, standby, fault, stopped]
        command: [/bin/sh, -c, 'cd $(cat /sys/class/net/lo/ifalias) && touch running && while test -e block; do sleep 0.05; done;
          echo printed-by-$ONEMAC_ROLE; test ! -e fail && echo $ONEMAC_SERVICE:$ONEMAC_ROLE >>roles']
"
    );
    let lab = Lab::build(&plan)?;
    for host in lab.hosts() {
        // The hosts share a file system and a configuration, so the hook finds its directory
        // through the network namespace.
        host.netns()
            .ip(&format!("link set lo alias {}", host.dir().display()))?;
        add_uplink(&lab, host)?;
    }
    lab.host(1).start_agent()?;
    wait_for_hooks(&lab, 1, "standby active")?;
    lab.host(2).start_agent()?;
    wait_for_hooks(&lab, 2, "standby")?;
    lab.wait_settled()?;
    Ok(lab)
}

fn hooks(host: &Host) -> String {
    let log = fs::read_to_string(host.dir().join("roles")).unwrap_or_default();
    log.lines()
        .map(|line| line.strip_prefix("app:").unwrap_or("?"))
        .collect::<Vec<_>>()
        .join(" ")
}

fn wait_for_hooks(lab: &Lab, host: usize, expected: &str) -> Result<()> {
    let has_run = || {
        let found = hooks(lab.host(host));
        ensure!(found == expected, "found `{found}`");
        Ok(true)
    };
    lab.wait_until(
        &format!("the hooks `{expected}` on h{host}"),
        PATIENCE,
        has_run,
    )
    .map(drop)
}

fn wait_for_role(lab: &Lab, host: usize, role: &str) -> Result<()> {
    let sample = format!("service=\"app\",role=\"{role}\"}} 1.0");
    let has_role = || {
        let metrics = run(lab.host(host), &["metrics"])?;
        Ok(metrics
            .lines()
            .any(|line| line.starts_with("onemac_service_role{") && line.ends_with(&sample)))
    };
    lab.wait_until(&format!("h{host} to be {role}"), PATIENCE, has_role)
        .map(drop)
}

fn role_events(host: &Host) -> Result<Vec<String>> {
    let events = run(host, &["events", "--json"])?;
    let events = events
        .lines()
        .map(serde_json::from_str)
        .collect::<Result<Vec<Value>, _>>()?;
    let kinds = events
        .iter()
        .filter(|event| event["service"] == "app")
        .filter_map(|event| event["kind"].as_str());
    Ok(kinds
        .filter(|kind| ["service_active", "service_standby"].contains(kind))
        .map(str::to_owned)
        .collect())
}

fn restart(lab: &Lab, host: usize) -> Result<()> {
    // A hook may have logged its role without having exited yet.
    lab.wait_until("a restart", PATIENCE, || {
        run(lab.host(host), &["restart"]).map(|_| true)
    })
    .map(drop)
}

#[test]
#[ignore = "needs root"]
fn hooks_and_events_follow_the_role() -> Result<()> {
    let lab = pair()?;
    let (first, second) = (lab.host(1), lab.host(2));
    set_uplink(&lab, first, "down")?;
    wait_for_role(&lab, 1, "fault")?;
    wait_for_hooks(&lab, 2, "standby active")?;
    set_uplink(&lab, first, "up")?;
    wait_for_hooks(&lab, 1, "standby active fault standby active")?;
    wait_for_hooks(&lab, 2, "standby active standby")?;
    ensure!(
        first
            .agent_log(200)
            .contains("`fault` hook of service app: printed-by-fault")
    );
    let events = role_events(first)?;
    ensure!(
        events == ["service_standby", "service_active"].repeat(2),
        "{events:?}"
    );

    // A restart changes no role, so it runs no hook. The last host to stop has nobody to hand over
    // to.
    restart(&lab, 1)?;
    lab.wait_settled()?;
    ensure!(second.stop_agent()?.success() && first.stop_agent()?.success());
    ensure!(
        hooks(first) == "standby active fault standby active stopped",
        "{}",
        hooks(first)
    );
    ensure!(
        hooks(second) == "standby active standby stopped",
        "{}",
        hooks(second)
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn slow_hooks_run_in_order_before_the_agent_exits() -> Result<()> {
    let lab = pair()?;
    let first = lab.host(1);
    fs::write(first.dir().join("block"), "")?;
    for _ in 0..3 {
        run(first, &["drain", "--service", "app"])?;
        wait_for_role(&lab, 2, "active")?;
        run(first, &["resume", "--service", "app"])?;
        wait_for_role(&lab, 1, "active")?;

        // Until then, h1 holds its `active` hook back, and the next change would cancel it.
        lab.wait_until("h1 to see h2's hook end", PATIENCE, || {
            let status = first.status()?;
            let pending_s = status.pointer("/hosts/1/services/app/hooks/pending_s");
            Ok(pending_s.context("no state of h2's hooks")?.is_null())
        })?;
    }
    let refused = first.onemac(&["restart"])?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("a role hook is running"),
        "{refused:?}"
    );

    first.signal_agent(Signal::SIGTERM)?;
    lab.wait_until("h1 to wait for its hooks", PATIENCE, || {
        Ok(first.agent_log(20).contains("waiting for role hooks"))
    })?;
    wait_for_role(&lab, 2, "active")?;
    fs::remove_file(first.dir().join("block"))?;
    ensure!(first.wait_agent_exit(PATIENCE)?.success());
    ensure!(
        hooks(first) == "standby active ".repeat(4) + "stopped",
        "{}",
        hooks(first)
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn failed_or_interrupted_hook_runs_again_in_the_next_agent() -> Result<()> {
    let lab = pair()?;
    let (first, second) = (lab.host(1), lab.host(2));
    let is_reported = || {
        let status = second.status()?;
        let warnings = status["warnings"].as_array().context("no warnings")?;
        Ok(warnings
            .iter()
            .any(|warning| warning["code"] == "role-hook-failed"))
    };
    fs::write(second.dir().join("fail"), "")?;
    run(first, &["drain", "--service", "app"])?;
    lab.wait_until("a warning", PATIENCE, is_reported)?;
    let is_shown_on_peer = || {
        Ok(first
            .status()?
            .to_string()
            .contains("`active` hook of service app failed"))
    };
    lab.wait_until("the other host to show it", PATIENCE, is_shown_on_peer)?;
    fs::remove_file(second.dir().join("fail"))?;
    restart(&lab, 2)?;
    wait_for_hooks(&lab, 2, "standby active")?;
    ensure!(!is_reported()?);

    fs::write(second.dir().join("block"), "")?;
    fs::remove_file(second.dir().join("running"))?;
    run(first, &["resume", "--service", "app"])?;
    lab.wait_until("the hook to start", PATIENCE, || {
        Ok(second.dir().join("running").exists())
    })?;
    second.kill_agent();
    fs::remove_file(second.dir().join("block"))?;
    second.start_agent()?;
    wait_for_hooks(&lab, 2, "standby active standby")
}

#[test]
#[ignore = "needs root"]
fn active_hooks_run_again_after_a_split_brain() -> Result<()> {
    let lab = pair()?;
    lab.switch().partition(&["h1"], &["h2"], "")?;
    wait_for_hooks(&lab, 2, "standby active")?;
    // Just after the takeover, an acknowledgement from before the partition still counts. It would
    // end h1's lease, and h2 would stay active until h1 has rejoined.
    std::thread::sleep(std::time::Duration::from_secs(1));
    lab.switch().heal_partition()?;
    wait_for_hooks(&lab, 2, "standby active standby")?;
    // If h1 sees the conflict too, it gives up the role for a moment.
    let has_run_again = || {
        Ok(["standby active active", "standby active standby active"]
            .contains(&&*hooks(lab.host(1))))
    };
    lab.wait_until("h1 to run its hook again", PATIENCE, has_run_again)
        .map(drop)
}

/// Until the reload, both hosts serve the new service's port as a part of `default`.
#[test]
#[ignore = "needs root"]
fn added_service_becomes_active_on_one_host_only() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2).lease("3s"))?;

    let mut config = lab.config().clone();
    config.more += &format!(
        "services: [{{ name: app, ports: [{PORT}], mode: single, hosts: [h1, h2], preempt: true }}]\n"
    );
    for host in lab.hosts() {
        host.write_config(&config)?;
        run(host, &["reload"])?;
    }
    wait_for_role(&lab, 1, "active")?;
    wait_for_role(&lab, 2, "standby")?;

    let events = role_events(lab.host(2))?;
    ensure!(events == ["service_standby"], "h2: {events:?}");
    Ok(())
}
