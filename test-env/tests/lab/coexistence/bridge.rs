//! Tests bridges with `bridge-nf-call-iptables=1`, which Docker and Kubernetes set.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use onemac_test_env::{Lab, Netns, PATIENCE, Plan, Server, client_v4, query_udp};

use super::software::KUBE_PROXY;
use super::support::*;
use crate::host_setup::{call_iptables, move_to_bridge, routed_container};

const STATEFUL_FIREWALL: &str =
    "table inet firewall { chain input { type filter hook input priority filter;
    meta l4proto { icmp, ipv6-icmp } accept; ct state invalid drop; }; }";

/// Builds a lab in which the service interface of every host is a bridge.
pub(super) fn bridged(mut plan: Plan, nf_call: &str) -> Result<Lab> {
    plan.config
        .hosts
        .iter_mut()
        .for_each(|host| host.interface = "br0".into());
    let lab = Lab::build(&plan)?;
    for host in lab.hosts() {
        move_to_bridge(host)?;
        call_iptables(host, nf_call)?;
        host.netns().run("nft", &[STATEFUL_FIREWALL])?;
    }
    Ok(lab)
}

/// Attaches a guest with twenty LAN addresses to a bridge on h1, and checks that both hosts serve
/// it.
fn ensure_guest_is_served(lab: &Lab, bridge: &str) -> Result<()> {
    let guest = Netns::create(&format!("{}guest", lab.prefix()))?;
    let plug = format!(
        "link add guest type veth peer name eth0 netns {}\nlink set guest master {bridge} up",
        guest.name()
    );
    lab.host(1).netns().ip(&plug)?;
    guest.ip("link set eth0 up")?;
    let mut hosts = BTreeSet::new();
    for number in 120..140 {
        guest.ip(&format!("addr add 192.0.2.{number}/24 dev eth0"))?;
        let mut connection =
            Connection::open(&guest, [192, 0, 2, number].into(), (VIPS[0], PORT).into())?;
        connection.transfer(10_000)?;
        hosts.insert(connection.host);
    }
    ensure!(hosts.len() == 2, "only {hosts:?} serve the guest");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn drain_breaks_no_connection() -> Result<()> {
    let lab = bridged(two_host_plan(""), "1")?;
    let _servers = serve(&lab)?;
    ensure_drain_is_harmless(&lab)?;
    for (client, vip) in [client_v4(1)[0], onemac_test_env::client_v6(1)[0]]
        .into_iter()
        .zip(VIPS)
    {
        let (_, length) = query_udp(lab.clients(), client, (vip, PORT).into(), 5000, PATIENCE)?;
        assert_eq!(length, 5000, "a fragmented datagram");
    }
    lab.host(1).netns().run("nft", &[KUBE_PROXY])?;
    ensure_guest_is_served(&lab, "br0")?;
    wait_clean(&lab)
}

#[test]
#[ignore = "needs root"]
fn sysctl_may_change_while_connections_move() -> Result<()> {
    let lab = bridged(two_host_plan("").link("multicast"), "0")?;
    let _servers = serve(&lab)?;
    let mut connections = connect_clients(&lab)?;
    command(lab.host(1), "drain")?;
    lab.wait_settled()?;
    for value in ["1", "0"] {
        lab.hosts()
            .iter()
            .try_for_each(|host| call_iptables(host, value))?;
        ensure_alive(&mut connections)?;
    }
    Ok(())
}

/// The bridge runs DNAT before the slice lookup, so every host would pass every client to its
/// container.
#[test]
#[ignore = "needs root"]
fn published_port_is_served_by_one_host() -> Result<()> {
    let lab = bridged(
        two_host_plan("{ name: app, ports: [9000], protocols: [tcp, udp], track: always }"),
        "1",
    )?;
    let mut servers = Vec::new();
    for host in lab.hosts() {
        let container = routed_container(&lab, host)?;
        host.netns().sysctl(&[("net.ipv4.ip_forward", "1")])?;
        let publish =
            "table ip published { chain prerouting { type nat hook prerouting priority dstnat;
            fib daddr type local meta l4proto { tcp, udp } th dport 9000 dnat to 10.99.0.2; }; }";
        host.netns().run("nft", &[publish])?;
        servers.push(Server::start(
            &container,
            &host.name(),
            &[[10, 99, 0, 2].into()],
            PORT,
        )?);
    }
    lab.start_agents()?;
    lab.wait_settled()?;
    let mut connections = Vec::new();
    for client in client_v4(20) {
        // This fails if a duplicate reply arrives.
        query_udp(lab.clients(), client, (VIPS[0], PORT).into(), 10, PATIENCE)?;
        connections.push(Connection::open(
            lab.clients(),
            client,
            (VIPS[0], PORT).into(),
        )?);
    }
    command(lab.host(1), "drain")?;
    lab.wait_settled()?;
    ensure_alive(&mut connections)
}

#[test]
#[ignore = "needs root"]
fn guest_on_another_bridge_reaches_the_cluster() -> Result<()> {
    let lab = Lab::build(&two_host_plan(""))?;
    let host = lab.host(1);
    let switch = shell(
        lab.switch().netns(),
        "ip -brief link show type bridge | cut -d' ' -f1 | head -1",
    )?;
    lab.switch().netns().ip(&format!(
        "link add second type veth peer name eth1 netns {}\nlink set second master {} up",
        host.netns().name(),
        switch.trim()
    ))?;
    host.netns()
        .ip("link add vms type bridge\nlink set eth1 master vms up\nlink set vms up")?;
    call_iptables(host, "1")?;
    let _servers = serve(&lab)?;
    ensure_guest_is_served(&lab, "vms")
}

#[test]
#[ignore = "needs root"]
fn masqueraded_container_reaches_another_host() -> Result<()> {
    super::containers::ensure_container_follows_a_drain(&bridged(two_host_plan(""), "1")?)
}
