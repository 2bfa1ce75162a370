//! Tests the processes that scripts leave in the background when the drop-in is installed.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use anyhow::Result;
use nix::sys::signal::Signal;
use onemac_test_env::{AgentOptions, Lab, Plan};

use super::{PATIENCE, run};

/// Starts one worker for each name. After a restart or a crash, it prints more than a pipe holds,
/// and records that it could. The hook `slow` is still running when the agent is killed.
const SCRIPT: &str = r#"#!/bin/sh
cd "${0%/*}" && mkdir "$1" 2>/dev/null || exit 0
for step in start restart crash; do
    until test -e $step; do test -e "$0" && sleep 0.1 || exit; done
    { test $step = start || seq 30000; } && touch "$1/$step"
done &
test "$1" != slow || wait
"#;

#[test]
#[ignore = "needs root"]
fn background_processes_outlive_their_script_and_the_agent() -> Result<()> {
    let mut plan = Plan::hosts(1).lease("3s");
    plan.config.more = "on_event: [/usr/bin/env, start-worker, event]
services:
  - name: default
    mode: single
    check: { type: exec, command: [/usr/bin/env, start-worker, check], user: root, timeout: 60s }
    role_hooks:
      - { when: [active], command: [/usr/bin/env, start-worker, hook] }
      - { when: [stopped], command: [/usr/bin/env, start-worker, slow], timeout: 60s }
"
    .into();
    let lab = Lab::build(&plan)?;
    let host = lab.host(1);
    let dir = host.dir().join("workers");
    fs::create_dir(&dir)?;
    fs::write(dir.join("start-worker"), SCRIPT)?;
    fs::set_permissions(dir.join("start-worker"), fs::Permissions::from_mode(0o755))?;
    let path = format!("{}:{}", dir.display(), std::env::var("PATH")?);
    let environment = vec![
        ("ONEMAC_SCRIPTS".into(), "unrestricted".into()),
        ("PATH".into(), path.into()),
    ];
    host.start_agent_with(AgentOptions {
        environment,
        ..AgentOptions::default()
    })?;

    let ensure_working = |step: &str, workers: &[&str]| -> Result<()> {
        fs::write(dir.join(step), "")?;
        for worker in workers {
            let is_done = || Ok(dir.join(worker).join(step).exists());
            lab.wait_until(
                &format!("the worker `{worker}` after the {step}"),
                PATIENCE,
                is_done,
            )?;
        }
        Ok(())
    };
    ensure_working("start", &["check", "hook", "event"])?;
    lab.wait_active_hooks(host, "default")?;
    run(host, &["restart"])?;
    ensure_working("restart", &["check", "hook", "event"])?;
    host.signal_agent(Signal::SIGTERM)?;
    ensure_working("restart", &["slow"])?;
    host.signal_agent(Signal::SIGKILL)?;
    host.wait_agent_exit(PATIENCE)?;
    ensure_working("crash", &["check", "hook", "event", "slow"])
}
