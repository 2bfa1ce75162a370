//! Tests chitchat, the fallback that delivers the body of a report when the direct messages that
//! carry it are lost, and that a host outlives a crash of it.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use onemac_test_env::{Host, Lab, PATIENCE, Plan, known_code, warning_says};

/// Offset of a report's message type in a datagram, after the UDP header, the authentication
/// header, and a message header with a host name of two letters. See
/// `docs/internals/wire-format.md`.
const TYPE_OFFSET_BITS: usize = (8 + 41 + 21) * 8;

#[test]
#[ignore = "needs root"]
fn chitchat_delivers_a_body_that_heartbeats_cannot() -> Result<()> {
    // The lease must outlast the ten seconds before a body is published, and the next round of
    // chitchat.
    let lab = Lab::start(&Plan::hosts(2).lease("60s"))?;
    // Drop h2's heartbeat frames, and its datagrams of kind 2 (report) unless they are of type 0
    // (heartbeat without a body).
    let rules = format!(
        "table netdev bodies {{ chain from_h2 {{ type filter hook ingress device h2 priority 0; \
         ether type 0x88b5 drop; ip daddr {} udp dport 7946 @th,64,8 2 @th,{TYPE_OFFSET_BITS},8 \
         != 0 drop; }}; }}",
        lab.host(1).v4()
    );
    lab.switch().netns().run("nft", &[&rules])?;
    let changed = Instant::now();
    let output = lab.host(2).onemac(&["weight", "h2", "7"])?;
    ensure!(output.code == 0, "{output:?}");
    lab.wait_until("h1 to learn the new weight", Duration::from_mins(1), || {
        Ok(lab.host(1).status()?["hosts"][1]["weight"] == 7)
    })?;
    ensure!(
        changed.elapsed() > Duration::from_secs(9),
        "the body arrived before chitchat can have published it"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn host_keeps_serving_when_chitchat_panics() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let [h1, h2] = [1, 2].map(|number| lab.host(number));
    h1.start_agent_with_panics(&[])?;
    h2.start_agent()?;
    lab.wait_settled()?;
    let run = h1.status()?["run"].clone();

    fs::write(h1.dir().join("panics/gossip"), "")?;
    lab.wait_until("the warning", PATIENCE, || {
        Ok(warning_says(&h1.status()?, "thread-restarted", "`gossip`"))
    })?;

    // Only chitchat carries the traffic, and h2's new agent has none of it yet.
    let output = h2.onemac(&["restart"])?;
    ensure!(output.code == 0, "{output:?}");
    let knows_all_traffic = |host: &Host| -> Result<bool> {
        let hosts = &host.status()?["hosts"];
        Ok((0..2).all(|index| hosts[index]["packets_per_second"].is_object()))
    };
    lab.wait_until("gossip to resume", PATIENCE, || {
        Ok(knows_all_traffic(h1)? && knows_all_traffic(h2)?)
    })?;

    let status = h1.onemac(&["status"])?.stdout;
    ensure!(status.contains("[thread-restarted]"), "{status}");
    ensure!(!status.contains(known_code("task-failed")), "{status}");
    ensure!(h1.status()?["run"] == run, "the agent has restarted");
    lab.wait_settled().map(drop)
}
