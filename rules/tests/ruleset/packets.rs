//! Tests the effect of the installed rules by sending frames over a veth pair and checking which
//! ones pass.
//!
//! The expected results come from our implementation of the kernel's hash. Requires root.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    thread,
    time::{Duration, Instant},
};

use crate::common::{frame::*, link::*, *};
use onemac_rules::{
    Affinity, DesiredState, Lease, PacketCounts, SliceState, netlink::Netfilter, ruleset,
};

const OTHER4: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 99);
const OTHER6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x99);
/// Shares its last 24 bits, and so its solicited-node group, with [`VIP6`].
const SAME_GROUP: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 7, 0, 0, 0, 0x53);

fn host() -> DesiredState {
    wanted(&["192.0.2.53", "2001:db8::53"])
}

/// Returns client addresses whose slices the host owns or, if `owned` is false, does not own.
fn clients4(owned: bool) -> impl Iterator<Item = Ipv4Addr> {
    (1..=254)
        .map(|n| Ipv4Addr::new(198, 51, 100, n))
        .filter(move |a| is_owned(IpAddr::V4(*a)) == owned)
}

fn clients6(owned: bool) -> impl Iterator<Item = Ipv6Addr> {
    (1..=254)
        .map(|n| Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, n))
        .filter(move |a| is_owned(IpAddr::V6(*a)) == owned)
}

fn is_owned(client: IpAddr) -> bool {
    let wanted = host();
    let slice = Affinity::Client.slice_of(client, None, wanted.slices, wanted.seed);
    wanted.services[0].state(slice) == SliceState::Own
}

fn mine4() -> Ipv4Addr {
    clients4(true).next().unwrap()
}

fn theirs4() -> Ipv4Addr {
    clients4(false).next().unwrap()
}

fn mine6() -> Ipv6Addr {
    clients6(true).next().unwrap()
}

fn theirs6() -> Ipv6Addr {
    clients6(false).next().unwrap()
}

/// Runs a test with the rules of [`host`] installed and a link to send frames on.
fn with_rules(test: impl FnOnce(Link, Netfilter) + Send + 'static) {
    in_namespace(move || {
        let mut netfilter = Netfilter::open().unwrap();
        netfilter.install(&ruleset(&host())).unwrap();
        let wire = Link::new(&host());
        test(wire, netfilter);
    });
}

#[test]
#[ignore = "needs root"]
fn accepts_and_counts_clients_of_owned_slices() {
    with_rules(|mut wire, mut netfilter| {
        for owned in [true, false] {
            for client in clients4(owned).take(12) {
                let packet = ip4(client, VIP4, UDP, 0, &[0; 20]);
                assert_eq!(
                    wire.passes_in(&for_cluster(ETH_IP, &packet)),
                    owned,
                    "{client}"
                );
            }
            for client in clients6(owned).take(12) {
                let packet = ip6(client, VIP6, UDP, &[0; 20]);
                assert_eq!(
                    wire.passes_in(&for_cluster(ETH_IP6, &packet)),
                    owned,
                    "{client}"
                );
            }
        }
        let counted = netfilter.packet_counts().unwrap();
        assert_eq!(
            counted["default"],
            PacketCounts {
                all: 48,
                accepted: 24,
                relayed: 0
            }
        );
        netfilter.remove().unwrap();
        assert!(netfilter.packet_counts().unwrap().is_empty());
    });
}

