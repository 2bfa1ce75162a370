//! Measures the overhead of onemac's slice filter in front of IPVS. It compares the cost of
//! forwarding a packet on a host with an agent and on a host with a manually configured IPVS table.
//!
//! This needs a kernel with IPVS. `test-env/vm.d/slices` runs it in the virtual machine.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::{Context, Result, bail};
use clap::{Args, ValueEnum};
use onemac_test_env::measure::forwarding::{Sink, TrafficKind, create_sinks, measure_rounds};
use onemac_test_env::network::frames::{Mac, mac};
use onemac_test_env::{GATEWAY4, Host, Lab, Netns, Plan, RealServer, addr, client_v4, median};
use onemac_testkit::frames::{ACK, ethernet_ip, tcp_packet};
use onemac_testkit::{progress, say};

const CLIENTS: u16 = 64;
/// Port on which the real servers listen.
const PORT: u16 = 80;
/// Address of the manually configured virtual service.
const MANUAL_VIP: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 99);
/// nftables expression that matches the packets of all clients.
const FROM_CLIENTS: &str = "ip saddr 198.18.0.0/22";

/// Measures the cost of forwarding a packet with IPVS behind onemac, compared with IPVS alone.
#[derive(Args)]
pub struct Options {
    /// Rounds per method.
    #[arg(long, default_value_t = 9)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Frames per round.
    #[arg(long, value_name = "N", default_value_t = 2000)]
    frames: usize,
    /// Measure only this method.
    #[arg(long, value_enum)]
    only: Option<Method>,
}

/// IPVS forwarding method.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Method {
    Direct,
    Tunnel,
    Nat,
}

pub fn run(options: Options) -> Result<()> {
    let _line = progress::show();
    say!(
        "{:<16}{:>14}{:>16}{:>12}",
        "ns per packet",
        "IPVS alone",
        "with onemac",
        "overhead"
    );
    let all = [Method::Direct, Method::Tunnel, Method::Nat];
    for method in all
        .into_iter()
        .filter(|method| options.only.is_none_or(|only| only == *method))
    {
        measure(method, &options).with_context(|| method.name())?;
    }
    Ok(())
}

impl Method {
    fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Tunnel => "tunnel",
            Self::Nat => "nat",
        }
    }
}

/// Measures a cluster host and a host with a manually configured table. Both forward to the same
/// real server.
fn measure(method: Method, options: &Options) -> Result<()> {
    let lab = Lab::build(&plan(method))?;
    let server = match method {
        Method::Nat => RealServer::start_behind_directors(&lab, 1)?,
        Method::Direct | Method::Tunnel => RealServer::start(&lab, 1)?,
    };
    if method != Method::Nat {
        server.assign_vips()?;
    }
    // Give the second host no clients, so that the first host accepts all frames.
    let mut cluster = lab.config().clone();
    cluster.hosts.truncate(2);
    cluster.hosts[1].weight = 0;
    let [sliced, other, typed] = [lab.host(1), lab.host(2), lab.host(3)];
    for host in [sliced, other] {
        host.write_config(&cluster)?;
        host.start_agent()?;
    }
    lab.wait_settled()?;
    configure_ipvs_manually(typed, method, &server)?;
    for host in [sliced, typed] {
        // The synthetic segments are not SYNs, so IPVS has to accept connections in mid-stream.
        host.netns().sysctl(&[("net.ipv4.vs.sloppy_tcp", "1")])?;
    }

    let switch = lab.switch().netns();
    create_sinks(switch, &sinks(method, &server))?;
    let to_vip = |to: Mac, vip| frames(to, |client| (client, SocketAddr::new(vip, PORT)));
    let mut kinds = vec![
        TrafficKind::new(
            switch,
            "bare",
            "bare0",
            "bare",
            to_vip(mac(addr::CLUSTER_MAC), addr::VIP4.into()),
        )?,
        TrafficKind::new(
            switch,
            "",
            "h3",
            "to3",
            to_vip(mac(&typed.mac()), MANUAL_VIP.into()),
        )?,
        TrafficKind::new(
            switch,
            "",
            "h1",
            "to1",
            to_vip(mac(addr::CLUSTER_MAC), addr::VIP4.into()),
        )?,
    ];
    if method == Method::Nat {
        let answers = |to: Mac| frames(to, |client| (SocketAddr::new(server.v4(), PORT), client));
        let [own, shared] = [(typed.netns(), "eth1"), (sliced.netns(), "onemac1")].map(mac_of);
        kinds.push(TrafficKind::new(
            switch,
            ", replies",
            "g3",
            "back3",
            answers(own?),
        )?);
        kinds.push(TrafficKind::new(
            switch,
            ", replies",
            "g1",
            "back1",
            answers(shared?),
        )?);
    }
    measure_rounds(switch, &mut kinds, options.rounds.into(), options.frames)?;

    let [bare, rest @ ..] = &kinds[..] else {
        bail!("nothing was measured")
    };
    let cost = |pair: &[TrafficKind]| {
        let [typed, sliced] = [&pair[0], &pair[1]].map(|kind| kind.forwarding_cost(bare));
        let more = median(
            sliced
                .iter()
                .zip(&typed)
                .map(|(sliced, typed)| sliced / typed - 1.0)
                .collect(),
        );
        let what = format!("{}{}", method.name(), pair[0].name);
        let [typed, sliced] = [typed, sliced].map(median);
        say!(
            "{what:<16}{typed:>14.0}{sliced:>16.0}{:>10.0} %",
            more * 100.0
        );
    };
    rest.as_chunks::<2>().0.iter().for_each(|pair| cost(pair));
    Ok(())
}

