//! Tests that a director's new flows pass the host's input rules, and that open connections do not.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::network::frames::{Injector, mac};
use onemac_test_env::{
    Host, Lab, Netns, PATIENCE, Plan, RealServer, Server, addr, client_v4, client_v6, connect_from,
    fetch_tcp, query_udp,
};
use onemac_testkit::frames::{ACK, SYN, UDP, ethernet_ip, ip4, tcp_packet, udp};

use crate::host_setup::{call_iptables, move_to_bridge};

/// The ports of the services. The last two also have a local server.
const DIRECT: u16 = 5300;
const NAT: u16 = 5301;
const MIXED_DIRECT: u16 = 5302;
const MIXED_NAT: u16 = 5303;
const PORTS: [u16; 4] = [DIRECT, NAT, MIXED_DIRECT, MIXED_NAT];

/// Values of the services' `mode`.
const ALL_ACTIVE: &str = "shared";
const ACTIVE_STANDBY: &str = "single";

const VIPS: [IpAddr; 2] = [IpAddr::V4(addr::VIP4), IpAddr::V6(addr::VIP6)];
/// Number of friends, and of outsiders, for each IP version.
const CLIENTS: u16 = 4;
/// How long to wait for a reply that must not come.
const SILENCE: Duration = Duration::from_secs(1);

/// Directors with one real server, and a local server on each.
struct Site {
    lab: Lab,
    real_server: RealServer,
    _servers: Vec<Server>,
}

