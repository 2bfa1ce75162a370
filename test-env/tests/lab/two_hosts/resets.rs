//! Tests when the connections of a host that does not come back are reset.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use onemac_test_env::clients::tcp::Session;
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::{Lab, Plan, ensure_on_time};

use super::{PATIENCE, open_sessions, owned, plan, wait_for_takeover, with_logs};

/// Any reset within a test's time must have another cause than this `reset_after`.
const LONG_WAIT: &str = "lease: 3s, reset_after: 10m";

/// Starts a pair, and runs `test` with the connections on h1. Those on h2 must survive.
fn with_sessions_on_h1(
    plan: &Plan,
    test: impl Fn(&Lab, &mut [Session]) -> Result<()>,
) -> Result<()> {
    retry_on_disturbance(|| {
        let lab = Lab::build(plan)?;
        lab.start_echo_servers()?;
        lab.start_agents()?;
        lab.wait_settled()?;
        let (mut on_h1, mut on_h2) = open_sessions(&lab)?;
        with_logs(&lab, || {
            test(&lab, &mut on_h1)?;
            on_h2.iter_mut().try_for_each(Session::exchange)
        })
    })
}

fn ensure_first_segment_is_reset(lab: &Lab, sessions: &mut [Session]) -> Result<()> {
    // In relay mode, this also waits until the router has learned the new receiver.
    ensure_clients_can_reconnect(lab, sessions)?;
    sessions.iter_mut().try_for_each(Session::send)?;
    for session in sessions {
        let retransmitted = session.expect_reset()?;
        ensure_on_time!(
            retransmitted == 0,
            "{session} was reset after {retransmitted} retransmissions"
        );
    }
    Ok(())
}

fn ensure_clients_can_reconnect(lab: &Lab, sessions: &[Session]) -> Result<()> {
    sessions
        .iter()
        .try_for_each(|old| Session::open(lab.clients(), (old.client().ip(), 0).into())?.exchange())
}

fn power_cut_resets_after_the_wait(link: &str) -> Result<()> {
    const RESET_AFTER: Duration = Duration::from_secs(8);
    const MARGIN: Duration = Duration::from_millis(1500);
    with_sessions_on_h1(
        &plan(link, "lease: 3s, reset_after: 8s"),
        |lab, sessions| {
            let (early, late) = sessions.split_at_mut(1);
            let cut = Instant::now();
            lab.host(1).power_off()?;
            wait_for_takeover(lab)?;
            early[0].send()?;
            sleep((RESET_AFTER - MARGIN).saturating_sub(cut.elapsed()));
            let silence = early[0].expect_silence();
            ensure_on_time!(
                cut.elapsed() < RESET_AFTER,
                "the test was too slow to check for an early reset"
            );
            silence?;
            sleep((RESET_AFTER + MARGIN).saturating_sub(cut.elapsed()));
            ensure_first_segment_is_reset(lab, late)
        },
    )
}

#[test]
#[ignore = "needs root"]
fn power_cut_resets_connections_after_the_wait() -> Result<()> {
    power_cut_resets_after_the_wait("unicast")
}

#[test]
#[ignore = "needs root"]
fn relay_power_cut_resets_connections_after_the_wait() -> Result<()> {
    power_cut_resets_after_the_wait("relay")
}

fn power_cut_resets_at_once(plan: &Plan) -> Result<()> {
    with_sessions_on_h1(plan, |lab, sessions| {
        lab.host(1).power_off()?;
        lab.wait_settled()?;
        ensure_first_segment_is_reset(lab, sessions)
    })
}

#[test]
#[ignore = "needs root"]
fn zero_disables_the_wait() -> Result<()> {
    power_cut_resets_at_once(&plan("unicast", "lease: 3s, reset_after: 0s"))
}

#[test]
#[ignore = "needs root"]
fn cut_connections_disables_the_wait() -> Result<()> {
    let mut plan = plan("unicast", LONG_WAIT);
    plan.config.more += "services:\n  - { name: echo, ports: [7008], mode: single, hosts: [h1, \
                         h2], preempt: true, cut_connections: true }\n";
    power_cut_resets_at_once(&plan)
}

#[test]
#[ignore = "needs root"]
fn wait_ends_when_the_host_has_rebooted() -> Result<()> {
    with_sessions_on_h1(&plan("unicast", LONG_WAIT), |lab, sessions| {
        lab.host(1).power_off()?;
        wait_for_takeover(lab)?;
        lab.host(1).power_on()?;
        lab.wait_until("h1 serves", PATIENCE, || Ok(owned(lab.host(1)) == 512))?;
        sessions.iter_mut().try_for_each(Session::send)?;
        sessions
            .iter_mut()
            .try_for_each(|session| session.expect_reset().map(drop))
    })
}

#[test]
#[ignore = "needs root"]
fn host_that_has_left_is_not_waited_for() -> Result<()> {
    with_sessions_on_h1(
        &plan("unicast", &format!("{LONG_WAIT}, drain_timeout: 1s")),
        |lab, sessions| {
            // Only the new owner's resets may reach the clients.
            let rules = "table inet test { chain out { type filter hook output priority 0; \
                         tcp flags rst drop; }; }";
            lab.host(1).netns().run("nft", &[rules])?;

            let status = lab.host(1).stop_agent()?;
            ensure!(status.success(), "{status}");
            lab.wait_settled()?;
            sessions.iter_mut().try_for_each(Session::send)?;
            sessions
                .iter_mut()
                .try_for_each(|session| session.expect_reset().map(drop))
        },
    )
}
