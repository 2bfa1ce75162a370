//! How the VIPs appear to the host itself and to its neighbours.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::network::frames::{self, Injector, mac};
use onemac_test_env::{
    Capture, Host, Lab, PATIENCE, Process, Snapshot, addr, client_v4, has_warning,
};
use onemac_testkit::frames::{ethernet_ip, icmp_packet};

use super::support::*;

#[test]
#[ignore = "needs root"]
fn vip_is_never_the_source_of_the_hosts_own_connections() -> Result<()> {
    let lab = Lab::build(&two_host_plan(""))?;
    let host = lab.host(1);
    // The router's link-local address is derived from its MAC address.
    let remove = format!(
        "addr del {}/64 dev eth0\nroute replace default via fe80::ff:fe00:1 dev eth0",
        host.v6()
    );
    host.netns().ip(&remove)?;
    let before = Snapshot::take(host.netns())?;
    let _servers = serve(&lab)?;
    let wait_source = |expected: &str| {
        lab.wait_until(&format!("the source {expected}"), PATIENCE, || {
            let route = host.netns().ip("route get 2001:db8:ffff::1")?;
            ensure!(route.contains(&format!("src {expected}")), "{route}");
            Ok(true)
        })
    };
    wait_source("fe80:")?;
    ensure_alive(&mut connect_clients(&lab)?)?;

    // An address on another interface is used, as it would be without onemac.
    host.netns().ip("addr add 2001:db8:9::1/128 dev lo")?;
    wait_source("2001:db8:9::1 ")?;
    host.netns().ip("addr del 2001:db8:9::1/128 dev lo")?;
    wait_source("fe80:")?;
    host.kill_agent();
    command(host, "clean")?;
    before.ensure_same(&Snapshot::take(host.netns())?, "after clean")
}

/// Sends unicast solicitations without a link-layer address option, and returns the flags of the
/// reply.
fn solicit(lab: &Lab) -> Result<u8> {
    // Use one of the neighbour's other addresses, which no host has resolved yet.
    let from = IpAddr::from(onemac_test_env::neighbour_v6(7)[6]);
    let packet = icmp_packet(from, VIPS[1], 135, &addr::VIP6.octets());
    let frame = ethernet_ip(mac(addr::CLUSTER_MAC), mac(addr::NEIGHBOUR_MAC), &packet);
    let (wire, tap) = (
        Injector::open(lab.neighbour(), "eth0")?,
        Capture::start(lab.neighbour(), "eth0")?,
    );
    let mut flags = 0;
    lab.wait_until("a neighbour advertisement", Duration::from_secs(15), || {
        wire.send(&frame)?;
        let replies = tap.count(|frame| match frames::icmp(&frame.data) {
            Some((136, message)) if frames::addresses(&frame.data) == Some((VIPS[1], from)) => {
                flags = message[4];
                true
            }
            _ => false,
        });
        Ok(replies > 0)
    })?;
    Ok(flags)
}

const ROUTER_FLAG: u8 = 0x80;

