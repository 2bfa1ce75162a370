//! Tests that a VIP as the source address takes no packet past the firewall's rules for the service
//! interface, while the replies from that VIP still arrive.

use std::net::{IpAddr, UdpSocket};

use anyhow::{Result, ensure};
use onemac_test_env::network::frames::{self, Injector, mac};
use onemac_test_env::{Lab, PATIENCE, addr, query_udp};

use super::containers::wait_served_by;
use super::support::*;
use crate::host_setup::routed_container;

const BLOCKED_PORT: u16 = 4000;
const MASQUERADE: &str = "table ip guests { chain out { \
     type nat hook postrouting priority srcnat; ip saddr 10.99.0.2 masquerade; }; }";

/// Sends datagrams from the VIPs to h2's blocked port, first from a foreign machine and then from
/// h1. Only the last one may arrive.
fn ensure_only_the_peer_enters(lab: &Lab, blocked: &UdpSocket) -> Result<()> {
    let (peer, standby) = (lab.host(1), lab.host(2));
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

fn ensure_only_replies_enter(link: &str) -> Result<()> {
    let service = "{ name: default, mode: single, hosts: [h1, h2], preempt: true, track: always }";
    let lab = Lab::build(&two_host_plan(service).link(link))?;
    let standby = lab.host(2);
    let firewall = format!(
        "table inet own {{ chain in {{ type filter hook input priority filter; \
         iifname eth0 udp dport {BLOCKED_PORT} drop; }}; }}"
    );
    standby.netns().run("nft", &[&firewall])?;
    let blocked = standby
        .netns()
        .within(|| Ok(UdpSocket::bind(("::", BLOCKED_PORT))?))?;
    blocked.set_read_timeout(Some(PATIENCE))?;

    reply_through_router(&lab)?;
    let _servers = serve(&lab)?;
    wait_local_clients_served_by(&lab, standby, "h1")?;
    lab.wait_until("h2 to know the MAC address of h1", PATIENCE, || {
        let hosts = standby
            .netns()
            .run("nft", &["list set netdev onemac hosts"])?;
        Ok(hosts.contains(&lab.host(1).mac()))
    })?;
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
