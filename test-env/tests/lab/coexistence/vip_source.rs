//! Tests that a VIP as the source address takes no packet past the firewall's rules for the service
//! interface, while the replies from that VIP still arrive.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, TcpListener, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::network::frames::{self, Injector, mac};
use onemac_test_env::{Host, Lab, PATIENCE, RealServer, Server, addr, connect_from, query_udp};

use super::containers::wait_served_by;
use super::support::*;
use crate::host_setup::routed_container;

const BLOCKED_PORT: u16 = 4000;
const CLOSED_PORT: u16 = 4001;
const IDLE_PORT: u16 = 4002;
const MASQUERADE: &str = "table ip guests { chain out { \
     type nat hook postrouting priority srcnat; ip saddr 10.99.0.2 masquerade; }; }";

/// Returns a socket on a port that the firewall blocks on the service interface.
fn blocked_socket(host: &Host) -> Result<UdpSocket> {
    let firewall = format!(
        "table inet own {{ chain in {{ type filter hook input priority filter; \
         iifname eth0 udp dport {BLOCKED_PORT} drop; }}; }}"
    );
    host.netns().run("nft", &[&firewall])?;

    let socket = host
        .netns()
        .within(|| Ok(UdpSocket::bind(("::", BLOCKED_PORT))?))?;
    socket.set_read_timeout(Some(PATIENCE))?;
    Ok(socket)
}

/// Sends datagrams from the VIPs to h2's blocked port, first from a foreign machine and then from
/// h1. Only the last one may arrive.
fn ensure_only_the_peer_enters(lab: &Lab, blocked: &UdpSocket) -> Result<()> {
    let (peer, standby) = (lab.host(1), lab.host(2));
    lab.wait_until("h2 to know the MAC address of h1", PATIENCE, || {
        let hosts = standby
            .netns()
            .run("nft", &["list set netdev onemac hosts"])?;
        Ok(hosts.contains(&peer.mac()))
    })?;

    let own_addresses: [IpAddr; 2] = [standby.v4().into(), standby.v6().into()];
    let datagram = |source_mac: &str, version: usize, text: &str| {
        frames::udp_datagram(
            mac(source_mac),
            mac(&standby.mac()),
            (VIPS[version], PORT),
            (own_addresses[version], BLOCKED_PORT),
            text.as_bytes(),
        )
    };

    let foreign_link = Injector::open(lab.neighbour(), "eth0")?;
    foreign_link.send(&datagram(addr::NEIGHBOUR_MAC, 0, "forged IPv4"))?;
    foreign_link.send(&datagram(addr::NEIGHBOUR_MAC, 1, "forged IPv6"))?;
    Injector::open(peer.netns(), "eth0")?.send(&datagram(&peer.mac(), 0, "peer"))?;

    let mut buffer = [0; 64];
    let length = blocked.recv(&mut buffer)?;
    let first = String::from_utf8_lossy(&buffer[..length]);
    ensure!(first == "peer", "the blocked port has received {first:?}");
    Ok(())
}

/// Makes h1 send its IPv4 replies through the router, so that they have the router's MAC address.
fn reply_through_router(lab: &Lab) -> Result<()> {
    lab.router().sysctl(&[
        ("net.ipv4.conf.all.send_redirects", "0"),
        ("net.ipv4.conf.eth0.send_redirects", "0"),
    ])?;
    lab.host(1).netns().ip(&format!(
        "route add default via {} dev eth0 table 100\nrule add from {} lookup 100",
        addr::ROUTER4,
        VIPS[0]
    ))?;
    Ok(())
}

/// Waits until a program on h2 learns that a port of the VIP is closed.
fn wait_for_icmp_error(lab: &Lab) -> Result<()> {
    let socket = lab
        .host(2)
        .netns()
        .within(|| Ok(UdpSocket::bind(("0.0.0.0", 0))?))?;
    socket.connect((VIPS[0], CLOSED_PORT))?;
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;

    lab.wait_until("an ICMP error from h1", PATIENCE, || {
        let outcome = socket.send(b"?").and_then(|_| socket.recv(&mut [0]));
        Ok(outcome.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused))
    })?;
    Ok(())
}

