//! Measures the cost of forwarding a packet, both by rewriting only its MAC address and by NAT. The
//! setup has one agent with its own ruleset, real servers and open connections, and the frames are
//! synthetic. It also measures complete requests, and compares them with a connection that bypasses
//! the director and with hand-written rules.
//!
//! Run it with `test-env/bench/forward`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use onemac_test_env::measure::forwarding::{
    Sink, TrafficKind, create_sinks, measure_rounds, time_requests,
};
use onemac_test_env::network::frames::mac;
use onemac_test_env::{
    Lab, Plan, RealServer, Server, addr, client_v4, connect_from, median, median_ratio,
};
use onemac_testkit::frames::{ACK, ethernet_ip, tcp_packet, udp_packet};
use onemac_testkit::{progress, say};

use crate::floor;
use crate::target::Target;

pub const CLIENTS: u16 = 64;
const TIMEOUT: Duration = Duration::from_mins(1);
/// Target for the cost of `direct` relative to `nat`.
const TARGET: f64 = 0.7;
/// Service port for each forwarding method.
pub const DIRECT: u16 = 5300;
pub const NAT: u16 = 5301;
/// Addresses of the directors that use hand-written rules.
const MANUAL_DIRECTOR: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 60);
const MANUAL_SHARED_DIRECTOR: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 61);

/// Measures the cost of forwarding a packet with the `direct` and `nat` methods, and the request
/// rate through each.
#[derive(Args)]
pub struct Options {
    /// Rounds per method.
    #[arg(long, default_value_t = 31, default_value_if("quick", "true", "3"))]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Frames per round.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 20_000,
        default_value_if("quick", "true", "2000")
    )]
    frames: usize,
    /// New connections per round of requests.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 200,
        default_value_if("quick", "true", "20")
    )]
    connections: usize,
    /// Smoke test: three short rounds.
    #[arg(long)]
    quick: bool,
}

pub fn run(options: Options) -> Result<()> {
    let _line = progress::show();
    requests(&options)?;
    packets(&options)
}

/// Measures the request rate of each forwarding method, relative to a connection that bypasses the
/// director.
fn requests(options: &Options) -> Result<()> {
    let lab = Lab::build(&plan("method: nat, snat: true", "192.0.2.151", ""))?;
    let (server, by_hand) = (RealServer::start(&lab, 1)?, RealServer::start(&lab, 2)?);
    server.assign_vips()?;
    let shared_by_hand = RealServer::start(&lab, 3)?;
    set_up_manual_director(&by_hand, MANUAL_DIRECTOR, &server, false)?;
    set_up_manual_director(&shared_by_hand, MANUAL_SHARED_DIRECTOR, &server, true)?;
    // A hardware switch floods frames for free, but this bridge would charge each copy to the
    // sending thread.
    for port in ["lan", "s1", "s2", "s3"] {
        lab.switch()
            .netns()
            .ip(&format!("link set {port} type bridge_slave flood off"))?;
    }
    let listen = |port| {
        server
            .netns()
            .within(|| Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))?))
    };
    let (direct, nat) = (listen(DIRECT)?, listen(NAT)?);
    lab.start_agents()?;
    lab.wait_settled()?;
    let ways = [
        ("no director", (server.v4(), DIRECT).into(), &direct),
        (
            "direct, plain nft",
            (MANUAL_DIRECTOR, DIRECT).into(),
            &direct,
        ),
        (
            "direct, floor",
            (MANUAL_SHARED_DIRECTOR, DIRECT).into(),
            &direct,
        ),
        ("direct, onemac", (addr::VIP4, DIRECT).into(), &direct),
        (
            "nat with snat, plain nft",
            (MANUAL_DIRECTOR, NAT).into(),
            &nat,
        ),
        (
            "nat with snat, floor",
            (MANUAL_SHARED_DIRECTOR, NAT).into(),
            &nat,
        ),
        ("nat with snat, onemac", (addr::VIP4, NAT).into(), &nat),
    ];
    let ends = ways.map(|(_, at, listener)| (at, listener));
    let all = time_requests(
        lab.clients(),
        &ends,
        options.rounds.into(),
        options.connections,
    )?;
    say!(
        "{:<28}{:>24}{:>24}",
        "ns, and relative speed",
        "per request",
        "per new connection"
    );
    let cell = |ns: &[f64], straight: &[f64]| {
        let speed = median_ratio(straight, ns);
        format!("{:.0}  {speed:.3}", median(ns.to_vec()))
    };
    for ((name, ..), way) in ways.iter().zip(&all) {
        say!(
            "{name:<28}{:>24}{:>24}",
            cell(&way.open, &all[0].open),
            cell(&way.new, &all[0].new)
        );
    }
    Ok(())
}

