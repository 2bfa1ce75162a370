//! Tests switch behaviour in each link mode. The neighbour, packet, connection and switch tests
//! also run in the other modes and cover the rest.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::network::frames::{self, Injector, mac};
use onemac_test_env::{
    Capture, Frame, Host, Lab, Netns, OpenVswitch, PATIENCE, Plan, addr, neighbour_v6, warning_says,
};
use onemac_testkit::frames::{checksum, ethernet_ip, ip4};

const GROUP: Ipv4Addr = Ipv4Addr::new(239, 255, 2, 53);
const IGMP: u8 = 2;
const LOST: &str = "h2 is not receiving VIP traffic";

/// Sends a single IGMP general query. Machines may take up to a second to respond.
fn send_igmp_query(querier: &Netns, from: (&str, Ipv4Addr)) -> Result<()> {
    let mut query = [0x11, 10, 0, 0, 0, 0, 0, 0, 2, 125, 0, 0];
    let sum = checksum(&query).to_be_bytes();
    query[2..4].copy_from_slice(&sum);
    let packet = ip4(from.1, Ipv4Addr::new(224, 0, 0, 1), IGMP, 0, &query);
    Injector::open(querier, "eth0")?.send(&ethernet_ip(
        mac("01:00:5e:00:00:01"),
        mac(from.0),
        &packet,
    ))
}

fn wait_members(lab: &Lab, when: &str, hosts: &[usize]) -> Result<()> {
    let wanted: BTreeSet<String> = hosts
        .iter()
        .map(|number| lab.host(*number).port())
        .collect();
    lab.wait_until(
        &format!("the members are {wanted:?} {when}"),
        PATIENCE,
        || {
            let members = lab.switch().members()?;
            ensure!(members == wanted, "{members:?}");
            Ok(true)
        },
    )
    .map(drop)
}

/// Checks that all clients are served, and that ports without group members receive none of their
/// packets.
fn ensure_served(lab: &Lab, when: &str, outsiders: &[&Netns]) -> Result<()> {
    let taps = outsiders
        .iter()
        .map(|netns| Capture::start(netns, "eth0"))
        .collect::<Result<Vec<_>>>()?;
    Prober::new(lab.clients(), 60, 60)
        .udp()?
        .ensure_answered_once(when)?;
    for tap in taps {
        let heard = queries(&tap.stop()?, "igmp").len();
        ensure!(
            heard == 0,
            "{when}: {heard} queries to the cluster reached somebody else"
        );
    }
    Ok(())
}

/// Returns the source addresses of the received frames that are addressed to the cluster MAC.
fn queries(frames: &[Frame], link: &str) -> Vec<IpAddr> {
    let cluster_mac = mac(addr::cluster_mac(link));
    let to_cluster =
        |data: &[u8]| frames::mac_addresses(data).is_some_and(|(_, to)| to == cluster_mac);
    let came = frames
        .iter()
        .filter(|frame| !frame.outgoing && to_cluster(&frame.data));
    came.filter_map(|frame| frames::addresses(&frame.data))
        .map(|(client, _)| client)
        .collect()
}

/// Waits until every host receives the others' delivery probes over both IP versions.
fn wait_probes(lab: &Lab) -> Result<()> {
    lab.wait_until("all see each other's probes", PATIENCE, || {
        let status = lab.host(1).status()?;
        for (by, of) in lab
            .hosts()
            .iter()
            .flat_map(|by| lab.hosts().iter().map(move |of| (by, of)))
        {
            let sees = &status["sees"][by.name()][of.name()];
            let both = sees["v4_ms"].is_u64() && sees["v6_ms"].is_u64();
            ensure!(
                both || by.name() == of.name(),
                "{} does not see {}",
                by.name(),
                of.name()
            );
        }
        Ok(true)
    })
    .map(drop)
}

#[test]
#[ignore = "needs root"]
fn snooping_switch_tracks_group_membership() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(3).lease("3s").link("igmp"))?;
    lab.switch().snoop(addr::cluster_mac("igmp"), GROUP)?;
    lab.start_nameservers()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    wait_members(&lab, "after the start", &[1, 2, 3])?;
    wait_probes(&lab)?;
    ensure_served(&lab, "after the start", &[lab.neighbour()])?;

    // The kernel responds to each querier in turn, even on a host whose agent has been killed.
    lab.host(2).kill_agent();
    for (querier, from) in [
        (lab.neighbour(), (addr::NEIGHBOUR_MAC, addr::NEIGHBOUR4)),
        (lab.router(), (addr::ROUTER_MAC, addr::ROUTER4)),
    ] {
        lab.switch().forget_members()?;
        send_igmp_query(querier, from)?;
        wait_members(&lab, "after a query", &[1, 2, 3])?;
    }
    lab.host(2).start_agent()?;
    lab.wait_settled()?;
    ensure_served(&lab, "after the queries", &[lab.neighbour()])?;

    ensure!(
        lab.host(3).stop_agent()?.success(),
        "{}",
        lab.host(3).agent_log(20)
    );
    lab.wait_settled()?;
    wait_members(&lab, "after one has left", &[1, 2])?;
    ensure_served(
        &lab,
        "after one has left",
        &[lab.neighbour(), lab.host(3).netns()],
    )?;
    lab.host(3).start_agent()?;
    lab.wait_settled()?;
    wait_members(&lab, "after it has returned", &[1, 2, 3])?;

    // Simulate moving the cable to another port while no querier is active.
    lab.host(1).set_cable(false)?;
    lab.switch().forget_members()?;
    lab.host(1).set_cable(true)?;
    lab.wait_settled()?;
    wait_members(&lab, "after a cable was out", &[1, 2, 3])?;
    ensure_served(&lab, "in the end", &[lab.neighbour()])
}

