//! Tests that a host's containers reach the VIP like any other client.

use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::network::frames::{self, Injector, mac};
use onemac_test_env::{Capture, Host, Lab, Netns, PATIENCE, Plan, addr, query_udp};

use super::software::{PUBLISHED, ask_from_container, podman};
use super::support::*;
use crate::host_setup::routed_container;

/// Lets the container out through the service interface only, and nothing else through.
const FIREWALL: &str = "table ip guests {
    chain forward { type filter hook forward priority filter; policy drop;
        ct state established accept; iifname c0 oifname { eth0, br0 } ip daddr 192.0.2.0/24 accept; }
    chain postrouting { type nat hook postrouting priority srcnat; ip saddr 10.99.0.2 oifname { eth0, br0 } masquerade; }
}";

fn connect(netns: &Netns, port: u16) -> Result<Connection> {
    Connection::open(netns, any_source(VIPS[0]), (VIPS[0], port).into())
}

/// Waits until `server` serves the container over UDP and TCP, and returns a connection.
pub fn wait_served_by(lab: &Lab, container: &Netns, server: &str) -> Result<Connection> {
    lab.wait_until(
        &format!("{server} to serve the container"),
        PATIENCE,
        || {
            let reply = query_udp(
                container,
                any_source(VIPS[0]),
                (VIPS[0], PORT).into(),
                100,
                Duration::from_secs(1),
            )?;
            Ok(reply.0 == server)
        },
    )?;
    let mut connection = connect(container, PORT)?;
    ensure!(connection.host == server, "{} accepts", connection.host);
    connection.transfer(100_000)?;
    Ok(connection)
}