#[test]
#[ignore = "needs root"]
fn only_new_flows_obey_a_firewall_that_starts_later() -> Result<()> {
    let site = Site::build(Plan::hosts(2), ALL_ACTIVE)?;
    let lab = &site.lab;
    site.start()?;
    ensure!(
        !has_ip_tables(lab.host(1))?,
        "a host without a firewall has the ip tables"
    );
    let mut connections = connect(lab, &[DIRECT, NAT])?;

    lab.hosts().iter().try_for_each(load_firewall)?;
    lab.wait_until("the agents to notice the firewall", PATIENCE, || {
        Ok(has_ip_tables(lab.host(1))? && has_ip_tables(lab.host(2))?)
    })?;
    ensure_only_friends_are_served(lab, &PORTS)?;
    ensure_alive(&mut connections).context("after the firewall has started")?;

    command(lab.host(1), "drain")?;
    lab.wait_settled()?;
    ensure_alive(&mut connections).context("after the drain")?;
    ensure_only_friends_are_served(lab, &PORTS)?;

    drop(connections);
    lab.host(1).stop_agent()?;
    ensure!(
        !has_ip_tables(lab.host(1))?,
        "a stop has left the ip tables"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn restart_and_failure_keep_connections_in_relay_mode() -> Result<()> {
    let site = Site::build(Plan::hosts(2).link("relay"), ALL_ACTIVE)?;
    let lab = &site.lab;
    lab.hosts().iter().try_for_each(load_firewall)?;
    site.start()?;
    ensure_only_friends_are_served(lab, &PORTS)?;
    let mut direct = connect(lab, &[DIRECT])?;
    let mut translated = connect(lab, &[NAT])?;

    command(lab.host(2), "restart")?;
    ensure_only_friends_are_served(lab, &PORTS)?;
    ensure_alive(&mut translated).context("after the restart")?;

    lab.host(1).power_off()?;
    lab.wait_settled()?;
    ensure_alive(&mut direct).context("after the failure")?;
    ensure_only_friends_are_served(lab, &PORTS)
}

#[test]
#[ignore = "needs root"]
fn blocklist_at_ingress_alone_applies() -> Result<()> {
    let site = Site::build(Plan::hosts(1), ALL_ACTIVE)?;

    let mut rules = String::new();
    for client in outsiders() {
        let family = if client.is_ipv4() { "ip" } else { "ip6" };
        rules += &format!("{family} saddr {client} drop; ");
    }
    let table = format!(
        "table netdev site {{ chain blocklist {{ type filter hook ingress device eth0 priority 0; \
         {rules} }}; }}"
    );
    site.lab.host(1).netns().run("nft", &[&table])?;

    site.start()?;
    ensure_only_friends_are_served(&site.lab, &PORTS)
}

#[test]
#[ignore = "needs root"]
fn apply_on_a_bridge() -> Result<()> {
    ensure_rules_apply_on_a_bridge(Plan::hosts(2), ALL_ACTIVE)
}

#[test]
#[ignore = "needs root"]
fn apply_on_a_bridge_in_relay_mode() -> Result<()> {
    ensure_rules_apply_on_a_bridge(Plan::hosts(2).link("relay"), ACTIVE_STANDBY)
}

#[test]
#[ignore = "needs root"]
fn see_each_packet_once_and_leave_nothing_behind() -> Result<()> {
    let site = Site::build(Plan::hosts(1), ALL_ACTIVE)?;
    let host = site.lab.host(1);
    load_firewall(host)?;
    site.start()?;

    ensure_datagrams_are_seen_once(&site.lab)?;
    ensure_ack_does_not_admit_a_syn(&site)?;
    ensure_port_of_resumed_connection_is_reusable(&site)?;
    ensure_datagram_stays_fragmentable(&site)?;

    host.kill_agent();
    ensure!(has_ip_tables(host)?, "a killed agent has no ip tables");
    command(host, "clean")?;
    ensure!(!has_ip_tables(host)?, "`clean` has left the ip tables");
    Ok(())
}

impl Site {
    fn build(mut plan: Plan, mode: &str) -> Result<Self> {
        let remote = "{ address: 192.0.2.151 }, { address: \"SERVER6\" }";
        let mixed = format!("{remote}, {{ address: local }}");
        let service = |port: u16, keys: &str, servers: &str| {
            format!(
                "  - {{ name: port{port}, mode: {mode}, ports: [{port}], protocols: [tcp, udp], \
                 backends: {{ {keys}, check: {{ type: tcp }}, servers: [{servers}] }} }}\n"
            )
        };
        let services = [
            service(DIRECT, "method: direct", remote),
            service(NAT, "method: nat, snat: true", remote),
            service(MIXED_DIRECT, "method: direct, persistence: 1m", &mixed),
            service(
                MIXED_NAT,
                "method: nat, snat: true, persistence: 1m",
                &mixed,
            ),
        ];

        let lab = Lab::build(&plan)?;
        lab.allow_ipv6_nat()?;
        let real_server = RealServer::start(&lab, 1)?;
        real_server.assign_vips()?;

        let services = services.concat();
        plan.config.more += &format!("services:\n  - {{ name: default, mode: {mode} }}\n");
        plan.config.more += &services.replace("SERVER6", &real_server.v6().to_string());
        for host in lab.hosts() {
            host.write_config(&plan.config)?;
        }

        let addresses = [VIPS, [real_server.v4(), real_server.v6()]].concat();
        let mut servers = Vec::new();
        for port in PORTS {
            servers.push(Server::start(real_server.netns(), "s1", &addresses, port)?);
        }
        for host in lab.hosts() {
            for port in [MIXED_DIRECT, MIXED_NAT] {
                servers.push(Server::start(host.netns(), &host.name(), &VIPS, port)?);
            }
        }

        Ok(Self {
            lab,
            real_server,
            _servers: servers,
        })
    }

    /// Starts the agents, and waits until they have found all servers healthy.
    fn start(&self) -> Result<()> {
        self.lab.start_agents()?;
        self.lab.wait_settled()?;

        for host in self.lab.hosts() {
            self.lab.wait_until("healthy servers", PATIENCE, || {
                let status = host.status()?;
                let services = status["services"].as_array().context("no services")?;
                let lists = services.iter().filter_map(|it| it["backends"].as_array());
                Ok(lists.flatten().all(|server| server["healthy"] == true))
            })?;
        }
        self.lab.wait_settled().map(drop)
    }

    /// Sends an IP packet to h1 as the router would.
    fn inject(&self, packet: &[u8]) -> Result<()> {
        let frame = ethernet_ip(mac(addr::CLUSTER_MAC), mac(addr::ROUTER_MAC), packet);
        Injector::open(self.lab.switch().netns(), &self.lab.host(1).port())?.send(&frame)
    }

    /// Waits until the real server has counted this many packets.
    fn wait_for_count(&self, counter: &str, expected: u64) -> Result<()> {
        let what = format!("{expected} packets in the counter {counter}");
        let has_arrived = || Ok(count(self.real_server.netns(), counter)? == expected);
        self.lab.wait_until(&what, PATIENCE, has_arrived).map(drop)
    }
}

fn friends() -> Vec<IpAddr> {
    [client_v4(CLIENTS), client_v6(CLIENTS)].concat()
}

fn outsiders() -> Vec<IpAddr> {
    let mut clients = [client_v4(2 * CLIENTS), client_v6(2 * CLIENTS)].concat();
    clients.retain(|client| !friends().contains(client));
    clients
}

fn vip_for(client: IpAddr, port: u16) -> SocketAddr {
    SocketAddr::new(VIPS[usize::from(client.is_ipv6())], port)
}

/// Loads a firewall that admits only the friends, and that would break any connection which it
/// does not know. It also publishes a container's port, as Docker does for all local addresses, and
/// changes marks and priorities.
fn load_firewall(host: &Host) -> Result<()> {
    let list = |clients: Vec<IpAddr>| {
        let addresses: Vec<String> = clients.iter().map(IpAddr::to_string).collect();
        addresses.join(", ")
    };
    let friends4 = list(client_v4(CLIENTS));
    let friends6 = list(client_v6(CLIENTS));

    let rules = format!(
        "table inet site {{
            chain friends {{
                th dport {DIRECT}-{NAT} ct state new accept
                th dport {MIXED_DIRECT}-{MIXED_NAT} accept
            }}
            chain input {{
                type filter hook input priority 200; policy drop;
                iif lo accept
                meta l4proto {{ icmp, ipv6-icmp }} accept
                udp dport 7946 accept
                ct state established,related accept
                ct state invalid drop
                tcp flags & syn == 0 drop
                ip saddr {{ {friends4} }} jump friends
                ip6 saddr {{ {friends6} }} jump friends
            }}
            chain output {{
                type filter hook output priority filter; policy accept;
                oif != lo ct state untracked th dport {DIRECT}-{MIXED_NAT} drop
            }}
            chain published {{
                type nat hook prerouting priority dstnat;
                meta l4proto {{ tcp, udp }} th dport {DIRECT} redirect to :9
            }}
            chain marks {{
                type filter hook prerouting priority mangle;
                th dport {DIRECT}-{NAT} meta mark set 7
            }}
            chain shaping {{
                type filter hook postrouting priority mangle;
                th dport {{ {DIRECT}, {MIXED_NAT} }} meta priority set 1:10
                th dport {{ {NAT}, {MIXED_DIRECT} }} meta mark set 8
            }}
        }}"
    );
    host.netns().run("nft", &[&rules]).map(drop)
}

