//! Tests that exactly one host replies to each ARP request and neighbour solicitation.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::network::frames::{self, Injector, Mac, mac};
use onemac_test_env::{Capture, Lab, PATIENCE, Plan, addr, neighbour_v4, neighbour_v6};

const REQUESTERS: u8 = 50;

/// Maps each requester to the source MACs of the hosts that replied with the cluster MAC for the
/// VIP.
type Replies = BTreeMap<IpAddr, Vec<Mac>>;

fn answers(tap: &[onemac_test_env::Frame], cluster_mac: Mac) -> Result<Replies> {
    let mut answers = Replies::new();
    for frame in tap.iter().filter(|frame| !frame.outgoing) {
        let told = frames::arp(&frame.data)
            .filter(|arp| arp.reply && arp.sender == addr::VIP4)
            .map(|arp| (IpAddr::from(arp.target), arp.sender_mac))
            .or_else(|| {
                let (asker, target, link) = frames::neighbour_advert(&frame.data)?;
                (target == addr::VIP6).then_some((IpAddr::from(asker), link))
            });
        if let (Some((asker, link)), Some((source, _))) = (told, frames::mac_addresses(&frame.data))
        {
            ensure!(link == cluster_mac, "{asker} was told {link:02x?}");
            answers.entry(asker).or_default().push(source);
        }
    }
    Ok(answers)
}

/// Sends one request from every requester, and fails unless each gets exactly one reply. Returns
/// the hosts that replied.
fn resolve_from_all(
    lab: &Lab,
    cluster_mac: Mac,
    destination: Option<Mac>,
) -> Result<BTreeSet<Mac>> {
    let tap = Capture::start(lab.neighbour(), "eth0")?;
    let wire = Injector::open(lab.neighbour(), "eth0")?;
    let source = mac(addr::NEIGHBOUR_MAC);
    let (v4, v6) = (neighbour_v4(REQUESTERS), neighbour_v6(REQUESTERS));
    for asker in &v4 {
        let mut frame = frames::arp_request(source, *asker, addr::VIP4);
        if let Some(destination) = destination {
            frame[..6].copy_from_slice(&destination);
        }
        wire.send(&frame)?;
    }
    for asker in &v6 {
        let mut frame = frames::neighbour_solicitation(source, *asker, addr::VIP6);
        if let Some(destination) = destination {
            frame[..6].copy_from_slice(&destination);
        }
        wire.send(&frame)?;
    }
    let all = usize::from(REQUESTERS) * 2;
    lab.wait_until("every asker has an answer", PATIENCE, || {
        let told = tap.count(|frame| {
            !frame.outgoing
                && (frames::arp(&frame.data)
                    .is_some_and(|arp| arp.reply && arp.sender == addr::VIP4)
                    || frames::neighbour_advert(&frame.data)
                        .is_some_and(|(_, target, _)| target == addr::VIP6))
        });
        ensure!(told >= all, "{told} answers to {all} questions");
        Ok(true)
    })?;
    // A duplicate reply from another host would arrive at about the same time, so half a second is
    // plenty.
    std::thread::sleep(Duration::from_millis(500));
    let answers = answers(&tap.stop()?, cluster_mac)?;
    let askers = v4
        .into_iter()
        .map(IpAddr::from)
        .chain(v6.into_iter().map(IpAddr::from));
    let mut who = BTreeSet::new();
    for asker in askers {
        let hosts = answers.get(&asker).cloned().unwrap_or_default();
        ensure!(hosts.len() == 1, "{asker} was answered by {hosts:?}");
        who.extend(hosts);
    }
    Ok(who)
}

