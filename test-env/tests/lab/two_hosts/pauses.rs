//! Tests that a host which is away for a few seconds loses no connections, and does not disturb its peer.
//!
//! The host that is away is always h1. In relay mode it receives the IPv4 traffic and h2 receives the IPv6 traffic, so each
//! test covers both roles. `test-env/bench/pause` repeats the main scenario with the default timing.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::frames::mac;
use onemac_test_env::machine::retry_on_disturbance;
use onemac_test_env::numbered::{self, Clients};
use onemac_test_env::tcp::{ConnectionPool, Load, Session};
use onemac_test_env::{Host, Hypervisor, Lab, Queue, ensure_on_time};
use onemac_testkit::frames::ethernet;
use serde_json::Value;

use super::{PATIENCE, SCALED_TIMING, open_sessions, owned, plan, wait_for_takeover, with_logs};

const TIMING: &str = "lease: 3s";
/// The heartbeat of [`SCALED_TIMING`].
const HEARTBEAT: Duration = Duration::from_millis(375);
const DATAGRAMS: numbered::Load = numbered::Load { v4: 10, v6: 10, interval: Duration::from_millis(200) };
/// A queue that is full long before h2 takes over, so that h1 resumes with only old heartbeats.
const SHORT_QUEUE: Queue = Queue(100);

/// A pair whose first host is a virtual machine.
struct Pair {
    hypervisor: Hypervisor,
    lab: Lab,
}

impl Pair {
    fn build(link: &str, timing: &str) -> Result<Self> {
        let lab = Lab::build(&plan(link, &format!("{timing}, reset_after: 2m")))?;
        let hypervisor = Hypervisor::insert(&lab, lab.host(1))?;
        lab.start_echo_servers()?;
        lab.start_responders()?;
        Ok(Self { hypervisor, lab })
    }

    fn start(link: &str, timing: &str) -> Result<Self> {
        let pair = Self::build(link, timing)?;
        pair.lab.start_agents()?;
        pair.lab.wait_settled()?;
        Ok(pair)
    }

    fn pause(&self, queue: Queue) -> Result<()> {
        self.hypervisor.pause(self.lab.host(1), queue)
    }

    fn resume(&self) -> Result<()> {
        self.hypervisor.resume(self.lab.host(1))
    }

    /// Runs `fault` under TCP and UDP traffic, and waits until both hosts serve again. Checks that h2 has kept its lease,
    /// that no connection is broken, that no query was answered twice, and that no host suspects the MTU.
    fn ensure_harmless(&self, fault: impl FnOnce(&Clients) -> Result<()>) -> Result<()> {
        let lab = &self.lab;
        with_logs(lab, || {
            let load = Load { interval: Duration::from_millis(500), ..Load::with_connections(40) };
            let pool = ConnectionPool::open_with(lab.clients(), load)?;
            let datagrams = Clients::start(lab.clients(), DATAGRAMS)?;
            let incarnation = lab.host(2).incarnation()?;
            fault(&datagrams)?;
            lab.wait_until("both hosts serve", PATIENCE, || {
                Ok(lab.hosts().iter().all(|host| owned(host) == 512))
            })?;
            ensure_on_time!(lab.host(2).incarnation()? == incarnation, "the healthy host lost its lease");
            ensure_no_mtu_warning(lab)?;
            let (before, recovered) = (pool.connections(), Instant::now());
            lab.wait_until("all clients get replies", PATIENCE * 2, || {
                let mut connections = pool.connections().into_iter().zip(&before);
                Ok(connections.all(|(now, before)| now.ended.is_some() || now.answered > before.sent)
                    && datagrams.all_answered_since(recovered))
            })?;
            pool.report().ensure_unbroken("after the fault")?;
            ensure_no_mtu_warning(lab)?;
            datagrams.stop()?.ensure_no_duplicates("during the fault")
        })
    }
}

fn ensure_no_mtu_warning(lab: &Lab) -> Result<()> {
    for host in lab.hosts() {
        let warnings = host.agent_status()?["warnings"].to_string();
        ensure!(!warnings.contains("mtu-too-small"), "{} warns: {warnings}", host.name());
    }
    Ok(())
}

