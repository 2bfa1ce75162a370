//! Tests a host on which another program keeps changing its own table, as fail2ban does.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::measure::watch::CpuUsage;
use onemac_test_env::{Host, Lab, PATIENCE, Plan, ensure_on_time};

const COMMITS: u8 = 15;

fn start() -> Result<Lab> {
    let mut plan = Plan::hosts(1).lease("3s");
    plan.config.more += "services:\n";
    for port in 9000..9005 {
        plan.config.more += &format!("  - {{ name: s{port}, ports: [{port}] }}\n");
    }

    let lab = Lab::start(&plan)?;
    let table = "add table inet bans; add set inet bans banned { type ipv4_addr; }";
    lab.host(1).netns().run("nft", &[table])?;
    Ok(lab)
}

fn ban(number: u8) -> String {
    format!("add element inet bans banned {{ 198.18.0.{number} }}")
}

/// Returns the CPU time that the netfilter thread spends on a commit. The median ignores its other
/// work, such as taking the slices again after a stall.
fn cost(host: &Host, command: impl Fn(u8) -> String) -> Result<Duration> {
    let pid = host.agent_pid().expect("the agent runs");
    let used = || CpuUsage::for_threads(pid, Some("netfilter")).map(|usage| usage.ran);

    let mut costs = Vec::new();
    for number in 0..COMMITS {
        let before = used()?;
        host.netns().run("nft", &[&command(number)])?;
        sleep(Duration::from_millis(100));
        costs.push(used()? - before);
    }

    costs.sort();
    Ok(costs[costs.len() / 2])
}

#[test]
#[ignore = "needs root"]
fn only_commits_to_our_tables_cost_a_comparison_each() -> Result<()> {
    let lab = start()?;
    let harmless = "add chain inet onemac unused; delete chain inet onemac unused";

    let ours = cost(lab.host(1), |_| harmless.to_owned())?;
    let foreign = cost(lab.host(1), ban)?;
    ensure!(
        foreign * 3 < ours,
        "a commit to another table costs {foreign:?}, and one to ours {ours:?}"
    );
    Ok(())
}

/// If these repairs had to wait for the paced comparison, each but the first would take 10 s.
#[test]
#[ignore = "needs root"]
fn changes_to_our_tables_are_repaired_without_a_pause() -> Result<()> {
    // Each change, and the object that shows its repair.
    const CHANGES: [(&str, &str); 5] = [
        (
            "flush chain netdev onemac leased",
            "chain netdev onemac leased",
        ),
        (
            "flush map netdev onemac chains_s9000",
            "map netdev onemac chains_s9000",
        ),
        ("add chain inet onemac unused", "chains inet"),
        (
            "add rule netdev onemac leased counter",
            "chain netdev onemac leased",
        ),
        ("delete table inet onemac", "chains inet"),
    ];

    retry_on_disturbance(|| {
        let lab = start()?;
        let nft = |command: &str| lab.host(1).netns().run("nft", &["--stateless", command]);

        for (number, (change, object)) in (0..).zip(CHANGES) {
            let count_lines = || nft(&format!("list {object}")).map(|text| text.lines().count());
            let intact = count_lines()?;

            nft(&ban(number))?;
            nft(change)?;
            let took = lab.wait_until(&format!("the repair after `{change}`"), PATIENCE, || {
                Ok(count_lines()? == intact)
            })?;
            ensure_on_time!(
                took < Duration::from_secs(5),
                "`{change}` took {took:?} to repair"
            );
        }
        Ok(())
    })
}
