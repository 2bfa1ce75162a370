//! Tests that clients stay on their real server for the `persistence` timeout regardless of changes
//! to other servers, as with the kernel's IPVS.

use std::net::IpAddr;

use anyhow::{Result, ensure};
use onemac_test_env::{Lab, PATIENCE, Plan, RealServer, addr, client_v4, client_v6};
use serde_json::Value;

/// Sends a request from each client in a single batch, and returns the server that handled each
/// one.
fn servers_for_clients(lab: &Lab, clients: &[IpAddr], port: u16) -> Result<Vec<String>> {
    let ask = |client: &IpAddr| {
        let vip = if client.is_ipv4() {
            addr::VIP4.to_string()
        } else {
            format!("[{}]", addr::VIP6)
        };
        format!("curl -sS --max-time 20 --interface {client} http://{vip}:{port}/ && echo\n")
    };
    let script: String = clients.iter().map(ask).collect();
    let answers = lab.clients().run("sh", &["-ec", &script])?;
    Ok(answers.split_whitespace().map(str::to_owned).collect())
}

fn wait_servers(lab: &Lab, healthy: usize, weighted: usize) -> Result<()> {
    let count = |host: usize, is_it: &dyn Fn(&Value) -> bool| -> Result<usize> {
        let status = lab.host(host).status()?;
        let servers = status["services"]
            .as_array()
            .into_iter()
            .flatten()
            .flat_map(|service| {
                service["backends"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .collect::<Vec<_>>()
            });
        Ok(servers.filter(|server| is_it(server)).count())
    };
    lab.wait_until(
        &format!("{healthy} healthy servers, {weighted} with a weight"),
        PATIENCE,
        || {
            for host in [1, 2] {
                let found = (
                    count(host, &|s| s["healthy"] == true)?,
                    count(host, &|s| s["weight"] != 0)?,
                );
                ensure!(found == (healthy, weighted), "h{host} sees {found:?}");
            }
            Ok(true)
        },
    )
    .map(drop)
}

fn clients_stay(method: &str) -> Result<()> {
    let mut plan = Plan::hosts(2).lease("2s");
    plan.config.more = format!(
        "services:\n  - name: web\n    ports: [80, 8080]\n    backends:\n      engine: nft\n      method: {method}\n      scheduler: rr\n\
         \x20     persistence: 300s\n      check: {{ type: http, interval: 500ms, timeout: 500ms }}\n      servers:\n{}",
        (1..=3)
            .map(|n| format!(
                "        - {{ address: 192.0.2.15{n} }}\n        - {{ address: \
                 \"2001:db8:0:1::2:{n}\" }}\n"
            ))
            .collect::<String>()
    );
    let lab = Lab::build(&plan)?;
    if method.starts_with("nat") {
        lab.allow_ipv6_nat()?;
    }
    let mut servers = (1..=4)
        .map(|n| RealServer::start(&lab, n))
        .collect::<Result<Vec<_>>>()?;
    if method == "direct" {
        servers.iter().try_for_each(RealServer::assign_vips)?;
    }
    servers[1].stop_web()?;
    lab.start_agents()?;
    lab.wait_passing("web")?;
    wait_servers(&lab, 4, 6)?;
    let clients: Vec<IpAddr> = client_v4(30).into_iter().chain(client_v6(30)).collect();
    let before = servers_for_clients(&lab, &clients, 80)?;
    ensure!(
        before.len() == clients.len() && !before.contains(&"s2".into()),
        "{before:?}"
    );

    servers[1].start_web()?;
    wait_servers(&lab, 6, 6)?;
    let command = |arguments: &[&str]| -> Result<()> {
        let done = lab.host(1).onemac(&[&["backend"], arguments].concat())?;
        ensure!(done.code == 0, "{arguments:?}: {done:?}");
        Ok(())
    };
    for address in [servers[3].v4(), servers[3].v6()] {
        command(&["add", &address.to_string()])?;
    }
    wait_servers(&lab, 8, 8)?;
    for address in [servers[2].v4(), servers[2].v6()] {
        command(&["drain", &address.to_string()])?;
    }
    wait_servers(&lab, 8, 6)?;
    // Wait until the kernel rules reflect the directors' decisions.
    lab.wait_until(
        "new clients to leave the drained server alone",
        PATIENCE,
        || {
            let new: Vec<IpAddr> = client_v4(60).split_off(30);
            Ok(!servers_for_clients(&lab, &new, 80)?.contains(&"s3".into()))
        },
    )?;
    let after = servers_for_clients(&lab, &clients, 80)?;
    ensure!(
        after == before,
        "clients have other servers:\n{before:?}\n{after:?}"
    );
    let at_other_port = servers_for_clients(&lab, &clients, 8080)?;
    ensure!(
        at_other_port == before,
        "clients have other servers at another port:\n{before:?}\n{at_other_port:?}"
    );

    // Clients of a failed server move to other servers.
    servers[2].stop_web()?;
    wait_servers(&lab, 6, 6)?;
    lab.wait_until("other servers", PATIENCE, || {
        Ok(!servers_for_clients(&lab, &clients, 80)?.contains(&"s3".into()))
    })?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn persistent_clients_stay_with_direct() -> Result<()> {
    clients_stay("direct")
}

#[test]
#[ignore = "needs root"]
fn persistent_clients_stay_with_nat() -> Result<()> {
    clients_stay("nat\n      snat: true")
}
