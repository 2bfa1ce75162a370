//! Tests router faults and faults on one host's link.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use onemac_test_env::dns::Prober;
use onemac_test_env::pair::{Scenario, drop_at_switch};
use onemac_test_env::{Capture, Frame, Lab, Plan, addr};

use super::{PATIENCE, owned, wait_served_by};

/// Runs a scenario on a pair that has been up for `uptime`. Returns whether h2 kept its lease throughout.
fn h2_takes_over(scenario: Scenario, uptime: Duration) -> Result<bool> {
    let lab = Lab::build(&Plan::hosts(2).lease("3s"))?;
    scenario.prepare(&lab)?;
    lab.start_nameservers()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let incarnation = lab.host(2).incarnation()?;
    sleep(uptime);
    scenario.inject(&lab)?;
    wait_served_by(&lab, &[2], &scenario.clients(&lab))?;
    Ok(lab.host(2).incarnation()? == incarnation)
}

fn h2_takes_over_without_a_pause(scenario: Scenario, uptime_s: u64) -> Result<()> {
    ensure!(h2_takes_over(scenario, Duration::from_secs(uptime_s))?, "h2 gave up its own slices on the way");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn failover_succeeds_when_the_router_rate_limits_ping() -> Result<()> {
    h2_takes_over_without_a_pause(Scenario::RouterLimitsPing, 3)
}

#[test]
#[ignore = "needs root"]
fn failover_succeeds_when_the_router_stops_answering_ping() -> Result<()> {
    h2_takes_over_without_a_pause(Scenario::RouterStopsPing, 3)
}

#[test]
#[ignore = "needs root"]
fn failover_succeeds_when_the_router_rate_limits_arp() -> Result<()> {
    h2_takes_over(Scenario::RouterLimitsArp, Duration::from_secs(3)).map(drop)
}

#[test]
#[ignore = "needs root"]
fn failover_succeeds_when_the_only_known_neighbour_is_unplugged() -> Result<()> {
    h2_takes_over(Scenario::NeighbourUnplugged, Duration::from_secs(3)).map(drop)
}

#[test]
#[ignore = "needs root"]
fn survivor_serves_when_the_router_fails_with_its_peer_and_returns() -> Result<()> {
    h2_takes_over(Scenario::RouterAndHostFail, Duration::from_secs(1)).map(drop)
}

#[test]
#[ignore = "needs root"]
fn host_that_stops_receiving_right_after_startup_yields() -> Result<()> {
    h2_takes_over_without_a_pause(Scenario::StopsReceiving, 0)
}

#[test]
#[ignore = "needs root"]
fn host_that_receives_few_frames_yields() -> Result<()> {
    h2_takes_over_without_a_pause(Scenario::ReceivesLittle, 1)
}

#[test]
#[ignore = "needs root"]
fn host_that_receives_only_arp_yields() -> Result<()> {
    h2_takes_over_without_a_pause(Scenario::ReceivesOnlyArp, 1)
}

/// If the frame is an ARP request or neighbour solicitation for the router, returns whether it lacks a source address.
/// Returns `None` for any other frame.
fn probe_of_router(frame: &Frame) -> Option<bool> {
    let data = &frame.data;
    match data.get(12..14)? {
        [0x08, 0x06] if data[21] == 1 && data[38..42] == addr::ROUTER4.octets() => {
            Some(data[28..32] == [0; 4])
        }
        [0x86, 0xdd] if data.get(54) == Some(&135) && data.get(62..78)? == addr::ROUTER6.octets() => {
            Some(data[22..38] == [0; 16])
        }
        _ => None,
    }
}

/// A probe without a source address makes a booting router give up its own address.
#[test]
#[ignore = "needs root"]
fn lone_host_probes_the_router_gently_and_never_like_duplicate_address_detection() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    Scenario::RouterStopsPing.inject(&lab)?;
    let (capture, started) = (Capture::start(lab.host(2).netns(), "eth0")?, Instant::now());
    lab.host(2).start_agent()?;
    lab.wait_until("h2 serves", PATIENCE, || Ok(owned(lab.host(2)) == 1024))?;
    for is_up in [true, false, true] {
        lab.switch().set_port("router", is_up)?;
        sleep(Duration::from_secs(3));
    }
    let probes: Vec<bool> =
        capture.stop()?.iter().filter(|it| it.outgoing).filter_map(probe_of_router).collect();
    ensure!(!probes.contains(&true), "a probe had no source address");
    // Allow for the rate limit, its burst allowance, and a few requests from the kernel.
    let limit = started.elapsed().as_secs() * 5 / 4 + 40 + 6;
    ensure!((3..=limit).contains(&(probes.len() as u64)), "{} probes; the limit is {limit}", probes.len());
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn host_that_loses_most_of_what_it_sends_gives_up_its_slices() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(4).lease("3s"))?;
    drop_at_switch(&lab, "iifname h2 numgen random mod 100 < 70")?;
    wait_served_by(&lab, &[1, 3, 4], &Prober::new(lab.clients(), 20, 20))
}

/// Heartbeats still pass over the gossip network, and the router has never replied to h1.
#[test]
#[ignore = "needs root"]
fn host_that_cannot_send_since_it_started_gives_up_its_slices() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2).lease("3s").with_gossip_network())?;
    drop_at_switch(&lab, "iifname h1")?;
    lab.start_nameservers()?;
    lab.start_agents()?;
    wait_served_by(&lab, &[2], &Prober::new(lab.clients(), 20, 0))
}

/// h1 alone is a quorum. It hears h2, which receives the router's frames and so does not report that it is isolated.
#[test]
#[ignore = "needs root"]
fn quorum_serves_without_a_joining_host_that_receives_no_heartbeats() -> Result<()> {
    let mut plan = Plan::hosts(2).lease("3s");
    plan.config.more = "partition: majority\n".into();
    let lab = Lab::start(&plan)?;
    let clients = Prober::new(lab.clients(), 20, 0);
    let _traffic = clients.watch(Duration::from_millis(100))?;
    lab.host(2).kill_agent();
    drop_at_switch(&lab, "iifname h1 oifname h2")?;
    lab.host(2).start_agent()?;
    wait_served_by(&lab, &[1], &clients)
}
