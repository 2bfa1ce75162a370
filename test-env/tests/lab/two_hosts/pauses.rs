//! Tests that a host which is away for a few seconds loses no connections, and does not disturb its
//! peer.
//!
//! The host that is away is always h1. In relay mode it receives the IPv4 traffic and h2 receives
//! the IPv6 traffic, so each test covers both roles. `test-env/bench/pause` repeats the main
//! scenario with the default timing.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::clients::tcp::Session;
use onemac_test_env::faults::pair::with_exact_timing;
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::network::frames::mac;
use onemac_test_env::{Host, PausedThread, Plan, Queue, ensure_on_time};
use onemac_testkit::frames::ethernet;
use serde_json::Value;

use super::vm::{DATAGRAMS, Pair, ensure_no_mtu_warning};
use super::{
    HEARTBEAT, LEASE, PATIENCE, SCALED_TIMING, open_sessions, wait_for_takeover, with_logs,
};

const TIMING: &str = "lease: 3s";

/// Returns the plan for a pair that waits for an absent host for longer than any test takes.
fn plan(link: &str, timing: &str) -> Plan {
    super::plan(link, &format!("{timing}, reset_after: 2m"))
}

/// Takes h1 away until h2 has served its clients, and checks that h1's connections only stall in
/// the meantime.
fn survives_takeover(
    link: &str,
    begin: impl Fn(&Pair) -> Result<()>,
    end: impl Fn(&Pair) -> Result<()>,
) -> Result<()> {
    retry_on_disturbance(|| {
        let pair = Pair::start(&plan(link, TIMING))?;
        let lab = &pair.lab;
        let (mut on_h1, mut on_h2) = open_sessions(lab)?;
        let mut opened_meanwhile = Vec::new();
        pair.ensure_harmless(|datagrams| {
            begin(&pair)?;
            wait_for_takeover(lab)?;
            let all = usize::from(DATAGRAMS.v4 + DATAGRAMS.v6);
            lab.wait_until("h2 serves all UDP clients", PATIENCE, || {
                Ok(datagrams.served_by(2) == all)
            })?;
            for session in &mut on_h1 {
                session.send()?;
                opened_meanwhile.push(Session::open(
                    lab.clients(),
                    (session.client().ip(), 0).into(),
                )?);
            }
            on_h2
                .iter_mut()
                .chain(&mut opened_meanwhile)
                .try_for_each(Session::exchange)?;
            on_h1.iter_mut().try_for_each(Session::expect_silence)?;
            end(&pair)
        })?;
        with_logs(lab, || {
            on_h1.iter_mut().try_for_each(Session::expect_echo)?;
            on_h1
                .iter_mut()
                .chain(&mut on_h2)
                .chain(&mut opened_meanwhile)
                .try_for_each(Session::exchange)
        })
    })
}

fn survives_long_pause(link: &str) -> Result<()> {
    survives_takeover(link, |pair| pair.pause(Queue::UNLIMITED), Pair::resume)
}

#[test]
#[ignore = "needs root"]
fn pause_with_queued_frames() -> Result<()> {
    survives_long_pause("unicast")
}

#[test]
#[ignore = "needs root"]
fn relay_pause_with_queued_frames() -> Result<()> {
    survives_long_pause("relay")
}

