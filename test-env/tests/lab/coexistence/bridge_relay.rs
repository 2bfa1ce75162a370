//! Tests relay mode on bridges with `bridge-nf-call-iptables=1`.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::{
    Host, Lab, PATIENCE, Server, addr, client_v4, client_v6, fetch_tcp, query_udp,
};

use super::bridge::bridged;
use super::support::*;
use crate::host_setup::{call_iptables, routed_container};

const SINGLE: &str = "{ name: default, mode: single, track: always }";
/// A second published port, which iptables-legacy translates to [`PORT`].
const LEGACY_PORT: u16 = 9001;
/// How long to wait for a reply that must not come.
const SILENCE: Duration = Duration::from_millis(500);

/// The bridge runs DNAT before the ingress chain, and every host has the VIPs.
#[test]
#[ignore = "needs root"]
fn published_port_accepts_nothing_on_a_standby_or_without_a_lease() -> Result<()> {
    let lab = bridged(two_host_plan(SINGLE).link("relay"), "1")?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h1.start_agent()?;
    lab.wait_settled()?;
    h2.start_agent()?;
    lab.wait_settled()?;
    let _servers = [publish_ports(&lab, h1)?, publish_ports(&lab, h2)?];

    for (receiver, stage) in [(h1, "on the active host"), (h2, "through the standby")] {
        send_vips_to(&lab, receiver)?;
        ensure_served_once_by(&lab, "h1", stage)?;
    }

    send_vips_to(&lab, h1)?;
    for port in [h1.port(), h2.port()] {
        let flood = format!("link set {port} type bridge_slave flood on learning off fdb_flush");
        lab.switch().netns().ip(&flood)?;
    }
    ensure_served_once_by(&lab, "h1", "while the switch floods")?;

    h1.signal_agent(Signal::SIGSTOP)?;
    lab.wait_until("h2 to take over", PATIENCE, || {
        let from_router = client_v4(1)[0];
        let vip = (VIPS[0], PORT).into();
        Ok(fetch_tcp(lab.clients(), from_router, vip, 1, SILENCE)? == "h2")
    })?;
    send_vips_to(&lab, h1)?;
    for (client, server) in published_ports() {
        let stream = fetch_tcp(lab.neighbour(), client, server, 1, SILENCE);
        ensure!(stream.is_err(), "{stream:?} accepts {server} for h1");
        let datagram = query_udp(lab.neighbour(), client, server, 10, SILENCE);
        ensure!(datagram.is_err(), "{datagram:?} answers {server} for h1");
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn active_standby_warns_and_keeps_its_connections() -> Result<()> {
    let lab = bridged(two_host_plan(SINGLE).link("relay"), "0")?;
    let _servers = serve(&lab)?;
    wait_clean(&lab)?;
    ensure!(!doctor(lab.host(1))?.contains("bridge-nf-call"));

    let mut connections = Vec::new();
    for (client, vip) in [client_v4(1)[0], client_v6(1)[0]].into_iter().zip(VIPS) {
        connections.push(Connection::open(lab.clients(), client, (vip, PORT).into())?);
    }
    let active = lab.host_named(&connections[0].host)?;
    let standby = lab.host(if active.name() == "h1" { 2 } else { 1 });

    filter_all(&lab, "1")?;
    wait_for_warning(&lab, "bridge-filtered")?;
    ensure_alive(&mut connections)?;
    wait_local_clients_served_by(&lab, standby, &active.name())?;

    command(active, "drain")?;
    lab.wait_settled()?;
    wait_local_clients_served_by(&lab, active, &standby.name())?;
    ensure_alive(&mut connections)?;
    command(active, "resume")?;

    let config = fs::read_to_string(active.config_path())?;
    fs::write(active.config_path(), config.replace("single", "shared"))?;
    let reload = active.onemac(&["reload"])?;
    ensure!(reload.stderr.contains("would stop serving"), "{reload:?}");
    fs::write(active.config_path(), config)?;

    filter_all(&lab, "0")?;
    ensure_alive(&mut connections)?;
    wait_clean(&lab)
}

#[test]
#[ignore = "needs root"]
fn standby_with_a_container_reaches_the_vip() -> Result<()> {
    let service = "{ name: default, mode: single, hosts: [h1, h2], preempt: true }";
    let lab = bridged(two_host_plan(service).link("relay"), "1")?;
    let standby = lab.host(2);
    let container = routed_container(&lab, standby)?;
    standby.netns().sysctl(&[("net.ipv4.ip_forward", "1")])?;
    let masquerade = "table ip nat { chain out { type nat hook postrouting priority srcnat; \
                      ip saddr 10.99.0.2 masquerade; }; }";
    standby.netns().run("nft", &[masquerade])?;
    let _servers = serve(&lab)?;

    for filtering in ["1", "0"] {
        filter_all(&lab, filtering)?;
        lab.wait_until("h1 to serve the container", PATIENCE, || {
            let vip = (VIPS[0], PORT).into();
            Ok(fetch_tcp(&container, any_source(VIPS[0]), vip, 100_000, SILENCE * 4)? == "h1")
        })?;
        wait_local_clients_served_by(&lab, standby, "h1")?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn active_active_is_told_of_the_risk_and_stops() -> Result<()> {
    const RISK: &str = "stops serving on the bridge br0 if net.bridge.bridge-nf-call-iptables";
    let lab = bridged(two_host_plan("").link("relay"), "0")?;
    let h1 = lab.host(1);
    let file = h1.config_path().display().to_string();

    let rehearsal = h1.onemac(&["doctor", &file])?;
    ensure!(rehearsal.code == 0, "{rehearsal:?}");
    ensure!(rehearsal.stdout.contains(RISK), "{rehearsal:?}");

    filter_all(&lab, "1")?;
    let rehearsal = h1.onemac(&["doctor", &file])?;
    ensure!(rehearsal.code == 1, "{rehearsal:?}");
    ensure!(rehearsal.stdout.contains("not active/standby"));

    let start = h1.onemac(&["run", "--config", &file, "--host", "h1"])?;
    ensure!(start.code == 1, "{start:?}");
    ensure!(start.stderr.contains("not active/standby"), "{start:?}");

    filter_all(&lab, "0")?;
    lab.start_agents()?;
    lab.wait_settled()?;
    ensure!(doctor(h1)?.contains(RISK));

    filter_all(&lab, "1")?;
    wait_for_warning(&lab, "data-path-down")?;
    Ok(())
}

/// The agent does not read this option, so the rules must cope with it in any cluster.
#[test]
#[ignore = "needs root"]
fn option_of_the_bridge_itself_breaks_no_connection() -> Result<()> {
    let lab = bridged(two_host_plan("").link("relay"), "0")?;
    for host in lab.hosts() {
        host.netns()
            .ip("link set br0 type bridge nf_call_iptables 1 nf_call_ip6tables 1")?;
    }

    let _servers = serve(&lab)?;
    ensure_drain_is_harmless(&lab)?;
    wait_clean(&lab)
}

/// Publishes a container's ports with nftables and with iptables-legacy. IPv6 is translated to the
/// host's own address.
fn publish_ports(lab: &Lab, host: &Host) -> Result<[Server; 2]> {
    let container = routed_container(lab, host)?;
    let netns = host.netns();
    netns.sysctl(&[("net.ipv4.ip_forward", "1")])?;

    let to_port = format!("fib daddr type local meta l4proto {{ tcp, udp }} th dport {PORT}");
    let table = format!(
        "table inet published {{ chain prerouting {{ type nat hook prerouting priority dstnat;
        {to_port} dnat ip to 10.99.0.2; {to_port} dnat ip6 to {}; }}; }}",
        host.v6()
    );
    netns.run("nft", &[&table])?;
    for protocol in ["tcp", "udp"] {
        let rule = format!(
            "iptables-legacy -w -t nat -A PREROUTING -d {} -p {protocol} --dport {LEGACY_PORT} \
             -j DNAT --to-destination 10.99.0.2:{PORT}",
            addr::VIP4
        );
        shell(netns, &rule)?;
    }

    Ok([
        Server::start(&container, &host.name(), &[[10, 99, 0, 2].into()], PORT)?,
        Server::start(netns, &host.name(), &[host.v6().into()], PORT)?,
    ])
}

