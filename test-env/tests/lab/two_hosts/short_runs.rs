//! Tests a pair in which one agent is killed just after each start, as by a memory limit.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::{Direction, Host, Lab, Plan, TrafficClass, ensure_on_time, known_phrase};

use super::{LEASE, PATIENCE, SCALED_TIMING, clients, open_sessions, plan, wait_served_by};

/// An agent that has run for this long no longer counts as killed at its start.
const SHORT_RUN: Duration = Duration::from_secs(3);

/// Replaces a host's agent, and returns as soon as the new one runs its event loop.
fn replace_agent(host: &Host) -> Result<()> {
    host.kill_agent();
    host.start_agent()?;

    let start = Instant::now();
    while host.status().is_err() {
        ensure!(start.elapsed() < PATIENCE, "the agent does not start");
        sleep(Duration::from_millis(5));
    }
    Ok(())
}

/// Like [`replace_agent`], but also returns if the new agent announces a wait.
fn replace_agent_without_waiting(host: &Host) -> Result<()> {
    host.kill_agent();
    host.start_agent()?;

    let start = Instant::now();
    while count_waits(host) == 0 && host.status().is_err() {
        ensure!(start.elapsed() < PATIENCE, "the agent does not start");
        sleep(Duration::from_millis(5));
    }
    Ok(())
}

fn count_waits(host: &Host) -> usize {
    let log = host.agent_log(10_000);
    log.matches(known_phrase("killed just after their start"))
        .count()
}

#[test]
#[ignore = "needs root"]
fn healthy_host_keeps_its_lease() -> Result<()> {
    retry_on_disturbance(|| {
        let lab = Lab::start(&plan("unicast", SCALED_TIMING))?;
        let (healthy, crashing) = (lab.host(1), lab.host(2));
        let incarnation = healthy.incarnation()?;

        // A host that receives no frames at all knows that it is isolated, and limits no lease.
        let clients = clients(&lab);
        let traffic = clients.watch(Duration::from_millis(20))?;

        // Each run ends before it has acknowledged a heartbeat. The loss makes that independent of
        // how fast the test is.
        crashing.kill_agent();
        let switch = lab.switch();
        switch.inject_loss(
            &crashing.port(),
            Direction::To,
            TrafficClass::AgentMessages,
            100,
        )?;

        let start = Instant::now();
        while start.elapsed() < LEASE * 5 {
            replace_agent(crashing)?;
        }
        switch.clear_loss()?;
        traffic.stop()?;
        ensure_on_time!(healthy.incarnation()? == incarnation, "h1 lost its lease");

        let waits = count_waits(crashing);
        ensure!(waits > 0, "no start was delayed");
        wait_served_by(&lab, &[1, 2], &clients)?;

        // The agent that has lasted ends the series.
        sleep(SHORT_RUN);
        replace_agent(crashing)?;
        replace_agent(crashing)?;
        assert_eq!(count_waits(crashing), waits);
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn connections_survive_the_wait() -> Result<()> {
    const RESET_AFTER: Duration = Duration::from_secs(4);

    retry_on_disturbance(|| {
        let lab = Lab::build(&plan("unicast", "lease: 1s, reset_after: 4s"))?;
        lab.start_echo_servers()?;
        lab.start_agents()?;
        lab.wait_settled()?;
        let (mut sessions, _on_h2) = open_sessions(&lab)?;

        let acquired_by_h2 =
            || anyhow::Ok(lab.host(2).status()?["counters"]["slices_acquired"].as_u64());
        let acquired_before = acquired_by_h2()?;

        let crashing = lab.host(1);
        lab.wait_until("a delayed start", PATIENCE, || {
            replace_agent_without_waiting(crashing)?;
            Ok(count_waits(crashing) > 0)
        })?;
        let killed_at = Instant::now();

        // Spread the segments, so that some arrive just after `reset_after`.
        let send_at = |index: usize| RESET_AFTER + Duration::from_millis(20) * index as u32;
        for (index, session) in sessions.iter_mut().enumerate() {
            sleep(send_at(index).saturating_sub(killed_at.elapsed()));
            session.send()?;
        }
        for session in &mut sessions {
            let echo = session.expect_echo();
            ensure_on_time!(echo.is_ok(), "h1 was not back in time: {echo:?}");
        }

        ensure_on_time!(
            acquired_by_h2()? > acquired_before,
            "h2 did not take over during the wait"
        );
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn only_host_never_waits() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(1))?;
    for _ in 0..4 {
        replace_agent(lab.host(1))?;
    }
    assert_eq!(count_waits(lab.host(1)), 0);
    Ok(())
}
