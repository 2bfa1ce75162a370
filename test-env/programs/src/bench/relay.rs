//! Compares the CPU cost of a relayed packet with kernel IP forwarding and with hand-written
//! nftables rules.
//!
//! Every path gets the same packets from the router's MAC address, and must address them to the MAC
//! address of the host that owns all slices. The reference paths run on machines without an agent,
//! so that they pass none of its rules.
//!
//! Run it with `test-env/bench/relay`.

use std::net::{IpAddr, SocketAddr};

use anyhow::Result;
use clap::Args;
use onemac_test_env::measure::forwarding::{Sink, TrafficKind, create_sinks, measure_rounds};
use onemac_test_env::network::frames::mac;
use onemac_test_env::{Host, Lab, Netns, Plan, addr, client_v4, client_v6, median, median_ratio};
use onemac_testkit::frames::{ethernet_ip, udp_packet};
use onemac_testkit::{progress, say};

use crate::target::Target;

/// Target for the cost of a relayed packet relative to IP forwarding.
const TARGET: f64 = 1.0;
const CLIENTS: u16 = 1000;
const PORT: u16 = 5300;
/// MAC address of the interface on which a reference machine receives.
const REFERENCE_MAC: &str = "02:00:00:00:03:01";

/// A machine that forwards packets.
struct Path {
    name: &'static str,
    /// The switch port at which frames are injected, and their destination MAC address.
    input: (String, String),
    /// The switch port at which they must come back.
    output: String,
}

/// Measures the CPU cost of a relayed packet next to kernel IP forwarding.
#[derive(Args)]
pub struct Options {
    /// Rounds per forwarding path.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 31,
        default_value_if("quick", "true", "3")
    )]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Frames per round.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 20_000,
        default_value_if("quick", "true", "2000")
    )]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    frames: u32,
    /// Smoke test: three rounds of 2,000 frames.
    #[arg(long)]
    quick: bool,
}

pub fn run(options: Options) -> Result<()> {
    let _line = progress::show();
    let mut plan = Plan::hosts(2).lease("3s").link("relay");
    // The first host owns no slices, so it relays every packet.
    plan.config.hosts[0].weight = 0;
    let lab = Lab::build(&plan)?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let (switch, paths) = (lab.switch().netns(), paths(&lab)?);
    let sink = |path: &Path| Sink {
        name: path.output.clone(),
        port: path.output.clone(),
        frames: format!("ether daddr {} udp dport {PORT}", lab.host(2).mac()),
    };
    create_sinks(switch, &paths.iter().map(sink).collect::<Vec<_>>())?;

    let families = [
        ("IPv4", client_v4(CLIENTS), addr::VIP4.into()),
        ("IPv6", client_v6(CLIENTS), addr::VIP6.into()),
    ];
    let baseline = datagrams(REFERENCE_MAC, &families[0].1, families[0].2);
    let mut kinds = vec![TrafficKind::new(
        switch,
        "baseline (send and drop)",
        "bare0",
        "bare",
        baseline,
    )?];
    for (family, clients, vip) in &families {
        for Path {
            name,
            input: (port, to),
            output,
        } in &paths
        {
            let name = format!("{family}, {name}");
            kinds.push(TrafficKind::new(
                switch,
                &name,
                port,
                output,
                datagrams(to, clients, *vip),
            )?);
        }
    }
    measure_rounds(
        switch,
        &mut kinds,
        options.rounds.into(),
        options.frames as usize,
    )?;
    print_results(&kinds[0], &kinds[1..], paths.len());
    Ok(())
}