/// Returns each published port, with the neighbour's address from which to connect.
fn published_ports() -> [(IpAddr, SocketAddr); 3] {
    [
        (addr::NEIGHBOUR4.into(), (addr::VIP4, PORT).into()),
        (addr::NEIGHBOUR4.into(), (addr::VIP4, LEGACY_PORT).into()),
        (addr::NEIGHBOUR6.into(), (addr::VIP6, PORT).into()),
    ]
}

/// Makes the neighbour send its packets for the VIPs to this host, even if another one serves.
fn send_vips_to(lab: &Lab, host: &Host) -> Result<()> {
    for vip in VIPS {
        let entry = format!("neigh replace {vip} lladdr {} dev eth0", host.mac());
        lab.neighbour().ip(&entry)?;
    }
    Ok(())
}

fn ensure_served_once_by(lab: &Lab, expected: &str, stage: &str) -> Result<()> {
    for (client, server) in published_ports() {
        // This fails if a duplicate reply arrives.
        let (answered, _) = query_udp(lab.neighbour(), client, server, 10, PATIENCE)?;
        let accepted = fetch_tcp(lab.neighbour(), client, server, 3000, PATIENCE)?;
        ensure!(
            answered == expected && accepted == expected,
            "{server} {stage}: {answered} answers and {accepted} accepts"
        );
    }
    Ok(())
}

fn filter_all(lab: &Lab, value: &str) -> Result<()> {
    let mut hosts = lab.hosts().iter();
    hosts.try_for_each(|host| call_iptables(host, value))
}

fn wait_for_warning(lab: &Lab, code: &str) -> Result<()> {
    for host in lab.hosts() {
        lab.wait_until(&format!("{code} on {}", host.name()), PATIENCE, || {
            let status = host.status()?;
            let mut warnings = status["warnings"].as_array().into_iter().flatten();
            Ok(warnings.any(|warning| warning["code"] == code))
        })?;
    }
    Ok(())
}

fn doctor(host: &Host) -> Result<String> {
    Ok(host.onemac(&["doctor"])?.stdout)
}
