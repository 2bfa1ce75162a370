//! Tests that the cluster MAC appears on the network only as a destination address, never as a
//! source.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::network::frames::{self, mac};
use onemac_test_env::{BackgroundSender, Capture, Host, Lab, PATIENCE, Plan, addr};

/// Makes a host's VIP interface send frames: its own requests, and the multicast listener reports
/// that are sent when an interface comes up.
fn send_from_vip_interface(host: &Host) -> Result<()> {
    let netns = host.netns();
    // The pings may get no reply, because the reply belongs to the pinged machine's slice. Only the
    // sending matters here.
    for (source, target) in [
        ("192.0.2.53", "192.0.2.1"),
        ("2001:db8:0:1::53", "2001:db8:0:1::1"),
    ] {
        let ping = format!(
            "ping -n -c 1 -W 1 -I onemac0 {target}; ping -n -c 1 -W 1 -I {source} {target}; true"
        );
        netns.run("sh", &["-c", &ping])?;
    }
    netns.ip(
        "maddr add 01:00:5e:00:00:fb dev onemac0\nlink set onemac0 down\nlink set onemac0 up",
    )?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn cluster_mac_stays_masked_during_start_stop_and_takeover() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let mut switch = lab.switch().watch(lab.dir())?;
    let host = lab.host(1);
    let chatter = BackgroundSender::start(host);
    let step = |what: &str, act: &dyn Fn() -> Result<()>| -> Result<()> {
        act()?;
        // Stay in each state until some frames have been sent.
        let before = chatter.sent();
        lab.wait_until(&format!("frames are sent {what}"), PATIENCE, || {
            Ok(chatter.sent() > before + 20)
        })?;
        Ok(())
    };
    for _ in 0..3 {
        step("after the start", &|| lab.start_agents())?;
        lab.wait_settled()?;
        step("after the device went down and up", &|| {
            host.netns()
                .ip("link set onemac0 down\nlink set onemac0 up")
                .map(drop)
        })?;
        step("after the kill", &|| {
            host.kill_agent();
            Ok(())
        })?;
        step("after the take-over", &|| host.start_agent())?;
        lab.wait_settled()?;
        for host in lab.hosts() {
            ensure!(host.stop_agent()?.success(), "{}", host.agent_log(20));
        }
        step("after a new start", &|| lab.start_agents())?;
        lab.hosts().iter().for_each(Host::kill_agent);
        for host in lab.hosts() {
            let clean = host.onemac(&["clean"])?;
            ensure!(clean.code == 0, "{clean:?}");
        }
    }
    let sightings = switch.changes_for_mac(addr::CLUSTER_MAC)?;
    ensure!(
        sightings.is_empty(),
        "the switch learned the cluster MAC:\n{}",
        sightings.join("\n")
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn switch_never_learns_cluster_mac() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(3))?;
    let mut switch = lab.switch().watch(lab.dir())?;
    let taps = lab
        .hosts()
        .iter()
        .map(|host| Capture::start(lab.switch().netns(), &host.port()))
        .collect::<Result<Vec<_>>>()?;
    let clients = Prober::new(lab.clients(), 40, 40).watch(Duration::from_millis(200))?;

    lab.start_nameservers()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    lab.hosts().iter().try_for_each(send_from_vip_interface)?;

    // Stop the agent gracefully and start it again.
    lab.host(1).stop_agent()?;
    lab.wait_settled()?;
    lab.host(1).start_agent()?;
    // Kill the agent, bounce the interface while it is gone, and let a new agent take over.
    lab.host(2).kill_agent();
    send_from_vip_interface(lab.host(2))?;
    lab.host(2).start_agent()?;
    lab.wait_settled()?;
    // Kill the agent and run `clean`.
    lab.host(3).kill_agent();
    let clean = lab.host(3).onemac(&["clean"])?;
    ensure!(clean.code == 0, "{clean:?}");
    lab.host(3).start_agent()?;
    lab.wait_settled()?;
    lab.hosts().iter().try_for_each(send_from_vip_interface)?;
    // Also bounce the underlying NIC and toggle its promiscuous mode.
    lab.host(1).set_cable(false)?;
    lab.host(1).set_cable(true)?;
    lab.host(2)
        .netns()
        .ip("link set eth0 promisc on\nlink set eth0 promisc off")?;
    lab.wait_settled()?;

    let log = clients.stop()?;
    ensure!(
        log.answered_once() > 0,
        "nobody was served, so nothing is shown"
    );
    let sightings = switch.changes_for_mac(addr::CLUSTER_MAC)?;
    ensure!(
        sightings.is_empty(),
        "the switch learned the cluster MAC:\n{}",
        sightings.join("\n")
    );
    ensure!(
        !switch.changes_for_mac(&lab.host(1).mac())?.is_empty(),
        "the watch does not even see a host's own MAC"
    );
    for (tap, host) in taps.into_iter().zip(lab.hosts()) {
        let name = host.name();
        // Frames that enter the switch port were sent by the host.
        for frame in tap.stop()?.iter().filter(|frame| !frame.outgoing) {
            let from = frames::mac_addresses(&frame.data).map(|(source, _)| source);
            ensure!(
                from != Some(mac(addr::CLUSTER_MAC)),
                "{name} sent a frame by the cluster MAC: {frame:?}"
            );
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn vips_are_advertised_only_with_cluster_mac() -> Result<()> {
    check_advertised_macs("unicast")
}

#[test]
#[ignore = "needs root"]
fn vip_interface_mac_stays_hidden_in_multicast_modes() -> Result<()> {
    addr::MULTICAST_MODES
        .into_iter()
        .try_for_each(check_advertised_macs)
}

fn check_advertised_macs(link: &str) -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2).link(link).lease("3s"))?;
    let taps = lab
        .hosts()
        .iter()
        .map(|host| Capture::start(lab.switch().netns(), &host.port()))
        .collect::<Result<Vec<_>>>()?;
    lab.start_nameservers()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let prober = Prober::new(lab.clients(), 30, 30);
    prober.udp()?.ensure_answered_once("UDP")?;
    // Flush the neighbour caches, so that the hosts have to resolve their router in order to reply.
    for host in lab.hosts() {
        host.netns().ip("neigh flush all")?;
    }
    prober
        .udp()?
        .ensure_answered_once("UDP after the hosts forgot their router")?;
    lab.hosts().iter().try_for_each(send_from_vip_interface)?;

    let cluster_mac = mac(addr::cluster_mac(link));
    // An interface cannot have a multicast MAC, so in those modes the VIP interface has a different
    // address, which must never appear on the network.
    let own = lab
        .host(1)
        .netns()
        .run("ip", &["-br", "link", "show", "onemac0"])?;
    let hidden = own
        .split_whitespace()
        .nth(2)
        .map(mac)
        .filter(|own| *own != cluster_mac);
    ensure!(hidden.is_some() == (link != "unicast"), "onemac0 has {own}");
    let (mut arps, mut adverts) = (0, 0);
    for (tap, host) in taps.into_iter().zip(lab.hosts()) {
        for frame in tap.stop()?.iter().filter(|frame| !frame.outgoing) {
            let escaped =
                hidden.is_some_and(|own| frame.data.windows(own.len()).any(|bytes| bytes == own));
            ensure!(!escaped, "{} sent {frame:?}", host.name());
            if let Some(arp) = frames::arp(&frame.data).filter(|arp| arp.sender == addr::VIP4) {
                arps += 1;
                ensure!(
                    arp.sender_mac == cluster_mac,
                    "{} said {arp:?}",
                    host.name()
                );
            }
            if let Some((_, target, link)) = frames::neighbour_advert(&frame.data)
                && target == addr::VIP6
            {
                adverts += 1;
                ensure!(
                    link == cluster_mac,
                    "{} advertised {link:02x?} for {target}",
                    host.name()
                );
            }
        }
    }
    ensure!(
        arps > 0 && adverts > 0,
        "{arps} ARP messages and {adverts} advertisements: too few to show anything"
    );
    for (address, family) in [
        (addr::VIP4.to_string(), "-4"),
        (addr::VIP6.to_string(), "-6"),
    ] {
        let entry = lab
            .router()
            .run("ip", &[family, "neigh", "show", &address])?;
        ensure!(
            entry.contains(addr::cluster_mac(link)),
            "the router knows: {entry}"
        );
    }
    Ok(())
}

