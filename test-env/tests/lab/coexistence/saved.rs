//! Tests that a ruleset which the operator has saved with onemac's tables loads at boot.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Lab, Netns, PATIENCE, Plan, RealServer, Server, addr, client_v4, fetch_tcp};

const PORT: u16 = 9000;
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
const FIREWALL: &str = "table inet firewall { chain input { type filter hook input priority 0; \
                        ct state invalid drop; }; }";

#[test]
#[ignore = "needs root"]
fn ruleset_of_a_host_with_containers_loads_at_boot() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(1).lease("3s"))?;
    let host = lab.host(1).netns();
    host.run("nft", &["table inet firewall"])?;
    host.ip("link add docker0 type bridge\naddr add 172.17.0.1/16 dev docker0")?;
    host.ip("link set docker0 up")?;

    let listing = || host.run("nft", &["list ruleset"]);
    lab.wait_until("the rules to have the bridge", PATIENCE, || {
        Ok(listing()?.contains("docker0"))
    })?;
    let saved = lab.dir().join("nftables.conf");
    std::fs::write(&saved, listing()?)?;

    let booted = Netns::create(&format!("{}booted", lab.prefix()))?;
    booted.ip("link add eth0 type veth peer name far")?;
    let loaded = booted.run("nft", &["-f", &saved.display().to_string()]);
    let tables = booted.run("nft", &["list tables"]);
    booted.delete()?;

    loaded?;
    ensure!(tables?.contains("table inet firewall"));
    Ok(())
}

/// A director behind a firewall has tables of every family, and the reset guard.
#[test]
#[ignore = "needs root"]
fn directors_copy_is_harmless_until_the_agent_replaces_it() -> Result<()> {
    let mut plan = Plan::hosts(1).lease("3s").with_gossip_network();
    plan.config.more = format!(
        "services: [{{ name: web, ports: [{PORT}], backends: {{ method: nat, snat: true, \
         servers: [{{ address: 10.77.0.151 }}] }} }}]\n"
    );
    let lab = Lab::build(&plan)?;
    let real_server = RealServer::start_behind_directors(&lab, 1)?;
    let _service = Server::start(real_server.netns(), "s1", &[real_server.v4()], PORT)?;

    let host = lab.host(1);
    let nft = |command: &str| host.netns().run("nft", &[command]);
    let fetch = |address: IpAddr| {
        let server = SocketAddr::new(address, PORT);
        fetch_tcp(lab.clients(), client_v4(1)[0], server, 1, REPLY_TIMEOUT)
    };
    let wait_until_served = || {
        lab.wait_until("the service to reply", PATIENCE, || {
            Ok(fetch(addr::VIP4.into())? == "s1")
        })
    };

    nft(FIREWALL)?;
    lab.start_agents()?;
    wait_until_served()?;
    let listing = nft("list ruleset")?;
    for table in ["ip onemac", "ip6 onemac", "inet onemac_guard"] {
        ensure!(listing.contains(&format!("table {table} ")), "no {table}");
    }
    let saved = lab.dir().join("nftables.conf");
    std::fs::write(&saved, listing)?;

    host.power_off()?;
    host.boot()?;
    host.netns()
        .run("nft", &["-f", &saved.display().to_string()])?;
    let tables = nft("list tables")?;
    ensure!(tables.contains("inet firewall"), "{tables}");
    ensure!(!tables.contains("onemac_guard"), "{tables}");

    let own_address = host.v4().into();
    let _own_server = Server::start(host.netns(), "h1", &[own_address], PORT)?;
    fetch(own_address).context("the host's own address, before the agent starts")?;

    // Without the firewall, the agent has no use for the ip tables.
    nft("delete table inet firewall")?;
    host.start_agent()?;
    wait_until_served()?;
    let tables = nft("list tables")?;
    ensure!(!tables.contains("table ip"), "{tables}");
    Ok(())
}
