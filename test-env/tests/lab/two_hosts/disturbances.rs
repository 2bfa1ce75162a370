//! Tests that small disturbances change nothing.
//!
//! These pairs have only an IPv4 VIP, and their clients are silent during a short disturbance.
//! Other traffic would give the agents evidence about their network that a real pair lacks at
//! night.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result};
use onemac_test_env::clients::tcp::Session;
use onemac_test_env::faults::pair::{drop_at_switch, repair_switch, with_exact_timing};
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::{Host, Lab, Plan, Queue, addr, ensure_on_time};

use super::vm::Pair;
use super::{HEARTBEAT, LEASE, PATIENCE, SCALED_TIMING, open_sessions, owned, plan, with_logs};

/// Returns the length of a disturbance that must change nothing: half a lease, less the time that
/// it takes to inject.
fn short() -> Duration {
    LEASE / 2 - HEARTBEAT / 4
}

pub fn ipv4_plan(link: &str, timing: &str) -> Plan {
    let mut plan = plan(link, timing);
    plan.config.vips = vec![addr::VIP4.into()];
    plan
}

/// Starts an active/standby pair, and lets it run until the start has no more after-effects.
fn start_with_active(link: &str, active: usize) -> Result<Pair> {
    let mut plan = ipv4_plan(link, SCALED_TIMING);
    let hosts = format!("[h{active}, h{}]", 3 - active);
    plan.config.more +=
        &format!("services: [{{ name: default, mode: single, hosts: {hosts}, preempt: true }}]\n");
    let pair = Pair::start(&plan)?;
    pair.lab
        .wait_until("the preferred host is active", PATIENCE, || {
            Ok(owned(pair.lab.host(active)) == 1024)
        })?;
    sleep(LEASE);
    Ok(pair)
}

/// Returns values that change for good if a host stops serving or a slice moves, however briefly.
fn history(host: &Host) -> Result<String> {
    let status = host.status()?;
    let keys = [
        "/incarnation",
        "/counters/slices_acquired",
        "/counters/slices_released",
        "/services/0/role",
    ];
    let entry = |key| Ok(format!("{key}={} ", status.pointer(key).context(key)?));
    keys.into_iter().map(entry).collect()
}

/// Checks that a disturbance has no effect on these hosts.
fn ensure_unchanged(
    lab: &Lab,
    hosts: &[usize],
    disturb: impl FnOnce() -> Result<()> + Send,
) -> Result<()> {
    with_logs(lab, || {
        let histories = || {
            hosts
                .iter()
                .map(|host| history(lab.host(*host)))
                .collect::<Result<Vec<_>>>()
        };
        let before = histories()?;
        with_exact_timing(disturb)?;
        sleep(LEASE * 3 / 2);
        let after = histories()?;
        ensure_on_time!(
            after == before,
            "hosts {hosts:?} have changed from {before:#?} to {after:#?}"
        );
        Ok(())
    })
}

/// The pause is long enough for the active host to consider the standby silent.
fn pause_standby(link: &str) -> Result<()> {
    let pair = start_with_active(link, 2)?;
    ensure_unchanged(&pair.lab, &[2], || {
        pair.pause_for(Queue::UNLIMITED, LEASE / 2 + HEARTBEAT / 2)
    })
}

#[test]
#[ignore = "needs root"]
fn paused_standby_does_not_disturb_the_active_host() -> Result<()> {
    retry_on_disturbance(|| pause_standby("unicast"))
}

#[test]
#[ignore = "needs root"]
fn relay_paused_standby_does_not_disturb_the_active_host() -> Result<()> {
    retry_on_disturbance(|| pause_standby("relay"))
}

fn disturb_active_host(link: &str) -> Result<()> {
    let pair = start_with_active(link, 1)?;
    let (mut sessions, _) = open_sessions(&pair.lab)?;
    let interrupt = || {
        pair.hypervisor.hold_for(Queue::NONE, short());
        Ok(())
    };
    ensure_unchanged(&pair.lab, &[1, 2], interrupt).context("after an interruption")?;
    ensure_unchanged(&pair.lab, &[1, 2], || pair.pause_for(Queue::NONE, short()))
        .context("after a pause")?;
    sessions.iter_mut().try_for_each(Session::exchange)
}

#[test]
#[ignore = "needs root"]
fn short_disturbances_of_the_active_host_change_nothing() -> Result<()> {
    retry_on_disturbance(|| disturb_active_host("unicast"))
}

#[test]
#[ignore = "needs root"]
fn relay_short_disturbances_of_the_active_host_change_nothing() -> Result<()> {
    retry_on_disturbance(|| disturb_active_host("relay"))
}

#[test]
#[ignore = "needs root"]
fn interruption_changes_nothing_while_a_third_host_is_stopped() -> Result<()> {
    let mut plan = Plan::hosts(3);
    plan.config.vips = vec![addr::VIP4.into()];
    plan.config.more += &format!("timing: {{ {SCALED_TIMING} }}\n");
    plan.config.more += "services: [{ name: default, mode: single }]\n";

    retry_on_disturbance(|| {
        let pair = Pair::start(&plan)?;
        pair.lab.host(3).stop_agent()?;
        sleep(LEASE);

        for _ in 0..3 {
            ensure_unchanged(&pair.lab, &[1, 2], || {
                pair.hypervisor.hold_for(Queue::NONE, short());
                Ok(())
            })?;
        }
        Ok(())
    })
}

/// Random loss does harm only now and then, so this is an unlucky stretch of it. It begins with a
/// burst, and then h1 never gets four replies in a row from the router. Of the other frames, every
/// fifth is lost.
fn lose_frames(link: &str) -> Result<()> {
    let reset_after = LEASE * 4;
    let pair = Pair::start(&ipv4_plan(
        link,
        &format!("{SCALED_TIMING}, reset_after: {reset_after:?}"),
    ))?;
    let lab = &pair.lab;
    let (mut sessions, on_h2) = open_sessions(lab)?;
    sessions.extend(on_h2);
    sleep(LEASE);
    with_logs(lab, || {
        drop_at_switch(
            lab,
            "iifname router oifname h1 arp operation reply numgen inc mod 3 == 2",
        )?;
        for direction in ["iifname", "oifname"] {
            drop_at_switch(
                lab,
                &format!("{direction} h1 ether type != arp numgen inc mod 5 == 4"),
            )?;
        }
        with_exact_timing(|| pair.hypervisor.hold_for(Queue::NONE, short()));
        sleep(reset_after + LEASE / 2);
        sessions.iter_mut().try_for_each(Session::send)?;
        sleep(HEARTBEAT);
        repair_switch(lab)?;
        sessions.iter_mut().try_for_each(Session::expect_echo)
    })
}

#[test]
#[ignore = "needs root"]
fn lossy_link_breaks_no_connection() -> Result<()> {
    lose_frames("unicast")
}

#[test]
#[ignore = "needs root"]
fn relay_lossy_link_breaks_no_connection() -> Result<()> {
    lose_frames("relay")
}
