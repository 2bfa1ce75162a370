//! Tests that lease renewal does not interfere with other programs, and that their nftables changes
//! do not affect the lease.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::{Host, Lab, PATIENCE, Plan, generation, has_warning, known_phrase};
use parking_lot::Mutex;

/// Runs these tests one at a time. While one test loads large rulesets, the kernel has no time to
/// process another test's packets.
static ALONE: Mutex<()> = Mutex::new(());

/// Long enough for about thirty lease renewals.
const QUIET: Duration = Duration::from_secs(3);

fn ensure_served(lab: &Lab, when: &str) -> Result<()> {
    Prober::new(lab.clients(), 100, 100)
        .udp()?
        .ensure_answered_once(when)
}

fn lease_ms(host: &Host) -> Result<u64> {
    Ok(host.status()?["lease_ms"].as_u64().unwrap_or_default())
}

#[test]
#[ignore = "needs root"]
fn hosts_with_a_slow_heartbeat_serve_and_miss_no_probes() -> Result<()> {
    let _alone = ALONE.lock();
    let mut plan = Plan::hosts(3).lease("10s");
    plan.config.heartbeat = Some("2s".into());
    let lab = Lab::start(&plan)?;
    // Wait long enough for more probes than the probe history holds.
    sleep(Duration::from_secs(20));
    let status = lab.host(1).status()?;
    ensure!(
        !has_warning(&status, "vip-traffic-not-received"),
        "probes are missed: {}",
        status["warnings"]
    );
    ensure_served(&lab, "with a heartbeat of two seconds")
}

/// A program that reads a large ruleset has to start over after every commit.
#[test]
#[ignore = "needs root"]
fn lease_renewal_commits_no_transactions() -> Result<()> {
    let _alone = ALONE.lock();
    retry_on_disturbance(renews_and_commits_nothing)
}

fn renews_and_commits_nothing() -> Result<()> {
    // Use a long lease. If a machine stall let it expire, the agent would have to commit a new one.
    let lab = Lab::start(&Plan::hosts(2).lease("3s"))?;
    ensure_served(&lab, "before")?;
    let host = lab.host(1);
    let mut quiet = (generation(host.netns())?, Instant::now());
    let mut renewed = 0;
    let mut lowest = u64::MAX;
    // The agent may still be committing changes from its startup.
    lab.wait_until("renewals, and no transaction for as long", PATIENCE, || {
        let now = generation(host.netns())?;
        let left = lease_ms(host)?;
        if now != quiet.0 || left == 0 || !host.has_lease()? {
            (quiet, renewed, lowest) = ((now, Instant::now()), 0, u64::MAX);
            return Ok(false);
        }
        renewed += u32::from(left > lowest);
        lowest = left;
        // A busy machine yields only a few samples.
        Ok(renewed > 0 && quiet.1.elapsed() > QUIET)
    })?;
    ensure_served(&lab, "meanwhile")?;
    onemac_test_env::ensure_on_time!(
        generation(host.netns())? == quiet.0,
        "queries made the agent commit something"
    );
    Ok(())
}

/// Other programs commit transactions, some of them large. Neither they nor the agent may be
/// blocked by the other.
#[test]
#[ignore = "needs root"]
fn lease_survives_large_ruleset_loads() -> Result<()> {
    let _alone = ALONE.lock();
    retry_on_disturbance(keeps_its_lease_beside_large_rulesets)
}

fn keeps_its_lease_beside_large_rulesets() -> Result<()> {
    // Each transaction occupies a CPU for 200 ms or more, which could make a shorter lease expire.
    let lab = Lab::start(&Plan::hosts(2).lease("3s"))?;
    let host = lab.host(1);
    let elements: Vec<String> = (0..50_000u32)
        .map(|n| std::net::Ipv4Addr::from(0x0a00_0000 + n).to_string())
        .collect();
    let file = host.dir().join("large.nft");
    std::fs::write(
        &file,
        format!(
            "table ip large\ndelete table ip large\ntable ip large {{ set s {{ type ipv4_addr; elements = {{ {} }}; }}; }}\n",
            elements.join(", ")
        ),
    )?;
    for _ in 0..3 {
        host.netns()
            .run("nft", &["-f", &file.display().to_string()])?;
        // The listing would never finish if the agent committed continuously.
        host.netns()
            .run("timeout", &["120", "nft", "list", "ruleset"])?;
    }
    sleep(Duration::from_secs(1));
    let log = host.agent_log(1000);
    for phrase in [
        "reinstalling the nftables rules",
        "the lease expired because",
    ] {
        onemac_test_env::ensure_on_time!(!log.contains(known_phrase(phrase)), "{log}");
    }
    lab.wait_settled()?;
    ensure_served(&lab, "afterwards")
}
