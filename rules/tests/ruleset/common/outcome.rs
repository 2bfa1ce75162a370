//! A test host with all slices in one state, for observing what happens to each kind of packet.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, Ipv6Addr},
};

use onemac_rules::{DesiredState, SliceState, netlink::Netfilter, ruleset};

use super::{frame::*, link::*, *};

pub const CLIENT4: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 7);
pub const CLIENT6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, 7);
/// Routers on the path to the client.
const ROUTER4: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);
const ROUTER6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 2, 0, 0, 0, 0, 1);
/// Ports of a connection that conntrack knows, and of one that it does not.
pub const KNOWN: (u16, u16) = (4000, 80);
pub const UNKNOWN: (u16, u16) = (4001, 80);
/// Ports of a connection that is neither in conntrack nor listed as being on another host. The
/// other two are listed.
pub const ORPHANED: (u16, u16) = (4002, 80);

/// What happened to a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The packet passed conntrack and has no mark.
    Accepted,
    /// The packet was sent to the peer.
    Relayed,
    Dropped,
}

pub use Outcome::{Accepted, Dropped, Relayed};

/// A host with all slices in one state, and a link to it.
pub struct Host {
    wire: Link,
    pub netfilter: Netfilter,
    pub wanted: DesiredState,
    /// Whether the last packet arrived on an interface other than the service interface.
    pub misdirected: bool,
}

impl Host {
    pub fn new(state: SliceState, tracked: bool) -> Self {
        let wanted = DesiredState {
            services: vec![all(state, tracked)],
            remote_connections: listed(),
            ..wanted(&["192.0.2.53", "2001:db8::53"])
        };
        run(
            "ip",
            &[
                "link",
                "set",
                INTERFACE,
                "address",
                &INTERFACE_MAC.to_string(),
            ],
        );
        let mut netfilter = Netfilter::open().unwrap();
        netfilter.install(&ruleset(&wanted)).unwrap();
        let wire = Link::new(&wanted);
        // IPv6 must be enabled for packets to the host itself. Without an address, the kernel sends
        // little traffic of its own.
        for (setting, value) in [("addr_gen_mode", "1"), ("disable_ipv6", "0")] {
            std::fs::write(
                format!("/proc/sys/net/ipv6/conf/{INTERFACE}/{setting}"),
                value,
            )
            .unwrap();
        }
        let mac = CLUSTER_MAC.to_string();
        run(
            "ip",
            &[
                "link", "add", "onemac0", "link", INTERFACE, "address", &mac, "type", "macvlan",
                "mode", "private",
            ],
        );
        run("ip", &["link", "set", "onemac0", "up"]);
        run("ip", &["address", "add", "192.0.2.53/32", "dev", "onemac0"]);
        run(
            "ip",
            &[
                "address",
                "add",
                "2001:db8::53/128",
                "dev",
                "onemac0",
                "nodad",
            ],
        );
        // The kernel adds the route for an IPv6 address after a short delay.
        lab::wait_until(|| {
            run("ip", &["-6", "route", "show", "table", "local"]).contains("2001:db8::53")
        });
        let (probe, own) = (onemac_rules::MacAddr(PROBE_MAC), INTERFACE_MAC);
        nft_load(
            &format!(
                "table inet observer {{\nchain behind {{\ntype filter hook prerouting priority -150;\n\
                 ether saddr {probe} meta mark 0 counter comment \"in\"\n\
                 ether saddr {probe} meta mark != 0 counter comment \"marked\"\n\
                 ether saddr {probe} iifname != {INTERFACE} counter comment \"astray\"\n}}\n}}\n\
                 table netdev observer {{\nchain relayed {{\ntype filter hook ingress device \"far\" priority 99;\n\
                 ether saddr {own} ether daddr {PEER} counter comment \"relayed\"\n\
                 ether saddr {probe} counter comment \"unmasked\"\n}}\n}}\n"
            ),
            &[],
        )
        .unwrap();
        Self {
            wire,
            netfilter,
            wanted,
            misdirected: false,
        }
    }

