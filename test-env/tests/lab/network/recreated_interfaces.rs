//! Tests interfaces that disappear and come back, as after `ifdown` and `ifup` of a bond. Linux 6.1
//! deletes the nftables chains of such an interface, without a transaction.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{
    Host, Lab, Netns, PATIENCE, Plan, Server, addr, client_v4, has_warning, query_udp,
};
use serde_json::Value;

const PORT: u16 = 9000;

/// Returns the comment and the hook of each base chain in the netdev table.
fn attached_chains(host: &Host) -> Result<BTreeSet<String>> {
    let listing = host.netns().run("nft", &["list chains netdev"])?;
    let lines: Vec<&str> = listing.lines().map(str::trim).collect();

    let declarations = lines
        .array_windows()
        .filter(|[_, next]| next.contains(" hook "));
    Ok(declarations.map(|pair| pair.join(" ")).collect())
}

fn ensure_chains(host: &Host, expected: &BTreeSet<String>) -> Result<()> {
    let found = attached_chains(host)?;
    ensure!(found == *expected, "{found:#?} instead of {expected:#?}");
    Ok(())
}

fn wait_for_chains(lab: &Lab, host: &Host, expected: &BTreeSet<String>) -> Result<()> {
    let are_back = || ensure_chains(host, expected).map(|()| true);
    lab.wait_until("the chains to be back", PATIENCE, are_back)
        .map(drop)
}

/// Waits until `onemac0` has the VIP. All chains must be there by then.
fn wait_for_vip(lab: &Lab, host: &Host, chains: &BTreeSet<String>) -> Result<()> {
    lab.wait_until("onemac0 to have the VIP", PATIENCE, || {
        let addresses = host.netns().ip("addr show dev onemac0")?;
        Ok(addresses.contains(&format!(" {}/", addr::VIP4)))
    })?;
    ensure_chains(host, chains).context("onemac0 has the VIP")
}

/// Waits until every client gets exactly one reply, and both hosts serve some.
fn wait_until_both_serve(lab: &Lab) -> Result<()> {
    let vip = SocketAddr::from((addr::VIP4, PORT));
    let query = |client| query_udp(lab.clients(), client, vip, 1, Duration::from_secs(1));

    lab.wait_until("both hosts to serve", PATIENCE, || {
        let mut servers = BTreeSet::new();
        for client in client_v4(16) {
            servers.insert(query(client)?.0);
        }
        Ok(servers.len() == 2)
    })
    .map(drop)
}

fn index_of(host: &Host, interface: &str) -> Result<u32> {
    let listing = host.netns().run("ip", &["-j", "link", "show", interface])?;
    let links: Value = serde_json::from_str(&listing)?;
    Ok(links[0]["ifindex"].as_u64().context("no index")? as u32)
}

/// Moves an interface to another namespace and back. It keeps its index, and is down afterwards.
fn move_away_and_back(lab: &Lab, host: &Host, interface: &str) -> Result<()> {
    let index = index_of(host, interface)?;
    let away = Netns::create(&format!("{}away", lab.prefix()))?;

    let (there, home) = (away.name(), host.netns().name());
    host.netns()
        .ip(&format!("link set {interface} netns {there}"))?;
    away.ip(&format!("link set {interface} netns {home}"))?;

    ensure!(index_of(host, interface)? == index, "the index has changed");
    away.delete()
}

/// Brings eth0 up with the addresses and routes that it has lost.
fn configure_nic(host: &Host) -> Result<()> {
    let (v4, v6) = (host.v4(), host.v6());
    host.netns().ip(&format!(
        "link set eth0 up\naddr add {v4}/24 dev eth0\naddr add {v6}/64 dev eth0 nodad"
    ))?;
    host.restore_routes_via("eth0")
}