/// Takes h1 away until h2 has served its clients, and checks that h1's connections only stall in the meantime.
fn survives_takeover(
    link: &str,
    begin: impl Fn(&Pair) -> Result<()>,
    end: impl Fn(&Pair) -> Result<()>,
) -> Result<()> {
    retry_on_disturbance(|| {
        let pair = Pair::start(link, TIMING)?;
        let lab = &pair.lab;
        let (mut on_h1, mut on_h2) = open_sessions(lab)?;
        let mut opened_meanwhile = Vec::new();
        pair.ensure_harmless(|datagrams| {
            begin(&pair)?;
            wait_for_takeover(lab)?;
            let all = usize::from(DATAGRAMS.v4 + DATAGRAMS.v6);
            lab.wait_until("h2 serves all UDP clients", PATIENCE, || Ok(datagrams.served_by(2) == all))?;
            for session in &mut on_h1 {
                session.send()?;
                opened_meanwhile.push(Session::open(lab.clients(), (session.client().ip(), 0).into())?);
            }
            on_h2.iter_mut().chain(&mut opened_meanwhile).try_for_each(Session::exchange)?;
            on_h1.iter_mut().try_for_each(Session::expect_silence)?;
            end(&pair)
        })?;
        with_logs(lab, || {
            on_h1.iter_mut().try_for_each(Session::expect_echo)?;
            on_h1.iter_mut().chain(&mut on_h2).chain(&mut opened_meanwhile).try_for_each(Session::exchange)
        })
    })
}

fn survives_long_pause(link: &str, queue: Queue) -> Result<()> {
    survives_takeover(link, |pair| pair.pause(queue), Pair::resume)
}

#[test]
#[ignore = "needs root"]
fn pause_with_dropped_frames() -> Result<()> {
    survives_long_pause("unicast", Queue::NONE)
}

#[test]
#[ignore = "needs root"]
fn pause_with_queued_frames() -> Result<()> {
    survives_long_pause("unicast", Queue::UNLIMITED)
}

#[test]
#[ignore = "needs root"]
fn pause_with_queue_overflow() -> Result<()> {
    survives_long_pause("unicast", SHORT_QUEUE)
}

#[test]
#[ignore = "needs root"]
fn relay_pause_with_dropped_frames() -> Result<()> {
    survives_long_pause("relay", Queue::NONE)
}

#[test]
#[ignore = "needs root"]
fn relay_pause_with_queued_frames() -> Result<()> {
    survives_long_pause("relay", Queue::UNLIMITED)
}

