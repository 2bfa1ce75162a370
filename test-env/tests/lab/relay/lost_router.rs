//! The router and the active host fail together, and the standby must tell that from a failure of
//! its own link.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Instant;

use anyhow::{Result, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::network::frames::{Injector, arp_request, mac, udp_datagram};
use onemac_test_env::{LAB_LEASE, Lab, Netns, Plan, addr, ensure_on_time};

use super::{EVERY, PATIENCE, plan};
use crate::host_setup::{call_iptables, move_to_bridge};

const GUEST_MAC: &str = "02:00:00:00:77:01";
const GUEST: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 120);
const UNUSED: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 121);
const VLAN_TAG: [u8; 4] = [0x81, 0, 0, 7];

/// Returns the plan of a pair with one VIP, whose only service has these further keys.
fn active_standby(vip: IpAddr, keys: &str) -> Plan {
    let mut plan = plan(2);
    plan.config.vips = vec![vip];
    plan.config.more +=
        &format!("services: [{{ name: default, mode: single, preempt: true, {keys} }}]\n");
    plan
}

fn wait_neighbour_served(lab: &Lab, client: IpAddr, host: &str) -> Result<()> {
    let is_served = || {
        let log = Prober::with_clients(lab.neighbour(), vec![client]).udp()?;
        Ok(log.server_of(client) == Some(host))
    };
    lab.wait_until(&format!("{host} to serve {client}"), PATIENCE, is_served)
        .map(drop)
}

/// Makes the neighbour a client of h1 that never checks its entry for the VIP, so that it sends
/// nothing to h2.
fn connect_neighbour(lab: &Lab, client: IpAddr) -> Result<()> {
    lab.neighbour().sysctl(&[
        ("net.ipv4.neigh.eth0.delay_first_probe_time", "600"),
        ("net.ipv6.neigh.eth0.delay_first_probe_time", "600"),
    ])?;
    wait_neighbour_served(lab, client, "h1")
}

fn lose_router_and_active_host(lab: &Lab) -> Result<()> {
    // Each host must have told the other that its router answers, which it probes once a second.
    std::thread::sleep(LAB_LEASE);
    lab.switch().set_port("router", false)?;
    lab.host(1).power_off()
}

/// Waits until h2 has left the view, and checks that it stays out for longer than it would have to
/// listen. `send_frames` is called all the while.
fn ensure_standby_stays_out(lab: &Lab, send_frames: impl Fn() -> Result<()>) -> Result<()> {
    let standby = lab.host(2);
    lab.wait_until("h2 to leave the view", PATIENCE, || {
        send_frames()?;
        Ok(!standby.has_lease()?)
    })?;

    let end = Instant::now() + LAB_LEASE * 4;
    while Instant::now() < end {
        send_frames()?;
        ensure!(!standby.has_lease()?, "h2 has taken over");
        std::thread::sleep(EVERY * 3);
    }
    Ok(())
}

/// Builds the neighbour's broadcast, which has nothing to do with the cluster.
fn chatter() -> Vec<u8> {
    arp_request(mac(addr::NEIGHBOUR_MAC), addr::NEIGHBOUR4, UNUSED)
}

/// Builds an mDNS frame that could come from any VLAN.
fn link_local_multicast() -> Vec<u8> {
    let from = (Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 7).into(), 5353);
    let to = (Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0xfb).into(), 5353);
    let group = mac("33:33:00:00:00:fb");
    udp_datagram(mac(addr::NEIGHBOUR_MAC), group, from, to, b"")
}

fn ensure_chatter_causes_takeover(lab: &Lab) -> Result<()> {
    let neighbour = Injector::open(lab.neighbour(), "eth0")?;
    lab.wait_until("h2 to take over", PATIENCE, || {
        neighbour.send(&chatter())?;
        lab.host(2).has_lease()
    })?;
    wait_neighbour_served(lab, addr::NEIGHBOUR4.into(), "h2")
}

/// Creates a guest of h2, whose `eth0` is made by the `ip` commands in `plug`. It replies if it is
/// asked.
fn add_guest(lab: &Lab, plug: &str) -> Result<Netns> {
    let guest = Netns::create(&format!("{}guest", lab.prefix()))?;
    lab.host(2)
        .netns()
        .ip(&plug.replace("GUEST", guest.name()))?;
    guest.ip(&format!(
        "link set cable name eth0 address {GUEST_MAC} up\naddr add {GUEST}/24 dev eth0"
    ))?;
    Ok(guest)
}

