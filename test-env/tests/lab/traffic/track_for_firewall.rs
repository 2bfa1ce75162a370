//! Tests that `track: auto` tracks UDP if the host's firewall uses conntrack, and what that costs.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::clients::tcp::{ConnectionPool, Load};
use onemac_test_env::{
    Host, Lab, PATIENCE, Plan, addr, client_v4, client_v6, query_udp, warning_says,
};

const NOTRACK_EXAMPLE: &str = include_str!("../../../../examples/nameservers/notrack.nft");

/// The time within which the manual says that an agent notices a firewall.
const NOTICE: Duration = Duration::from_secs(15);
/// How long a client waits for a reply that must not come.
const SILENCE: Duration = Duration::from_secs(1);

const LISTED: u16 = 9000;
const UNLISTED: u16 = 9001;

const STATEFUL: &str = "table inet firewall { chain input { type filter hook input priority filter; \
                        ct state invalid drop; }; }";

fn build(hosts: u8, services: &str) -> Result<Lab> {
    let mut plan = Plan::hosts(hosts).lease("3s");
    plan.config.more = format!("services: [{services}]\n");
    Lab::build(&plan)
}

fn start(lab: &Lab) -> Result<()> {
    lab.start_agents()?;
    lab.wait_settled().map(drop)
}

fn nft(host: &Host, commands: &str) -> Result<()> {
    host.netns().run("nft", &[commands]).map(drop)
}

fn command(host: &Host, name: &str) -> Result<()> {
    let ended = host.onemac(&[name])?;
    ensure!(ended.code == 0, "onemac {name}: {ended:?}");
    Ok(())
}

/// Returns a client of each IP version, with its VIP.
fn clients() -> [(IpAddr, IpAddr); 2] {
    [
        (client_v4(1)[0], addr::VIP4.into()),
        (client_v6(1)[0], addr::VIP6.into()),
    ]
}

fn ensure_answered(lab: &Lab, port: u16) -> Result<()> {
    for (client, vip) in clients() {
        query_udp(lab.clients(), client, (vip, port).into(), 50, PATIENCE)
            .with_context(|| format!("port {port} of {vip}"))?;
    }
    Ok(())
}

fn ensure_refused(lab: &Lab, port: u16) -> Result<()> {
    for (client, vip) in clients() {
        let reply = query_udp(lab.clients(), client, (vip, port).into(), 50, SILENCE);
        ensure!(reply.is_err(), "port {port} of {vip} is open");
    }
    Ok(())
}

/// Returns the host's conntrack entries of UDP flows from or to a port.
fn entries(host: &Host, port: u16) -> Result<Vec<String>> {
    let all = host.netns().run("conntrack", &["-L", "-p", "udp"])?;
    let port = format!(" dport={port} ");
    let found = all.lines().filter(|line| line.contains(&port));
    Ok(found.map(str::to_owned).collect())
}

fn refuse_new_datagrams(host: &Host) -> Result<()> {
    let rules = format!(
        "table inet firewall {{ chain input {{ type filter hook input priority filter; udp dport \
         {{ {LISTED}, {UNLISTED} }} ct state new drop; }}; }}"
    );
    nft(host, &rules)
}

#[test]
#[ignore = "needs root"]
fn state_rules_apply_from_when_they_are_added_until_a_restart() -> Result<()> {
    let lab = build(
        1,
        &format!("{{ name: app, ports: [{LISTED}], protocols: [tcp, udp] }}"),
    )?;
    let host = lab.host(1);
    let _servers = [host.start_server(LISTED)?, host.start_server(UNLISTED)?];
    lab.start_echo_servers()?;
    start(&lab)?;
    let connections = ConnectionPool::open_with(lab.clients(), Load::with_connections(10))?;

    ensure_answered(&lab, LISTED)?;
    ensure!(entries(host, LISTED)?.is_empty(), "UDP is tracked");

    refuse_new_datagrams(host)?;
    lab.wait_until("the rule to apply", NOTICE + SILENCE * 2, || {
        ensure_refused(&lab, LISTED).map(|()| true)
    })?;
    ensure_refused(&lab, UNLISTED)?;

    nft(host, "delete table inet firewall")?;
    command(host, "reload")?;
    ensure_answered(&lab, LISTED)?;
    ensure!(!entries(host, LISTED)?.is_empty(), "tracking has ended");

    command(host, "restart")?;
    lab.wait_until("tracking to end", PATIENCE, || {
        host.netns().run("conntrack", &["-D", "-p", "udp"]).ok();
        ensure_answered(&lab, UNLISTED)?;
        Ok(entries(host, UNLISTED)?.is_empty())
    })?;
    connections.wait_unbroken("after all changes", PATIENCE)
}