#[test]
#[ignore = "needs root"]
fn solicitation_without_a_link_layer_address_is_answered() -> Result<()> {
    let lab = Lab::build(&two_host_plan(""))?;
    let _servers = serve(&lab)?;
    assert_eq!(solicit(&lab)? & ROUTER_FLAG, 0);
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn advertisements_of_a_router_have_the_router_flag() -> Result<()> {
    let mut plan = two_host_plan("");
    plan.config.more = "router: true\n".into();
    let lab = Lab::build(&plan)?;
    for host in lab.hosts() {
        host.netns().sysctl(&[
            ("net.ipv4.ip_forward", "1"),
            ("net.ipv6.conf.all.forwarding", "1"),
        ])?;
    }
    let _servers = serve(&lab)?;
    assert_eq!(solicit(&lab)? & ROUTER_FLAG, ROUTER_FLAG);
    Ok(())
}

/// The hosts have no other address in the VIP's subnet, and their router has no route to it.
#[test]
#[ignore = "needs root"]
fn vip_with_a_prefix_length_serves_its_subnet() -> Result<()> {
    let vips: [IpAddr; 2] = ["10.9.0.1".parse()?, "2001:db8:9::1".parse()?];
    let mut plan = two_host_plan("");
    plan.config.vips = vips.into();
    let lab = Lab::build(&plan)?;
    for host in lab.hosts() {
        let text = lab
            .config()
            .to_string()
            .replace("10.9.0.1", "10.9.0.1/24")
            .replace("9::1", "9::1/64");
        std::fs::write(host.config_path(), text)?;
    }
    lab.neighbour()
        .ip("addr add 10.9.0.50/24 dev eth0\naddr add 2001:db8:9::50/64 dev eth0 nodad")?;
    let before = Snapshot::take(lab.host(1).netns())?;
    let _servers = serve(&lab)?;
    // Drain each host in turn, so that both get to serve the client.
    for host in lab.hosts() {
        command(host, "drain")?;
        lab.wait_settled()?;
        for vip in vips {
            Connection::open(lab.neighbour(), any_source(vip), (vip, PORT).into())?
                .transfer(10_000)?;
        }
        command(host, "resume")?;
        lab.wait_settled()?;
    }
    lab.host(1).kill_agent();
    command(lab.host(1), "clean")?;
    before.ensure_same(&Snapshot::take(lab.host(1).netns())?, "after clean")
}

#[test]
#[ignore = "needs root"]
fn doctor_suggests_interface_for_dnsmasq() -> Result<()> {
    let check = "{ type: dns, query: printer.example.org, interval: 1s }";
    let lab = Lab::build(&two_host_plan(&format!(
        "{{ name: dns, ports: [53], protocols: [udp, tcp], check: {check} }}"
    )))?;
    let start = |host: &Host, interfaces: &str| {
        let config = host.dir().join("dnsmasq.conf");
        std::fs::write(
            &config,
            format!("no-resolv\nhost-record=printer.example.org,192.0.2.60\n{interfaces}\n"),
        )?;
        let mut dnsmasq = host.netns().command("dnsmasq");
        dnsmasq
            .args(["--keep-in-foreground", "--pid-file=", "-C"])
            .arg(config);
        Process::start(dnsmasq, "dnsmasq", &host.dir().join("dnsmasq.log"), false)
    };
    let is_named = |host: &Host| {
        Ok(host
            .onemac(&["doctor"])?
            .stdout
            .contains("interface=onemac0"))
    };
    let _right = start(lab.host(2), "interface=eth0\ninterface=onemac0")?;
    let wrong = start(lab.host(1), "interface=eth0")?;
    lab.start_agents()?;
    lab.wait_until("the advice", PATIENCE, || is_named(lab.host(1)))?;
    ensure!(!is_named(lab.host(2))?, "h2 has the interface already");
    drop(wrong);
    let _fixed = start(
        lab.host(1),
        "bind-dynamic\ninterface=eth0\ninterface=onemac0",
    )?;
    wait_clean(&lab)
}

#[test]
#[ignore = "needs root"]
fn status_warns_of_gateway_traffic_while_router_is_off() -> Result<()> {
    let lab = Lab::build(&two_host_plan(""))?;
    let _servers = serve(&lab)?;
    let wire = Injector::open(lab.neighbour(), "eth0")?;
    let warns_after_packet_to = |to: IpAddr| {
        let (from, cluster) = (mac(addr::NEIGHBOUR_MAC), mac(addr::CLUSTER_MAC));
        wire.send(&frames::udp_datagram(
            from,
            cluster,
            (addr::NEIGHBOUR4.into(), 4000),
            (to, 53),
            b"query",
        ))?;
        Ok(has_warning(&lab.host(1).status()?, "routing-disabled"))
    };
    lab.wait_until("the warning", PATIENCE, || {
        warns_after_packet_to(client_v4(1)[0])
    })?;
    // Packets addressed to a neighbour are caused by a stale ARP entry, and do not keep the warning
    // active.
    lab.wait_until("its end", PATIENCE, || {
        warns_after_packet_to([192, 0, 2, 54].into()).map(|warns| !warns)
    })
    .map(drop)
}

#[test]
#[ignore = "needs root"]
fn removed_vip_of_another_subnet_is_not_gateway_traffic() -> Result<()> {
    let removed = IpAddr::from([203, 0, 113, 53]);
    let mut plan = two_host_plan("");
    plan.config.vips.push(removed);
    let lab = Lab::start(&plan)?;

    for host in lab.hosts() {
        let mut config = lab.config().clone();
        config.vips.pop();
        host.write_config(&config)?;
        ensure!(host.onemac(&["reload"])?.code == 0);
    }

    let host = lab.host(1);
    let wire = Injector::open(lab.neighbour(), "eth0")?;
    let client = (addr::NEIGHBOUR4.into(), 4000);
    let query = frames::udp_datagram(
        mac(addr::NEIGHBOUR_MAC),
        mac(addr::CLUSTER_MAC),
        client,
        (removed, 53),
        b"query",
    );
    lab.wait_until("the rules to record the packet", PATIENCE, || {
        wire.send(&query)?;
        let dropped = host
            .netns()
            .run("nft", &["list set netdev onemac not_routed4"])?;
        Ok(dropped.contains(&removed.to_string()))
    })?;

    // The agent reads that set once per second.
    for _ in 0..3 {
        wire.send(&query)?;
        std::thread::sleep(Duration::from_secs(1));
        ensure!(!has_warning(&host.status()?, "routing-disabled"));
    }
    Ok(())
}