fn survives_blocked_port(link: &str) -> Result<()> {
    let block = |pair: &Pair| {
        pair.hypervisor.hold(Queue::NONE);
        Ok(())
    };
    survives_takeover(link, block, |pair| {
        pair.hypervisor.release();
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn blocked_switch_port() -> Result<()> {
    survives_blocked_port("unicast")
}

#[test]
#[ignore = "needs root"]
fn relay_blocked_switch_port() -> Result<()> {
    survives_blocked_port("relay")
}

fn survives_suspension(link: &str) -> Result<()> {
    let send = |signal| move |pair: &Pair| pair.lab.host(1).signal_agent(signal);
    survives_takeover(link, send(Signal::SIGSTOP), send(Signal::SIGCONT))
}

#[test]
#[ignore = "needs root"]
fn suspended_agent() -> Result<()> {
    survives_suspension("unicast")
}

#[test]
#[ignore = "needs root"]
fn relay_suspended_agent() -> Result<()> {
    survives_suspension("relay")
}

fn survives_crash(link: &str) -> Result<()> {
    let crash = |pair: &Pair| {
        pair.lab.host(1).kill_agent();
        Ok(())
    };
    survives_takeover(link, crash, |pair| pair.lab.host(1).start_agent())
}

#[test]
#[ignore = "needs root"]
fn crashed_agent_returns_in_time() -> Result<()> {
    survives_crash("unicast")
}

#[test]
#[ignore = "needs root"]
fn relay_crashed_agent_returns_in_time() -> Result<()> {
    survives_crash("relay")
}

/// Pauses h1 several times for a little less than a lease, one heartbeat interval apart. The
/// lengths differ, because the effect depends on which heartbeats a pause covers. Either host may
/// lose its lease, and the simulator counts how often.
fn survives_stalls(link: &str, queue: Queue) -> Result<()> {
    let pair = Pair::start(&plan(link, SCALED_TIMING))?;
    pair.ensure_safe(|_| {
        with_exact_timing(|| {
            [70, 87, 77, 83, 73].into_iter().try_for_each(|percent| {
                pair.pause_for(queue, LEASE * percent / 100)?;
                sleep(HEARTBEAT);
                ensure_no_mtu_warning(&pair.lab)
            })
        })?;
        // The effects of the last stall can take a lease to appear.
        sleep(LEASE);
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn repeated_stalls_with_dropped_frames() -> Result<()> {
    survives_stalls("unicast", Queue::NONE)
}

#[test]
#[ignore = "needs root"]
fn relay_repeated_stalls_with_queued_frames() -> Result<()> {
    survives_stalls("relay", Queue::UNLIMITED)
}

/// The agent cannot withdraw a message at this point, so it arrives outdated. A pause at a random
/// moment rarely hits it.
#[test]
#[ignore = "needs root"]
fn pause_while_sending() -> Result<()> {
    const LONGER_THAN_A_PROBE: usize = 100;
    let pair = Pair::start(&plan("unicast", SCALED_TIMING))?;
    let agent = pair.lab.host(1).agent_pid().context("h1 has no agent")?;
    pair.ensure_safe(|_| {
        for length in [LEASE * 3 / 4, LEASE * 3 / 2] {
            let event_loop = PausedThread::new(agent, "onemac")?;
            event_loop.run_until_send(LONGER_THAN_A_PROBE)?;
            pair.hypervisor.hold_for(Queue::UNLIMITED, length);
            drop(event_loop);
            sleep(LEASE);
        }
        Ok(())
    })
}

/// h1 never learns that the old connections were closed, so it resumes with sockets and conntrack
/// entries that match the new ones.
fn reconnects_from_same_port(link: &str) -> Result<()> {
    retry_on_disturbance(|| {
        let pair = Pair::start(&plan(link, TIMING))?;
        let (old, _) = open_sessions(&pair.lab)?;
        let clients: Vec<_> = old.iter().map(Session::client).collect();
        let mut new = Vec::new();
        pair.ensure_harmless(|_| {
            pair.pause(Queue::NONE)?;
            wait_for_takeover(&pair.lab)?;
            drop(old);
            for client in clients {
                // The port stays in use while a child process that has not yet called `exec` has a
                // copy of the socket.
                pair.lab.wait_until("the client reconnects", PATIENCE, || {
                    new.push(Session::open(pair.lab.clients(), client)?);
                    Ok(true)
                })?;
            }
            new.iter_mut()
                .try_for_each(Session::exchange)
                .context("during the pause")?;
            pair.resume()
        })?;
        // The second round shows a reset that h1 has sent in addition to h2's reply.
        with_logs(&pair.lab, || {
            (0..2)
                .try_for_each(|_| new.iter_mut().try_for_each(Session::exchange))
                .context("after the pause")
        })
    })
}

#[test]
#[ignore = "needs root"]
fn client_reconnects_from_same_port() -> Result<()> {
    reconnects_from_same_port("unicast")
}

#[test]
#[ignore = "needs root"]
fn relay_client_reconnects_from_same_port() -> Result<()> {
    reconnects_from_same_port("relay")
}

/// Returns one frame of each protocol that a switch also sends on a blocked port.
fn switch_control_frames() -> [Vec<u8>; 5] {
    // IEEE 802.3 frames have their length in place of an EtherType.
    const LENGTH: u16 = 50;
    let frame = |destination: &str, ethertype: u16, header: &[u8]| {
        let mut payload = header.to_vec();
        payload.resize(LENGTH.into(), 0);
        ethernet(
            mac(destination),
            mac("02:00:00:00:0f:01"),
            ethertype,
            &payload,
        )
    };
    let cisco_snap =
        |protocol: [u8; 2]| [[0xaa, 0xaa, 3, 0, 0, 0x0c].as_slice(), &protocol].concat();
    let stp = frame("01:80:c2:00:00:00", LENGTH, &[0x42, 0x42, 3]);
    let per_vlan_stp = frame("01:00:0c:cc:cc:cd", LENGTH, &cisco_snap([0x01, 0x0b]));
    let lacp = frame("01:80:c2:00:00:02", 0x8809, &[1, 1]);
    let lldp = frame("01:80:c2:00:00:0e", 0x88cc, &[2, 7, 4]);
    let cdp = frame("01:00:0c:cc:cc:cc", LENGTH, &cisco_snap([0x20, 0x00]));
    [stp, per_vlan_stp, lacp, lldp, cdp]
}

#[test]
#[ignore = "needs root"]
fn host_behind_blocking_port_does_not_serve() -> Result<()> {
    retry_on_disturbance(|| {
        let pair = Pair::build(&plan("unicast", TIMING))?;
        let (lab, booting) = (&pair.lab, pair.lab.host(1));
        pair.hypervisor.hold(Queue::NONE);
        lab.host(2).start_agent()?;
        wait_for_takeover(lab)?;
        pair.ensure_harmless(|_| {
            booting.start_agent()?;
            lab.wait_until("h1's agent runs", PATIENCE, || {
                booting.status().map(|_| true)
            })?;
            // A host that hears no peer starts to serve after a little more than two leases.
            let opens = Instant::now() + Duration::from_secs(9);
            while Instant::now() < opens {
                switch_control_frames()
                    .iter()
                    .try_for_each(|frame| pair.hypervisor.send_to_host(frame))?;
                ensure!(
                    booting.status()?["state"] != "serving",
                    "h1 serves behind the blocking port"
                );
                sleep(Duration::from_millis(250));
            }
            pair.hypervisor.release();
            Ok(())
        })
    })
}

/// Returns the length of each stall that a host has reported.
fn reported_stalls(host: &Host) -> Result<Vec<Duration>> {
    let mut stalls = Vec::new();
    for line in host.onemac(&["events", "--json"])?.stdout.lines() {
        let event: Value = serde_json::from_str(line)?;
        if event["kind"] == "stalled" {
            let before_unit = event["text"]
                .as_str()
                .and_then(|text| text.split_once(" ms"));
            let length = before_unit.and_then(|(text, _)| text.rsplit(' ').next()?.parse().ok());
            stalls.push(Duration::from_millis(
                length.with_context(|| format!("no length in {event}"))?,
            ));
        }
    }
    Ok(stalls)
}

#[test]
#[ignore = "needs root"]
fn stall_of_more_than_half_a_lease_is_reported() -> Result<()> {
    retry_on_disturbance(|| {
        let pair = Pair::start(&plan("unicast", TIMING))?;
        let stall = |length_ms| -> Result<Duration> {
            let start = Instant::now();
            pair.pause_for(Queue::UNLIMITED, Duration::from_millis(length_ms))?;
            sleep(Duration::from_millis(500));
            Ok(start.elapsed())
        };
        stall(500)?;
        let expected = Duration::from_millis(1800)..stall(2000)?;
        let reported = |host| reported_stalls(pair.lab.host(host));
        pair.lab.wait_until("h1 reports a stall", PATIENCE, || {
            Ok(!reported(1)?.is_empty())
        })?;
        let (on_h1, on_h2) = (reported(1)?, reported(2)?);
        ensure_on_time!(
            matches!(on_h1[..], [length] if expected.contains(&length)) && on_h2.is_empty(),
            "expected one stall of {expected:?} on h1, but h1 reports {on_h1:?} and h2 reports \
             {on_h2:?}"
        );
        Ok(())
    })
}
