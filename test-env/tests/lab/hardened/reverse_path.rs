//! Tests hosts with `rp_filter=1`, as on RHEL, whose default route uses a second interface.

use std::net::UdpSocket;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::{
    Host, Lab, Plan, PrivateDirs, addr, client_v4, fetch_tcp, has_warning, neighbour_v4,
};

use super::{Findings, Level, PATIENCE, PORT, commands_in, ensure_no_warnings, send_datagrams};

const NOTE: &str = "strict reverse path filtering (rp_filter is 1), and the default route";
const WARNING: &str = "reverse-path-filter";
const COUNTING_CHAIN: &str = "reverse_path";
/// The agent reads its counters once per second.
const SEVERAL_CHECKS: Duration = Duration::from_secs(3);

/// Builds a pair in which h1 is active. Only clients on the hosts' own network pass the filter.
fn build(link: &str) -> Result<Lab> {
    let mut plan = Plan::hosts(2).link(link);
    plan.config.more += "services: [{ name: default, mode: single }]\n";
    let lab = Lab::build(&plan)?;

    for host in lab.hosts() {
        host.netns().sysctl(&[
            ("net.ipv4.conf.all.rp_filter", "1"),
            ("net.ipv4.conf.eth0.rp_filter", "1"),
        ])?;
        host.netns().ip(
            "link add uplink type veth peer name far\nlink set uplink up\nlink set far up\n\
             addr add 10.5.0.2/24 dev uplink\nroute replace default via 10.5.0.1",
        )?;
    }
    Ok(lab)
}

fn wait_for_neighbours_served_by(lab: &Lab, expected: &str) -> Result<()> {
    let client = neighbour_v4(1)[0].into();
    let vip = (addr::VIP4, PORT).into();
    lab.wait_until(&format!("{expected} to serve"), PATIENCE, || {
        Ok(fetch_tcp(lab.neighbour(), client, vip, 100, Duration::from_secs(2))? == expected)
    })
    .map(drop)
}

fn filtered_packets(host: &Host) -> Result<u64> {
    let counter = host
        .netns()
        .run("nstat", &["-saz", "TcpExtIPReversePathFilter"])?;
    let count = counter
        .split_whitespace()
        .find_map(|word| word.parse().ok());
    Ok(count.unwrap_or_default())
}

#[test]
#[ignore = "needs root"]
fn filter_that_drops_nothing_is_only_a_note() -> Result<()> {
    let lab = build("unicast")?;
    Findings::of_rehearsal(lab.host(1))?.ensure(NOTE, Level::Note)?;

    let _server = lab.host(1).start_server(PORT)?;
    lab.start_agents()?;
    lab.wait_settled()?;
    wait_for_neighbours_served_by(&lab, "h1")?;

    sleep(SEVERAL_CHECKS);
    ensure_no_warnings(&lab)?;
    Findings::of_running_agent(lab.host(1))?.ensure(NOTE, Level::Note)
}

#[test]
#[ignore = "needs root"]
fn stray_packets_do_not_bar_the_standby() -> Result<()> {
    const STRAY_PACKETS: u64 = 25;
    let lab = build("unicast")?;
    let standby = lab.host(2);
    let _servers = [lab.host(1).start_server(PORT)?, standby.start_server(PORT)?];
    lab.start_agents()?;
    lab.wait_settled()?;

    lab.clients().within(|| {
        let socket = UdpSocket::bind((client_v4(1)[0], 0))?;
        for _ in 0..STRAY_PACKETS {
            socket.send_to(b"hello", (standby.v4(), 137))?;
        }
        Ok(())
    })?;
    lab.wait_until("the filter to drop them", PATIENCE, || {
        Ok(filtered_packets(standby)? >= STRAY_PACKETS)
    })?;
    sleep(SEVERAL_CHECKS);
    ensure_no_warnings(&lab)?;

    let drain = lab.host(1).onemac(&["drain"])?;
    ensure!(drain.code == 0, "{drain:?}");
    wait_for_neighbours_served_by(&lab, "h2")
}

fn ensure_warning_follows_the_drops(link: &str) -> Result<()> {
    let lab = build(link)?;
    let active = lab.host(1);
    let _servers = [active.start_server(PORT)?, lab.host(2).start_server(PORT)?];
    lab.start_agents()?;
    lab.wait_settled()?;
    wait_for_neighbours_served_by(&lab, "h1")?;

    let wait_for_warning = || {
        lab.wait_until("the warning", PATIENCE, || {
            send_datagrams(&lab)?;
            Ok(has_warning(&active.status()?, WARNING))
        })
    };
    wait_for_warning()?;
    let status = active.onemac(&["status"])?.stdout;
    ensure!(status.starts_with("CRITICAL"), "{status}");

    lab.wait_until("the warning to end", PATIENCE, || {
        Ok(!has_warning(&active.status()?, WARNING))
    })?;
    // Without `preempt`, h2 would have kept the clients if they had ever moved.
    wait_for_neighbours_served_by(&lab, "h1")?;

    let reload = active.onemac(&["reload"])?;
    ensure!(reload.code == 0, "{reload:?}");
    active.netns().run("nft", &["flush ruleset"])?;
    wait_for_warning()?;
    follow_advice(&lab, active)
}

fn follow_advice(lab: &Lab, host: &Host) -> Result<()> {
    let findings = Findings::of_running_agent(host)?;
    let command = commands_in(findings.advice(NOTE)?, "echo").concat();
    let files = PrivateDirs::new(host, &["/etc/sysctl.d"])?;
    ensure!(host.has_chain(COUNTING_CHAIN)?);

    files.run("sh", &["-ec", &command])?;
    lab.wait_until("the counting to end", PATIENCE, || {
        Ok(!host.has_chain(COUNTING_CHAIN)? && !has_warning(&host.status()?, WARNING))
    })?;

    // A boot applies the files anew.
    host.netns()
        .sysctl(&[("net.ipv4.conf.eth0.rp_filter", "1")])?;
    lab.wait_until("the counting to begin", PATIENCE, || {
        host.has_chain(COUNTING_CHAIN)
    })?;
    let applied = files.run("sh", &["-ec", "sysctl -p /etc/sysctl.d/*.conf"])?;
    ensure!(
        applied.contains("net.ipv4.conf.eth0.rp_filter = 2"),
        "{applied}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn dropped_clients_raise_a_warning_but_do_not_move() -> Result<()> {
    ensure_warning_follows_the_drops("unicast")
}

#[test]
#[ignore = "needs root"]
fn warning_follows_the_drops_in_relay_mode() -> Result<()> {
    ensure_warning_follows_the_drops("relay")
}