/// Waits until the switch's flooding of IPv4 and IPv6 queries to a non-cluster port matches
/// `wanted`. All clients must be served in the meantime.
fn wait_floods(lab: &Lab, link: &str, wanted: [bool; 2]) -> Result<()> {
    lab.wait_until(
        &format!("the switch floods IPv4 and IPv6: {wanted:?}"),
        PATIENCE,
        || {
            let tap = Capture::start(lab.neighbour(), "eth0")?;
            Prober::new(lab.clients(), 60, 60)
                .udp()?
                .ensure_answered_once("whether it floods or not")?;
            let heard = queries(&tap.stop()?, link);
            Ok([
                heard.iter().any(IpAddr::is_ipv4),
                heard.iter().any(IpAddr::is_ipv6),
            ] == wanted)
        },
    )
    .map(drop)
}

/// Waits until every LAN address gets a reply to its neighbour solicitation for the IPv6 VIP,
/// whichever host owns that client.
fn wait_answered(lab: &Lab) -> Result<()> {
    let wire = Injector::open(lab.neighbour(), "eth0")?;
    let askers: BTreeSet<_> = neighbour_v6(50).into_iter().collect();
    lab.wait_until("all solicitations are answered", PATIENCE, || {
        let tap = Capture::start(lab.neighbour(), "eth0")?;
        let ask =
            |asker| frames::neighbour_solicitation(mac(addr::NEIGHBOUR_MAC), asker, addr::VIP6);
        askers
            .iter()
            .try_for_each(|asker| wire.send(&ask(*asker)))?;
        std::thread::sleep(Duration::from_millis(500));
        let frames = tap.stop()?;
        let adverts = frames
            .iter()
            .filter_map(|frame| frames::neighbour_advert(&frame.data));
        let answered: BTreeSet<_> = adverts
            .filter(|(_, target, _)| *target == addr::VIP6)
            .map(|(asker, ..)| asker)
            .collect();
        ensure!(answered == askers, "{} are answered", answered.len());
        Ok(true)
    })
    .map(drop)
}

/// The bridge looks up the group by the address 192.0.2.53, which no machine can join.
#[test]
#[ignore = "needs root"]
fn snooping_linux_bridge_forwards_only_to_router_ports() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(3).link("igmp"))?;
    let bridge = lab.switch().netns();
    wait_floods(&lab, "igmp", [true, true])?;

    let querier = |on: u8| {
        bridge
            .ip(&format!("link set br0 type bridge mcast_querier {on}"))
            .map(drop)
    };
    // Without an address the bridge sends no queries for IPv6 groups.
    bridge.sysctl(&[
        ("net.ipv6.conf.br0.accept_dad", "0"),
        ("net.ipv6.conf.br0.disable_ipv6", "0"),
    ])?;
    // This sets how long the bridge keeps flooding while it waits for membership reports.
    bridge.ip("link set br0 type bridge mcast_query_response_interval 50")?;
    querier(1)?;
    lab.wait_until("all say that nobody is reached", PATIENCE, || {
        for host in lab.hosts() {
            let status = host.status()?;
            ensure!(
                warning_says(
                    &status,
                    "vip-traffic-not-received",
                    "no host receives the probes"
                ),
                "{}",
                status["warnings"]
            );
        }
        Ok(true)
    })?;
    let router = |host: &Host, kind: u8| {
        bridge
            .ip(&format!(
                "link set {} type bridge_slave mcast_router {kind}",
                host.port()
            ))
            .map(drop)
    };
    lab.hosts().iter().try_for_each(|host| router(host, 2))?;
    wait_floods(&lab, "igmp", [false, false])?;
    let host = lab.host(2);
    // Without a querier the bridge floods again.
    lab.delivery_failures(&[(host, LOST)], || router(host, 0), || querier(0))
}

#[test]
#[ignore = "needs root"]
fn open_vswitch_floods_cluster_mac_by_default() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(3))?;
    let ovs = OpenVswitch::replace_bridge(&lab)?;
    lab.start_nameservers()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    wait_floods(&lab, "unicast", [true, true])?;
    let port = lab.host(2).port();
    lab.delivery_failures(
        &[(lab.host(2), LOST)],
        || ovs.set_flooding(&port, false),
        || ovs.set_flooding(&port, true),
    )
}

/// Like the Linux bridge, Open vSwitch looks up groups by IP address.
#[test]
#[ignore = "needs root"]
fn snooping_open_vswitch_forwards_to_configured_ports() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(3).link("igmp"))?;
    let ovs = OpenVswitch::replace_bridge(&lab)?;
    lab.start_nameservers()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    ovs.configure("set bridge ovs0 mcast_snooping_enable=true")?;
    wait_floods(&lab, "igmp", [true, true])?;
    // This host rejoins the solicited-node multicast group. The other hosts must still receive
    // solicitations.
    lab.host(1)
        .netns()
        .ip("link set onemac0 down\nlink set onemac0 up")?;
    wait_answered(&lab)?;

    let named = |host: usize, on: bool| {
        let port = lab.host(host).port();
        ovs.configure(&format!(
            "set port {port} other_config:mcast-snooping-flood={on}"
        ))
        .map(drop)
    };
    (1..=3).try_for_each(|host| named(host, true))?;
    ovs.configure("set bridge ovs0 other_config:mcast-snooping-disable-flood-unregistered=true")?;
    wait_floods(&lab, "igmp", [false, false])?;
    lab.delivery_failures(
        &[(lab.host(2), LOST)],
        || named(2, false),
        || named(2, true),
    )
}
