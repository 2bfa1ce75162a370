//! Who is hammering a host?

use std::net::{IpAddr, UdpSocket};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::{Host, Lab, Plan, addr};
use serde_json::{Value, json};

use super::{DNS, PATIENCE, json, run, start};
use crate::director::deploys::site;

/// The number of sockets of the heavy client. Every other client has one.
const HEAVY_SOCKETS: usize = 40;

/// Runs `onemac clients` while the clients send. The first is the heavy one.
fn sample(lab: &Lab, host: &Host, clients: &[IpAddr], options: &str) -> Result<Value> {
    let sockets = lab.clients().within(|| {
        let mut sockets = Vec::new();
        for &client in [clients[0]; HEAVY_SOCKETS].iter().chain(&clients[1..]) {
            let vip: IpAddr = if client.is_ipv4() {
                addr::VIP4.into()
            } else {
                addr::VIP6.into()
            };
            sockets.push((UdpSocket::bind((client, 0))?, vip));
        }
        Ok(sockets)
    })?;

    thread::scope(|scope| {
        let command = scope.spawn(|| json(host, &format!("clients --limit 100 {options}")));
        while !command.is_finished() {
            for (socket, vip) in &sockets {
                socket.send_to(b"x", (*vip, 53))?;
            }
            thread::sleep(Duration::from_millis(100));
        }
        command.join().expect("the command's thread panicked")
    })
}

fn rows(listing: &Value) -> Result<&Vec<Value>> {
    listing["clients"].as_array().context("no list of clients")
}

#[test]
#[ignore = "needs root"]
fn one_host_lists_the_clients_of_all_hosts() -> Result<()> {
    let lab = start(Plan::hosts(4), DNS)?;
    let idle = json(lab.host(1), "clients --duration 1s")?;
    ensure!(rows(&idle)?.is_empty(), "probes are no clients: {idle}");

    let prober = Prober::new(lab.clients(), 10, 10);
    let clients = prober.clients();
    let replies = prober.udp()?;
    let listing = sample(&lab, lab.host(1), clients, "")?;
    ensure!(
        listing["partial"] == false && listing["missed"] == 0,
        "{listing}"
    );
    ensure!(
        listing["clients"][0]["client"] == json!(clients[0]),
        "{listing}"
    );

    for &client in clients {
        let is_listed = rows(&listing)?.iter().any(|row| {
            row["client"] == json!(client)
                && row["service"] == "dns"
                && row["hosts"] == json!([replies.server_of(client)])
        });
        ensure!(is_listed, "{client}: {listing}");
    }

    let busy = replies.server_of(clients[0]).context("no reply")?;
    let listing = sample(
        &lab,
        lab.host(2),
        clients,
        &format!("--host {busy} --service dns"),
    )?;
    let expected = clients
        .iter()
        .filter(|client| replies.server_of(**client) == Some(busy));
    ensure!(rows(&listing)?.len() == expected.count(), "{listing}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn relay_view_is_partial_and_client_port_has_several_hosts() -> Result<()> {
    let services =
        "services: [{ name: dns, ports: [53], protocols: [udp, tcp], affinity: client-port }]\n";
    let lab = start(Plan::hosts(2).link("relay"), services)?;
    let prober = Prober::new(lab.clients(), 1, 0);
    let receiver = lab.host(1).status()?["receivers"][addr::VIP4.to_string()].take();

    for host in lab.hosts() {
        let listing = sample(&lab, host, prober.clients(), "--service dns")?;
        let hosts = if receiver == host.name() {
            json!(["h1", "h2"])
        } else {
            json!([host.name()])
        };
        ensure!(
            listing["partial"] == true && listing["clients"][0]["hosts"] == hosts,
            "{listing}"
        );
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn metrics_port_names_no_clients_during_a_deploy() -> Result<()> {
    const CLIENT_NETWORK: &str = "198.18.";
    let metrics = "metrics: { listen: '127.0.0.1:9946' }\n".into();
    let (lab, _machines) = site::start(&[site::service(site::WEB, site::DIRECT, 2), metrics])?;
    site::wait_for_entries(&lab, "s2", |entry| entry["healthy"] == true)?;
    let _connections = site::connect(&lab, 30)?;

    let host = lab.host(1);
    run(host, "backend drain s1")?;
    lab.wait_until("the status to name clients", PATIENCE, || {
        Ok(run(host, "status --json")?.contains(CLIENT_NETWORK))
    })?;

    for path in ["", "metrics", "status.json", "events.json"] {
        let url = format!("http://127.0.0.1:9946/{path}");
        let body = host.netns().run("curl", &["-sf", "--noproxy", "*", &url])?;
        ensure!(
            body.contains("192.0.2.151") && !body.contains(CLIENT_NETWORK),
            "{url}: {body}"
        );
    }
    Ok(())
}
