//! Tests per-service affinity: exactly one host accepts each packet, and it is the one that our
//! implementation of the kernel's hash predicts. Requires root.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::common::{frame::*, link::*, *};
use onemac_rules::{
    Affinity, DesiredState, MacAddr, Protocol, Service, SliceState, netlink::Netfilter, ruleset,
};

const AFFINITIES: [Affinity; 3] = [Affinity::Client, Affinity::Network, Affinity::ClientPort];
/// The port of the test service, and a port that no service uses.
const PORT_OF_SERVICE: u16 = 53;
const OTHER_PORT: u16 = 99;
const HOSTS: u32 = 4;
const ROUTER4: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);
const ROUTER6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 2, 0, 0, 0, 0, 1);

/// A test frame, with the service, client and port (if relevant) that determine its slice.
struct Case {
    what: &'static str,
    service: &'static str,
    client: IpAddr,
    port: Option<u16>,
    frame: Vec<u8>,
}

/// Returns test clients with one port each. Some of them share a subnet.
fn clients() -> Vec<(Ipv4Addr, Ipv6Addr, u16)> {
    let client = |n: u8| {
        let v6 = Ipv6Addr::new(
            0x2001,
            0xdb8,
            1,
            u16::from(n / 2),
            0,
            0,
            0,
            u16::from(n) * 77 + 1,
        );
        (
            Ipv4Addr::new(198, 51, n / 2, n * 31 + 1),
            v6,
            4000 + u16::from(n) * 101,
        )
    };
    (0..8).map(client).collect()
}