#[test]
#[ignore = "needs root"]
fn chains_return_with_the_service_interface_and_onemac0() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2).lease("3s"))?;
    let serve = |host: &Host| host.start_server(PORT);
    let _servers: Vec<Server> = lab.hosts().iter().map(serve).collect::<Result<_>>()?;
    let mut switch = lab.switch().watch(lab.dir())?;
    lab.start_agents()?;
    wait_until_both_serve(&lab)?;

    let host = lab.host(2);
    let chains = attached_chains(host)?;
    ensure!(chains.len() >= 3, "{chains:?}");

    // The interface comes back with its MAC address, after the agent has missed it.
    host.remove_nic()?;
    lab.wait_until("h2 to miss its interface", PATIENCE, || {
        Ok(has_warning(&host.status()?, "data-path-down"))
    })?;
    host.add_nic(None)?;
    wait_for_vip(&lab, host, &chains).context("a new eth0")?;
    wait_until_both_serve(&lab)?;

    // It also keeps its index, and the agent never finds it missing.
    let index = index_of(host, "eth0")?;
    host.with_agent_paused(|| host.remove_nic().and_then(|()| host.add_nic(Some(index))))?;
    wait_for_vip(&lab, host, &chains).context("a new eth0 with the same index")?;

    host.netns().ip("link del onemac0")?;
    wait_for_vip(&lab, host, &chains).context("a new onemac0")?;

    host.with_agent_paused(|| move_away_and_back(&lab, host, "onemac0"))?;
    wait_for_vip(&lab, host, &chains).context("onemac0 was in another namespace")?;

    // onemac0 outlives this, so the agent has to take its VIPs away until eth0 is up again.
    move_away_and_back(&lab, host, "eth0")?;
    lab.wait_until("onemac0 to lose its VIP", PATIENCE, || {
        let addresses = host.netns().run("ip", &["addr", "show", "onemac0"])?;
        Ok(!addresses.contains(&format!("{}/", addr::VIP4)))
    })?;
    configure_nic(host)?;
    wait_for_vip(&lab, host, &chains).context("eth0 came up after its return")?;
    wait_until_both_serve(&lab)?;

    // This leaves onemac0 as it is, so only the kernel's notification reveals the change.
    host.with_agent_paused(|| {
        move_away_and_back(&lab, host, "eth0")?;
        configure_nic(host)
    })?;
    wait_for_chains(&lab, host, &chains).context("eth0 was in another namespace")?;
    wait_until_both_serve(&lab)?;

    let sightings = switch.changes_for_mac(addr::CLUSTER_MAC)?;
    ensure!(
        sightings.is_empty(),
        "the switch learned the cluster MAC: {sightings:#?}"
    );
    Ok(())
}

const OTHER_INTERFACES: &str = "
services:
  - { name: default, mode: single, addresses: [{ address: 10.88.1.80/24, interface: lan1 }] }
  - name: web
    ports: [80]
    backends: { method: nat, gateway: { address: 10.88.2.254, interface: lan2 }, servers: [{ address: 10.88.2.2 }] }
";

/// Creates the interface `lanNUMBER`, always with the same index and MAC address.
fn create_lan(host: &Host, number: u8) -> Result<()> {
    host.netns().ip(&format!(
        "link add end{number} index 20{number} up type veth \
         peer name lan{number} index 10{number} address 02:00:00:00:88:0{number}"
    ))?;
    configure_lan(host, number)
}

fn configure_lan(host: &Host, number: u8) -> Result<()> {
    let commands = format!("link set lan{number} up\naddr add 10.88.{number}.1/24 dev lan{number}");
    host.netns().ip(&commands).map(drop)
}

#[test]
#[ignore = "needs root"]
fn chains_return_with_the_interfaces_of_addresses_and_gateways() -> Result<()> {
    let mut plan = Plan::hosts(1).lease("3s");
    plan.config.vips = vec![addr::VIP4.into()];
    plan.config.more = OTHER_INTERFACES.into();
    let lab = Lab::build(&plan)?;
    let host = lab.host(1);
    create_lan(host, 1)?;
    create_lan(host, 2)?;
    lab.start_agents()?;
    lab.wait_until("the agent to start", PATIENCE, || {
        host.status().map(|_| true)
    })?;

    let chains = attached_chains(host)?;
    for number in [1, 2] {
        let interface = format!("lan{number}");
        let has_chain = chains.iter().any(|chain| chain.contains(&interface));
        ensure!(has_chain, "{chains:?}");

        host.with_agent_paused(|| {
            host.netns().ip(&format!("link del {interface}"))?;
            create_lan(host, number)
        })?;
        wait_for_chains(&lab, host, &chains).with_context(|| format!("a new {interface}"))?;

        host.with_agent_paused(|| {
            move_away_and_back(&lab, host, &interface)?;
            configure_lan(host, number)
        })?;
        wait_for_chains(&lab, host, &chains)
            .with_context(|| format!("{interface} was in another namespace"))?;
    }
    Ok(())
}