fn has_ip_tables(host: &Host) -> Result<bool> {
    let tables = host.netns().run("nft", &["list", "tables"])?;
    Ok(tables.contains("table ip onemac") || tables.contains("table ip6 onemac"))
}

fn command(host: &Host, name: &str) -> Result<()> {
    let output = host.onemac(&[name])?;
    ensure!(output.code == 0, "{output:?}");
    Ok(())
}

fn ensure_rules_apply_on_a_bridge(mut plan: Plan, mode: &str) -> Result<()> {
    for host in &mut plan.config.hosts {
        host.interface = "br0".into();
    }
    let site = Site::build(plan, mode)?;
    for host in site.lab.hosts() {
        move_to_bridge(host)?;
        load_firewall(host)?;
    }
    site.start()?;

    // With the setting on, a bridge does not route the replies of a `nat` server that is on it.
    for (setting, ports) in [("1", &[DIRECT, MIXED_DIRECT][..]), ("0", &PORTS)] {
        for host in site.lab.hosts() {
            call_iptables(host, setting)?;
        }
        ensure_only_friends_are_served(&site.lab, ports)
            .with_context(|| format!("with bridge-nf-call-iptables={setting}"))?;
    }
    Ok(())
}

fn ensure_only_friends_are_served(lab: &Lab, ports: &[u16]) -> Result<()> {
    std::thread::scope(|scope| {
        let mut checks = Vec::new();
        for &port in ports {
            for client in friends() {
                checks.push(scope.spawn(move || ensure_served(lab, client, port)));
            }
            for client in outsiders() {
                checks.push(scope.spawn(move || ensure_refused(lab, client, port)));
            }
        }

        let mut results = checks.into_iter().map(|check| check.join().ok());
        results.try_for_each(|result| result.context("a client has panicked")?)
    })
}

fn ensure_served(lab: &Lab, client: IpAddr, port: u16) -> Result<()> {
    let vip = vip_for(client, port);
    fetch_tcp(lab.clients(), client, vip, 100, PATIENCE)?;

    // `direct` forwards no fragments. Those for `nat` belong to the service `default`, so any
    // director may get them.
    let lengths: &[usize] = if port == NAT { &[10, 4000] } else { &[10] };
    for &length in lengths {
        let (_, received) = query_udp(lab.clients(), client, vip, length, PATIENCE)
            .with_context(|| format!("{length} bytes to {vip}"))?;
        ensure!(received == length, "{received} of {length} bytes arrived");
    }
    Ok(())
}

fn ensure_refused(lab: &Lab, client: IpAddr, port: u16) -> Result<()> {
    let vip = vip_for(client, port);
    let connection = lab.clients().within(|| connect_from(client, vip, SILENCE));
    ensure!(connection.is_err(), "{client} has connected to {vip}");

    let reply = query_udp(lab.clients(), client, vip, 10, SILENCE);
    ensure!(reply.is_err(), "{client} got a UDP reply from {vip}");
    Ok(())
}