/// The tc filter that hides the cluster MAC after a flush must pass these replies. In a larger
/// cluster, a peer would send them instead.
#[test]
#[ignore = "needs root"]
fn lone_host_answers_arp_and_neighbour_discovery() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(1).lease("3s"))?;
    let neighbour = lab.neighbour();

    for vip in [addr::VIP4.to_string(), addr::VIP6.to_string()] {
        lab.wait_until(&format!("a reply for {vip}"), PATIENCE, || {
            neighbour.ip(&format!("neigh flush to {vip}"))?;
            neighbour.run("ping", &["-c1", "-W1", &vip])?;

            // An announcement would leave the entry stale.
            let entry = neighbour.ip(&format!("neigh show {vip}"))?;
            Ok(entry.contains(addr::CLUSTER_MAC) && entry.contains("REACHABLE"))
        })?;
    }
    Ok(())
}

/// Makes a neighbour ask for both VIPs. It may get no reply.
fn ask_for_vips(lab: &Lab) -> Result<()> {
    let neighbour = lab.neighbour();
    neighbour.ip("neigh flush all")?;

    let (v4, v6) = (addr::VIP4, addr::VIP6);
    let pings = format!("ping -n -c 1 -W 1 {v4} & ping -n -c 1 -W 1 {v6}; wait");
    neighbour.run("sh", &["-c", &pings]).map(drop)
}