#[test]
#[ignore = "needs root"]
fn relay_pause_with_queue_overflow() -> Result<()> {
    survives_long_pause("relay", SHORT_QUEUE)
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

#[test]
#[ignore = "needs root"]
fn suspended_agent() -> Result<()> {
    let send = |signal| move |pair: &Pair| pair.lab.host(1).signal_agent(signal);
    survives_takeover("unicast", send(Signal::SIGSTOP), send(Signal::SIGCONT))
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

/// Pauses h1 for a little less than a lease, several times. The lengths differ, because the effect depends on which
/// heartbeats a pause covers.
fn survives_stalls(link: &str, queue: Queue) -> Result<()> {
    retry_on_disturbance(|| {
        let pair = Pair::start(link, SCALED_TIMING)?;
        pair.ensure_harmless(|_| {
            [2100, 2600, 2300, 2500, 2200].into_iter().try_for_each(|stall| {
                pair.pause(queue)?;
                sleep(Duration::from_millis(stall));
                pair.resume()?;
                // One interval may end just before h1's next heartbeat, and h2 would see two stalls as one.
                sleep(HEARTBEAT * 2);
                ensure_no_mtu_warning(&pair.lab)
            })?;
            // The effects of the last stall can take a lease to appear.
            sleep(Duration::from_secs(3));
            Ok(())
        })
    })
}

#[test]
#[ignore = "needs root"]
fn repeated_stalls_with_dropped_frames() -> Result<()> {
    survives_stalls("unicast", Queue::NONE)
}

#[test]
#[ignore = "needs root"]
fn repeated_stalls_with_queued_frames() -> Result<()> {
    survives_stalls("unicast", Queue::UNLIMITED)
}

#[test]
#[ignore = "needs root"]
fn relay_repeated_stalls_with_queued_frames() -> Result<()> {
    survives_stalls("relay", Queue::UNLIMITED)
}

/// h1 never learns that the old connections were closed, so it resumes with sockets and conntrack entries that match the
/// new ones.
fn reconnects_from_same_port(link: &str) -> Result<()> {
    retry_on_disturbance(|| {
        let pair = Pair::start(link, TIMING)?;
        let (old, _) = open_sessions(&pair.lab)?;
        let clients: Vec<_> = old.iter().map(Session::client).collect();
        let mut new = Vec::new();
        pair.ensure_harmless(|_| {
            pair.pause(Queue::NONE)?;
            wait_for_takeover(&pair.lab)?;
            drop(old);
            for client in clients {
                // The port stays in use while a child process that has not yet called `exec` has a copy of the socket.
                pair.lab.wait_until("the client reconnects", PATIENCE, || {
                    new.push(Session::open(pair.lab.clients(), client)?);
                    Ok(true)
                })?;
            }
            new.iter_mut().try_for_each(Session::exchange).context("during the pause")?;
            pair.resume()
        })?;
        // The second round shows a reset that h1 has sent in addition to h2's reply.
        with_logs(&pair.lab, || {
            (0..2).try_for_each(|_| new.iter_mut().try_for_each(Session::exchange)).context("after the pause")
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
        ethernet(mac(destination), mac("02:00:00:00:0f:01"), ethertype, &payload)
    };
    let cisco_snap = |protocol: [u8; 2]| [[0xaa, 0xaa, 3, 0, 0, 0x0c].as_slice(), &protocol].concat();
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
        let pair = Pair::build("unicast", TIMING)?;
        let (lab, booting) = (&pair.lab, pair.lab.host(1));
        pair.hypervisor.hold(Queue::NONE);
        lab.host(2).start_agent()?;
        wait_for_takeover(lab)?;
        pair.ensure_harmless(|_| {
            booting.start_agent()?;
            lab.wait_until("h1's agent runs", PATIENCE, || booting.agent_status().map(|_| true))?;
            // A host that hears no peer starts to serve after a little more than two leases.
            let opens = Instant::now() + Duration::from_secs(9);
            while Instant::now() < opens {
                switch_control_frames().iter().try_for_each(|frame| pair.hypervisor.send_to_host(frame))?;
                ensure!(booting.agent_status()?["state"] != "serving", "h1 serves behind the blocking port");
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
            let before_unit = event["text"].as_str().and_then(|text| text.split_once(" ms"));
            let length = before_unit.and_then(|(text, _)| text.rsplit(' ').next()?.parse().ok());
            stalls.push(Duration::from_millis(length.with_context(|| format!("no length in {event}"))?));
        }
    }
    Ok(stalls)
}

#[test]
#[ignore = "needs root"]
fn stall_of_more_than_half_a_lease_is_reported() -> Result<()> {
    retry_on_disturbance(|| {
        let pair = Pair::start("unicast", TIMING)?;
        let stall = |length_ms| -> Result<Duration> {
            let start = Instant::now();
            pair.pause(Queue::UNLIMITED)?;
            sleep(Duration::from_millis(length_ms));
            pair.resume()?;
            sleep(Duration::from_millis(500));
            Ok(start.elapsed())
        };
        stall(500)?;
        let expected = Duration::from_millis(1800)..stall(2000)?;
        let reported = |host| reported_stalls(pair.lab.host(host));
        pair.lab.wait_until("h1 reports a stall", PATIENCE, || Ok(!reported(1)?.is_empty()))?;
        let (on_h1, on_h2) = (reported(1)?, reported(2)?);
        ensure_on_time!(
            matches!(on_h1[..], [length] if expected.contains(&length)) && on_h2.is_empty(),
            "expected one stall of {expected:?} on h1, but h1 reports {on_h1:?} and h2 reports {on_h2:?}"
        );
        Ok(())
    })
}