/// Builds every kind of packet for a client.
fn cases((v4, v6, port): (Ipv4Addr, Ipv6Addr, u16)) -> Vec<Case> {
    let mut cases = Vec::new();
    let mut add = |what, service, client: IpAddr, port, packet: Vec<u8>| {
        let kind = if client.is_ipv4() { ETH_IP } else { ETH_IP6 };
        cases.push(Case {
            what,
            service,
            client,
            port,
            frame: for_cluster(kind, &packet),
        });
    };
    for (service, to) in [("dns", PORT_OF_SERVICE), ("default", OTHER_PORT)] {
        for protocol in [UDP, TCP] {
            // Twenty arbitrary bytes will do for TCP, because only the rules see them.
            let there = udp(port, to, &[0; 20]);
            let back = udp(to, port, &[0; 20]);
            add(
                "plain",
                service,
                v4.into(),
                Some(port),
                ip4(v4, VIP4, protocol, 0, &there),
            );
            add(
                "plain",
                service,
                v6.into(),
                Some(port),
                ip6(v6, VIP6, protocol, &there),
            );
            let mut options = ip4(v4, VIP4, protocol, 0, &[&[1, 1, 1, 0][..], &there].concat());
            options[0] = 0x46;
            add("options", service, v4.into(), Some(port), options);
            let behind = [&[protocol, 0, 1, 4, 0, 0, 0, 0], &there[..]].concat();
            add(
                "another header",
                service,
                v6.into(),
                Some(port),
                ip6(v6, VIP6, 0, &behind),
            );

            for (what, fragment) in [("first fragment", 0x2000), ("later fragment", 3)] {
                add(
                    what,
                    "default",
                    v4.into(),
                    None,
                    ip4(v4, VIP4, protocol, fragment, &there),
                );
                let fragment = [
                    protocol,
                    0,
                    0,
                    if fragment == 3 { 24 } else { 1 },
                    0,
                    0,
                    0,
                    1,
                ];
                let piece = [&fragment, &there[..]].concat();
                add(what, "default", v6.into(), None, ip6(v6, VIP6, 44, &piece));
                // The fragment header after another extension header.
                let piece = [&[44, 0, 1, 4, 0, 0, 0, 0], &piece[..]].concat();
                add(what, "default", v6.into(), None, ip6(v6, VIP6, 0, &piece));
            }

            // A packet from the VIP, as quoted by a router.
            let quoted = ip4(VIP4, v4, protocol, 0, &back[..8]);
            add(
                "error",
                service,
                v4.into(),
                Some(port),
                icmp4(ROUTER4, 3, &quoted),
            );
            let quoted = ip6(VIP6, v6, protocol, &back[..8]);
            add(
                "error",
                service,
                v6.into(),
                Some(port),
                icmp6(ROUTER6, 2, &quoted),
            );
            let quoted = ip4(VIP4, v4, protocol, 0x2000, &back[..8]);
            add(
                "error about a first fragment",
                service,
                v4.into(),
                Some(port),
                icmp4(ROUTER4, 3, &quoted),
            );
            let first = [&[protocol, 0, 0, 1, 0, 0, 0, 9], &back[..8]].concat();
            add(
                "error about a first fragment",
                service,
                v6.into(),
                Some(port),
                icmp6(ROUTER6, 2, &ip6(VIP6, v6, 44, &first)),
            );
            let later = [&[protocol, 0, 0, 24, 0, 0, 0, 9], &back[..8]].concat();
            add(
                "error about a later fragment",
                "default",
                v6.into(),
                None,
                icmp6(ROUTER6, 2, &ip6(VIP6, v6, 44, &later)),
            );
            let quoted = ip4(VIP4, v4, protocol, 3, &back[..8]);
            add(
                "error about a later fragment",
                "default",
                v4.into(),
                None,
                icmp4(ROUTER4, 3, &quoted),
            );
        }
    }
    let port_less = udp(port, PORT_OF_SERVICE, &[0; 20]);
    add(
        "another protocol",
        "default",
        v4.into(),
        None,
        ip4(v4, VIP4, 47, 0, &port_less),
    );
    add(
        "another protocol",
        "default",
        v6.into(),
        None,
        ip6(v6, VIP6, 47, &port_less),
    );
    add(
        "error about ping",
        "default",
        v4.into(),
        None,
        icmp4(ROUTER4, 3, &ip4(VIP4, v4, ICMP, 0, &[0; 8])),
    );
    add(
        "error about ping",
        "default",
        v6.into(),
        None,
        icmp6(ROUTER6, 2, &ip6(VIP6, v6, ICMP6, &[0; 8])),
    );
    add("ping", "default", v4.into(), None, icmp4(v4, 8, &[0; 40]));
    add("ping", "default", v6.into(), None, icmp6(v6, 128, &[0; 40]));
    let question = ethernet(
        BROADCAST,
        PROBE_MAC,
        ETH_ARP,
        &arp(1, (PROBE_MAC, v4), VIP4),
    );
    cases.push(Case {
        what: "ARP",
        service: "default",
        client: v4.into(),
        port: None,
        frame: question,
    });
    let question = ip6(v6, GROUP, ICMP6, &neighbour(135, VIP6, 1, PROBE_MAC));
    let question = ethernet(GROUP_MAC, PROBE_MAC, ETH_IP6, &question);
    cases.push(Case {
        what: "solicitation",
        service: "default",
        client: v6.into(),
        port: None,
        frame: question,
    });
    cases
}

/// Computes the slice in userspace.
fn slice_of(affinity: Affinity, case: &Case, wanted: &DesiredState) -> u32 {
    affinity.slice_of(case.client, case.port, wanted.slices, wanted.seed)
}

/// Returns the catch-all service, preceded by a DNS service if `dns` is set.
fn services_with(dns: Option<Affinity>, rest: Affinity) -> Vec<Service> {
    let ports = vec![
        (Protocol::Udp, PORT_OF_SERVICE.into()),
        (Protocol::Tcp, PORT_OF_SERVICE.into()),
    ];
    let service = |affinity| Service {
        ports: Some(ports.clone()),
        affinity,
        ..Service::catch_all("dns", false)
    };
    let rest = Service {
        affinity: rest,
        ..Service::catch_all("default", false)
    };
    dns.map(service).into_iter().chain([rest]).collect()
}

