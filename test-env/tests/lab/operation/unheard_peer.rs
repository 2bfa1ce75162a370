//! Tests what an operator sees of a peer that has been silent since the local agent was restarted.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::{Lab, PATIENCE, Plan};
use serde_json::json;

/// The restart and the commands after it have the second half, which is ample on a busy machine.
const LEASE: Duration = Duration::from_secs(20);
const SERVICE_OF_H2: &str = "services: [{ name: db, ports: [5432], mode: single, hosts: [h2, h1], \
                             preempt: true }]\n";

#[test]
#[ignore = "needs root"]
fn paused_peer_is_neither_an_old_release_nor_an_outage_after_a_restart() -> Result<()> {
    let mut plan = Plan::hosts(2).lease(&format!("{}s", LEASE.as_secs()));
    plan.config.more += SERVICE_OF_H2;
    let lab = Lab::start(&plan)?;
    let (restarted, paused) = (lab.host(1), lab.host(2));
    let is_h2_active = || Ok(restarted.status()?["hosts"][1]["slices"]["db"] == 1024);
    lab.wait_until("h2 to be active", PATIENCE, is_h2_active)?;

    let file = lab.dir().join("new.yaml");
    fs::write(&file, lab.config().to_string())?;
    let (status, text, preview) = paused.with_agent_paused(|| {
        // A restart follows a lease renewal, and there is none until the peer has been silent for
        // half a lease. The command would not wait that long.
        sleep(LEASE / 2);
        let restart = restarted.onemac(&["restart"])?;
        ensure!(restart.code == 0, "{restart:?}");

        let text = restarted.onemac(&["status"])?.stdout;
        let preview = restarted.onemac(&["apply", "--dry-run", &file.display().to_string()])?;
        Ok((restarted.status()?, text, preview))
    })?;

    let protocol = &status["protocol"];
    ensure!(
        protocol["cluster"] == protocol["speaks"] && protocol["waits_for"] == json!([]),
        "h2 counts as an older release: {protocol}\n{text}"
    );
    ensure!(status["hosts"][1]["unheard"] == true, "{status}");
    ensure!(
        text.starts_with("WARNING: h1 has not heard from h2") && text.contains("not heard yet"),
        "{text}"
    );
    ensure!(preview.code == 0, "{preview:?}");

    lab.wait_until("h1 to hear that h2 is active", PATIENCE, is_h2_active)?;
    let status = restarted.status()?;
    ensure!(status["hosts"][1]["unheard"].is_null(), "{status}");
    Ok(())
}