fn plan(method: Method) -> Plan {
    let mut plan = Plan {
        gossip_network: true,
        ..Plan::hosts(3).default_timing()
    };
    plan.config.vips = vec![addr::VIP4.into()];
    let (how, server) = match method {
        Method::Direct => ("direct".to_owned(), "192.0.2.151"),
        Method::Tunnel => ("tunnel".to_owned(), "192.0.2.151"),
        Method::Nat => (
            format!("nat, gateway: {{ address: {GATEWAY4}, interface: eth1 }}"),
            "10.77.0.151",
        ),
    };
    plan.config.more = format!(
        "services:\n  - {{ name: web, ports: [{PORT}], backends: {{ engine: ipvs, scheduler: rr, \
         method: {how}, servers: [{{ address: {server} }}] }} }}\n"
    );
    plan
}

/// Configures the IPVS table with the commands that an operator would use.
fn configure_ipvs_manually(host: &Host, method: Method, server: &RealServer) -> Result<()> {
    let netns = host.netns();
    netns.ip(&format!("addr add {MANUAL_VIP}/32 dev eth0"))?;
    netns.sysctl(&[("net.ipv4.ip_forward", "1")])?;
    let (service, server) = (format!("{MANUAL_VIP}:{PORT}"), server.v4().to_string());
    let how = match method {
        Method::Direct => "-g",
        Method::Tunnel => "-i",
        Method::Nat => "-m",
    };
    netns.run("ipvsadm", &["-A", "-t", &service, "-s", "rr"])?;
    netns
        .run("ipvsadm", &["-a", "-t", &service, "-r", &server, how])
        .map(drop)
}

/// Returns sinks that drop the packets forwarded by the two hosts at their switch ports. The
/// agent's health checks still get through.
fn sinks(method: Method, server: &RealServer) -> Vec<Sink> {
    let end = |name: &str, port: &str, frames: &str| Sink {
        name: name.into(),
        port: port.into(),
        frames: frames.into(),
    };
    let to_server = format!("ether daddr {} {FROM_CLIENTS}", server.mac());
    match method {
        Method::Direct => vec![end("to1", "h1", &to_server), end("to3", "h3", &to_server)],
        Method::Tunnel => {
            vec![
                end("to1", "h1", "ip protocol 4"),
                end("to3", "h3", "ip protocol 4"),
            ]
        }
        Method::Nat => {
            let back = "ip daddr 198.18.0.0/22";
            vec![
                end("to1", "g1", &to_server),
                end("to3", "g3", &to_server),
                end("back1", "h1", back),
                end("back3", "h3", back),
            ]
        }
    }
}

/// Builds one TCP segment from or to each client.
fn frames(to: Mac, ends: impl Fn(SocketAddr) -> (SocketAddr, SocketAddr)) -> Vec<Vec<u8>> {
    let frame = |client: IpAddr| {
        let (from, at) = ends(SocketAddr::new(client, 4000));
        ethernet_ip(to, mac(addr::ROUTER_MAC), &tcp_packet(from, at, ACK, &[]))
    };
    client_v4(CLIENTS).into_iter().map(frame).collect()
}

fn mac_of((netns, device): (&Netns, &str)) -> Result<Mac> {
    Ok(mac(netns
        .run("cat", &[&format!("/sys/class/net/{device}/address")])?
        .trim()))
}