/// Returns copies of the services with each slice set to the state that `state` returns for the
/// service name and slice.
fn with_states(services: &[Service], state: impl Fn(&str, u32) -> SliceState) -> Vec<Service> {
    let all = |service: &Service| Service {
        slices: (0..64).map(|n| (n, state(&service.name, n))).collect(),
        ..service.clone()
    };
    services.iter().map(all).collect()
}

/// Returns the host that owns a slice. The owner differs between services, so that a misclassified
/// packet is detected.
fn host_of(service: &str, slice: u32) -> u32 {
    (slice + u32::from(service == "dns")) % HOSTS
}

fn assert_exactly_one_host_accepts(
    dns: Option<Affinity>,
    rest: Affinity,
    vips: &'static [&'static str],
) {
    in_namespace(move || {
        let services = services_with(dns, rest);
        let wanted = wanted(vips);
        let cases = numbered();
        let mut netfilter = Netfilter::open().unwrap();
        let mut wire = None;
        let mut takers = vec![Vec::new(); cases.len()];
        for host in 0..HOSTS {
            let own = |service: &str, n| {
                if host_of(service, n) == host {
                    SliceState::Own
                } else {
                    SliceState::Foreign
                }
            };
            let wanted = DesiredState {
                services: with_states(&services, own),
                ..wanted.clone()
            };
            netfilter.install(&ruleset(&wanted)).unwrap();
            let wire = wire.get_or_insert_with(|| Link::new(&wanted));
            for n in passed(wire, &cases) {
                takers[n].push(host);
            }
        }
        for (case, takers) in cases.iter().zip(takers) {
            let (service, affinity) = match (case.service, dns) {
                ("dns", Some(affinity)) => ("dns", affinity),
                _ => ("default", rest),
            };
            let expected = host_of(service, slice_of(affinity, case, &wanted));
            let Case {
                what,
                client,
                port,
                frame,
                ..
            } = case;
            assert_eq!(
                takers,
                [expected],
                "dns {dns:?}, rest {rest:?}: {what} of {client} {port:?} to {service}: \
                 {frame:02x?}"
            );
        }
    });
}

/// Returns the cases for all clients, with each case's index encoded in its source MAC address.
fn numbered() -> Vec<Case> {
    let mut cases: Vec<Case> = clients().into_iter().flat_map(cases).collect();
    for (n, case) in (0u16..).zip(&mut cases) {
        tag_frame(&mut case.frame, n);
    }
    cases
}

fn send_all<'a>(wire: &mut Link, cases: impl IntoIterator<Item = &'a Case>) {
    wire.send_all(&frames(cases));
}

/// Returns the indexes of the frames that the rules let through.
fn passed(wire: &mut Link, cases: &[Case]) -> Vec<usize> {
    wire.passed(&frames(cases))
}

fn frames<'a>(cases: impl IntoIterator<Item = &'a Case>) -> Vec<&'a [u8]> {
    cases.into_iter().map(|case| &case.frame[..]).collect()
}

const BOTH: &[&str] = &["192.0.2.53", "2001:db8::53"];

#[test]
#[ignore = "needs root"]
fn exactly_one_host_accepts_with_one_service() {
    AFFINITIES
        .into_iter()
        .for_each(|rest| assert_exactly_one_host_accepts(None, rest, BOTH));
}

#[test]
#[ignore = "needs root"]
fn exactly_one_host_accepts_with_two_services() {
    for (dns, rest) in [
        (Affinity::Client, Affinity::Client),
        (Affinity::Network, Affinity::ClientPort),
        (Affinity::ClientPort, Affinity::Network),
        (Affinity::ClientPort, Affinity::ClientPort),
    ] {
        assert_exactly_one_host_accepts(Some(dns), rest, BOTH);
    }
}

