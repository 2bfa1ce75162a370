//! Tests which addresses the health checks use.

use anyhow::Context;

use super::*;

/// Only the hosts' own addresses have a server on this port.
const OWN_PORT: u16 = 9001;
/// The `active_only` check's port, which has separate servers on the VIPs and the own addresses.
const ACTIVE_PORT: u16 = 9002;

fn checks() -> String {
    let script = |pattern: &str| {
        format!(
            "type: exec, timeout: 10s, interval: 1s, \
             command: [/bin/sh, -c, 'case $SERVER_ADDRESS in {pattern}) ;; *) exit 1;; esac']"
        )
    };
    let own_script = script("192.0.2.1[12]");
    let vip_script = script("192.0.2.53");

    format!(
        "check: [{{ type: tcp, port: {OWN_PORT}, interval: 1s }}, \
         {{ type: tcp, port: {ACTIVE_PORT}, interval: 1s, active_only: true }}, \
         {{ {own_script} }}, \
         {{ {vip_script}, active_only: true, start_period: 0s, fall: 1 }}]"
    )
}

fn listen_on_own_addresses(host: &Host, port: u16) -> Result<Server> {
    let addresses = [host.v4().into(), host.v6().into()];
    Server::start(host.netns(), &host.name(), &addresses, port)
}

/// Returns what a host's status says about `app` on that host.
fn own_health(host: &Host) -> Result<serde_json::Value> {
    let status = host.status()?;
    let hosts = status["hosts"].as_array().context("no hosts")?;
    let own = hosts.iter().find(|entry| entry["name"] == host.name());
    Ok(own.context("no own entry")?["services"]["app"].clone())
}

#[test]
#[ignore = "needs root"]
fn only_active_only_checks_use_the_vips() -> Result<()> {
    let lab = build(&plan(2, &format!("{ALL_PORTS}, {}", checks())))?;
    let (h1, h2) = (lab.host(1), lab.host(2));

    let mut servers = start_servers(&lab)?;
    for host in lab.hosts() {
        servers.push(listen_on_own_addresses(host, OWN_PORT)?);
        servers.push(listen_on_own_addresses(host, ACTIVE_PORT)?);
    }
    let on_vips_of_h1 = Server::start(h1.netns(), "h1", &VIPS, ACTIVE_PORT)?;
    let _on_vips_of_h2 = Server::start(h2.netns(), "h2", &VIPS, ACTIVE_PORT)?;

    start_agents(&lab)?;
    lab.wait_passing("app")?;
    wait_healthy(&lab)?;

    drop(on_vips_of_h1);
    wait_for_master(&lab, h2)?;

    let log = h1.agent_log(200);
    ensure!(log.contains("check 2: "), "{log}");
    for passing in ["check 1: ", "check 3: ", "check 4: "] {
        ensure!(!log.contains(passing), "{log}");
    }

    let health = own_health(h2)?;
    ensure!(health["check"] == "passing", "{health}");
    Ok(())
}
