//! Tests packets other than plain queries: echo requests, fragments, and ICMP errors about a
//! connection.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result, ensure};
use onemac_test_env::network::frames;
use onemac_test_env::{
    Capture, Frame, Lab, Netns, PATIENCE, Plan, Server, addr, client_v4, client_v6, fetch_tcp,
    neighbour_v4, neighbour_v6, ping_all, query_udp,
};

const PORT: u16 = 9000;

fn vip_for(client: IpAddr) -> IpAddr {
    if client.is_ipv4() {
        addr::VIP4.into()
    } else {
        addr::VIP6.into()
    }
}

/// Returns the host that owns a client, as reported by an agent.
fn owner(lab: &Lab, client: IpAddr) -> Result<String> {
    let told = lab
        .host(1)
        .onemac(&["owner", &client.to_string(), "--json"])?;
    ensure!(told.code == 0, "{told:?}");
    let told: serde_json::Value = serde_json::from_str(&told.stdout)?;
    told["owner"]
        .as_str()
        .map(str::to_owned)
        .with_context(|| format!("no owner of {client}: {told}"))
}

#[test]
#[ignore = "needs root"]
fn ping_gets_exactly_one_reply() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(4).lease("3s"))?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let from_afar: (&Netns, Vec<IpAddr>, Vec<IpAddr>) =
        (lab.clients(), client_v4(100), client_v6(100));
    let on_the_lan = (
        lab.neighbour(),
        neighbour_v4(50).into_iter().map(IpAddr::from).collect(),
        neighbour_v6(50).into_iter().map(IpAddr::from).collect(),
    );
    for (netns, v4, v6) in [from_afar, on_the_lan] {
        for askers in [v4, v6] {
            let received = ping_all(netns, &askers, vip_for(askers[0]), PATIENCE)?;
            let wrong: Vec<_> = received
                .iter()
                .filter(|(_, replies)| **replies != 1)
                .collect();
            ensure!(wrong.is_empty(), "not one reply: {wrong:?}");
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn fragmented_datagram_is_reassembled_on_one_host() -> Result<()> {
    let (lab, _servers) = with_servers(Plan::hosts(4))?;
    fragments(&lab)
}

#[test]
#[ignore = "needs root"]
fn packet_too_big_reaches_only_connection_owner() -> Result<()> {
    let (lab, _servers) = with_servers(with_low_mtu_link(Plan::hosts(4)))?;
    path_mtu(&lab)
}

#[test]
#[ignore = "needs root"]
fn fragments_and_path_mtu_work_in_multicast_modes() -> Result<()> {
    addr::MULTICAST_MODES.into_iter().try_for_each(|link| {
        let (lab, _servers) = with_servers(with_low_mtu_link(Plan::hosts(4).link(link)))?;
        path_mtu(&lab)?;
        fragments(&lab)
    })
}

/// Adds a link to the path whose MTU is too small for full-size packets and is unknown to the
/// clients.
fn with_low_mtu_link(plan: Plan) -> Plan {
    Plan {
        narrow_mtu: Some(1300),
        ..plan
    }
}

fn with_servers(plan: Plan) -> Result<(Lab, Vec<Server>)> {
    let lab = Lab::build(&plan.lease("3s"))?;
    let servers = lab
        .hosts()
        .iter()
        .map(|host| host.start_server(PORT))
        .collect::<Result<Vec<_>>>()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    Ok((lab, servers))
}

fn fragments(lab: &Lab) -> Result<()> {
    let mut served = BTreeSet::new();
    for client in client_v4(12).into_iter().chain(client_v6(12)) {
        let server = SocketAddr::new(vip_for(client), PORT);
        let small = query_udp(lab.clients(), client, server, 100, PATIENCE)?;
        for length in [1472, 1473, 5000, 20_000] {
            let (who, seen) = query_udp(lab.clients(), client, server, length, PATIENCE)?;
            assert_eq!(
                (who.as_str(), seen),
                (small.0.as_str(), length),
                "{client} sending {length} bytes"
            );
        }
        served.insert(small.0);
    }
    assert!(served.len() > 1, "one host served all: {served:?}");
    // Every host must drop fragments that belong to other hosts before reassembly starts.
    for host in lab.hosts() {
        let counters = host
            .netns()
            .run("nstat", &["-asz", "IpReasmFails", "Ip6ReasmFails"])?;
        for line in counters.lines().filter(|line| line.contains("ReasmFails")) {
            assert_eq!(
                line.split_whitespace().nth(1),
                Some("0"),
                "{}: {line}",
                host.name()
            );
        }
    }
    Ok(())
}

/// Rules that run after onemac's and record, as raw bytes, the clients named in "packet too big"
/// errors.
const RECORD_TOO_BIG: &str = "table inet heard {
    set four { typeof @th,192,32; size 1024; flags dynamic; }
    set six { typeof @th,256,128; size 1024; flags dynamic; }
    chain behind {
        type filter hook prerouting priority -290; policy accept;
        icmp type destination-unreachable icmp code 4 add @four { @th,192,32 }
        icmpv6 type packet-too-big add @six { @th,256,128 }
    }
}";

/// Formats an address the way nft lists raw bytes.
fn as_number(address: IpAddr) -> String {
    match address {
        IpAddr::V4(v4) => format!("{:#x}", u32::from(v4)),
        IpAddr::V6(v6) => format!("{:#x}", u128::from(v6)),
    }
}

/// Counts ICMP "packet too big" errors by the client that the oversized packet was addressed to.
fn too_big(frames: &[Frame]) -> BTreeMap<IpAddr, usize> {
    let mut seen = BTreeMap::new();
    for frame in frames.iter().filter(|frame| !frame.outgoing) {
        let Some((kind, message)) = frames::icmp(&frame.data) else {
            continue;
        };
        let client = match frames::addresses(&frame.data) {
            // Fragmentation needed (type 3, code 4). The destination address in the quoted header
            // starts at byte 8 + 16.
            Some((IpAddr::V4(_), _)) if kind == 3 && message.get(1) == Some(&4) => message
                .get(24..28)
                .and_then(|bytes| <[u8; 4]>::try_from(bytes).ok())
                .map(IpAddr::from),
            // Packet too big. The destination address in the quoted header starts at byte 8 + 24.
            Some((IpAddr::V6(_), _)) if kind == 2 => message
                .get(32..48)
                .and_then(|bytes| <[u8; 16]>::try_from(bytes).ok())
                .map(IpAddr::from),
            _ => None,
        };
        if let Some(client) = client {
            *seen.entry(client).or_default() += 1;
        }
    }
    seen
}

fn path_mtu(lab: &Lab) -> Result<()> {
    // The far router's own addresses also hash to some host. The test needs clients that belong to
    // a different one.
    let strangers = [
        owner(lab, "203.0.113.2".parse()?)?,
        owner(lab, "2001:db8:0:2::2".parse()?)?,
    ];
    let mut clients = Vec::new();
    for (all, stranger) in [
        (client_v4(40), &strangers[0]),
        (client_v6(40), &strangers[1]),
    ] {
        let before = clients.len();
        for client in all {
            let owner = owner(lab, client)?;
            if owner != *stranger && clients.len() < before + 8 {
                clients.push((client, owner));
            }
        }
        ensure!(
            clients.len() == before + 8,
            "too few clients of other hosts"
        );
    }

    let cards = lab
        .hosts()
        .iter()
        .map(|host| Capture::start(host.netns(), "eth0"))
        .collect::<Result<Vec<_>>>()?;
    lab.hosts()
        .iter()
        .try_for_each(|host| host.netns().run("nft", &[RECORD_TOO_BIG]).map(drop))?;
    for (client, owner) in &clients {
        let server = SocketAddr::new(vip_for(*client), PORT);
        let who = fetch_tcp(lab.clients(), *client, server, 300_000, PATIENCE)
            .with_context(|| format!("300,000 bytes through the narrow link to {client}"))?;
        assert_eq!(who, *owner);
        let route = lab
            .host_named(owner)?
            .netns()
            .run("ip", &["route", "get", &client.to_string()])?;
        assert!(
            route.contains("mtu 1300"),
            "{owner} has not learned the path's MTU to {client}: {route}"
        );
    }
    let stop = |taps: Vec<Capture>| {
        taps.into_iter()
            .map(Capture::stop)
            .collect::<Result<Vec<_>>>()
    };
    for (host, card) in lab.hosts().iter().zip(&stop(cards)?) {
        let card = too_big(card);
        let heard = host
            .netns()
            .run("nft", &["list", "table", "inet", "heard"])?;
        for (client, owner) in &clients {
            assert!(
                card.contains_key(client),
                "the error about {client} did not even reach {}'s card",
                host.name()
            );
            assert_eq!(
                heard.contains(&as_number(*client)),
                *owner == host.name(),
                "{} and the error about {client} of {owner}",
                host.name()
            );
        }
    }
    Ok(())
}
