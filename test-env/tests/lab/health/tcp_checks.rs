//! Tests that servers get no connection from a `tcp` check. A database counts each one as a failed
//! login, and then blocks the host or the proxy that it came from.

use std::net::{Ipv6Addr, TcpListener};

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Lab, Netns, PATIENCE, RealServer};

use super::cluster::{build, wait_owned};

const LOCAL_PORT: u16 = 3306;
const FORWARDED_PORT: u16 = 3307;
const CHECK: &str = "check: { type: tcp, interval: 200ms, timeout: 2s }";

/// How many checks the hosts run in all. Their connections would fit in the servers' queues.
const CHECKS: u64 = 100;

#[test]
#[ignore = "needs root"]
fn local_and_real_servers_accept_no_check() -> Result<()> {
    let local = format!("{{ name: local, ports: [{LOCAL_PORT}], {CHECK} }}");
    let backends = format!("{{ method: direct, {CHECK}, servers: [{{ address: 192.0.2.151 }}] }}");
    let forwarded = format!(
        "{{ name: forwarded, ports: [{FORWARDED_PORT}], vips: [192.0.2.53], backends: {backends} }}"
    );
    let services = format!("  - {local}\n  - {forwarded}\n");

    let lab = build(2, &services)?;
    let real_server = RealServer::start(&lab, 1)?;
    real_server.assign_vips()?;
    let on_h1 = listen(lab.host(1).netns(), LOCAL_PORT)?;
    let on_h2 = listen(lab.host(2).netns(), LOCAL_PORT)?;
    let on_real_server = listen(real_server.netns(), FORWARDED_PORT)?;

    lab.start_agents()?;
    wait_owned(&lab, "local", &[512; 2])?;
    let mut checks = 0;
    lab.wait_until("the checks to run", PATIENCE, || {
        checks = connections_begun(&lab)?;
        Ok(checks >= CHECKS)
    })?;

    // Each host checks two VIPs and the real server, so each server gets at least a third of the
    // checks. Only one that is 200 ms late may reach it.
    for listener in [&on_h1, &on_h2, &on_real_server] {
        let accepted = listener.incoming().map_while(Result::ok).count() as u64;
        ensure!(
            accepted < checks / 3 / 2,
            "a server got {accepted} connections from {checks} checks"
        );
    }

    drop(on_h1);
    wait_owned(&lab, "local", &[0, 1024])?;
    Ok(())
}

fn listen(netns: &Netns, port: u16) -> Result<TcpListener> {
    let listener = netns.within(|| Ok(TcpListener::bind((Ipv6Addr::UNSPECIFIED, port))?))?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Returns how many TCP connections the hosts have tried to open.
fn connections_begun(lab: &Lab) -> Result<u64> {
    let mut total = 0;
    for host in lab.hosts() {
        let counters = host.netns().run("nstat", &["-asz", "TcpActiveOpens"])?;
        let line = counters.lines().last().context("nstat printed nothing")?;
        let count = line.split_whitespace().nth(1).context("no counter")?;
        total += count.parse::<u64>()?;
    }
    Ok(total)
}