/// With several VIPs, the rules use a set lookup instead of a comparison.
#[test]
#[ignore = "needs root"]
fn exactly_one_host_accepts_with_multiple_vips() {
    let vips = &["192.0.2.53", "192.0.2.54", "2001:db8::53", "2001:db8::54"];
    assert_exactly_one_host_accepts(Some(Affinity::ClientPort), Affinity::Client, vips);
}

/// Each relayed packet goes to the new owner of its slice.
#[test]
#[ignore = "needs root"]
fn relays_packets_to_new_owner_of_their_slice() {
    const OTHER: MacAddr = MacAddr([0x52, 0x54, 0, 0x12, 0x34, 0x98]);
    for affinity in AFFINITIES {
        in_namespace(move || {
            let to = |slice| if slice % 2 == 0 { PEER } else { OTHER };
            let services = services_with(Some(affinity), affinity);
            let services = with_states(&services, |_, n| SliceState::Relaying(to(n)));
            let wanted = DesiredState {
                services,
                ..dual_stack()
            };
            Netfilter::open()
                .unwrap()
                .install(&ruleset(&wanted))
                .unwrap();
            let mut wire = Link::new(&wanted);
            let counters = format!(
                "table netdev relayed {{\nchain far {{\ntype filter hook ingress device \"far\" priority 99;\n\
                 ether daddr {PEER} counter comment \"even\"\nether daddr {OTHER} counter comment \"odd\"\n}}\n}}\n"
            );
            nft_load(&counters, &[]).unwrap();
            let counted = || {
                let text = run("nft", &["list", "chain", "netdev", "relayed", "far"]);
                ["even", "odd"].map(|name| -> u64 {
                    let line = text
                        .lines()
                        .find(|l| l.contains(&format!("\"{name}\"")))
                        .unwrap();
                    line.split_once("packets ")
                        .unwrap()
                        .1
                        .split(' ')
                        .next()
                        .unwrap()
                        .parse()
                        .unwrap()
                })
            };
            // ICMP errors, ARP requests and solicitations are not relayed.
            let sent_on = |case: &Case| {
                !case.what.contains("error") && !["ARP", "solicitation"].contains(&case.what)
            };
            let cases: Vec<Case> = numbered().into_iter().filter(sent_on).collect();
            for odd in [0, 1] {
                let mut expected = counted();
                let (ours, _): (Vec<&Case>, Vec<&Case>) = cases
                    .iter()
                    .partition(|case| slice_of(affinity, case, &wanted) % 2 == odd);
                expected[odd as usize] += ours.len() as u64;
                send_all(&mut wire, ours);
                // The relayed frames reach the far end before this sentinel does.
                wire.send_and_wait(
                    Direction::Out,
                    &ethernet(BROADCAST, SENTINEL_MAC, ETH_TEST, &[0; 46]),
                );
                assert_eq!(counted(), expected, "{affinity:?}, odd {odd}");
            }
        });
    }
}

/// If another process removes slices from a service's map, their packets are dropped instead of
/// falling back to `default`.
#[test]
#[ignore = "needs root"]
fn missing_slice_does_not_fall_back_to_default_service() {
    in_namespace(|| {
        let services = services_with(Some(Affinity::ClientPort), Affinity::Client);
        let wanted = DesiredState {
            services: with_states(&services, |_, _| SliceState::Own),
            ..dual_stack()
        };
        Netfilter::open()
            .unwrap()
            .install(&ruleset(&wanted))
            .unwrap();
        let mut wire = Link::new(&wanted);
        for map in ["settled_dns", "states_dns"] {
            run("nft", &["flush", "map", "netdev", "onemac", map]);
        }
        let cases = numbered();
        let passed = passed(&mut wire, &cases);
        for (n, case) in cases.iter().enumerate() {
            let expected = case.service == "default";
            assert_eq!(
                passed.contains(&n),
                expected,
                "{} to {}",
                case.what,
                case.service
            );
        }
    });
}
