//! Tests the fence around the addresses that only the active host has. Requires root.

use std::net::{Ipv4Addr, Ipv6Addr};

use crate::common::{addresses::*, frame::*, link::*, *};
use onemac_rules::{DesiredState, Service, SliceState, netlink::Netfilter, ruleset};

const PEER4: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);
const PEER6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 9, 0, 0, 0, 0, 1);

/// Returns whether each kind of frame that uses or advertises these addresses passes.
fn passing(link: &mut Link, v4: Ipv4Addr, v6: Ipv6Addr) -> [bool; 7] {
    let frame = |packet: Vec<u8>| ethernet_ip(INTERFACE_MAC.0, PROBE_MAC, &packet);
    [
        link.passes_in(&frame(udp_packet(
            (PEER4, 5000).into(),
            (v4, 53).into(),
            &[],
        ))),
        link.passes_in(&frame(udp_packet(
            (PEER6, 5000).into(),
            (v6, 53).into(),
            &[],
        ))),
        link.passes_in(&arp_request(PROBE_MAC, PEER4, v4)),
        link.passes_in(&neighbour_solicitation(PROBE_MAC, PEER6, v6)),
        link.passes_out(&arp_request(PROBE_MAC, v4, PEER4)),
        link.passes_out(&neighbour_solicitation(PROBE_MAC, v6, PEER6)),
        link.passes_out(&frame(ip6(
            v6,
            PEER6,
            ICMP6,
            &neighbour(136, v6, 2, PROBE_MAC),
        ))),
    ]
}

#[test]
#[ignore = "needs root"]
fn addresses_need_the_slice_and_the_lease_on_every_interface() {
    // The observed interface is the service interface, that of one address, and that of the other.
    for [service, v4, v6] in [
        [INTERFACE, "a", "b"],
        ["a", INTERFACE, "b"],
        ["a", "b", INTERFACE],
    ] {
        in_namespace(move || {
            run(
                "ip",
                &[
                    "link", "add", "name", "a", "type", "veth", "peer", "name", "b",
                ],
            );
            let addresses = vec![entry(ADDRESS4, v4, Some(0)), entry(ADDRESS6, v6, Some(0))];
            let active = DesiredState {
                interface: service.into(),
                addresses,
                ..dual_stack()
            };
            let (mut netfilter, mut link) = (Netfilter::open().unwrap(), Link::new(&active));
            netfilter.install(&ruleset(&active)).unwrap();
            assert_eq!(passing(&mut link, ADDRESS4, ADDRESS6), [true; 7], "active");

            netfilter
                .change(
                    &active,
                    &with_services(&active, [catch_all().owning(1..64)]),
                )
                .unwrap();
            assert_eq!(
                passing(&mut link, ADDRESS4, ADDRESS6),
                [false; 7],
                "standby"
            );
            assert!(
                link.passes_in(&arp_request(PROBE_MAC, ADDRESS4, ADDRESS4)),
                "gratuitous ARP"
            );

            netfilter
                .install(&ruleset(&DesiredState {
                    lease: None,
                    ..active
                }))
                .unwrap();
            assert_eq!(
                passing(&mut link, ADDRESS4, ADDRESS6),
                [false; 7],
                "no lease"
            );
            let own = passing(
                &mut link,
                [203, 0, 113, 11].into(),
                "2001:db8:9::11".parse().unwrap(),
            );
            assert_eq!(own, [true; 7], "the host's own addresses");
        });
    }
}

#[test]
#[ignore = "needs root"]
fn addresses_follow_a_handover_in_the_same_transaction() {
    use SliceState::*;
    in_namespace(|| {
        let mut from = example();
        create_interfaces(&from);
        let (mut netfilter, mut link) = (Netfilter::open().unwrap(), Link::new(&from));
        netfilter.install(&ruleset(&from)).unwrap();
        for state in [
            Relaying(INTERFACE_MAC),
            Moving,
            Foreign,
            Incoming,
            Taking,
            Shared,
            Own,
        ] {
            let to = with_services(
                &from,
                [Service {
                    slices: [(0, state)].into(),
                    ..catch_all()
                }],
            );
            let before = netfilter.generation().unwrap();
            netfilter.change(&from, &to).unwrap();
            assert_eq!(netfilter.generation().unwrap(), before + 1);
            assert_eq!(netfilter.verify(&ruleset(&to)).unwrap(), []);
            let passes = link.passes_in(&arp_request(PROBE_MAC, PEER4, ADDRESS4));
            assert_eq!(passes, matches!(state, Taking | Shared | Own), "{state:?}");
            from = to;
        }
    });
}

#[test]
#[ignore = "needs root"]
fn floating_addresses_are_fenced_and_counted_without_vips() {
    in_namespace(|| {
        let service = Service {
            routes: Some(Default::default()),
            ..catch_all().owning([0])
        };
        let active = DesiredState {
            vips: Vec::new(),
            probes: Some(Default::default()),
            addresses: vec![
                entry(ADDRESS4, INTERFACE, Some(0)),
                entry(ADDRESS6, INTERFACE, Some(0)),
            ],
            services: vec![service.clone()],
            ..dual_stack()
        };
        let (mut netfilter, mut link) = (Netfilter::open().unwrap(), Link::new(&active));

        netfilter.install(&ruleset(&active)).unwrap();
        assert_eq!(netfilter.verify(&ruleset(&active)).unwrap(), []);
        assert_eq!(passing(&mut link, ADDRESS4, ADDRESS6), [true; 7], "active");

        // Requests still reach the agent, but nothing that would answer them leaves.
        let fenced = [false, false, true, true, false, false, false];
        let standby = with_services(&active, [service.owning([])]);
        netfilter.change(&active, &standby).unwrap();
        assert_eq!(passing(&mut link, ADDRESS4, ADDRESS6), fenced, "standby");

        netfilter.change(&standby, &active).unwrap();
        netfilter.drop_lease().unwrap();
        assert_eq!(passing(&mut link, ADDRESS4, ADDRESS6), fenced, "no lease");

        // Two of the seven frames are client packets, and a standby counts none.
        let counts = netfilter.packet_counts().unwrap()["default"];
        assert_eq!((counts.all, counts.accepted), (4, 2));
    });
}