    /// Raises the fingerprint timeouts beyond the duration of any test. Some are only 100 ms, and
    /// on a busy machine more than that can pass between two test packets.
    pub fn extend_fingerprint_timeouts(&self) {
        let text = ruleset(&self.wanted).to_nft();
        let longer = ["100ms", "1s"]
            .map(|time| format!("timeout {time}\n"))
            .iter()
            .fold(text, |text, short| {
                assert!(text.contains(short), "no set has {short:?}");
                text.replace(short, "timeout 1h\n")
            });
        nft_load(&longer, &[]).unwrap();
    }

    /// Sends an IP packet and returns what happened to it.
    pub fn outcome(&mut self, frame: &[u8]) -> Outcome {
        let before = counters();
        self.wire.send_and_wait(Direction::In, frame);
        // The relayed frames reach the far end before this sentinel does.
        self.wire.send_and_wait(
            Direction::Out,
            &ethernet(BROADCAST, SENTINEL_MAC, ETH_TEST, &[0; 46]),
        );
        let after = counters();
        let more = |what: &str| after[what] - before[what];
        assert_eq!(
            more("marked"),
            0,
            "the mark was not taken away: {frame:02x?}"
        );
        self.misdirected = more("astray") > 0;
        assert_eq!(
            more("unmasked"),
            0,
            "sent on in somebody else's name: {frame:02x?}"
        );
        match (more("in"), more("relayed")) {
            (1, 0) => Accepted,
            (0, 1) => Relayed,
            (0, 0) => Dropped,
            other => panic!("{other:?} of one frame: {frame:02x?}"),
        }
    }

    /// Sends the frames back to back, and returns how many were accepted.
    pub fn count_accepted(&mut self, frames: &[&[u8]]) -> u64 {
        let before = counters()["in"];
        let (last, first) = frames.split_last().unwrap();
        first
            .iter()
            .for_each(|frame| self.wire.send(Direction::In, frame));
        self.wire.send_and_wait(Direction::In, last);
        counters()["in"] - before
    }

    /// Checks whether a frame of any kind gets past the interface's rules.
    pub fn passes(&mut self, frame: &[u8]) -> Outcome {
        if self.wire.passes_in(frame) {
            Accepted
        } else {
            Dropped
        }
    }
}

/// Reads the counters of the observer tables.
fn counters() -> BTreeMap<String, u64> {
    let text = run("nft", &["list", "table", "inet", "observer"])
        + &run("nft", &["list", "chain", "netdev", "observer", "relayed"]);
    let count = |line: &str| {
        let (_, rest) = line.split_once("counter packets ")?;
        let name = rest.split_once("comment \"")?.1.trim_end_matches('"');
        Some((name.to_owned(), rest.split(' ').next()?.parse().unwrap()))
    };
    text.lines().filter_map(count).collect()
}

/// Wraps a packet in a frame for the cluster MAC. `direct` does the same for the host's own MAC
/// address.
pub fn flooded(kind: u16, packet: &[u8]) -> Vec<u8> {
    for_cluster(kind, packet)
}

pub fn direct(kind: u16, packet: &[u8]) -> Vec<u8> {
    ethernet(INTERFACE_MAC.0, PROBE_MAC, kind, packet)
}

/// Flushes conntrack and the packet fingerprints.
pub fn flush_state() {
    run("conntrack", &["-F"]);
    let flushes = ["came_early", "came_flooded", "came_relayed"]
        .map(|set| format!("flush set netdev onemac {set}"));
    run("nft", &[&flushes.join("; ")]);
}

/// Adds the known connections to conntrack.
pub fn add_known_connections() {
    for (client, vip) in [
        (CLIENT4.to_string(), "192.0.2.53"),
        (CLIENT6.to_string(), "2001:db8::53"),
    ] {
        let ends = format!(
            "-s {client} -d {vip} --sport {} --dport {}",
            KNOWN.0, KNOWN.1
        );
        let state = "-I -p tcp --state ESTABLISHED --timeout 600 -u SEEN_REPLY,ASSURED";
        run(
            "conntrack",
            &format!("{state} {ends}").split(' ').collect::<Vec<_>>(),
        );
    }
}

