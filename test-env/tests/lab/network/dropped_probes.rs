//! Tests the check for duplicate VIPs on a host whose kernel drops the probes, as it does when a
//! queue is full.

use anyhow::{Result, ensure};
use onemac_test_env::{Host, Lab, PATIENCE, Plan, addr, known_phrase};

/// Makes the sending of the next `count` probes for the IPv4 VIP fail with ENOBUFS.
fn drop_probes(host: &Host, count: u32) -> Result<()> {
    let vip = addr::VIP4;
    let chain = format!(
        "type filter hook egress device eth0 priority 0; \
         arp daddr ip {vip} numgen inc mod 1000000 < {count} drop;"
    );
    let table = format!("flush ruleset; table netdev overload {{ chain full {{ {chain} }}; }}");
    host.netns().run("nft", &[&table]).map(drop)
}

/// Starts the agent, which must fail, and returns its error message.
fn failed_start(host: &Host) -> Result<String> {
    host.start_agent()?;
    ensure!(!host.wait_agent_exit(PATIENCE)?.success());
    Ok(host.agent_log(1))
}

#[test]
#[ignore = "needs root"]
fn startup_check_repeats_a_dropped_probe() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(1))?;
    let host = lab.host(1);
    let vip = addr::VIP4;
    lab.neighbour().ip(&format!("addr add {vip}/32 dev eth0"))?;

    // The check has two rounds, so it would miss the neighbour if it only ignored the errors.
    drop_probes(host, 5)?;
    let error = failed_start(host)?;
    ensure!(
        error.contains(known_phrase("is already used by")),
        "{error}"
    );

    drop_probes(host, 1000)?;
    let error = failed_start(host)?;
    ensure!(error.contains(known_phrase("keeps dropping")), "{error}");
    ensure!(!error.contains("root"), "{error}");

    lab.neighbour().ip(&format!("addr del {vip}/32 dev eth0"))?;
    drop_probes(host, 5)?;
    host.start_agent()?;
    lab.wait_settled().map(drop)
}