/// Turns a machine into a director with a minimal ruleset: one server, no slices, no lease, and no
/// connection tracking for `direct`. With `is_shared`, it also does the least that one of several
/// active directors has to do: it applies the rules from [`floor`], and remembers the server of
/// each `direct` connection.
fn set_up_manual_director(
    director: &RealServer,
    address: Ipv4Addr,
    server: &RealServer,
    is_shared: bool,
) -> Result<()> {
    let (own, mac, to) = (director.mac(), server.mac(), server.v4());
    let forward = format!("ether daddr set {mac} ether saddr set {own} fwd to eth0");
    let direct = if is_shared {
        let set = "set connections { type ipv4_addr . inet_service; size 65536; flags dynamic; \
                   timeout 1m; }";
        let remember = "update @connections { ip saddr . tcp sport }";
        let accept = format!(
            "tcp dport {DIRECT} {remember} {forward}; {}",
            floor::deliver(&own)
        );
        floor::table(&own, &[format!("ip daddr {address}")], set, &accept)
    } else {
        format!(
            "table netdev by_hand {{
                chain in {{ type filter hook ingress device eth0 priority 0; ip daddr {address} tcp dport {DIRECT} {forward}; }}
            }}"
        )
    };
    let rules = format!(
        "{direct}
        table ip by_hand {{
            chain in {{ type nat hook prerouting priority dstnat; ip daddr {address} tcp dport {NAT} dnat to {to}; }}
            chain out {{ type nat hook postrouting priority srcnat; ct status dnat masquerade; }}
        }}"
    );
    server
        .netns()
        .ip(&format!("addr add {address}/32 dev lo"))?;
    director
        .netns()
        .ip(&format!("addr add {address}/32 dev eth0"))?;
    director.netns().sysctl(&[
        ("net.ipv4.ip_forward", "1"),
        ("net.ipv4.conf.all.rp_filter", "2"),
    ])?;
    director.netns().run("nft", &[&rules]).map(drop)
}

/// Measures the per-packet cost of each forwarding method.
fn packets(options: &Options) -> Result<()> {
    let gateway = "method: nat, gateway: { address: 10.77.0.254, interface: eth1 }";
    let lab = Lab::build(&plan(gateway, "10.77.0.152", "check: { type: tcp },"))?;
    let servers = [
        RealServer::start(&lab, 1)?,
        RealServer::start_behind_directors(&lab, 2)?,
    ];
    servers[0].assign_vips()?;
    let _direct = Server::start(
        servers[0].netns(),
        "s1",
        &[addr::VIP4.into(), servers[0].v4()],
        DIRECT,
    )?;
    let _nat = Server::start(servers[1].netns(), "s2", &[servers[1].v4()], NAT)?;
    lab.start_agents()?;
    lab.wait_settled()?;
    // The synthetic segments do not have the sequence numbers of the real connections.
    lab.host(1)
        .netns()
        .sysctl(&[("net.netfilter.nf_conntrack_tcp_be_liberal", "1")])?;
    let connections = [DIRECT, NAT].map(|port| open_connections(&lab, port));
    let [direct, nat] = connections;
    let (direct, nat) = (direct?, nat?);

    let switch = lab.switch().netns();
    create_sinks(switch, &sinks(&servers))?;
    let kind = |name, port: &str, end, frames| TrafficKind::new(switch, name, port, end, frames);
    let port = lab.host(1).port();
    let mut kinds = [
        kind(
            "baseline (send and drop)",
            "bare0",
            "bare",
            segments(&direct, DIRECT)?,
        )?,
        kind("direct, TCP", &port, "direct", segments(&direct, DIRECT)?)?,
        kind("nat, TCP", &port, "nat", segments(&nat, NAT)?)?,
        kind("direct, UDP", &port, "direct", datagrams(DIRECT))?,
        kind("nat, UDP", &port, "nat", datagrams(NAT))?,
    ];
    measure_rounds(switch, &mut kinds, options.rounds.into(), options.frames)?;
    print_results(&kinds);
    Ok(())
}

