//! Tests that the VIPs move when their host fails, and stay when another host starts.

use std::thread::sleep;
use std::time::Instant;

use nix::sys::signal::Signal;
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::{LAB_LEASE, Snapshot, ensure_on_time, warning_says};

use super::*;

/// The age at which the manual promises that a connection is known to the other hosts.
const LISTED_AGE: Duration = Duration::from_secs(20);

/// Verifies that a host's own connections do not have a VIP as their source.
fn ensure_own_source_addresses(host: &Host) -> Result<()> {
    let own_addresses: [IpAddr; 2] = [host.v4().into(), host.v6().into()];
    let neighbours: [IpAddr; 2] = [addr::NEIGHBOUR4.into(), addr::NEIGHBOUR6.into()];

    for (own, neighbour) in own_addresses.into_iter().zip(neighbours) {
        for destination in [neighbour, client_of(own)] {
            let route = host.netns().ip(&format!("route get {destination}"))?;
            ensure!(route.contains(&format!(" src {own} ")), "{route}");
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn standby_joins_a_master_and_replaces_it_when_its_agent_hangs() -> Result<()> {
    let lab = build(&plan(2, ALL_PORTS))?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let before = Snapshot::take(h1.netns())?;
    let _servers = start_servers(&lab)?;

    h1.start_agent()?;
    wait_for_master(&lab, h1)?;
    ensure_own_source_addresses(h1)?;

    // The master answers ARP for the VIPs, which is no conflict.
    h2.start_agent()?;
    lab.wait_settled()?;
    wait_for_master(&lab, h1)?;
    wait_served(&lab, h1.netns(), &VIPS, h1)?;
    wait_served(&lab, h2.netns(), &VIPS, h1)?;
    wait_healthy(&lab)?;

    h1.signal_agent(Signal::SIGSTOP)?;
    wait_for_master(&lab, h2)?;
    ensure_fenced(&lab, h1)?;

    h1.signal_agent(Signal::SIGCONT)?;
    wait_for_master(&lab, h1)?;
    wait_served(&lab, h2.netns(), &VIPS, h1)?;

    h1.kill_agent();
    run(h1, &["clean"])?;
    before.ensure_same(&Snapshot::take(h1.netns())?, "after the cleanup")?;
    wait_for_master(&lab, h2)
}

#[test]
#[ignore = "needs root"]
fn three_hosts_survive_a_power_cut_and_a_lost_default_route() -> Result<()> {
    let lab = build(&plan(3, &format!("{ALL_PORTS}, hosts: [h1, h2, h3]")))?;
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    let _servers = start_servers(&lab)?;
    lab.start_echo_servers()?;
    start_agents(&lab)?;

    let mut idle_sessions = open_sessions(&lab)?;
    let opened_at = Instant::now();
    wait_healthy(&lab)?;
    sleep(LISTED_AGE.saturating_sub(opened_at.elapsed()));

    h1.power_off()?;
    wait_for_master(&lab, h2)?;
    for session in &mut idle_sessions {
        session.expect_reset()?;
    }

    h2.netns().ip("route del default")?;
    wait_for_master(&lab, h3)?;
    wait_for_lost_route(&lab, h2)?;

    h2.restore_routes_via("eth0")?;
    wait_for_master(&lab, h2)
}

/// The VIP keeps the default route alive until the master steps down.
#[test]
#[ignore = "needs root"]
fn master_whose_address_returns_without_a_route_stays_out() -> Result<()> {
    let lab = build(&plan(2, ALL_PORTS))?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let _servers = start_servers(&lab)?;
    start_agents(&lab)?;

    let own_address = format!("{}/24 dev eth0", h1.v4());
    h1.netns()
        .sysctl(&[("net.ipv4.conf.all.promote_secondaries", "1")])?;
    h1.netns().ip(&format!("address del {own_address}"))?;
    wait_for_master(&lab, h2)?;

    h1.netns().ip(&format!("address add {own_address}"))?;
    wait_for_lost_route(&lab, h1)?;
    wait_for_master(&lab, h2)?;

    h1.restore_routes_via("eth0")?;
    wait_for_master(&lab, h1)
}

fn wait_for_lost_route(lab: &Lab, host: &Host) -> Result<()> {
    lab.wait_until("a warning about the default route", PATIENCE, || {
        let status = host.status()?;
        Ok(warning_says(&status, "return-path-lost", "default route"))
    })?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn standby_takes_over_when_the_router_dies_with_the_master() -> Result<()> {
    retry_on_disturbance(|| {
        let lab = build(&plan(2, ALL_PORTS))?;
        let (h1, h2) = (lab.host(1), lab.host(2));
        let _servers = start_servers(&lab)?;
        start_agents(&lab)?;

        keep_stale_neighbours(lab.neighbour())?;
        wait_served(&lab, lab.neighbour(), &VIPS, h1)?;
        let incarnation = h2.incarnation()?;

        // Each host must have told the other that its router answers, which it probes once a second.
        sleep(LAB_LEASE);
        lab.switch().set_port("router", false)?;
        h1.power_off()?;

        wait_served(&lab, lab.neighbour(), &VIPS, h2)?;
        ensure_on_time!(
            h2.incarnation()? == incarnation,
            "h2 has left the view, which triples the outage"
        );
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn opposite_masters_reach_each_other_and_recover_from_a_partition() -> Result<()> {
    const SECOND_VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 54));

    let service = |name: &str, hosts: &str, address: &str| {
        format!(
            "{{ name: {name}, {ALL_PORTS}, mode: single, hosts: [{hosts}], preempt: true, \
             cut_connections: true, addresses: [{{ address: {address}, interface: eth0 }}] }}"
        )
    };
    let first = service("first", "h1, h2", "192.0.2.53/24");
    let second = service("second", "h2, h1", "192.0.2.54/32");
    let mut plan = plan_with_services(2, &format!("{first}, {second}"));
    plan.config.vips = vec![VIPS[0], SECOND_VIP];

    let lab = build(&plan)?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let _servers = start_servers(&lab)?;
    let wait_for_opposite_masters = || {
        wait_for_master_of(&lab, &[VIPS[0]], h1)?;
        wait_for_master_of(&lab, &[SECOND_VIP], h2)
    };

    lab.start_agents()?;
    lab.wait_settled()?;
    wait_for_opposite_masters()?;
    wait_healthy(&lab)?;

    for (client, from, server, to) in [(h1, VIPS[0], h2, SECOND_VIP), (h2, SECOND_VIP, h1, VIPS[0])]
    {
        let name = fetch_tcp(client.netns(), from, (to, PORT).into(), 3000, PATIENCE)?;
        ensure!(name == server.name(), "{name} accepts {from} at {to}");
    }

    lab.switch().partition(&["h1"], &["h2"], "")?;
    let intruders = [(h2, VIPS[0]), (h1, SECOND_VIP)];
    for (host, vip) in intruders {
        wait_for_address(&lab, host, vip)?;
    }

    // The router may have heard the wrong host last, and must learn both VIPs again.
    for (host, vip) in intruders {
        let entry = format!(
            "neigh replace {vip} lladdr {} dev eth0 nud stale",
            host.mac()
        );
        lab.router().ip(&entry)?;
    }
    lab.switch().heal_partition()?;
    wait_for_opposite_masters()
}
