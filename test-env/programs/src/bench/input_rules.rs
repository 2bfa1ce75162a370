//! Measures what a director pays for showing its new flows to the host's input rules. Directors
//! with and without a firewall take turns, and so do those of a baseline binary.
//!
//! Run it with `test-env/bench/input-rules`.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;
use onemac_test_env::measure::forwarding::{Sink, TrafficKind, create_sinks, measure_rounds};
use onemac_test_env::{Lab, RealServer, Server, addr, binary, client_v4, median, median_ratio};
use onemac_testkit::frames::{SYN, tcp_packet};
use onemac_testkit::say;

use crate::forward::{CLIENTS, DIRECT, NAT, datagrams, framed, open_connections, plan, segments};
use crate::target::Target;

/// Targets for the cost relative to the baseline.
const WITHOUT_FIREWALL: f64 = 1.05;
const OPEN_CONNECTIONS: f64 = 1.15;

const DIRECT_SEGMENT: &str = "direct, open TCP";
const NAT_SEGMENT: &str = "nat, open TCP";

/// Measures the cost of a packet through a director, with and without input rules.
#[derive(Args)]
pub struct Options {
    /// Rounds per kind of packet.
    #[arg(long, default_value_t = 31, default_value_if("quick", "true", "2"))]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Frames per round.
    #[arg(long, value_name = "N")]
    #[arg(default_value_t = 4000, default_value_if("quick", "true", "1000"))]
    frames: usize,
    /// Another binary to measure in turns.
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// Smoke test: two short rounds.
    #[arg(long)]
    quick: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Firewall {
    Absent,
    Stateful,
}

/// A host with a `direct` and a `nat` service, and the traffic that is measured through it.
struct Director {
    lab: Lab,
    kinds: Vec<TrafficKind>,
    _connections: [Vec<TcpStream>; 2],
    _servers: [Server; 2],
    _real_server: RealServer,
}

pub fn run(options: &Options) -> Result<()> {
    let mut binaries = vec![binary()?.to_path_buf()];
    binaries.extend(options.baseline.clone());

    // Measuring pins this thread to a CPU, which agents that start later would inherit.
    let mut groups = Vec::new();
    for firewall in [Firewall::Absent, Firewall::Stateful] {
        let directors = binaries.iter().map(|it| Director::start(it, firewall));
        groups.push((firewall, directors.collect::<Result<Vec<_>>>()?));
    }

    for (firewall, directors) in &mut groups {
        for _ in 0..options.rounds {
            for director in &mut *directors {
                let switch = director.lab.switch().netns();
                measure_rounds(switch, &mut director.kinds, 1, options.frames)?;
            }
        }
        report(*firewall, &directors[0], directors.get(1));
    }
    Ok(())
}

/// Prints the costs, which include sending each frame and dropping it at the sink.
fn report(firewall: Firewall, director: &Director, baseline: Option<&Director>) {
    let title = match firewall {
        Firewall::Absent => "no firewall",
        Firewall::Stateful => "stateful firewall",
    };
    say!(
        "{title:<24}{:>14}{:>14}{:>10}",
        "ns per packet",
        "baseline",
        "ratio"
    );

    let mut targets = Vec::new();
    for (index, kind) in director.kinds.iter().enumerate() {
        let row = format!("{:<24}{:>14.0}", kind.name, median(kind.ns.clone()));
        let Some(baseline) = baseline else {
            say!("{row}");
            continue;
        };

        let baseline_ns = &baseline.kinds[index].ns;
        let ratio = median_ratio(&kind.ns, baseline_ns);
        say!("{row}{:>14.0}{ratio:>10.2}", median(baseline_ns.clone()));

        if let Some(at_most) = target_ratio(firewall, &kind.name) {
            let description = format!("{title}, {}, relative to the baseline", kind.name);
            targets.push(Target::new(description, ratio, at_most));
        }
    }

    for target in targets {
        say!("{target}");
    }
}

fn target_ratio(firewall: Firewall, kind: &str) -> Option<f64> {
    match (firewall, kind) {
        (Firewall::Absent, _) => Some(WITHOUT_FIREWALL),
        (Firewall::Stateful, DIRECT_SEGMENT | NAT_SEGMENT) => Some(OPEN_CONNECTIONS),
        (Firewall::Stateful, _) => None,
    }
}

impl Director {
    fn start(binary: &Path, firewall: Firewall) -> Result<Self> {
        let check = "check: { type: tcp, port: 80 },";
        let lab = Lab::build(&plan("method: nat, snat: true", "192.0.2.151", check))?;
        let real_server = RealServer::start(&lab, 1)?;
        real_server.assign_vips()?;
        let addresses = [addr::VIP4.into(), real_server.v4()];
        let serve = |port| Server::start(real_server.netns(), "s1", &addresses, port);
        let servers = [serve(DIRECT)?, serve(NAT)?];

        let host = lab.host(1);
        let copy = lab.dir().join("measured");
        std::fs::copy(binary, &copy)?;
        host.install_binary(&copy)?;
        if firewall == Firewall::Stateful {
            host.netns().run("nft", &[&stateful_rules()])?;
        }
        lab.start_agents()?;
        lab.wait_settled()?;

        let direct = open_connections(&lab, DIRECT)?;
        let nat = open_connections(&lab, NAT)?;
        // The segments have no real sequence numbers. An unanswered flow expires at once, so that
        // every SYN and datagram is a new one.
        host.netns().sysctl(&[
            ("net.netfilter.nf_conntrack_tcp_be_liberal", "1"),
            ("net.netfilter.nf_conntrack_tcp_timeout_syn_sent", "0"),
            ("net.netfilter.nf_conntrack_udp_timeout", "0"),
        ])?;

        let switch = lab.switch().netns();
        create_sinks(switch, &sinks(&real_server))?;
        let kind = |name, sink, frames| TrafficKind::new(switch, name, &host.port(), sink, frames);
        let mut kinds = vec![
            kind(DIRECT_SEGMENT, "direct", segments(&direct, DIRECT)?)?,
            kind("direct, SYN", "direct", syns(DIRECT))?,
            kind("direct, UDP", "direct", datagrams(DIRECT))?,
            kind(NAT_SEGMENT, "nat", segments(&nat, NAT)?)?,
            kind("nat, SYN", "nat", syns(NAT))?,
            kind("nat, new UDP flow", "nat", datagrams(NAT))?,
        ];
        // Conntrack drops a packet if its garbage collector is just removing the flow's expired
        // entry, which it does once in a while.
        for kind in &mut kinds {
            kind.lost_at_most = 1;
        }

        Ok(Self {
            lab,
            kinds,
            _connections: [direct, nat],
            _servers: servers,
            _real_server: real_server,
        })
    }
}

/// Returns a small firewall. It admits the LAN, because conntrack forgets the health checks' SYNs.
fn stateful_rules() -> String {
    format!(
        "table inet site {{ chain input {{ type filter hook input priority filter; policy drop;
            ct state established,related accept; iif lo accept; ip saddr 192.0.2.0/24 accept;
            ct state invalid drop; th dport {DIRECT}-{NAT} accept; }}; }}"
    )
}

fn syns(port: u16) -> Vec<Vec<u8>> {
    let vip = SocketAddr::new(addr::VIP4.into(), port);
    let syn = |client: IpAddr| framed(&tcp_packet((client, 4000).into(), vip, SYN, &[]));
    client_v4(CLIENTS).into_iter().map(syn).collect()
}

/// Returns sinks for the clients' packets to the real server. The agent's checks get through.
fn sinks(server: &RealServer) -> [Sink; 2] {
    let sink = |name: &str, matching: String| Sink {
        name: name.into(),
        port: "h1".into(),
        frames: format!("ether daddr {} {matching}", server.mac()),
    };
    [
        sink("direct", "ip saddr 198.18.0.0/22".into()),
        sink("nat", format!("meta protocol ip th dport {NAT}")),
    ]
}