/// Sets up the paths. IP forwarding comes first and onemac second.
fn paths(lab: &Lab) -> Result<Vec<Path>> {
    let (relay, owner) = (lab.host(1), lab.host(2));
    let send = format!("ether saddr set {REFERENCE_MAC} fwd to eth1");
    let ingress = |objects: &str, rules: &str| {
        format!(
            "table netdev by_hand {{\n{objects}\nchain in {{ type filter hook ingress device eth0 priority 0\n{rules}\n}}\n}}"
        )
    };
    let for_vips = |v4: &str, v6: &str| {
        format!(
            "ip daddr {} ether daddr set {v4} {send}\nip6 daddr {} ether daddr set {v6} {send}",
            addr::VIP4,
            addr::VIP6
        )
    };
    let slices = lab.config().slices;
    let owners: Vec<String> = (0..slices)
        .map(|slice| format!("{slice} : {}", owner.mac()))
        .collect();
    let map = format!(
        "map owners {{ typeof numgen inc mod {slices} : ether daddr; size {slices}; elements = {{ \
         {} }}; }}",
        owners.join(", ")
    );
    let lookup = |ip: &str| format!("jhash {ip} saddr mod {slices} seed 1 map @owners");
    let stateful = "table inet by_hand {
        chain through { type filter hook forward priority 0; ct state invalid drop; }
    }";
    let references = [
        ("IP forwarding", None),
        ("IP forwarding with conntrack", Some(stateful.to_owned())),
        (
            "one fwd rule, fixed next hop",
            Some(ingress("", &for_vips(&owner.mac(), &owner.mac()))),
        ),
        (
            "one fwd rule, hash and map",
            Some(ingress(&map, &for_vips(&lookup("ip"), &lookup("ip6")))),
        ),
    ];
    let mut paths = Vec::new();
    for (number, (name, rules)) in references.into_iter().enumerate() {
        let (input, output) = (format!("in{number}"), format!("out{number}"));
        let machine = Netns::create(&format!("{}ref{number}", lab.prefix()))?;
        connect_router(lab.switch().netns(), &machine, [&input, &output], owner)?;
        if let Some(rules) = rules {
            machine.run("nft", &[&rules])?;
        }
        paths.push(Path {
            name,
            input: (input, REFERENCE_MAC.into()),
            output,
        });
    }
    paths.insert(
        1,
        Path {
            name: "onemac relay",
            input: (relay.port(), relay.mac()),
            output: relay.port(),
        },
    );
    Ok(paths)
}

/// Makes `machine` a router with the cheapest settings, which routes the VIPs to `next_hop`. It has
/// two interfaces, because a router that forwards on the same interface also does the work of ICMP
/// redirects.
fn connect_router(
    switch: &Netns,
    machine: &Netns,
    ports: [&str; 2],
    next_hop: &Host,
) -> Result<()> {
    machine.sysctl(&[
        ("net.ipv4.ip_forward", "1"),
        ("net.ipv6.conf.all.forwarding", "1"),
        ("net.ipv4.conf.all.rp_filter", "0"),
        ("net.ipv4.conf.default.rp_filter", "0"),
    ])?;
    let ([input, output], name) = (ports, machine.name());
    switch.ip(&format!(
        "link add {input} type veth peer name eth0 address {REFERENCE_MAC} netns {name}\nlink set {input} up\n\
         link add {output} type veth peer name eth1 netns {name}\nlink set {output} up"
    ))?;
    machine.ip("link set eth0 up\nlink set eth1 up\naddr add 203.0.113.9/24 dev eth0")?;
    let routes: [(IpAddr, IpAddr); 2] = [
        (addr::VIP4.into(), next_hop.v4().into()),
        (addr::VIP6.into(), next_hop.v6().into()),
    ];
    for (vip, via) in routes {
        machine.ip(&format!(
            "neigh add {via} lladdr {} dev eth1 nud permanent\nroute add {vip} via {via} dev eth1 \
             onlink",
            next_hop.mac()
        ))?;
    }
    Ok(())
}

fn datagrams(to: &str, clients: &[IpAddr], vip: IpAddr) -> Vec<Vec<u8>> {
    let packet = |&client| {
        udp_packet(
            SocketAddr::new(client, 4000),
            SocketAddr::new(vip, PORT),
            &[0x11; 32],
        )
    };
    clients
        .iter()
        .map(|client| ethernet_ip(mac(to), mac(addr::ROUTER_MAC), &packet(client)))
        .collect()
}

/// Prints one block of `paths` rows for each address family.
fn print_results(bare: &TrafficKind, kinds: &[TrafficKind], paths: usize) {
    say!(
        "{:<38}{:>14}{:>18}{:>28}",
        "",
        "ns per packet",
        "forwarding only",
        "relative to IP forwarding"
    );
    say!("{:<38}{:>14.0}", bare.name, median(bare.ns.clone()));
    for family in kinds.chunks(paths) {
        let routed = family[0].forwarding_cost(bare);
        let ratio = |kind: &TrafficKind| median_ratio(&kind.forwarding_cost(bare), &routed);
        for kind in family {
            let (all, net) = (median(kind.ns.clone()), median(kind.forwarding_cost(bare)));
            say!(
                "{:<38}{all:>14.0}{net:>18.0}{:>28.2}",
                kind.name,
                ratio(kind)
            );
        }
        let description = format!("{}, relative to IP forwarding", family[1].name);
        say!("{}", Target::new(description, ratio(&family[1]), TARGET));
    }
}