#[test]
#[ignore = "needs root"]
fn fragments_and_echo_requests_hash_by_source() {
    with_rules(|mut wire, _| {
        for (client, owned) in [(mine4(), true), (theirs4(), false)] {
            let router = if owned { theirs4() } else { mine4() };
            for (protocol, fragment, payload) in [
                (UDP, 0x2000, vec![0; 24]),
                (UDP, 0x0003, vec![0; 24]),
                (ICMP, 0, icmp(8, &[0; 40])),
                (ICMP, 0x2000, icmp(8, &[0; 40])),
                // Looks like an ICMP error about another host's connection, but is the payload of a
                // non-initial fragment.
                (ICMP, 0x0003, icmp(3, &ip4(VIP4, router, UDP, 0, &[0; 8]))),
                // An ICMP error whose quoted packet is too short to identify the client.
                (ICMP, 0, icmp(3, &ip4(VIP4, router, UDP, 0, &[])[..12])),
            ] {
                let packet = ip4(client, VIP4, protocol, fragment, &payload);
                let passed = wire.passes_in(&for_cluster(ETH_IP, &packet));
                assert_eq!(
                    passed, owned,
                    "protocol {protocol}, fragment {fragment:#x}, {payload:02x?}"
                );
            }
        }
        for (client, owned) in [(mine6(), true), (theirs6(), false)] {
            let router = if owned { theirs6() } else { mine6() };
            let quoting = icmp(2, &ip6(VIP6, router, UDP, &[0; 8]));
            // Fragment header: next header, offset 3 * 8.
            let middle = [&[ICMP6, 0, 0, 24, 0, 0, 0, 1], &quoting[..]].concat();
            for (next, payload) in [
                (ICMP6, icmp(128, &[0; 40])),
                (44, middle),
                (ICMP6, quoting[..20].to_vec()),
            ] {
                let packet = ip6(client, VIP6, next, &payload);
                assert_eq!(
                    wire.passes_in(&for_cluster(ETH_IP6, &packet)),
                    owned,
                    "{payload:02x?}"
                );
            }
        }
    });
}

#[test]
#[ignore = "needs root"]
fn icmp_errors_go_to_the_host_of_the_connection() {
    with_rules(|mut wire, _| {
        for (client, owned) in [(mine4(), true), (theirs4(), false)] {
            for router in [mine4(), theirs4()] {
                for kind in [3, 11, 12] {
                    let quoted = ip4(VIP4, client, 6, 0, &[0; 8]);
                    let packet = ip4(router, VIP4, ICMP, 0, &icmp(kind, &quoted));
                    assert_eq!(
                        wire.passes_in(&for_cluster(ETH_IP, &packet)),
                        owned,
                        "{router} {kind}"
                    );
                }
            }
        }
        for (client, owned) in [(mine6(), true), (theirs6(), false)] {
            for router in [mine6(), theirs6()] {
                for kind in 1..=4 {
                    let quoted = ip6(VIP6, client, 6, &[0; 8]);
                    let error = icmp(kind, &quoted);
                    let packet = ip6(router, VIP6, ICMP6, &error);
                    assert_eq!(
                        wire.passes_in(&for_cluster(ETH_IP6, &packet)),
                        owned,
                        "{router} {kind}"
                    );
                    // After an 8-byte hop-by-hop header that holds a 6-byte padding option (RFC
                    // 8200).
                    let behind = [&[ICMP6, 0, 1, 4, 0, 0, 0, 0], &error[..]].concat();
                    let packet = ip6(router, VIP6, 0, &behind);
                    assert_eq!(
                        wire.passes_in(&for_cluster(ETH_IP6, &packet)),
                        owned,
                        "{router} {kind}"
                    );
                }
            }
        }
    });
}

#[test]
#[ignore = "needs root"]
fn only_slice_owner_answers_arp_and_nd() {
    with_rules(|mut wire, _| {
        let ask = |asker, target| {
            ethernet(
                BROADCAST,
                PROBE_MAC,
                ETH_ARP,
                &arp(1, (PROBE_MAC, asker), target),
            )
        };
        assert!(wire.passes_in(&ask(mine4(), VIP4)));
        assert!(!wire.passes_in(&ask(theirs4(), VIP4)));
        assert!(
            wire.passes_in(&ask(theirs4(), OTHER4)),
            "the host's own addresses are not concerned"
        );

        let solicit = |asker, to: (Ipv6Addr, [u8; 6]), target| {
            let packet = ip6(asker, to.0, ICMP6, &neighbour(135, target, 1, PROBE_MAC));
            ethernet(to.1, PROBE_MAC, ETH_IP6, &packet)
        };
        assert!(wire.passes_in(&solicit(mine6(), (GROUP, GROUP_MAC), VIP6)));
        assert!(!wire.passes_in(&solicit(theirs6(), (GROUP, GROUP_MAC), VIP6)));
        assert!(
            wire.passes_in(&solicit(theirs6(), (GROUP, GROUP_MAC), SAME_GROUP)),
            "an own address of the host that shares the group is not concerned"
        );
        // Unicast probes from a router that has already resolved the address.
        let cluster = host().cluster_mac.0;
        assert!(wire.passes_in(&solicit(mine6(), (VIP6, cluster), VIP6)));
        assert!(!wire.passes_in(&solicit(theirs6(), (VIP6, cluster), VIP6)));
        let mut probe = ask(mine4(), VIP4);
        probe[..6].copy_from_slice(&cluster);
        assert!(wire.passes_in(&probe));
        let mut probe = ask(theirs4(), VIP4);
        probe[..6].copy_from_slice(&cluster);
        assert!(!wire.passes_in(&probe));
    });
}

