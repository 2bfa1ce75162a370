//! Tests directors that are each other's real servers with the `direct` method. A request that one
//! forwards is served by the other and never forwarded again, even while slices move and the hosts
//! relay packets to each other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use onemac_test_env::network::frames;
use onemac_test_env::{Capture, Lab, PATIENCE, Plan, addr, client_v4, fetch_tcp};

const PORT: u16 = 5300;
/// Prefix of a host's secondary MAC address.
const SECOND: [u8; 2] = [0x0a, 0xbf];

/// Sends one request from each client and returns how many clients each host serves.
fn served(lab: &Lab, count: u16) -> Result<BTreeMap<String, usize>> {
    let mut served = BTreeMap::new();
    for client in client_v4(count) {
        let vip = SocketAddr::new(addr::VIP4.into(), PORT);
        let who = fetch_tcp(lab.clients(), client, vip, 10_000, PATIENCE)
            .with_context(|| format!("{client}"))?;
        *served.entry(who).or_default() += 1;
    }
    Ok(served)
}

fn wait_healthy(lab: &Lab, host: usize, healthy: usize) -> Result<()> {
    lab.wait_until(
        &format!("h{host} to see {healthy} healthy servers"),
        PATIENCE,
        || {
            let status = lab.host(host).status()?;
            let services = status["services"].as_array().context("no services")?;
            let backends: Vec<_> = services
                .iter()
                .filter_map(|s| s["backends"].as_array())
                .flatten()
                .collect();
            let found = backends
                .iter()
                .filter(|backend| backend["healthy"] == true)
                .count();
            ensure!(found == healthy, "{backends:?}");
            Ok(true)
        },
    )
    .map(drop)
}

#[test]
#[ignore = "needs root"]
fn packets_between_directors_are_forwarded_once() -> Result<()> {
    let mut plan = Plan::hosts(2).lease("2s");
    let servers = "{ address: 192.0.2.11 }, { address: 192.0.2.12 }";
    plan.config.more = format!(
        "services:\n  - {{ name: web, ports: [{PORT}], vips: [{}], backends: {{ engine: nft, \
         method: direct, scheduler: wrr, check: {{ type: tcp, interval: 500ms, timeout: 500ms }}, \
         servers: [{servers}] }} }}\n",
        addr::VIP4
    );
    let lab = Lab::build(&plan)?;
    let _servers = lab
        .hosts()
        .iter()
        .map(|host| host.start_server(PORT))
        .collect::<Result<Vec<_>>>()?;
    lab.start_agents()?;
    lab.wait_passing("web")?;
    wait_healthy(&lab, 1, 2)?;
    wait_healthy(&lab, 2, 2)?;

    let taps = lab
        .hosts()
        .iter()
        .map(|host| Capture::start(host.netns(), "eth0"))
        .collect::<Result<Vec<_>>>()?;
    let names = |served: &BTreeMap<String, usize>| served.keys().cloned().collect::<Vec<_>>();
    let first = served(&lab, 40)?;
    ensure!(names(&first) == ["h1", "h2"], "{first:?}");
    for command in ["drain", "resume"] {
        // While the command runs, packets for moving slices are relayed to their new owner.
        let done = std::thread::scope(|scope| {
            let operator = scope.spawn(|| lab.host(1).onemac(&[command]));
            let asked = served(&lab, 40)?;
            ensure!(names(&asked) == ["h1", "h2"], "{command}: {asked:?}");
            operator
                .join()
                .map_err(|_| anyhow::anyhow!("the operator panicked"))?
        })?;
        ensure!(done.code == 0, "{done:?}");
        lab.wait_settled()?;
        served(&lab, 20)?;
    }
    let mut seen: BTreeSet<Vec<u8>> = BTreeSet::new();
    for (tap, host) in taps.into_iter().zip(lab.hosts()) {
        let mut count = 0;
        for frame in tap.stop()?.into_iter().filter(|frame| frame.outgoing) {
            let forwarded = frames::mac_addresses(&frame.data)
                .is_some_and(|(from, _)| from.starts_with(&SECOND));
            // Forwarding does not modify a packet, and no two original packets are identical.
            if forwarded && frames::tcp(&frame.data).is_some() {
                count += 1;
                let packet = frame.data[14..].to_vec();
                ensure!(
                    seen.insert(packet),
                    "{} has forwarded again: {:02x?}",
                    host.name(),
                    frame.data
                );
            }
        }
        ensure!(count > 100, "{} has forwarded {count} packets", host.name());
    }

    // A dead host's connections are lost, and the other host serves all new clients.
    lab.host(1).power_off()?;
    lab.wait_settled()?;
    wait_healthy(&lab, 2, 1)?;
    lab.wait_until("the other one to serve all", PATIENCE, || {
        let last = served(&lab, 20)?;
        ensure!(names(&last) == ["h2"], "{last:?}");
        Ok(true)
    })
    .map(drop)
}

#[test]
#[ignore = "needs root"]
fn agent_explains_that_a_host_needs_its_gossip_address() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let host = lab.host(1);
    let mut config = lab.config().clone();
    config.more += &format!(
        "services: [{{ name: web, ports: [80], \
         backends: {{ method: direct, servers: [{{ address: '{}' }}] }} }}]\n",
        host.v6()
    );
    host.write_config(&config)?;

    host.start_agent()?;
    ensure!(!host.wait_agent_exit(PATIENCE)?.success());
    let log = host.agent_log(10);
    ensure!(log.contains("only use by its `gossip` address"), "{log}");
    Ok(())
}