/// Drains and resumes h1 while its container has connections to both hosts.
pub fn ensure_container_follows_a_drain(lab: &Lab) -> Result<()> {
    let _servers = serve(lab)?;
    let host = lab.host(1);
    host.netns().sysctl(&[
        ("net.ipv4.ip_forward", "1"),
        ("net.ipv4.conf.all.rp_filter", "1"),
    ])?;
    host.netns().run("nft", &[FIREWALL])?;
    let container = routed_container(lab, host)?;
    let mut connections = vec![wait_served_by(lab, &container, "h1")?];
    command(host, "drain")?;
    lab.wait_settled()?;
    connections.push(wait_served_by(lab, &container, "h2")?);
    ensure_alive(&mut connections)?;
    let fragmented = query_udp(
        &container,
        any_source(VIPS[0]),
        (VIPS[0], PORT).into(),
        3000,
        PATIENCE,
    )?;
    ensure!(fragmented == ("h2".into(), 3000), "{fragmented:?}");
    wait_local_clients_served_by(lab, host, "h2")?;

    // The drain does not wait for the connection to h2.
    connections.remove(0);
    let drained = host.onemac(&["drain", "--wait"])?;
    ensure!(drained.code == 0, "{drained:?}");
    command(host, "resume")?;
    lab.wait_settled()?;
    connections.push(wait_served_by(lab, &container, "h1")?);
    ensure_alive(&mut connections)?;

    host.kill_agent();
    command(host, "clean")?;
    let left = host
        .netns()
        .ip(&format!("route show proto 147\nneigh show to {}", VIPS[0]))?;
    ensure!(left.is_empty(), "{left}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn connections_survive_a_drain_with_flooding() -> Result<()> {
    ensure_container_follows_a_drain(&Lab::build(&two_host_plan(""))?)
}

#[test]
#[ignore = "needs root"]
fn connections_survive_a_drain_in_relay_mode() -> Result<()> {
    ensure_container_follows_a_drain(&Lab::build(&two_host_plan("").link("relay"))?)
}

/// The service covers a server on the host and a published port, and its check goes to the latter.
fn podman_plan(settings: &str) -> Plan {
    let mut plan = two_host_plan(&format!(
        "{{ name: app, protocols: [tcp, udp], mode: single, hosts: [h1, h2], preempt: true, \
         {settings}, check: {{ type: tcp, port: {PUBLISHED}, interval: 1s }} }}"
    ));
    plan.config.vips.truncate(1);
    plan
}

fn ensure_podman_reaches_the_active_host(plan: &Plan) -> Result<()> {
    let lab = Lab::build(plan)?;
    let _servers = serve(&lab)?;
    let _containers = lab
        .hosts()
        .iter()
        .map(|host| podman(&lab, host))
        .collect::<Result<Vec<_>>>()?;
    let wait_reaches = |standby: &Host, active: &Host| {
        lab.wait_until(&format!("all to reach {}", active.name()), PATIENCE, || {
            let mut servers = vec![ask_from_container(standby, "tcp", PUBLISHED)?];
            for host in [standby, active] {
                servers.push(ask_from_container(host, "tcp", PORT)?);
                servers.push(ask_from_container(host, "udp", PORT)?);
                servers.push(connect(host.netns(), PUBLISHED)?.host);
            }
            ensure!(
                servers.iter().all(|server| *server == active.name()),
                "{servers:?}"
            );
            Ok(true)
        })
    };
    wait_reaches(lab.host(2), lab.host(1))?;
    wait_clean(&lab)?;
    command(lab.host(1), "drain")?;
    wait_reaches(lab.host(1), lab.host(2)).map(drop)
}

#[test]
#[ignore = "needs root"]
fn podman_reaches_the_active_host() -> Result<()> {
    ensure_podman_reaches_the_active_host(&podman_plan(&format!("ports: [{PORT}, {PUBLISHED}]")))
}

#[test]
#[ignore = "needs root"]
fn podman_reaches_a_single_writer_in_relay_mode() -> Result<()> {
    let plan = podman_plan("ports: [1-65535], cut_connections: true, track: always");
    ensure_podman_reaches_the_active_host(&plan.link("relay"))
}

#[test]
#[ignore = "needs root"]
fn flushed_host_forwards_no_flooded_packet() -> Result<()> {
    let lab = Lab::build(&two_host_plan(""))?;
    let host = lab.host(1);
    host.netns().sysctl(&[("net.ipv4.ip_forward", "1")])?;
    let container = routed_container(&lab, host)?;
    let _servers = serve(&lab)?;
    ensure!(
        shell(
            host.netns(),
            "cat /proc/sys/net/ipv4/conf/onemac0/forwarding"
        )?
        .trim()
            == "1"
    );
    host.kill_agent();
    host.netns().run("nft", &["flush ruleset"])?;
    let (capture, wire) = (
        Capture::start(&container, "eth0")?,
        Injector::open(lab.neighbour(), "eth0")?,
    );
    for (to, text) in [(addr::CLUSTER_MAC, b"flooded"), (&host.mac(), b"control")] {
        let (source, guest) = (
            (addr::NEIGHBOUR4.into(), 4000),
            ([10, 99, 0, 2].into(), 4000),
        );
        wire.send(&frames::udp_datagram(
            mac(addr::NEIGHBOUR_MAC),
            mac(to),
            source,
            guest,
            text,
        ))?;
    }
    let has = |text: &[u8]| {
        capture.count(|frame| frame.data.windows(text.len()).any(|it| it == text)) > 0
    };
    lab.wait_until("the control packet", PATIENCE, || Ok(has(b"control")))?;
    ensure!(!has(b"flooded"));
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn doctor_reports_guests_that_cannot_reach_another_host() -> Result<()> {
    let lab = Lab::build(&two_host_plan(""))?;
    let host = lab.host(1);
    let _container = routed_container(&lab, host)?;
    let _servers = serve(&lab)?;
    let findings = || -> Result<[bool; 2]> {
        let report = host.onemac(&["doctor"])?.stdout;
        Ok(["the VIP while", "another host through an IPv6"]
            .map(|it| report.contains(&format!("c0 cannot reach {it}"))))
    };
    host.netns()
        .sysctl(&[("net.ipv4.conf.c0.forwarding", "0")])?;
    ensure!(findings()? == [true, false]);
    host.netns()
        .sysctl(&[("net.ipv4.conf.c0.forwarding", "1")])?;
    host.netns().ip("addr add fd00:99::1/64 dev c0 nodad")?;
    ensure!(findings()? == [false, true]);
    Ok(())
}