fn silent_client_is_served(vip: IpAddr, client: IpAddr) -> Result<()> {
    let lab = Lab::start(&active_standby(vip, ""))?;
    connect_neighbour(&lab, client)?;
    let incarnation = lab.host(2).incarnation()?;

    lose_router_and_active_host(&lab)?;
    wait_neighbour_served(&lab, client, "h2")?;
    ensure_on_time!(
        lab.host(2).incarnation()? == incarnation,
        "h2 has left the view, which triples the outage"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn standby_asks_an_ipv4_client_and_takes_over() -> Result<()> {
    retry_on_disturbance(|| silent_client_is_served(addr::VIP4.into(), addr::NEIGHBOUR4.into()))
}

#[test]
#[ignore = "needs root"]
fn standby_asks_an_ipv6_client_and_takes_over() -> Result<()> {
    retry_on_disturbance(|| silent_client_is_served(addr::VIP6.into(), addr::NEIGHBOUR6.into()))
}

#[test]
#[ignore = "needs root"]
fn reflected_frames_and_other_vlans_do_not_count() -> Result<()> {
    let lab = Lab::start(&active_standby(addr::VIP4.into(), ""))?;
    let standby = lab.host(2);
    let plug = "link add cable link eth0 type macvlan mode bridge\nlink set cable netns GUEST";
    let guest = add_guest(&lab, plug)?;
    let hairpin = format!("link set {} type bridge_slave hairpin on", standby.port());
    lab.switch().netns().ip(&hairpin)?;

    let mut tagged = chatter();
    tagged.splice(12..12, VLAN_TAG);
    let other_subnet = arp_request(mac(addr::NEIGHBOUR_MAC), [10, 9, 9, 9].into(), UNUSED);
    let senders = [
        (lab.neighbour(), tagged),
        (lab.neighbour(), other_subnet),
        (lab.neighbour(), link_local_multicast()),
        (&guest, arp_request(mac(GUEST_MAC), GUEST, UNUSED)),
        (
            standby.netns(),
            arp_request(mac(&standby.mac()), GUEST, UNUSED),
        ),
    ];

    silence_neighbour(&lab)?;
    lose_router_and_active_host(&lab)?;
    ensure_standby_stays_out(&lab, || {
        for (machine, frame) in &senders {
            Injector::open(machine, "eth0")?.send(frame)?;
        }
        Ok(())
    })?;
    ensure_chatter_causes_takeover(&lab)
}

#[test]
#[ignore = "needs root"]
fn guests_on_the_standbys_bridge_do_not_count() -> Result<()> {
    let mut plan = active_standby(addr::VIP4.into(), "");
    plan.config.hosts[1].interface = "br0".into();
    let lab = Lab::build(&plan)?;
    move_to_bridge(lab.host(2))?;
    call_iptables(lab.host(2), "0")?;
    lab.start_nameservers()?;
    lab.start_agents()?;
    lab.wait_settled()?;

    let plug = "link add guest type veth peer name cable netns GUEST\nlink set guest master br0 up";
    let guest = add_guest(&lab, plug)?;
    let guest = Injector::open(&guest, "eth0")?;
    let request = arp_request(mac(GUEST_MAC), GUEST, lab.host(2).v4());

    silence_neighbour(&lab)?;
    lose_router_and_active_host(&lab)?;
    ensure_standby_stays_out(&lab, || guest.send(&request))?;
    ensure_chatter_causes_takeover(&lab)
}

/// Ends the router solicitations and multicast reports of the neighbour.
fn silence_neighbour(lab: &Lab) -> Result<()> {
    lab.neighbour()
        .sysctl(&[("net.ipv6.conf.eth0.disable_ipv6", "1")])
}

#[test]
#[ignore = "needs root"]
fn neighbours_do_not_count_with_role_hooks() -> Result<()> {
    let hooks = "role_hooks: [{ when: [active], command: [/bin/true] }]";
    let lab = Lab::start(&active_standby(addr::VIP4.into(), hooks))?;
    connect_neighbour(&lab, addr::NEIGHBOUR4.into())?;
    let neighbour = Injector::open(lab.neighbour(), "eth0")?;

    lose_router_and_active_host(&lab)?;
    ensure_standby_stays_out(&lab, || neighbour.send(&chatter()))
}
