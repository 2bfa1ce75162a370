//! Tests checks that run only on the active host.

use anyhow::{Result, ensure};
use onemac_test_env::{Lab, Plan};

use super::{PATIENCE, PORT, run, wait_for_clients};

#[test]
#[ignore = "needs root"]
fn crash_of_the_active_server_moves_the_role() -> Result<()> {
    let mut plan = Plan::hosts(2).lease("3s");
    plan.config.more = format!(
        "services:
  - name: app
    ports: [{PORT}]
    mode: single
    check:
      - {{ type: exec, command: [/bin/true], timeout: 1s }}
      - {{ type: tcp, interval: 300ms, active_only: true, start_period: 8s }}
"
    );
    let lab = Lab::build(&plan)?;
    let (first, second) = (lab.host(1), lab.host(2));
    let crashing = first.start_server(PORT)?;
    first.start_agent()?;
    wait_for_clients(&lab, "h1")?;
    second.start_agent()?;
    let is_healthy = || run(first, &["doctor"]).map(|_| true);
    lab.wait_until(
        "a healthy cluster, although the standby runs no server",
        PATIENCE,
        is_healthy,
    )?;

    drop(crashing);
    lab.wait_until("h2 to become active", PATIENCE, || {
        Ok(second.agent_log(200).contains("is active for service app"))
    })?;
    let _started = second.start_server(PORT)?;
    wait_for_clients(&lab, "h2")?;
    ensure!(
        first.agent_log(200).contains("check 2: "),
        "{}",
        first.agent_log(20)
    );
    lab.wait_until("h1 to be a healthy standby again", PATIENCE, is_healthy)?;
    run(first, &["switchover", "h1"]).map(drop)
}
