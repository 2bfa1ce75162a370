//! Tests load distribution. Every query gets exactly one reply, from the host that owns the client.

mod reduced;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use anyhow::{Context, Result, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::network::frames;
use onemac_test_env::{Capture, Lab, PATIENCE, Plan, addr, owned_slices};

#[test]
#[ignore = "needs root"]
fn every_query_is_answered_once_by_udp_and_tcp_v4_and_v6() -> Result<()> {
    answered_once("unicast")
}

#[test]
#[ignore = "needs root"]
fn every_query_is_answered_once_in_multicast_modes() -> Result<()> {
    addr::MULTICAST_MODES
        .into_iter()
        .try_for_each(answered_once)
}

#[test]
#[ignore = "needs root"]
fn each_query_is_answered_once_in_relay_mode() -> Result<()> {
    answered_once("relay")
}

fn answered_once(link: &str) -> Result<()> {
    let lab = Lab::start(&Plan::hosts(4).link(link).lease("3s"))?;
    let prober = Prober::new(lab.clients(), 250, 250);
    let tap = Capture::start(lab.clients(), "eth0")?;
    let udp = prober.udp()?;
    udp.ensure_answered_once("UDP")?;
    let tcp = prober.tcp()?;
    tcp.ensure_answered_once("TCP")?;
    // A client reaches the same host over every protocol.
    for client in prober.clients() {
        assert_eq!(udp.server_of(*client), tcp.server_of(*client), "{client}");
    }
    assert_eq!(
        udp.shares().len(),
        4,
        "somebody serves nobody: {:?}",
        udp.shares()
    );
    // The capture confirms that only one host accepted each connection, because each has a single
    // initial sequence number.
    let mut accepted: BTreeMap<(IpAddr, u16), BTreeSet<u32>> = BTreeMap::new();
    for frame in tap.stop()?.iter().filter(|frame| !frame.outgoing) {
        if let (Some((53, port, flags, sequence)), Some((_, client))) =
            (frames::tcp(&frame.data), frames::addresses(&frame.data))
            && flags & 0x12 == 0x12
        {
            accepted.entry((client, port)).or_default().insert(sequence);
        }
    }
    assert_eq!(accepted.len(), 500);
    let twice: Vec<_> = accepted
        .iter()
        .filter(|(_, sequences)| sequences.len() > 1)
        .collect();
    assert!(twice.is_empty(), "accepted by several hosts: {twice:?}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn slices_and_clients_follow_host_weights() -> Result<()> {
    follow_host_weights("unicast")
}

#[test]
#[ignore = "needs root"]
fn slices_and_clients_follow_host_weights_in_relay_mode() -> Result<()> {
    follow_host_weights("relay")
}

fn follow_host_weights(link: &str) -> Result<()> {
    let mut plan = Plan::hosts(3).link(link).lease("3s");
    // Splitting 1024 slices 3:2:0 gives 614.4 and 409.6, which the largest remainder method rounds
    // to 614 and 410.
    for (member, weight) in plan.config.hosts.iter_mut().zip([3, 2, 0]) {
        member.weight = weight;
    }
    let lab = Lab::start(&plan)?;
    for (host, quota) in lab.hosts().iter().zip([614, 410, 0]) {
        assert_eq!(owned_slices(&host.status()?)?, quota, "{}", host.name());
    }
    // All hosts report the same shares.
    lab.wait_until("every host tells the same shares", PATIENCE, || {
        for host in lab.hosts() {
            let status = host.status()?;
            let told: Vec<u64> = status["hosts"]
                .as_array()
                .context("no hosts")?
                .iter()
                .map(|host| host["slices"]["default"].as_u64().unwrap_or(0))
                .collect();
            ensure!(told == [614, 410, 0], "{} tells {told:?}", host.name());
        }
        Ok(true)
    })?;
    let prober = Prober::new(lab.clients(), 500, 500);
    let log = prober.udp()?;
    log.ensure_answered_once("UDP")?;
    let shares = log.shares();
    assert!(
        !shares.contains_key("h3"),
        "a host of weight 0 serves: {shares:?}"
    );
    // h1 is expected to get 60 % of the 1000 clients. The standard deviation is 15.5, so ±124
    // allows eight standard deviations.
    let (v4, v6) = shares["h1"];
    assert!((476..=724).contains(&(v4 + v6)), "{shares:?}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn owner_command_reports_serving_host() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(3).lease("3s"))?;
    let prober = Prober::new(lab.clients(), 12, 12);
    let log = prober.udp()?;
    log.ensure_answered_once("UDP")?;
    for client in prober.clients() {
        let told = lab
            .host(1)
            .onemac(&["owner", &client.to_string(), "--json"])?;
        assert_eq!(told.code, 0, "{told:?}");
        let told: serde_json::Value = serde_json::from_str(&told.stdout)?;
        assert_eq!(
            told["owner"].as_str(),
            log.server_of(*client),
            "{client}: {told}"
        );
    }
    Ok(())
}