/// Returns the clients of the known and unknown connections, to be listed as being on another host.
fn listed() -> BTreeSet<(IpAddr, u16)> {
    let clients = [IpAddr::from(CLIENT4), CLIENT6.into()];
    clients
        .iter()
        .flat_map(|client| [(*client, KNOWN.0), (*client, UNKNOWN.0)])
        .collect()
}

/// Returns packets whose connections are not listed as being on another host, although their
/// address or port matches an entry.
pub fn unlisted() -> Vec<(&'static str, u16, Vec<u8>)> {
    let (other4, other6) = (
        Ipv4Addr::new(198, 51, 100, 8),
        Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, 8),
    );
    let datagram = udp(UNKNOWN.0, UNKNOWN.1, &[ACK; 20]);
    vec![
        ("orphaned", ETH_IP, tcp4(CLIENT4, ORPHANED, ACK, &[])),
        ("orphaned", ETH_IP6, tcp6(CLIENT6, ORPHANED, ACK, &[])),
        (
            "another's with such a port",
            ETH_IP,
            tcp4(other4, UNKNOWN, ACK, &[]),
        ),
        (
            "another's with such a port",
            ETH_IP6,
            tcp6(other6, UNKNOWN, ACK, &[]),
        ),
        (
            "datagram with such a port",
            ETH_IP,
            ip4(CLIENT4, VIP4, UDP, 0, &datagram),
        ),
        (
            "datagram with such a port",
            ETH_IP6,
            ip6(CLIENT6, VIP6, UDP, &datagram),
        ),
    ]
}

/// Returns every kind of packet with its name, for both IP versions.
pub fn packets() -> Vec<(&'static str, u16, Vec<u8>)> {
    let quoted4 = |ports| {
        let back = tcp4(CLIENT4, ports, ACK, &[]);
        let ports = [&back[22..24], &back[20..22], &back[24..]].concat();
        icmp4(ROUTER4, 3, &ip4(VIP4, CLIENT4, TCP, 0, &ports))
    };
    let quoted6 = |ports| {
        let back = tcp6(CLIENT6, ports, ACK, &[]);
        let ports = [&back[42..44], &back[40..42], &back[44..]].concat();
        icmp6(ROUTER6, 2, &ip6(VIP6, CLIENT6, TCP, &ports))
    };
    let datagram = udp(5000, 53, &[7; 20]);
    vec![
        ("opening", ETH_IP, tcp4(CLIENT4, (6000, 80), SYN, &[])),
        ("opening", ETH_IP6, tcp6(CLIENT6, (6000, 80), SYN, &[])),
        ("opening again", ETH_IP, tcp4(CLIENT4, KNOWN, SYN, &[])),
        ("opening again", ETH_IP6, tcp6(CLIENT6, KNOWN, SYN, &[])),
        ("known", ETH_IP, tcp4(CLIENT4, KNOWN, ACK, &[])),
        ("known", ETH_IP6, tcp6(CLIENT6, KNOWN, ACK, &[])),
        ("strange", ETH_IP, tcp4(CLIENT4, UNKNOWN, ACK, &[])),
        ("strange", ETH_IP6, tcp6(CLIENT6, UNKNOWN, ACK, &[])),
        ("error about a known one", ETH_IP, quoted4(KNOWN)),
        ("error about a known one", ETH_IP6, quoted6(KNOWN)),
        ("error about a strange one", ETH_IP, quoted4(UNKNOWN)),
        ("error about a strange one", ETH_IP6, quoted6(UNKNOWN)),
        ("datagram", ETH_IP, ip4(CLIENT4, VIP4, UDP, 0, &datagram)),
        ("datagram", ETH_IP6, ip6(CLIENT6, VIP6, UDP, &datagram)),
        ("echo", ETH_IP, icmp4(CLIENT4, 8, &[0; 40])),
        ("echo", ETH_IP6, icmp6(CLIENT6, 128, &[0; 40])),
    ]
}
