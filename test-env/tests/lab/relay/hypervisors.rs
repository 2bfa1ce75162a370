//! Models of the filters that Proxmox and OpenStack put between virtual machines.

use anyhow::{Result, ensure};
use onemac_test_env::clients::tcp::{self, ConnectionPool};
use onemac_test_env::{Host, Lab, Netns, Plan};

use super::{
    PATIENCE, plan, wait_clean, wait_for_echoes, wait_for_segment_check, wait_reset, wait_warning,
};

const STANDBY: &str = "services: [{ name: default, mode: single, hosts: [h1, h2] }]\n";

/// Puts a bridge of its own between a host and the switch, like a hypervisor that runs only this
/// guest.
fn add_node(lab: &Lab, host: &Host) -> Result<Netns> {
    let node = Netns::create(&format!("{}node-{}", lab.prefix(), host.name()))?;
    node.sysctl(&[("net.ipv6.conf.default.disable_ipv6", "1")])?;
    let (switch, port) = (lab.switch().netns(), host.port());
    switch.ip(&format!("link set {port} netns {}", node.name()))?;
    node.ip(&format!(
        "link add vmbr0 up type bridge mcast_snooping 0\nlink set {port} master vmbr0 up\n\
         link add uplink up master vmbr0 type veth peer name {port} netns {}",
        switch.name()
    ))?;
    switch.ip(&format!("link set {port} master br0 up"))?;
    Ok(node)
}

/// Turns on Proxmox's datacenter firewall, which drops bridged packets that conntrack considers
/// invalid. The guests' own firewalls admit TCP only to the echo server.
fn enable_firewall(node: &Netns) -> Result<()> {
    node.sysctl(&[
        ("net.bridge.bridge-nf-call-iptables", "1"),
        ("net.bridge.bridge-nf-call-ip6tables", "1"),
    ])?;
    let table = format!(
        "table inet pve {{ chain forward {{ type filter hook forward priority 0; jump \
         invalid_packets; ct state established accept; tcp flags syn / syn,ack tcp dport != {} \
         drop; }}; chain invalid_packets {{ ct state invalid drop; }}; }}",
        tcp::PORT
    );
    node.run("nft", &[&table]).map(drop)
}

fn start(lab: &Lab) -> Result<()> {
    lab.start_nameservers()?;
    lab.start_echo_servers()?;
    lab.start_agents()?;
    lab.wait_settled().map(drop)
}

fn start_on_two_nodes(plan: &Plan) -> Result<(Lab, Vec<Netns>)> {
    let lab = Lab::build(plan)?;
    let nodes = lab
        .hosts()
        .iter()
        .map(|host| add_node(&lab, host))
        .collect::<Result<Vec<_>>>()?;
    nodes.iter().try_for_each(enable_firewall)?;
    start(&lab)?;
    Ok((lab, nodes))
}

fn ensure_both_serve_tcp(lab: &Lab) -> Result<()> {
    let pool = ConnectionPool::open(lab, 40)?;
    wait_for_echoes(lab, &pool)?;
    ensure!(pool.report().by_host.len() == 2, "{}", pool.report());
    pool.close()?.ensure_unbroken("on both hosts")
}

#[test]
#[ignore = "needs root"]
fn firewalls_of_two_nodes_are_reported_until_they_allow_invalid_packets() -> Result<()> {
    let (lab, nodes) = start_on_two_nodes(&plan(2))?;
    let words = [
        "relayed-packets-dropped",
        "stateful firewall",
        "nf_conntrack_allow_invalid",
        "mode: single",
    ];
    lab.hosts()
        .iter()
        .try_for_each(|host| wait_warning(&lab, host, &words))?;
    lab.wait_served("over UDP, in spite of the warning", &["h1", "h2"])?;
    for node in &nodes {
        node.run("nft", &["flush chain inet pve invalid_packets"])?;
    }
    wait_clean(&lab, "passed")?;
    ensure_both_serve_tcp(&lab)
}

/// The node sees both directions of a relayed connection, so its firewall has no objection.
#[test]
#[ignore = "needs root"]
fn firewall_of_a_shared_node_is_not_reported() -> Result<()> {
    let lab = Lab::build(&plan(2))?;
    enable_firewall(lab.switch().netns())?;
    start(&lab)?;
    wait_clean(&lab, "passed")?;
    ensure_both_serve_tcp(&lab)
}

/// Conntrack adopts a connection that is already open, so there is no reason to reset it.
#[test]
#[ignore = "needs root"]
fn active_standby_keeps_connections_behind_the_firewalls_of_two_nodes() -> Result<()> {
    let mut plan = plan(2);
    plan.config.more += STANDBY;
    let (lab, _nodes) = start_on_two_nodes(&plan)?;
    wait_clean(&lab, "stateful-firewall")?;
    let pool = ConnectionPool::open(&lab, 20)?;
    ensure!(lab.host(1).onemac(&["drain"])?.code == 0);
    lab.wait_served("by the standby", &["h2"])?;
    wait_for_echoes(&lab, &pool)?;
    wait_for_echoes(&lab, &pool)?;
    pool.close()?.ensure_unbroken("after the drain")
}

#[test]
#[ignore = "needs root"]
fn source_filter_is_reported_and_does_not_change_who_serves() -> Result<()> {
    let mut plan = plan(2);
    // The test packets must also get past the rules of a service that has their port.
    plan.config.more += &format!("services: [{{ name: echo, ports: [{}] }}]\n", tcp::PORT);
    let lab = Lab::build(&plan)?;
    start(&lab)?;
    wait_clean(&lab, "passed")?;
    lab.switch().filter_source_addresses(lab.hosts())?;
    let words = [
        "by source address",
        "no reply: default, echo",
        "--disable-port-security",
        "mode: single",
    ];
    lab.hosts()
        .iter()
        .try_for_each(|host| wait_warning(&lab, host, &words))?;
    lab.wait_settled()?;
    lab.switch()
        .netns()
        .run("nft", &["delete table bridge source_guard"])?;
    wait_clean(&lab, "passed")
}

#[test]
#[ignore = "needs root"]
fn active_standby_behind_port_security_has_no_warning_and_resets_connections_on_stop() -> Result<()>
{
    let mut plan = Plan::hosts(2).link("relay");
    plan.config.more += &format!("timing: {{ lease: 3s, stop_timeout: 10m }}\n{STANDBY}");
    let lab = Lab::build(&plan)?;
    lab.switch().filter_source_addresses(lab.hosts())?;
    lab.switch()
        .partition(&["h1"], &["h2"], "ether type != { arp, ip, ip6 }")?;
    start(&lab)?;
    wait_for_segment_check();
    wait_clean(&lab, "source-filter")?;
    ensure!(lab.host(1).onemac(&["doctor"])?.code == 0);
    let pool = ConnectionPool::open(&lab, 20)?;
    lab.host(1)
        .signal_agent(nix::sys::signal::Signal::SIGTERM)?;
    wait_reset(&lab, &pool)?;
    ensure!(lab.host(1).wait_agent_exit(PATIENCE)?.success());
    lab.wait_served("by the standby", &["h2"]).map(drop)
}
