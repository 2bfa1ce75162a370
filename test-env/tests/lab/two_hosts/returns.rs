//! Tests that a host which comes back after a fault causes no needless move, reset or warning.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use onemac_test_env::clients::tcp::Session;
use onemac_test_env::faults::pair::{drop_at_switch, repair_switch, with_exact_timing};
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::{Host, Lab, Queue, ensure_on_time, known_phrase};

use super::disturbances::ipv4_plan;
use super::vm::Pair;
use super::{LEASE, PATIENCE, SCALED_TIMING, open_sessions, owned, wait_for_takeover, with_logs};

const SINGLE_SERVICE: &str = "services: [{ name: default, mode: single, hosts: [h1, h2] }]\n";
/// An agent reports a wait after 3 s, and checks for that once per second.
const WARNING_DELAY: Duration = Duration::from_secs(4);

/// Starts an active/standby pair without `preempt`, in which h1 is active.
fn active_standby(timing: &str) -> Result<Pair> {
    let mut plan = ipv4_plan("unicast", timing);
    plan.config.more += SINGLE_SERVICE;
    let pair = Pair::build(&plan)?;

    pair.lab.host(1).start_agent()?;
    wait_until_active(&pair.lab)?;
    pair.lab.host(2).start_agent()?;
    pair.lab.wait_settled()?;
    Ok(pair)
}

fn wait_until_active(lab: &Lab) -> Result<()> {
    lab.wait_until("h1 is active", PATIENCE, || Ok(owned(lab.host(1)) == 1024))?;
    Ok(())
}

fn has_ever_acquired(host: &Host) -> Result<bool> {
    Ok(host.status()?["counters"]["slices_acquired"] != 0)
}

#[test]
#[ignore = "needs root"]
fn peer_is_not_called_another_machine_after_a_switch_reboot() -> Result<()> {
    let mut plan = ipv4_plan("unicast", "lease: 3s");
    plan.config.more += SINGLE_SERVICE;
    let lab = Lab::start(&plan)?;
    sleep(LEASE);

    // Whether a host remembers its peer's last ARP reply depends on the moment of the reboot.
    for _ in 0..3 {
        for is_plugged in [false, true] {
            for host in lab.hosts() {
                host.set_cable(is_plugged)?;
            }
            sleep(LEASE);
        }
        lab.wait_settled()?;
        sleep(WARNING_DELAY);
    }

    for host in lab.hosts() {
        let log = host.agent_log(100);
        ensure!(!log.contains(known_phrase("another machine (")), "{log}");
    }
    Ok(())
}

/// The host has to be acknowledged steadily for a lease after the repair, so it serves again only
/// after `reset_after`.
#[test]
#[ignore = "needs root"]
fn rejoining_host_keeps_its_connections() -> Result<()> {
    let reset_after = LEASE * 4;
    let timing = format!("{SCALED_TIMING}, reset_after: {reset_after:?}");
    let pair = Pair::start(&ipv4_plan("unicast", &timing))?;
    let (mut sessions, _) = open_sessions(&pair.lab)?;

    pair.hypervisor
        .hold_for(Queue::NONE, reset_after - LEASE * 2 / 3);
    sleep(LEASE * 5 / 6);

    with_logs(&pair.lab, || {
        sessions.iter_mut().try_for_each(Session::send)?;
        pair.lab.wait_settled()?;
        sessions.iter_mut().try_for_each(Session::expect_echo)
    })
}

/// The long lease leaves over half a second between its end and the expiry.
#[test]
#[ignore = "needs root"]
fn host_that_wakes_up_before_it_is_declared_down_stays_active() -> Result<()> {
    let lease = Duration::from_secs(10);
    retry_on_disturbance(|| {
        let pair = active_standby(&format!("heartbeat: 250ms, lease: {lease:?}"))?;
        let lab = &pair.lab;
        let before = lab.host(1).incarnation()?;

        with_exact_timing(|| pair.pause_for(Queue::NONE, lease))?;
        sleep(LEASE);

        with_logs(lab, || {
            ensure!(lab.host(1).incarnation()? != before, "h1 kept its lease");
            ensure_on_time!(!has_ever_acquired(lab.host(2))?, "h2 became active");
            wait_until_active(lab)
        })
    })
}

#[test]
#[ignore = "needs root"]
fn held_down_host_stays_active_when_its_peer_returns() -> Result<()> {
    let lease = Duration::from_millis(1500);
    retry_on_disturbance(|| {
        let pair = active_standby(&format!("lease: {}ms", lease.as_millis()))?;
        let lab = &pair.lab;
        lab.host(2).stop_agent()?;
        for _ in 0..2 {
            pair.pause_for(Queue::NONE, lease * 3 / 2)?;
            sleep(lease);
            wait_until_active(lab)?;
            sleep(lease / 3);
        }

        lab.host(2).start_agent()?;
        lab.wait_settled()?;
        sleep(lease);

        ensure_on_time!(!has_ever_acquired(lab.host(2))?, "h2 became active");
        Ok(())
    })
}

/// Four probes in a row are answered between any two losses.
#[test]
#[ignore = "needs root"]
fn host_on_a_lossy_link_waits_until_the_loss_has_ended() -> Result<()> {
    const REPLIES: &str = "iifname router oifname h1 arp operation reply";
    const LOSSY_PERIOD: Duration = LEASE.saturating_mul(5);
    let lab = Lab::start(&ipv4_plan("unicast", "lease: 3s"))?;
    let lose_every_fifth = || drop_at_switch(&lab, &format!("{REPLIES} numgen inc mod 5 == 4"));

    with_logs(&lab, || {
        lose_every_fifth()?;
        sleep(LOSSY_PERIOD);
        drop_at_switch(&lab, REPLIES)?;
        wait_for_takeover(&lab)?;

        repair_switch(&lab)?;
        lose_every_fifth()?;
        let end = Instant::now() + LOSSY_PERIOD;
        while Instant::now() < end {
            ensure!(owned(lab.host(1)) == 0, "h1 took its clients back");
            sleep(LEASE / 3);
        }

        repair_switch(&lab)?;
        lab.wait_until("h1 serves", PATIENCE, || Ok(owned(lab.host(1)) == 512))?;
        Ok(())
    })
}