/// Makes h1 write to a program on h2, whose port the rules have forgotten as after a long pause.
fn ensure_idle_connection_receives(lab: &Lab) -> Result<()> {
    let (serving, standby) = (lab.host(1).netns(), lab.host(2).netns());
    let listener = serving.within(|| Ok(TcpListener::bind(("0.0.0.0", IDLE_PORT))?))?;
    let address = (VIPS[0], IDLE_PORT).into();
    let mut client = standby.within(|| connect_from(any_source(VIPS[0]), address, PATIENCE))?;
    let (mut server, _) = listener.accept()?;

    standby.run("nft", &["flush set netdev onemac local_client_ports"])?;
    server.write_all(b"!")?;

    client.set_read_timeout(Some(PATIENCE))?;
    client.read_exact(&mut [0]).context("a late reply is lost")
}

fn ensure_only_replies_enter(link: &str) -> Result<()> {
    let service = "{ name: default, mode: single, hosts: [h1, h2], preempt: true, track: always }";
    let lab = Lab::build(&two_host_plan(service).link(link))?;
    let standby = lab.host(2);
    let blocked = blocked_socket(standby)?;

    reply_through_router(&lab)?;
    let _servers = serve(&lab)?;
    wait_local_clients_served_by(&lab, standby, "h1")?;
    wait_for_icmp_error(&lab)?;
    ensure_idle_connection_receives(&lab)?;
    ensure_only_the_peer_enters(&lab, &blocked)?;

    // The replies to a masqueraded guest are addressed to the host itself, like the forged packets.
    standby.netns().sysctl(&[("net.ipv4.ip_forward", "1")])?;
    standby.netns().run("nft", &[MASQUERADE])?;
    let container = routed_container(&lab, standby)?;
    wait_served_by(&lab, &container, "h1")?;

    let server = (VIPS[0], PORT).into();
    let fragmented = query_udp(&container, any_source(VIPS[0]), server, 3000, PATIENCE)?;
    ensure!(fragmented == ("h1".into(), 3000), "{fragmented:?}");
    wait_local_clients_served_by(&lab, standby, "h1")?;
    ensure_only_the_peer_enters(&lab, &blocked)
}

#[test]
#[ignore = "needs root"]
fn forged_source_is_refused_with_flooding() -> Result<()> {
    ensure_only_replies_enter("unicast")
}

#[test]
#[ignore = "needs root"]
fn forged_source_is_refused_in_relay_mode() -> Result<()> {
    ensure_only_replies_enter("relay")
}

/// Imitates a program that forwards h2's local clients to a server with direct server return.
fn forward_local_clients(host: &Host, server: &RealServer) -> Result<()> {
    let [to, from] = [server.mac(), host.mac()].map(|mac| mac.replace(':', ""));
    let proxy = format!(
        "table netdev proxy {{ chain out {{ type filter hook egress device lo priority 0; \
         ip daddr {} th dport {PORT} @ll,0,48 set 0x{to} @ll,48,48 set 0x{from} fwd to eth0; }}; }}",
        VIPS[0]
    );
    host.netns().run("nft", &[&proxy]).map(drop)
}

#[test]
#[ignore = "needs root"]
fn forwarded_service_replies_directly_to_local_clients() -> Result<()> {
    let service =
        format!("{{ name: app, ports: [{PORT}], protocols: [tcp, udp], forwarded: true }}");
    let lab = Lab::build(&two_host_plan(&service))?;
    let node = lab.host(2);
    let blocked = blocked_socket(node)?;

    let machine = RealServer::start(&lab, 1)?;
    machine.assign_vips()?;
    let _server = Server::start(machine.netns(), "s1", &[VIPS[0]], PORT)?;
    forward_local_clients(node, &machine)?;
    lab.start_agents()?;
    lab.wait_settled()?;

    wait_served_by(&lab, node.netns(), "s1")?;
    ensure_only_the_peer_enters(&lab, &blocked)?;

    // With guests, another chain checks the replies.
    let _container = routed_container(&lab, node)?;
    lab.wait_until("h2 to notice its guest", PATIENCE, || {
        let chains = node.netns().run("nft", &["list chains inet"])?;
        Ok(chains.contains("guests_routed"))
    })?;
    wait_served_by(&lab, node.netns(), "s1")?;
    ensure_only_the_peer_enters(&lab, &blocked)
}