#[test]
#[ignore = "needs root"]
fn drops_non_vip_traffic_to_cluster_mac() {
    with_rules(|mut wire, _| {
        for (kind, payload) in [
            (ETH_IP, ip4(mine4(), OTHER4, UDP, 0, &[0; 20])),
            (ETH_IP6, ip6(mine6(), OTHER6, UDP, &[0; 20])),
            (ETH_ARP, arp(1, (PROBE_MAC, mine4()), OTHER4)),
            (ETH_TEST, vec![0; 46]),
        ] {
            assert!(
                !wire.passes_in(&for_cluster(kind, &payload)),
                "ethertype {kind:#x}"
            );
            let own = ethernet(host().interface_mac.0, PROBE_MAC, kind, &payload);
            assert!(
                wire.passes_in(&own),
                "the host's own traffic, ethertype {kind:#x}"
            );
        }
    });
}

#[test]
#[ignore = "needs root"]
fn drops_vip_traffic_without_a_lease() {
    with_rules(|mut wire, mut netfilter| {
        let frames = [
            for_cluster(ETH_IP, &ip4(mine4(), VIP4, UDP, 0, &[0; 20])),
            for_cluster(ETH_IP, &ip4(mine4(), VIP4, ICMP, 0, &icmp(8, &[0; 40]))),
            for_cluster(ETH_IP6, &ip6(mine6(), VIP6, UDP, &[0; 20])),
            ethernet(
                BROADCAST,
                PROBE_MAC,
                ETH_ARP,
                &arp(1, (PROBE_MAC, mine4()), VIP4),
            ),
            ethernet(
                GROUP_MAC,
                PROBE_MAC,
                ETH_IP6,
                &ip6(mine6(), GROUP, ICMP6, &neighbour(135, VIP6, 1, PROBE_MAC)),
            ),
        ];
        let mut expect = |expected: bool, when: &str| {
            for frame in &frames {
                assert_eq!(wire.passes_in(frame), expected, "{when}: {frame:02x?}");
            }
        };
        expect(true, "under the lease");
        netfilter.drop_lease().unwrap();
        expect(false, "after the lease was dropped");
        netfilter.renew(&host()).unwrap();
        expect(true, "under a new lease");
        let over = Lease {
            deadline_unix_ns: 1,
            ..lease()
        };
        netfilter
            .renew(&DesiredState {
                lease: Some(over),
                ..host()
            })
            .unwrap();
        expect(false, "with a lease whose deadline is over by the clock");
        let short = Lease {
            timeout: Duration::from_millis(50),
            ..lease()
        };
        // Use a transaction, because a renewal frame would give an element the set's timeout of an
        // hour.
        netfilter
            .change(
                &host(),
                &DesiredState {
                    lease: Some(short),
                    ..host()
                },
            )
            .unwrap();
        let patience = Instant::now() + Duration::from_mins(1);
        while netfilter.lease_left().unwrap().is_some() {
            assert!(Instant::now() < patience, "the lease does not end");
            thread::sleep(Duration::from_millis(5));
        }
        expect(false, "after the lease ran out");
    });
}

