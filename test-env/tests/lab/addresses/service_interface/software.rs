//! Tests the VIPs beside Docker's rules and a firewall, on a NIC and on a filtering bridge.

use nix::sys::signal::Signal;
use onemac_test_env::query_udp;

use super::*;
use crate::host_setup::{DockerContainer, call_iptables, move_to_bridge};

/// The firewall blocks this port on the service interface, although a server listens on it.
const BLOCKED_PORT: u16 = 9001;

fn load_firewall(host: &Host, interface: &str) -> Result<()> {
    let firewall = format!(
        "table inet firewall {{ chain input {{ type filter hook input priority filter; policy drop
            ct state established,related accept
            iif lo accept
            meta l4proto {{ icmp, ipv6-icmp }} accept
            iifname {interface} udp dport 7946 accept
            iifname {interface} th dport {PORT} accept
        }}; }}"
    );
    host.netns().run("nft", &[&firewall]).map(drop)
}

/// Docker publishes the port only for IPv4, so the host itself serves it for IPv6.
fn ensure_published_port_follows_the_master(interface: &str) -> Result<()> {
    let mut plan = plan(2, ALL_PORTS);
    plan.config.more = plan.config.more.replace("eth0", interface);
    for member in &mut plan.config.hosts {
        interface.clone_into(&mut member.interface);
    }
    let lab = build(&plan)?;
    let (h1, h2) = (lab.host(1), lab.host(2));

    let mut containers = Vec::new();
    let mut servers = Vec::new();
    for host in lab.hosts() {
        if interface == "br0" {
            move_to_bridge(host)?;
        }
        call_iptables(host, "1")?;
        load_firewall(host, interface)?;

        containers.push(DockerContainer::start(&lab, host)?);
        servers.push(Server::start(host.netns(), &host.name(), &[VIPS[1]], PORT)?);
        servers.push(host.start_server(BLOCKED_PORT)?);
    }
    start_agents(&lab)?;

    for vip in VIPS {
        let client = client_of(vip);
        let (name, _) = query_udp(lab.clients(), client, (vip, PORT).into(), 3000, PATIENCE)?;
        ensure!(name == "h1", "{name} answers at {vip}");

        let blocked = (vip, BLOCKED_PORT).into();
        let reply = fetch_tcp(lab.clients(), client, blocked, 1, REPLY_TIMEOUT);
        ensure!(reply.is_err(), "{blocked} has passed the firewall");
    }

    wait_served(&lab, h1.netns(), &VIPS, h1)?;
    wait_served(&lab, h2.netns(), &VIPS, h1)?;
    wait_served(&lab, containers[1].netns(), &VIPS[..1], h1)?;
    ensure_fenced(&lab, h2)?;

    h1.signal_agent(Signal::SIGSTOP)?;
    wait_for_master(&lab, h2)?;
    ensure_fenced(&lab, h1)
}

#[test]
#[ignore = "needs root"]
fn published_port_follows_the_master() -> Result<()> {
    ensure_published_port_follows_the_master("eth0")
}

/// Such a bridge runs DNAT before the ingress chain of the bridge's own interface.
#[test]
#[ignore = "needs root"]
fn published_port_follows_the_master_on_a_filtering_bridge() -> Result<()> {
    ensure_published_port_follows_the_master("br0")
}