/// Otherwise, a router with a cached entry for the previous holder of the VIPs would keep sending
/// to it for minutes or hours.
#[test]
#[ignore = "needs root"]
fn startup_updates_stale_neighbour_entries() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let router = lab.neighbour();
    let vips = [IpAddr::from(addr::VIP4), addr::VIP6.into()];
    for vip in vips {
        router.ip(&format!(
            "neigh replace {vip} lladdr 02:00:00:00:00:99 nud reachable dev eth0"
        ))?;
    }
    lab.start_agents()?;
    let cluster_mac = addr::cluster_mac("unicast");
    lab.wait_until("the router to know the cluster", PATIENCE, || {
        for vip in vips {
            let entry = router.run("ip", &["neigh", "show", &vip.to_string(), "dev", "eth0"])?;
            ensure!(entry.contains(cluster_mac), "{entry}");
        }
        Ok(true)
    })?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn each_requester_gets_one_reply_before_and_after_failover() -> Result<()> {
    check_replies_across_failover("unicast")
}

#[test]
#[ignore = "needs root"]
fn each_requester_gets_one_reply_in_multicast_modes() -> Result<()> {
    addr::MULTICAST_MODES
        .into_iter()
        .try_for_each(check_replies_across_failover)
}

fn check_replies_across_failover(link: &str) -> Result<()> {
    let lab = Lab::build(&Plan::hosts(4).link(link))?;
    let cluster_mac = mac(addr::cluster_mac(link));
    lab.start_agents()?;
    lab.wait_settled()?;
    let all: BTreeSet<Mac> = lab.hosts().iter().map(|host| mac(&host.mac())).collect();
    // With 100 requesters, the probability that one of the four hosts owns none of them is
    // 4·(3/4)^100.
    assert_eq!(resolve_from_all(&lab, cluster_mac, None)?, all);
    // Neighbours refresh their entries by sending requests directly to the cluster MAC.
    assert_eq!(resolve_from_all(&lab, cluster_mac, Some(cluster_mac))?, all);
    lab.host(3).power_off()?;
    lab.wait_settled()?;
    let three: BTreeSet<Mac> = all
        .iter()
        .copied()
        .filter(|host| *host != mac(&lab.host(3).mac()))
        .collect();
    assert_eq!(resolve_from_all(&lab, cluster_mac, None)?, three);
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn host_address_resolves_only_to_host_mac() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    // Agents ping their known neighbours. Without a static entry, the neighbour would resolve the
    // host's address before replying, and the response would be counted as a duplicate.
    for host in lab.hosts() {
        let (v4, mac) = (host.v4(), host.mac());
        lab.neighbour().ip(&format!(
            "neigh replace {v4} lladdr {mac} nud permanent dev eth0"
        ))?;
    }
    lab.start_agents()?;
    lab.wait_settled()?;
    let tap = Capture::start(lab.neighbour(), "eth0")?;
    let wire = Injector::open(lab.neighbour(), "eth0")?;
    let source = mac(addr::NEIGHBOUR_MAC);
    for host in lab.hosts() {
        wire.send(&frames::arp_request(source, addr::NEIGHBOUR4, host.v4()))?;
        wire.send(&frames::neighbour_solicitation(
            source,
            addr::NEIGHBOUR6,
            host.v6(),
        ))?;
    }
    for host in lab.hosts() {
        lab.wait_until("the host answers for its own addresses", PATIENCE, || {
            let arps = tap.count(|frame| {
                frames::arp(&frame.data).is_some_and(|arp| arp.reply && arp.sender == host.v4())
            });
            let adverts = tap.count(|frame| {
                frames::neighbour_advert(&frame.data).is_some_and(|told| told.1 == host.v6())
            });
            Ok(arps > 0 && adverts > 0)
        })?;
    }
    std::thread::sleep(Duration::from_millis(300));
    let frames_seen = tap.stop()?;
    for host in lab.hosts() {
        let own = mac(&host.mac());
        let told: Vec<Mac> = frames_seen
            .iter()
            .filter(|frame| !frame.outgoing)
            .filter_map(|frame| {
                let arp =
                    frames::arp(&frame.data).filter(|arp| arp.reply && arp.sender == host.v4());
                let advert =
                    frames::neighbour_advert(&frame.data).filter(|told| told.1 == host.v6());
                arp.map(|arp| arp.sender_mac).or(advert.map(|told| told.2))
            })
            .collect();
        assert_eq!(told, [own, own], "{}", host.name());
    }
    Ok(())
}
