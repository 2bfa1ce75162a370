//! Tests a server that repeatedly fails and recovers.

use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::PATIENCE;
use onemac_test_env::clients::dns::Prober;

use super::cluster::{DNS, service_status, start, wait_owned};

/// Maximum number of failures to inject. The hold-down time doubles with each one. A machine stall
/// may hide one hold-down, but the next is longer still.
const ROUNDS: usize = 6;

#[test]
#[ignore = "needs root"]
fn hold_down_grows_for_flapping_server() -> Result<()> {
    let lab = start(2, DNS)?;
    wait_owned(&lab, "dns", &[512, 512])?;
    let flapping = lab.host(2);
    let mut pauses = Vec::new();
    for _ in 0..ROUNDS {
        flapping.kill_nameserver();
        let mut held = 0;
        lab.wait_until("h2 to be ill", PATIENCE, || {
            let told = service_status(flapping, "dns")?;
            held = told["held_out_s"].as_u64().unwrap_or(0);
            Ok(told["healthy"] == false)
        })?;
        // Otherwise the wait at the end of this round could pass before the slices have left.
        wait_owned(&lab, "dns", &[1024, 0])?;

        // The server responds again immediately, but is still held down.
        flapping.start_nameserver()?;
        if pauses.last().is_none_or(|last| held > *last) && held > 0 {
            pauses.push(held);
        }
        let third = pauses.len() == 3;
        if third {
            let text = flapping.onemac(&["status"])?.stdout;
            // The wording depends on whether the check has noticed the recovery yet.
            let shows_time =
                text.contains("held down for another") || text.contains("the hold-down ends in");
            ensure!(text.contains("dns") && shows_time, "{text}");
            let told = service_status(flapping, "dns")?;
            ensure!(
                told["held_out_s"].as_u64() > Some(0) && told["owned"] == 0,
                "{told}"
            );
        }
        wait_owned(&lab, "dns", &[512, 512])?;
        if third {
            return Ok(());
        }
    }
    anyhow::bail!("the pauses do not grow: {pauses:?} seconds were seen");
}

#[test]
#[ignore = "needs root"]
fn hold_down_ends_when_no_other_host_can_serve() -> Result<()> {
    let lab = start(
        2,
        &DNS.replace("    check:", "    all_failed: silent\n    check:"),
    )?;
    wait_owned(&lab, "dns", &[512, 512])?;
    lab.host(1).kill_nameserver();
    wait_owned(&lab, "dns", &[0, 1024])?;
    let flapping = lab.host(2);
    for _ in 0..ROUNDS * 2 {
        flapping.kill_nameserver();
        wait_owned(&lab, "dns", &[0, 0])?;
        let held = Duration::from_secs(
            service_status(flapping, "dns")?["held_out_s"]
                .as_u64()
                .unwrap_or(0),
        );
        flapping.start_nameserver()?;
        wait_owned(&lab, "dns", &[0, 1024])?;
        // The wait above would have timed out if a hold-down this long had run its course.
        if held > PATIENCE + PATIENCE / 4 {
            return Prober::new(lab.clients(), 20, 20)
                .udp()?
                .ensure_answered_once("after the last failure");
        }
    }
    anyhow::bail!("the hold-down time did not grow")
}