fn print_results(kinds: &[TrafficKind; 5]) {
    let [bare, rest @ ..] = kinds;
    say!("{:<28}{:>14}{:>20}", "", "ns per packet", "forwarding only");
    say!("{:<28}{:>14.0}", bare.name, median(bare.ns.clone()));
    for kind in rest {
        say!(
            "{:<28}{:>14.0}{:>20.0}",
            kind.name,
            median(kind.ns.clone()),
            median(kind.forwarding_cost(bare))
        );
    }
    for (what, direct, nat) in [("TCP", &rest[0], &rest[1]), ("UDP", &rest[2], &rest[3])] {
        let net = median_ratio(&direct.forwarding_cost(bare), &nat.forwarding_cost(bare));
        say!(
            "{}",
            Target::new(
                format!("{what}, cost of direct relative to nat"),
                net,
                TARGET
            )
        );
    }
}

/// Returns a plan with one director and one service per method. `nat` holds the config keys of the
/// NAT service, and `behind` is the address of its real server.
pub fn plan(nat: &str, behind: &str, check: &str) -> Plan {
    let mut plan = Plan {
        gossip_network: true,
        ..Plan::hosts(1).lease("2s")
    };
    plan.config.vips = vec![addr::VIP4.into()];
    let service = |name: &str, port: u16, method: &str, server: &str| {
        format!(
            "  - {{ name: {name}, ports: [{port}], protocols: [udp, tcp], backends: {{ engine: \
             nft, {method}, {check} servers: [{{ address: {server} }}] }} }}\n"
        )
    };
    plan.config.more = format!(
        "services:\n{}{}",
        service("direct", DIRECT, "method: direct", "192.0.2.151"),
        service("nat", NAT, nat, behind)
    );
    plan
}

/// Opens one connection per client, so that the rules track each connection from its first packet.
pub fn open_connections(lab: &Lab, port: u16) -> Result<Vec<TcpStream>> {
    let vip = SocketAddr::new(addr::VIP4.into(), port);
    let mut all = Vec::new();
    for client in client_v4(CLIENTS) {
        lab.wait_until("a connection", TIMEOUT, || {
            all.push(
                lab.clients()
                    .within(|| connect_from(client, vip, Duration::from_secs(2)))?,
            );
            Ok(true)
        })?;
    }
    Ok(all)
}

/// Adds the Ethernet header that the router would send.
pub fn framed(packet: &[u8]) -> Vec<u8> {
    ethernet_ip(mac(addr::CLUSTER_MAC), mac(addr::ROUTER_MAC), packet)
}

pub fn segments(connections: &[TcpStream], port: u16) -> Result<Vec<Vec<u8>>> {
    let vip = SocketAddr::new(addr::VIP4.into(), port);
    connections
        .iter()
        .map(|one| Ok(framed(&tcp_packet(one.local_addr()?, vip, ACK, &[]))))
        .collect()
}

pub fn datagrams(port: u16) -> Vec<Vec<u8>> {
    let vip = SocketAddr::new(addr::VIP4.into(), port);
    let datagram =
        |client: IpAddr| framed(&udp_packet(SocketAddr::new(client, 4000), vip, &[0x11; 12]));
    client_v4(CLIENTS).into_iter().map(datagram).collect()
}

/// Returns sinks that drop the packets forwarded to each real server at the host's switch port. The
/// agent's health checks still get through.
fn sinks(servers: &[RealServer; 2]) -> [Sink; 2] {
    let end = |name: &str, port: &str, server: &RealServer| Sink {
        name: name.into(),
        port: port.into(),
        frames: format!("ether daddr {} ip saddr 198.18.0.0/22", server.mac()),
    };
    [
        end("direct", "h1", &servers[0]),
        end("nat", "g1", &servers[1]),
    ]
}