/// Opens a connection from each friend to each port.
fn connect(lab: &Lab, ports: &[u16]) -> Result<Vec<BufReader<TcpStream>>> {
    let mut connections = Vec::new();
    for client in friends() {
        for &port in ports {
            let open = || connect_from(client, vip_for(client, port), PATIENCE);
            let mut connection = BufReader::new(lab.clients().within(open)?);
            connection.read_line(&mut String::new())?;
            connections.push(connection);
        }
    }
    Ok(connections)
}

fn ensure_alive(connections: &mut [BufReader<TcpStream>]) -> Result<()> {
    for connection in connections {
        let server = connection.get_ref().peer_addr()?;
        writeln!(connection.get_mut(), "1")?;
        connection
            .read_exact(&mut [0])
            .with_context(|| format!("a connection to {server} has broken"))?;
    }
    Ok(())
}

/// Adds a named counter for the packets that match in the input hook, and applies the verdict.
fn add_counter(netns: &Netns, name: &str, matching: &str, verdict: &str) -> Result<()> {
    let rules = format!(
        "table inet counters {{ counter {name} {{ }}; chain {name} {{ type filter hook input \
         priority filter; {matching} counter name {name} {verdict}; }}; }}"
    );
    netns.run("nft", &[&rules]).map(drop)
}

fn count(netns: &Netns, name: &str) -> Result<u64> {
    let text = netns.run("nft", &["list", "counter", "inet", "counters", name])?;
    let (_, rest) = text.split_once("packets ").context("no counter")?;
    let packets = rest.split(' ').next().context("no number")?;
    Ok(packets.parse()?)
}

/// A rate limit would otherwise be reached early.
fn ensure_datagrams_are_seen_once(lab: &Lab) -> Result<()> {
    let netns = lab.host(1).netns();
    let matching = format!("udp dport {DIRECT}-{MIXED_NAT}");
    add_counter(netns, "datagrams", &matching, "accept")?;

    let mut sent = 0;
    for client in friends() {
        for port in PORTS {
            query_udp(lab.clients(), client, vip_for(client, port), 10, PATIENCE)?;
            sent += 1;
        }
    }

    let seen = count(netns, "datagrams")?;
    ensure!(
        seen == sent,
        "the input rules saw {seen} of {sent} datagrams"
    );
    Ok(())
}

/// A director picks up a connection that it first sees in the middle, and then knows its packets.
fn ensure_ack_does_not_admit_a_syn(site: &Site) -> Result<()> {
    const CLIENT_PORT: u16 = 4444;
    const FIN: u8 = 0x01;
    let netns = site.real_server.netns();
    for (name, flag) in [("acks", "ack"), ("syns", "syn")] {
        let matching = format!("tcp sport {CLIENT_PORT} tcp flags & {flag} != 0");
        add_counter(netns, name, &matching, "drop")?;
    }

    let outsider = SocketAddr::new(outsiders()[0], CLIENT_PORT);
    for port in [DIRECT, NAT] {
        for flags in [ACK, SYN | FIN, SYN, ACK] {
            site.inject(&tcp_packet(outsider, (addr::VIP4, port).into(), flags, &[]))?;
        }
    }

    site.wait_for_count("acks", 4)?;
    ensure!(count(netns, "syns")? == 0, "an outsider's SYN has arrived");
    Ok(())
}

/// A client that has crashed may connect from the same port again.
fn ensure_port_of_resumed_connection_is_reusable(site: &Site) -> Result<()> {
    let mut connections = connect(&site.lab, &[NAT])?;
    let director = site.lab.host(1).netns();
    let port = NAT.to_string();
    let vip = addr::VIP4.to_string();
    director.run(
        "conntrack",
        &["-D", "-p", "tcp", "--dport", &port, "-d", &vip],
    )?;

    // The first request resumes a connection, and the second one shows conntrack that it works.
    ensure_alive(&mut connections)?;
    ensure_alive(&mut connections)?;

    let client = connections[0].get_ref().local_addr()?;
    let matching = format!("tcp sport {} tcp flags == syn", client.port());
    add_counter(site.real_server.netns(), "reused", &matching, "drop")?;
    site.inject(&tcp_packet(client, (addr::VIP4, NAT).into(), SYN, &[]))?;
    site.wait_for_count("reused", 1)
}

/// A router on the way to the real server may have to fragment it.
fn ensure_datagram_stays_fragmentable(site: &Site) -> Result<()> {
    let matching = "udp sport 4445 ip frag-off 0";
    add_counter(site.real_server.netns(), "fragmentable", matching, "drop")?;

    let friend: Ipv4Addr = friends()[0].to_string().parse()?;
    let mut datagram = udp(4445, NAT, b"query");
    // Zero means that the datagram has no checksum.
    datagram[6..8].fill(0);
    site.inject(&ip4(friend, addr::VIP4, UDP, 0, &datagram))?;
    site.wait_for_count("fragmentable", 1)
}
