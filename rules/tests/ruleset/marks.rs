//! Tests the firewall marks that identify IPVS services. They are counted where IPVS reads them,
//! just before local delivery. Requires root.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use crate::common::{frame::*, lab, link::*, *};
use onemac_rules::{DesiredState, netlink::Netfilter, ruleset};

const CLIENT4: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 51, 100, 7));
const CLIENT6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, 7));

/// Installs the rules, and adds counters for packets that reach IPVS unmarked or with a mark from 1
/// to 9.
fn host(wanted: &DesiredState) -> Link {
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
    Netfilter::open()
        .unwrap()
        .install(&ruleset(wanted))
        .unwrap();
    let wire = Link::new(wanted);
    std::fs::write(
        format!("/proc/sys/net/ipv6/conf/{INTERFACE}/disable_ipv6"),
        "0",
    )
    .unwrap();
    run("ip", &["link", "set", "lo", "up"]);
    for vip in &wanted.vips {
        let length = if vip.is_ipv4() { 32 } else { 128 };
        run(
            "ip",
            &["address", "add", &format!("{vip}/{length}"), "dev", "lo"],
        );
        // The kernel adds the route for an IPv6 address after a short delay.
        let version = if vip.is_ipv4() { "-4" } else { "-6" };
        lab::wait_until(|| {
            run("ip", &[version, "route", "show", "table", "local"]).contains(&vip.to_string())
        });
    }
    let counters: String = (0..10)
        .map(|mark| format!("meta mark {mark} counter\n"))
        .collect();
    let chain =
        format!("type filter hook input priority 97;\niifname != {INTERFACE} accept\n{counters}");
    nft_load(
        &format!("table inet observer {{\nchain ipvs {{\n{chain}}}\n}}\n"),
        &[],
    )
    .unwrap();
    wire
}

/// Returns the number of packets seen with each mark.
fn marked() -> Vec<u64> {
    let text = run("nft", &["list", "chain", "inet", "observer", "ipvs"]);
    let count = |line: &str| {
        line.split_once("packets ")?
            .1
            .split(' ')
            .next()?
            .parse()
            .ok()
    };
    text.lines().filter_map(count).collect()
}

fn assert_marks(wanted: DesiredState, expected: &[(&str, u8, u16, usize)]) {
    in_namespace(move || {
        let mut wire = host(&wanted);
        for (vip, protocol, port, mark) in expected {
            let vip: IpAddr = vip.parse().unwrap();
            let (kind, client) = if vip.is_ipv4() {
                (ETH_IP, CLIENT4)
            } else {
                (ETH_IP6, CLIENT6)
            };
            let (from, to) = (SocketAddr::new(client, 6000), SocketAddr::new(vip, *port));
            let packet = match *protocol {
                TCP => tcp_packet(from, to, SYN, &[]),
                _ => udp_packet(from, to, &[0; 20]),
            };
            let frame = for_cluster(kind, &packet);
            let mut before = marked();
            wire.send_and_wait(Direction::In, &frame);
            before[*mark] += 1;
            assert_eq!(
                marked(),
                before,
                "{vip} {protocol} {port} must have the mark {mark}"
            );
        }
    });
}

#[test]
#[ignore = "needs root"]
fn marks_all_ports_of_a_service() {
    let services = services()
        .into_iter()
        .map(|service| service.owning(0..16))
        .collect();
    let two = ["192.0.2.53", "2001:db8::53"];
    assert_marks(
        DesiredState {
            slices: 16,
            services,
            forwards: ipvs_mark_forwards(&[("web", 7)]),
            ..wanted(&two)
        },
        &[
            (two[0], TCP, 80, 7),
            (two[0], TCP, 443, 7),
            (two[0], UDP, 443, 7),
            (two[1], TCP, 443, 7),
            (two[0], UDP, 53, 0),
            (two[0], TCP, 25, 0),
            (two[1], UDP, 80, 0),
        ],
    );
}

#[test]
#[ignore = "needs root"]
fn marks_catch_all_and_per_vip_services() {
    let services = by_address()
        .services
        .into_iter()
        .map(|service| service.owning(0..64))
        .collect();
    let forwards = ipvs_mark_forwards(&[("ns", 2), ("mail", 3), ("default", 4)]);
    assert_marks(
        DesiredState {
            services,
            forwards,
            ..by_address()
        },
        &[
            ("192.0.2.53", UDP, 53, 0),
            ("192.0.2.54", UDP, 53, 2),
            ("192.0.2.55", TCP, 53, 2),
            ("192.0.2.54", TCP, 25, 3),
            ("192.0.2.55", TCP, 25, 4),
            ("2001:db8::54", UDP, 53, 4),
            ("2001:db8::53", UDP, 53, 0),
        ],
    );
}
