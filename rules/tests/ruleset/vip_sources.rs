//! Tests which packets from a VIP enter through the macvlan interface. Requires root.

use std::net::{Ipv4Addr, SocketAddr};

use crate::common::{frame::*, link::Link, *};
use onemac_rules::{
    DesiredState, Forwarding, MacAddr, Protocol, RealServer, ServerLocation, Service,
    netlink::Netfilter, ruleset,
};

const OWN_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 11);
const CLIENT_PORT: u16 = 40_000;
const SYN_FLAG: u8 = 0x02;
const SYN_ACK_FLAGS: u8 = 0x12;
const ACK_FLAG: u8 = 0x10;
const UNREACHABLE: u8 = 3;
/// Values of the IPv4 flags and fragment offset.
const FIRST_FRAGMENT: [u8; 2] = [0x20, 0];
const LAST_FRAGMENT: [u8; 2] = [0, 1];

#[derive(Debug, PartialEq)]
enum Entry {
    Macvlan,
    ServiceInterface,
    Dropped,
}

fn install(wanted: &DesiredState) -> Link {
    let mut netfilter = Netfilter::open().unwrap();
    netfilter.install(&ruleset(wanted)).unwrap();

    let own_mac = INTERFACE_MAC.to_string();
    run("ip", &["link", "set", INTERFACE, "address", &own_mac]);
    Link::new(wanted)
}

/// Sends a frame from [`PROBE_MAC`], and returns where it enters.
fn entry(link: &mut Link, frame: &[u8]) -> Entry {
    let list_counter = || run("nft", &["list chain netdev onemac to_macvlan"]);
    let before = list_counter();

    if link.passes_in(frame) {
        Entry::ServiceInterface
    } else if list_counter() == before {
        Entry::Dropped
    } else {
        Entry::Macvlan
    }
}

fn endpoints(source_port: u16) -> (SocketAddr, SocketAddr) {
    (
        (VIP4, source_port).into(),
        (OWN_ADDRESS, CLIENT_PORT).into(),
    )
}

fn datagram(source_port: u16) -> Vec<u8> {
    let (from, to) = endpoints(source_port);
    ethernet_ip(INTERFACE_MAC.0, PROBE_MAC, &udp_packet(from, to, &[0; 32]))
}

fn segment(source_port: u16, flags: u8) -> Vec<u8> {
    let (from, to) = endpoints(source_port);
    let packet = tcp_packet(from, to, flags, &[]);
    ethernet_ip(INTERFACE_MAC.0, PROBE_MAC, &packet)
}

/// Builds a "port unreachable" from the VIP, about a datagram of this host to `destination`.
fn error_about(destination: Ipv4Addr) -> Vec<u8> {
    let from = (OWN_ADDRESS, CLIENT_PORT).into();
    let quoted = udp_packet(from, (destination, 53).into(), &[0; 32]);

    let packet = icmp_packet(VIP4.into(), OWN_ADDRESS.into(), UNREACHABLE, &quoted);
    ethernet_ip(INTERFACE_MAC.0, PROBE_MAC, &packet)
}

fn fragment(flags_and_offset: [u8; 2]) -> Vec<u8> {
    let mut frame = datagram(53);
    frame[20..22].copy_from_slice(&flags_and_offset);
    frame
}

fn plain_host() -> DesiredState {
    wanted(&["192.0.2.53"])
}

/// Returns an IPVS director for port 53.
fn director() -> DesiredState {
    let dns = Service {
        ports: Some(vec![(Protocol::Tcp, 53.into()), (Protocol::Udp, 53.into())]),
        ..Service::catch_all("dns", false)
    };
    DesiredState {
        services: vec![dns, catch_all()],
        forwards: ipvs_mark_forwards(&[("dns", 1)]),
        ..plain_host()
    }
}

fn entry_of_datagram(wanted: &DesiredState) -> Entry {
    in_namespace(|| entry(&mut install(wanted), &datagram(53)))
}

#[test]
#[ignore = "needs root"]
fn only_a_peers_packet_is_moved() {
    let mut wanted = plain_host();
    assert_eq!(entry_of_datagram(&wanted), Entry::ServiceInterface);

    let peers = &mut wanted.probes.as_mut().unwrap().hosts;
    peers.insert(MacAddr(PROBE_MAC));
    assert_eq!(entry_of_datagram(&wanted), Entry::Macvlan);
}

#[test]
#[ignore = "needs root"]
fn any_sender_is_accepted_in_a_routed_network() {
    let wanted = DesiredState {
        is_network_routed: true,
        ..plain_host()
    };
    assert_eq!(entry_of_datagram(&wanted), Entry::Macvlan);
}

#[test]
#[ignore = "needs root"]
fn first_fragment_enters_only_if_it_is_expected() {
    in_namespace(|| {
        let mut link = install(&plain_host());
        assert_eq!(entry(&mut link, &fragment(FIRST_FRAGMENT)), Entry::Dropped);
        assert_eq!(entry(&mut link, &fragment(LAST_FRAGMENT)), Entry::Macvlan);

        let expect =
            format!("add element netdev onemac local_client_ports {{ udp . {CLIENT_PORT} }}");
        run("nft", &[&expect]);
        assert_eq!(entry(&mut link, &fragment(FIRST_FRAGMENT)), Entry::Macvlan);
    });
}

#[test]
#[ignore = "needs root"]
fn unknown_sender_can_continue_an_exchange_but_not_begin_one() {
    for vips in [&["192.0.2.53"][..], &["192.0.2.53", "192.0.2.54"]] {
        in_namespace(|| {
            let mut link = install(&wanted(vips));
            for (frame, expected) in [
                (segment(53, ACK_FLAG), Entry::Macvlan),
                (segment(53, SYN_FLAG), Entry::ServiceInterface),
                (error_about(VIP4), Entry::Macvlan),
                (error_about([192, 0, 2, 1].into()), Entry::ServiceInterface),
            ] {
                assert_eq!(entry(&mut link, &frame), expected, "{frame:02x?}");
            }
        });
    }
}

#[test]
#[ignore = "needs root"]
fn direct_routing_accepts_the_macs_of_its_real_servers() {
    for (mac, expected) in [
        (PROBE_MAC, Entry::Macvlan),
        (SENTINEL_MAC, Entry::ServiceInterface),
    ] {
        let mut wanted = director();
        wanted.forwards[0].method = Forwarding::Direct;
        wanted.forwards[0].servers = vec![RealServer {
            name: "a".into(),
            id: 1,
            at: ServerLocation::Mac(MacAddr(mac)),
        }];
        assert_eq!(entry_of_datagram(&wanted), expected);
    }
}

#[test]
#[ignore = "needs root"]
fn ipvs_accepts_replies_from_the_ports_of_its_services() {
    in_namespace(|| {
        let mut link = install(&director());
        for (frame, expected) in [
            (datagram(53), Entry::Macvlan),
            (segment(53, SYN_ACK_FLAGS), Entry::Macvlan),
            (segment(53, SYN_FLAG), Entry::ServiceInterface),
            (datagram(54), Entry::ServiceInterface),
        ] {
            assert_eq!(entry(&mut link, &frame), expected, "{frame:02x?}");
        }
    });
}