#[test]
#[ignore = "needs root"]
fn slice_ownership_changes_immediately() {
    with_rules(|mut wire, mut netfilter| {
        let mine = &host().services[0];
        let others = (0..host().slices).filter(|n| !mine.slices.contains_key(n));
        netfilter
            .change(&host(), &with_services(&host(), [mine.owning(others)]))
            .unwrap();
        let udp = |client| for_cluster(ETH_IP, &ip4(client, VIP4, UDP, 0, &[0; 20]));
        assert!(!wire.passes_in(&udp(mine4())));
        assert!(wire.passes_in(&udp(theirs4())));
    });
}

/// If another process removes slices from the map, the host drops their packets.
#[test]
#[ignore = "needs root"]
fn drops_slices_missing_from_the_map() {
    with_rules(|mut wire, _| {
        for map in ["settled", "states"] {
            run("nft", &["flush", "map", "netdev", "onemac", map]);
        }
        let question = ip6(mine6(), GROUP, ICMP6, &neighbour(135, VIP6, 1, PROBE_MAC));
        for frame in [
            for_cluster(ETH_IP, &ip4(mine4(), VIP4, UDP, 0, &[0; 20])),
            for_cluster(ETH_IP, &ip4(mine4(), VIP4, ICMP, 0, &icmp(8, &[0; 40]))),
            for_cluster(ETH_IP6, &ip6(mine6(), VIP6, UDP, &[0; 20])),
            ethernet(
                BROADCAST,
                PROBE_MAC,
                ETH_ARP,
                &arp(1, (PROBE_MAC, mine4()), VIP4),
            ),
            ethernet(GROUP_MAC, PROBE_MAC, ETH_IP6, &question),
        ] {
            assert!(!wire.passes_in(&frame), "{frame:02x?}");
        }
    });
}

/// The fast path handles only headers without options, but packets with options must get the same
/// owner.
#[test]
#[ignore = "needs root"]
fn ip_options_do_not_change_the_owner() {
    with_rules(|mut wire, _| {
        for (client, owned) in [(mine4(), true), (theirs4(), false)] {
            let mut packet = ip4(client, VIP4, UDP, 0, &[1, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
            packet[0] = 0x46;
            assert_eq!(
                wire.passes_in(&for_cluster(ETH_IP, &packet)),
                owned,
                "{client}"
            );
        }
    });
}

#[test]
#[ignore = "needs root"]
fn egress_masks_cluster_mac_and_guards_vips() {
    with_rules(|mut wire, _| {
        let wanted = host();
        let (own, cluster) = (wanted.interface_mac.0, wanted.cluster_mac.0);
        let arp_by = |mac| ethernet(PROBE_MAC, cluster, ETH_ARP, &arp(2, (mac, VIP4), mine4()));
        assert!(
            wire.passes_out(&arp_by(cluster)),
            "an answer with the cluster MAC in it goes out, masked"
        );
        assert!(
            !wire.passes_out(&arp_by(own)),
            "never a VIP with the host's own MAC"
        );
        let own_address = ethernet(PROBE_MAC, own, ETH_ARP, &arp(2, (own, OTHER4), mine4()));
        assert!(
            wire.passes_out(&own_address),
            "the host's own address is not concerned"
        );

        for (kind, option) in [(135, 1), (136, 2)] {
            let by = |mac, from| {
                let packet = ip6(from, mine6(), ICMP6, &neighbour(kind, VIP6, option, mac));
                ethernet(PROBE_MAC, cluster, ETH_IP6, &packet)
            };
            assert!(wire.passes_out(&by(cluster, VIP6)), "type {kind}");
            assert!(!wire.passes_out(&by(own, VIP6)), "type {kind}");
            assert!(wire.passes_out(&by(own, OTHER6)), "type {kind}: not a VIP");
        }
        // An advertisement without the link-layer address option, as sent in reply to a unicast
        // probe.
        let bare = ip6(VIP6, mine6(), ICMP6, &icmp(136, &VIP6.octets()));
        assert!(wire.passes_out(&ethernet(PROBE_MAC, cluster, ETH_IP6, &bare)));
        // Any other frame from the cluster MAC, such as a multicast listener report.
        assert!(wire.passes_out(&ethernet(BROADCAST, cluster, ETH_TEST, &[0; 46])));
    });
}
