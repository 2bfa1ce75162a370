//! Tests `systemctl restart`, by sending the unit's signal and starting the next agent after the
//! exit. `test-env/release-tests/restart` does so under a booted systemd, with the default lease.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::clients::tcp::ConnectionPool;
use onemac_test_env::{AgentOptions, Host, Lab, PATIENCE, Plan, binary};
use serde_json::Value;

/// The unit's `RestartKillSignal`.
const RESTART_SIGNAL: Signal = Signal::SIGINT;

/// A start that outlasts the lease is a failover. On a slow machine, two unoptimised agents need
/// several seconds to start at once, so these labs give them as long as any other step.
const LONG_LEASE: Duration = PATIENCE;

/// How long an agent that cannot start waits before it exits.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The hook waits while the file `block` exists, and then logs its role. The hosts share a file
/// system and a configuration, so it finds its directory through the network namespace.
const SERVICES: &str = "services:
  - name: app
    ports: [9000]
    mode: single
    preempt: true
    role_hooks:
      - when: [active, standby, stopped]
        command: [/bin/sh, -c, 'cd $(cat /sys/class/net/lo/ifalias) && while test -e block; do sleep 0.05; done; echo $ONEMAC_ROLE >>roles']
";

#[test]
#[ignore = "needs root"]
fn keeps_slices_roles_and_connections() -> Result<()> {
    restarts_change_nothing(Plan::hosts(2).link("unicast"))
}

#[test]
#[ignore = "needs root"]
fn keeps_everything_in_relay_mode() -> Result<()> {
    restarts_change_nothing(Plan::hosts(2).link("relay"))
}

#[test]
#[ignore = "needs root"]
fn keeps_everything_with_xdp() -> Result<()> {
    let mut plan = Plan::hosts(2);
    plan.config.more += "xdp: generic\n";
    restarts_change_nothing(plan)
}