#[test]
#[ignore = "needs root"]
fn legacy_table_counts_unread() -> Result<()> {
    let lab = build(1, "{ name: default }")?;
    let host = lab.host(1);
    let _server = host.start_server(LISTED)?;
    start(&lab)?;

    host.netns().run("iptables-legacy", &["-S"])?;
    lab.wait_until("UDP to be tracked", NOTICE, || {
        ensure_answered(&lab, LISTED)?;
        Ok(!entries(host, LISTED)?.is_empty())
    })?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn track_never_is_exempt_behind_a_stateful_firewall() -> Result<()> {
    for (app, default, exempt, tracked) in [
        ("never", "auto", LISTED, UNLISTED),
        ("auto", "never", UNLISTED, LISTED),
    ] {
        let services = format!(
            "{{ name: app, ports: [{LISTED}], protocols: [tcp, udp], track: {app} }}, \
             {{ name: default, track: {default} }}"
        );
        let lab = build(1, &services)?;
        let host = lab.host(1);
        let _servers = [host.start_server(LISTED)?, host.start_server(UNLISTED)?];
        refuse_new_datagrams(host)?;
        start(&lab)?;

        ensure_answered(&lab, exempt)?;
        let found = entries(host, exempt)?;
        ensure!(found.is_empty(), "{services}: {found:?}");
        ensure_refused(&lab, tracked)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn nameserver_guides_rule_exempts_the_queries() -> Result<()> {
    let lab = build(1, "{ name: dns, ports: [53], protocols: [tcp, udp] }")?;
    let host = lab.host(1);
    lab.start_nameservers()?;
    nft(host, STATEFUL)?;
    start(&lab)?;

    let prober = Prober::new(lab.clients(), 10, 10);
    prober.udp()?.ensure_answered_once("without the rule")?;
    ensure!(entries(host, 53)?.len() >= 20, "queries are not tracked");

    let rules = NOTRACK_EXAMPLE
        .replace("192.0.2.53", &addr::VIP4.to_string())
        .replace("2001:db8::53", &addr::VIP6.to_string());
    nft(host, &rules)?;
    host.netns().run("conntrack", &["-D", "-p", "udp"])?;

    prober.udp()?.ensure_answered_once("with the rule")?;
    let found = entries(host, 53)?;
    ensure!(found.is_empty(), "{found:?}");
    Ok(())
}

fn conntrack_number(host: &Host, what: &str) -> Result<u64> {
    let file = format!("/proc/sys/net/netfilter/nf_conntrack_{what}");
    Ok(host.netns().run("cat", &[&file])?.trim().parse()?)
}

/// Fills the conntrack table of the only host that serves with unanswered queries.
fn fill_with_queries(lab: &Lab, host: &Host) -> Result<()> {
    const MAX_ENTRIES: u64 = 1 << 20;
    const PORTS: std::ops::Range<u16> = 20_000..40_000;

    let max = conntrack_number(host, "max")?;
    ensure!(
        (1..=MAX_ENTRIES).contains(&max),
        "net.netfilter.nf_conntrack_max of this machine is {max}, which this test cannot fill"
    );
    host.netns()
        .sysctl(&[("net.netfilter.nf_conntrack_udp_timeout", "600")])?;

    let rounds = 2 * max.div_ceil(PORTS.len() as u64) as u16;
    for client in client_v4(rounds) {
        lab.clients().within(|| {
            let socket = UdpSocket::bind((client, 0))?;
            for port in PORTS {
                socket.send_to(b"query", SocketAddr::from((addr::VIP4, port)))?;
            }
            anyhow::Ok(())
        })?;
        if conntrack_number(host, "count")? == max {
            return Ok(());
        }
    }
    anyhow::bail!("the table does not become full")
}

/// Only h1 has a firewall, because the hosts of a cluster may differ.
#[test]
#[ignore = "needs root"]
fn drain_is_harmless_with_a_table_full_of_queries() -> Result<()> {
    let lab = build(2, "{ name: default }")?;
    let (full, other) = (lab.host(1), lab.host(2));
    lab.start_nameservers()?;
    lab.start_echo_servers()?;
    nft(full, STATEFUL)?;
    start(&lab)?;

    command(other, "drain")?;
    lab.wait_settled()?;
    fill_with_queries(&lab, full)?;
    let connections = ConnectionPool::open_with(lab.clients(), Load::with_connections(40))?;
    let prober = Prober::new(lab.clients(), 40, 40);
    prober.udp()?.ensure_answered_once("with a full table")?;
    lab.wait_until("a warning that is not urgent", PATIENCE, || {
        Ok(warning_says(
            &full.status()?,
            "conntrack-full",
            "nearly full",
        ))
    })?;

    let asking = prober.watch(Duration::from_millis(100))?;
    command(other, "resume")?;
    command(full, "drain")?;
    lab.wait_settled()?;
    let log = asking.stop_after_rounds(5)?;
    log.ensure_no_duplicates("during the drain")?;
    connections.wait_unbroken("after the drain", PATIENCE)?;

    let events = full.onemac(&["events"])?.stdout;
    ensure!(events.contains("nearly full"), "{events}");
    ensure!(!events.contains("drops new connections"), "{events}");

    let log = prober.udp()?;
    log.ensure_answered_once("after the drain")?;
    for &client in prober.clients() {
        let server = log.server_of(client);
        ensure!(server == Some("h2"), "{server:?} answers {client}");
    }
    Ok(())
}
