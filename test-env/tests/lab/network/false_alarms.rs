//! Events on a sound network that the probes must not take for faults.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::network::frames::{Injector, arp_request, mac};
use onemac_test_env::{Direction, LAB_LEASE, Lab, Netns, Plan, TrafficClass, addr, has_warning};

const PATIENCE: Duration = LAB_LEASE.saturating_mul(20);
const HEARTBEAT: Duration = Duration::from_millis(100);

/// Fails if a host has a warning with this code at any time during `span`.
pub fn ensure_never_reported(lab: &Lab, code: &str, span: Duration) -> Result<()> {
    let end = Instant::now() + span;
    while Instant::now() < end {
        sleep(HEARTBEAT * 5);
        ensure_not_reported(lab, code)?;
    }
    Ok(())
}

/// Fails if a host has a warning with this code now.
fn ensure_not_reported(lab: &Lab, code: &str) -> Result<()> {
    for host in lab.hosts() {
        let status = host.status()?;
        ensure!(
            !has_warning(&status, code),
            "{}: {}",
            host.name(),
            status["warnings"]
        );
    }
    Ok(())
}

/// Makes a machine confirm its neighbour entry for the IPv6 VIP with a unicast solicitation.
fn revalidate_vip(lab: &Lab, machine: &Netns) -> Result<()> {
    let entry = format!("{} dev eth0", addr::VIP6);
    machine.ip(&format!(
        "neigh replace {entry} lladdr {} nud probe",
        addr::CLUSTER_MAC
    ))?;

    lab.wait_until("a host to answer the solicitation", PATIENCE, || {
        Ok(machine
            .ip(&format!("neigh show {entry}"))?
            .contains("REACHABLE"))
    })?;
    Ok(())
}

/// A host has such an entry if it used the VIP before it joined, or while a reload had removed it.
#[test]
#[ignore = "needs root"]
fn old_neighbour_entry_for_the_vip_is_no_conflict() -> Result<()> {
    let mut plan = Plan::hosts(2);
    // h1 must be the one to answer h2.
    plan.config.hosts[1].weight = 0;
    let lab = Lab::start(&plan)?;

    let host = lab.host(2);
    revalidate_vip(&lab, host.netns())?;

    // `doctor` listens for conflicts by itself, as a starting agent does.
    let doctor = std::thread::scope(|scope| {
        let doctor = scope.spawn(|| host.onemac(&["doctor"]));
        while !doctor.is_finished() {
            revalidate_vip(&lab, host.netns())?;
        }
        doctor.join().unwrap()
    })?;
    ensure!(
        doctor.stdout.contains("no machine outside the cluster"),
        "{doctor:?}"
    );

    ensure_never_reported(&lab, "vip-conflict", LAB_LEASE)
}

/// The owner of the VIP's own slice answers an announcement, and its macvlan interface loops the
/// reply back to the service interface.
#[test]
#[ignore = "needs root"]
fn announcement_of_a_peer_is_no_conflict() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2).lease("3s"))?;

    for host in lab.hosts() {
        let mut announcement = arp_request(mac(addr::CLUSTER_MAC), addr::VIP4, addr::VIP4);
        announcement[6..12].copy_from_slice(&mac(&host.mac()));
        Injector::open(host.netns(), "eth0")?.send(&announcement)?;
    }

    ensure_never_reported(&lab, "vip-conflict", HEARTBEAT * 20)
}

/// A starved guest sends its heartbeats late, and does not get round to reading those of its peer.
#[test]
#[ignore = "needs root"]
fn starved_host_does_not_suggest_a_small_mtu() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2).lease("10s"))?;
    let starved = lab.host(2);

    lab.switch().inject_loss(
        &starved.port(),
        Direction::To,
        TrafficClass::AgentMessages,
        100,
    )?;
    for _ in 0..10 {
        starved.signal_agent(Signal::SIGSTOP)?;
        sleep(HEARTBEAT * 2);
        starved.signal_agent(Signal::SIGCONT)?;
        sleep(HEARTBEAT);
        ensure_not_reported(&lab, "mtu-too-small")?;
    }
    lab.switch().clear_loss()?;

    ensure_never_reported(&lab, "mtu-too-small", LAB_LEASE)
}
