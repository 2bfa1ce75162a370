//! Why does one customer fail?

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::clients::dns::{Log, Prober};
use onemac_test_env::{Host, Lab, Plan, client_v4};
use serde_json::Value;

use super::{json, run, start};
use crate::director::deploys::site;

const SERVICES: &str = "services:
  - { name: dns, ports: [53], protocols: [udp, tcp] }
  - { name: web, ports: [80], affinity: client-port }
";

fn owning_host(lab: &Lab, client: IpAddr) -> Result<&Host> {
    let lookup = json(lab.host(1), &format!("owner {client}"))?;
    lab.host_named(lookup["owner"].as_str().context("no owner")?)
}

/// Returns what the owning host says about the first service.
fn findings(lab: &Lab, client: IpAddr) -> Result<Value> {
    let mut lookup = json(owning_host(lab, client)?, &format!("owner {client}"))?;
    Ok(lookup["services"][0].take())
}

fn set_firewall(host: &Host, chain: &str) -> Result<()> {
    let rules = format!(
        "add table inet ban; delete table inet ban; table inet ban {{ chain c {{ {chain}; }}; }}"
    );
    host.netns().run("nft", &[&rules])?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn firewall_and_routes_are_checked_for_the_client() -> Result<()> {
    let lab = start(Plan::hosts(2), SERVICES)?;
    let text = run(lab.host(1), "owner 198.18.0.7")?;
    for part in [
        "service dns",
        "service web, depending on its port",
        "service default",
    ] {
        ensure!(text.contains(part), "{text}");
    }

    for &client in Prober::new(lab.clients(), 1, 1).clients() {
        check_firewall(&lab, client)?;
        check_routes(&lab, client)?;
    }
    Ok(())
}

fn check_firewall(lab: &Lab, client: IpAddr) -> Result<()> {
    let host = owning_host(lab, client)?;
    let prober = Prober::with_clients(lab.clients(), vec![client]);
    let ip = if client.is_ipv4() { "ip" } else { "ip6" };

    for (hook, condition, result) in [
        ("input", format!("saddr {client}"), "dropped"),
        ("output", format!("daddr {client}"), "dropped"),
        (
            "input",
            format!("saddr {client} limit rate over 999/second"),
            "not_checked",
        ),
        ("input", format!("saddr {client} tcp dport 22"), "passes"),
    ] {
        set_firewall(
            host,
            &format!("type filter hook {hook} priority 0; {ip} {condition} drop"),
        )?;
        let found = findings(lab, client)?;
        ensure!(
            found["firewall"]["result"] == result,
            "{condition}: {found}"
        );

        let is_dropped = result == "dropped";
        let log = if is_dropped {
            query_in_vain(&prober)?
        } else {
            prober.udp()?
        };
        ensure!(log.server_of(client).is_none() == is_dropped, "{condition}");
    }
    Ok(())
}

/// Sends a few queries. A whole round would wait for each of its retries to time out.
fn query_in_vain(prober: &Prober) -> Result<Log> {
    let watch = prober.watch(Duration::from_millis(100))?;
    watch.stop_after_rounds(10)
}

fn check_routes(lab: &Lab, client: IpAddr) -> Result<()> {
    let netns = owning_host(lab, client)?.netns();
    netns.ip("link add docker0 up type bridge")?;

    for (change, result) in [
        (format!("add {client} dev docker0"), "other_interface"),
        (format!("replace blackhole {client}"), "no_route"),
        (format!("del {client}"), "same_interface"),
    ] {
        netns.ip(&format!("route {change}"))?;
        let found = findings(lab, client)?;
        ensure!(found["replies"]["result"] == result, "{change}: {found}");
    }

    netns.ip("link del docker0")?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn real_server_is_the_one_that_replies() -> Result<()> {
    const CLIENTS: u16 = 12;

    let direct = format!("{}, scheduler: mh", site::DIRECT);
    let nat = format!("{}, persistence: 10m", site::SNAT);

    // With `nat`, clients also pass the forward chains, which the command does not evaluate.
    for (backends, chosen_by, firewall) in [
        (direct, "hash", "passes"),
        (nat, "persistence", "not_checked"),
    ] {
        let (lab, _machines) = site::start(&[site::service(site::DNS, &backends, 3)])?;
        let resolvers = site::Resolvers::open(&lab, CLIENTS)?;
        site::wait_for_entries(&lab, "s2", |entry| entry["healthy"] == true)?;
        site::wait_for_entries(&lab, "s3", |entry| entry["healthy"] == true)?;
        resolvers.wait_served_by(&lab, &["s1", "s2", "s3"])?;

        // The config file no longer tells where clients go.
        run(lab.host(1), "backend drain s1")?;
        site::wait_for_entries(&lab, "s1", |entry| entry["weight"] == 0)?;

        let servers = resolvers.query(Duration::from_secs(10))?;
        for (client, server) in client_v4(CLIENTS).into_iter().zip(servers) {
            let found = findings(&lab, client)?;
            let real_server = &found["real_server"];
            ensure!(
                real_server["name"] == server && real_server["chosen_by"] == chosen_by,
                "{server}: {found}"
            );
            ensure!(found["firewall"]["result"] == firewall, "{found}");
        }
    }
    Ok(())
}