/// Before Linux 6.16, the rules that let `onemac0` send are in other tables, and outlast this one.
/// The host's own MAC address changes first, because it replaces that of `onemac0`.
fn check_without_netdev_table(link: &str) -> Result<()> {
    const NEW_MAC: &str = "02:00:00:00:77:01";

    let lab = Lab::start(&Plan::hosts(1).link(link).lease("3s"))?;
    let host = lab.host(1);
    host.netns()
        .ip(&format!("link set eth0 address {NEW_MAC}"))?;
    lab.wait_until("the rules to have the new address", PATIENCE, || {
        let chain = host
            .netns()
            .run("nft", &["list chain netdev onemac egress"])?;
        Ok(chain.contains(NEW_MAC))
    })?;

    host.kill_agent();
    let own_mac = host
        .netns()
        .run("ip", &["-br", "link", "show", "onemac0"])?;
    let own_mac = mac(own_mac.split_whitespace().nth(2).context("no address")?);

    let tap = Capture::start(lab.switch().netns(), &host.port())?;
    host.netns().run("nft", &["delete table netdev onemac"])?;
    ask_for_vips(&lab)?;
    send_from_vip_interface(host)?;

    let mut sent = tap.stop()?;
    sent.retain(|frame| !frame.outgoing);
    ensure!(!sent.is_empty(), "the capture shows nothing");

    // A unicast cluster MAC belongs in ARP and neighbour discovery.
    let is_hidden = own_mac != mac(addr::cluster_mac(link));
    for frame in sent {
        let source = frames::mac_addresses(&frame.data).map(|(source, _)| source);
        ensure!(source == Some(mac(NEW_MAC)), "wrong source: {frame:?}");

        let names_own_mac = frame.data.array_windows().any(|bytes| *bytes == own_mac);
        ensure!(!(is_hidden && names_own_mac), "wrong address: {frame:?}");
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn cluster_mac_stays_masked_without_the_netdev_table() -> Result<()> {
    ["unicast", "multicast"]
        .into_iter()
        .try_for_each(check_without_netdev_table)
}
