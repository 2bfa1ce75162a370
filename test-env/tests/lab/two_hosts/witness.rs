//! Tests witnesses that run while both real hosts are down.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use onemac_test_env::{Lab, Plan, has_warning};

use super::{PATIENCE, clients, wait_served_by};

/// Builds a lab in which h1 and h2 serve and the other hosts are witnesses.
fn pair_with_witnesses(count: u8) -> Result<Lab> {
    let mut plan = Plan::hosts(2 + count);
    plan.config.more = "services: [{ name: default, hosts: [h1, h2] }]\n".into();
    let lab = Lab::build(&plan)?;
    lab.start_nameservers()?;
    Ok(lab)
}

fn start_witness(lab: &Lab, host: usize) -> Result<()> {
    lab.host(host).start_agent()?;
    lab.wait_until("the witness has joined", PATIENCE, || {
        Ok(lab
            .host(host)
            .status()
            .is_ok_and(|status| status["state"] == "serving"))
    })?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn witness_with_an_old_secret_does_not_lock_out_the_pair() -> Result<()> {
    let lab = pair_with_witnesses(1)?;
    lab.host(3).write_secret(&"5a".repeat(32), 0o600)?;
    start_witness(&lab, 3)?;
    lab.host(1).start_agent()?;
    lab.host(2).start_agent()?;
    wait_served_by(&lab, &[1, 2], &clients(&lab))
}

#[test]
#[ignore = "needs root"]
fn witnesses_alone_do_not_report_blocked_arp_replies() -> Result<()> {
    let lab = pair_with_witnesses(2)?;
    start_witness(&lab, 3)?;
    start_witness(&lab, 4)?;
    // Replies count as blocked after about 3 s.
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(6) {
        let status = lab.host(3).status()?;
        ensure!(
            !has_warning(&status, "arp-replies-blocked"),
            "{}",
            status["warnings"]
        );
        std::thread::sleep(Duration::from_millis(500));
    }
    Ok(())
}