#[test]
#[ignore = "needs root"]
fn resumes_and_then_reloads_a_changed_file() -> Result<()> {
    let lab = start_with_long_lease(Plan::hosts(2))?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let logs_before = [hooks(h1), hooks(h2)];
    let incarnations = [h1.incarnation()?, h2.incarnation()?];
    let connections = ConnectionPool::open(&lab, 40)?;

    let edit_files = |preempt_delay: &str| {
        let mut edited = lab.config().clone();
        edited.more += &format!("    preempt_delay: {preempt_delay}\n");
        h1.write_config(&edited)?;
        h2.write_config(&edited)?;
        anyhow::Ok(h1.status()?["definition"].clone())
    };
    let wait_for_other_config = |old: &Value| {
        lab.wait_until("the new config on both hosts", PATIENCE, || {
            Ok(h1.status()?["definition"] != *old && h2.status()?["definition"] != *old)
        })?;
        lab.wait_settled()?;
        connections.wait_unbroken("after a restart", PATIENCE)
    };

    // The second restart of h1 finds a reload that still waits for h2.
    let old = edit_files("1s")?;
    for _ in 0..2 {
        restart_units(&lab, &[h1])?;
        lab.wait_until("h1 to wait for h2's reload", PATIENCE, || {
            Ok(h1.status()?["staged"].is_object())
        })?;
    }
    restart_units(&lab, &[h2])?;
    wait_for_other_config(&old)?;

    let old = edit_files("2s")?;
    restart_units(&lab, &[h1, h2])?;
    wait_for_other_config(&old)?;

    ensure!(
        [h1.incarnation()?, h2.incarnation()?] == incarnations,
        "a host has left the cluster and rejoined"
    );
    let logs = [hooks(h1), hooks(h2)];
    ensure!(logs == logs_before, "{logs:?} after {logs_before:?}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn refused_reload_keeps_the_old_config_and_warns() -> Result<()> {
    let lab = start_with_long_lease(Plan::hosts(2))?;
    let host = lab.host(1);
    let before = host.status()?;
    let has_warning = || {
        let warnings = host.status()?["warnings"].to_string();
        Ok(warnings.contains("reload-refused"))
    };

    let mut edited = lab.config().clone();
    edited.more += "    addresses: [{ address: 198.51.100.9/24, interface: missing0 }]\n";
    host.write_config(&edited)?;
    restart_units(&lab, &[host])?;
    lab.wait_until("the warning", PATIENCE, has_warning)?;

    let after = host.status()?;
    for key in ["incarnation", "definition", "staged"] {
        ensure!(after[key] == before[key], "{key} has changed: {after}");
    }

    host.write_config(lab.config())?;
    let reloaded = host.onemac(&["reload"])?;
    ensure!(reloaded.code == 0, "{reloaded:?}");
    ensure!(!has_warning()?, "the warning has outlasted a reload");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn agent_that_cannot_start_waits_before_it_exits() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(1))?;
    let host = lab.host(1);
    let config = lab.config().to_string();
    let without_interface = config.replace("interface: eth0", "interface: missing0");
    fs::write(host.config_path(), without_interface)?;

    let started_at = Instant::now();
    start_unit(host)?;
    let status = host.wait_agent_exit(PATIENCE)?;

    ensure!(status.code() == Some(1), "{}", host.agent_log(20));
    ensure!(started_at.elapsed() >= RETRY_DELAY);
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn hands_over_if_a_change_cannot_be_reloaded() -> Result<()> {
    let lab = start(Plan::hosts(2))?;
    let host = lab.host(1);

    let renamed = |name: &str| {
        let config = lab.config().to_string();
        config.replace(&format!("name: {name}"), "name: renamed")
    };
    let mut other_lease = lab.config().clone();
    other_lease.lease = Some("4s".into());
    for (reason, text) in [
        ("no longer lists h1", renamed("h1")),
        ("a reload would be refused", renamed("h2")),
        ("timing.lease has changed", other_lease.to_string()),
        ("cluster.yaml:1", "hosts: [".to_owned()),
    ] {
        fs::write(host.config_path(), text)?;
        host.signal_agent(RESTART_SIGNAL)?;
        ensure_handover_because(&lab, reason)?;

        host.write_config(lab.config())?;
        start_unit(host)?;
        lab.wait_settled()?;
    }

    // `onemac restart` would accept this file, which still has the old secret too.
    let secret = host.dir().join("secret.key");
    let mut keygen = Command::new(binary()?);
    let added = keygen.args(["keygen", "--add"]).arg(secret).output()?;
    ensure!(added.status.success(), "{added:?}");
    host.signal_agent(RESTART_SIGNAL)?;
    ensure_handover_because(&lab, "the secret file has changed")
}

#[test]
#[ignore = "needs root"]
fn hands_over_unless_the_new_binary_passes_its_check() -> Result<()> {
    let lab = start(Plan::hosts(2))?;
    let host = lab.host(1);
    let copy = host.dir().join("copy");
    fs::copy(binary()?, &copy)?;

    let start_with_own_binary = || {
        fs::remove_file(host.dir().join("roles"))?;
        host.install_binary(&copy)?;
        start_unit(host)?;
        wait_for_hooks(&lab, host, "standby active")?;
        lab.wait_settled()
    };
    host.stop_agent()?;

    start_with_own_binary()?;
    install_script(host, "echo 'onemac 99.0.0 (protocol 99)'")?;
    host.signal_agent(RESTART_SIGNAL)?;
    ensure_handover_because(&lab, "is not compatible")?;

    // As in a rollback, this binary accepts only the edited file, so it could not resume.
    start_with_own_binary()?;
    let mut edited = lab.config().clone();
    edited.hosts[0].weight = 3;
    host.write_config(&edited)?;
    let real = copy.display();
    let script = format!("test $1 != check || exec grep -q 'weight: 3' $2; exec {real} \"$@\"");
    install_script(host, &script)?;
    host.signal_agent(RESTART_SIGNAL)?;
    ensure_handover_because(&lab, "rejects the active configuration")?;
    host.write_config(lab.config())?;

    // This binary hangs until the test removes it.
    start_with_own_binary()?;
    let hanging = host.binary_path()?;
    install_script(host, "while test -e \"$0\"; do sleep 0.2; done")?;
    host.signal_agent(RESTART_SIGNAL)?;
    wait_for_h2_to_own_all(&lab)?;
    fs::remove_file(hanging)?;
    ensure_handover_because(&lab, "has not finished")
}

#[test]
#[ignore = "needs root"]
fn hands_over_while_a_hook_runs_and_on_ctrl_c() -> Result<()> {
    let lab = start(Plan::hosts(2))?;
    let host = lab.host(1);

    let block = host.dir().join("block");
    fs::write(&block, "")?;
    let drained = host.onemac(&["drain", "--service", "app"])?;
    ensure!(drained.code == 0, "{drained:?}");
    lab.wait_until("h2 to wait for the hook", PATIENCE, || {
        Ok(lab.host(2).agent_log(20).contains("wait for h1's hooks"))
    })?;

    host.signal_agent(RESTART_SIGNAL)?;
    wait_for_h2_to_own_all(&lab)?;
    fs::remove_file(block)?;
    wait_for_hooks(&lab, lab.host(2), "standby active")?;
    ensure_handover_because(&lab, "a role hook is running")?;
    ensure!(hooks(host) == "standby active standby stopped");

    // Without systemd, the same signal is Ctrl-C, and no agent follows.
    host.start_agent()?;
    lab.wait_settled()?;
    wait_for_hooks(&lab, host, "standby active standby stopped standby")?;
    host.signal_agent(Signal::SIGINT)?;
    ensure_handover(&lab)
}

/// Restarts one host after the other, and then both at once.
fn restarts_change_nothing(plan: Plan) -> Result<()> {
    let lab = start_with_long_lease(plan)?;
    let (h1, h2) = (lab.host(1), lab.host(2));

    let logs_before = [hooks(h1), hooks(h2)];
    let incarnations = [h1.incarnation()?, h2.incarnation()?];
    let connections = ConnectionPool::open(&lab, 40)?;

    for hosts in [&[h1][..], &[h2], &[h1, h2]] {
        restart_units(&lab, hosts)?;
        lab.wait_settled()?;
        connections.wait_unbroken("after a restart", PATIENCE)?;
    }

    ensure!(
        [h1.incarnation()?, h2.incarnation()?] == incarnations,
        "a host has left the cluster and rejoined"
    );
    let logs = [hooks(h1), hooks(h2)];
    ensure!(logs == logs_before, "{logs:?} after {logs_before:?}");
    Ok(())
}

/// Each host has a systemd of its own. An agent exits only after a lease renewal, so it may wait for
/// its peer's next agent.
fn restart_units(lab: &Lab, hosts: &[&Host]) -> Result<()> {
    for host in hosts {
        host.signal_agent(RESTART_SIGNAL)?;
    }

    let mut waiting = hosts.to_vec();
    while !waiting.is_empty() {
        let has_exited = |host: &&Host| !host.agent_is_running();
        lab.wait_until("an agent to exit", PATIENCE, || {
            Ok(waiting.iter().any(has_exited))
        })?;

        for host in waiting.extract_if(.., |host| has_exited(host)) {
            ensure!(host.wait_agent_exit(PATIENCE)?.success());
            start_unit(host)?;
        }
    }
    Ok(())
}

/// Builds a pair with the service `app`, and starts its servers.
fn build(mut plan: Plan) -> Result<Lab> {
    plan.config.more += SERVICES;
    let lab = Lab::build(&plan)?;
    lab.start_echo_servers()?;

    for host in lab.hosts() {
        let dir = host.dir().display();
        host.netns().ip(&format!("link set lo alias {dir}"))?;
    }
    Ok(lab)
}

/// Starts a pair in which h1 is active for `app`.
fn start(plan: Plan) -> Result<Lab> {
    let lab = build(plan)?;
    for (host, expected) in lab.hosts().iter().zip(["standby active", "standby"]) {
        start_unit(host)?;
        wait_for_hooks(&lab, host, expected)?;
    }

    lab.wait_settled()?;
    Ok(lab)
}

/// Like [`start`], with a lease that outlasts a restart.
fn start_with_long_lease(plan: Plan) -> Result<Lab> {
    let lab = build(plan.lease(&format!("{}s", LONG_LEASE.as_secs())))?;
    let (h1, h2) = (lab.host(1), lab.host(2));

    // A host that started alone would wait for its peer for longer than the lease.
    start_unit(h1)?;
    start_unit(h2)?;
    lab.wait_settled()?;
    lab.wait_until("the hooks of the first roles", PATIENCE, || {
        Ok(has_finished_hooks(h1, "active") && has_finished_hooks(h2, "standby"))
    })?;
    Ok(lab)
}

/// Starts an agent that takes itself to be run by systemd.
fn start_unit(host: &Host) -> Result<()> {
    host.start_agent_with(AgentOptions {
        environment: vec![("NOTIFY_SOCKET".into(), host.dir().join("notify").into())],
        ..AgentOptions::default()
    })
}

/// Replaces a host's binary with a shell command.
fn install_script(host: &Host, command: &str) -> Result<()> {
    let script = host.dir().join("script");
    fs::write(&script, format!("#!/bin/sh\n{command}\n"))?;
    fs::set_permissions(&script, PermissionsExt::from_mode(0o755))?;
    host.install_binary(&script)?;
    Ok(fs::remove_file(script)?)
}

fn ensure_handover_because(lab: &Lab, reason: &str) -> Result<()> {
    ensure_handover(lab).with_context(|| format!("no handover for `{reason}`"))?;

    let log = lab.host(1).agent_log(100);
    let explanation = log.lines().rfind(|line| line.contains("hands them over"));
    ensure!(
        explanation.is_some_and(|line| line.contains(reason)),
        "`{reason}` is not the reason in:\n{log}"
    );
    Ok(())
}

/// Waits for h1's agent to exit, and checks that it has left the cluster in order.
fn ensure_handover(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    ensure!(host.wait_agent_exit(PATIENCE)?.success());

    let interfaces = host.netns().ip("link show")?;
    ensure!(!interfaces.contains("onemac0"), "h1 still has the VIPs");
    ensure!(hooks(host).ends_with("stopped"), "{}", hooks(host));
    wait_for_h2_to_own_all(lab)
}

fn wait_for_h2_to_own_all(lab: &Lab) -> Result<()> {
    let all = lab.config().slices;
    let owns_all = || {
        let status = lab.host(2).status()?;
        let services = status["services"].as_array().context("no services")?;
        Ok(services.iter().all(|service| service["owned"] == all))
    };
    lab.wait_until("h2 to own every slice", PATIENCE, owns_all)
        .map(drop)
}

/// Returns the roles for which a host's hook has run, separated by spaces.
fn hooks(host: &Host) -> String {
    let log = fs::read_to_string(host.dir().join("roles")).unwrap_or_default();
    Vec::from_iter(log.lines()).join(" ")
}

/// A hook logs its role before it ends, and a restart hands over until the agent has seen that end.
fn has_finished_hooks(host: &Host, role: &str) -> bool {
    let log = host.agent_log(100);
    let last_end = log.lines().rfind(|line| line.ends_with("have finished"));
    last_end.is_some_and(|line| line.contains(&format!("`{role}` hooks")))
}

fn wait_for_hooks(lab: &Lab, host: &Host, expected: &str) -> Result<()> {
    let last_role = expected.rsplit(' ').next().unwrap_or_default();
    let have_run = || {
        let found = hooks(host);
        ensure!(found == expected, "found `{found}`");
        Ok(has_finished_hooks(host, last_role))
    };
    let what = format!("the hooks `{expected}` on {}", host.name());
    lab.wait_until(&what, PATIENCE, have_run).map(drop)
}
