//! Tests what happens to packets in each slice state, from ingress until after conntrack. Requires
//! root.

use crate::common::{frame::*, outcome::*, *};
use onemac_rules::{DesiredState, Lease, Service, SliceState, netlink::Netfilter, ruleset};

/// Sends every kind of packet and checks its outcome.
fn expect(state: SliceState, tracked: bool, expected: &'static [(&str, Outcome, Outcome)]) {
    in_namespace(move || {
        let mut host = Host::new(state, tracked);
        for (kind, by_itself, relayed) in expected {
            let of_kind: Vec<_> = packets()
                .into_iter()
                .chain(unlisted())
                .filter(|(name, ..)| name == kind)
                .collect();
            assert_eq!(of_kind.len(), 2, "{kind}");
            for (_, ethertype, packet) in of_kind {
                for (frame, expected, how) in [
                    (flooded(ethertype, &packet), by_itself, "by itself"),
                    (direct(ethertype, &packet), relayed, "relayed"),
                ] {
                    flush_state();
                    if tracked {
                        add_known_connections();
                    }
                    let fate = host.outcome(&frame);
                    assert_eq!(fate, *expected, "{state:?}, {kind} {how}, {ethertype:#x}");
                    assert!(
                        !host.misdirected,
                        "{state:?}, {kind} {how}, {ethertype:#x}: by another device"
                    );
                }
            }
        }
        if !tracked {
            let count =
                std::fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_count").unwrap();
            assert_eq!(count.trim(), "0", "{state:?}: conntrack is at work");
        }
    });
}

/// The kind of packet, its outcome when it arrives directly, and its outcome when it is sent to
/// this host's own MAC address.
type Expected = &'static [(&'static str, Outcome, Outcome)];

#[test]
#[ignore = "needs root"]
fn own_accepts_everything() {
    const ALL: Expected = &[
        ("opening", Accepted, Accepted),
        ("opening again", Accepted, Accepted),
        ("known", Accepted, Accepted),
        ("strange", Accepted, Accepted),
        ("error about a known one", Accepted, Accepted),
        ("error about a strange one", Accepted, Accepted),
        ("datagram", Accepted, Accepted),
        ("echo", Accepted, Accepted),
        ("orphaned", Accepted, Accepted),
    ];
    expect(SliceState::Own, true, ALL);
    expect(SliceState::Own, false, ALL);
    // Without connection tracking, these states behave like `Own`.
    expect(SliceState::Shared, false, ALL);
    expect(SliceState::Successor, false, ALL);
}

#[test]
#[ignore = "needs root"]
fn foreign_drops_everything() {
    const NOTHING: Expected = &[
        ("opening", Dropped, Dropped),
        ("opening again", Dropped, Dropped),
        ("known", Dropped, Dropped),
        ("strange", Dropped, Dropped),
        ("error about a known one", Dropped, Dropped),
        ("error about a strange one", Dropped, Dropped),
        ("datagram", Dropped, Dropped),
        ("echo", Dropped, Dropped),
    ];
    expect(SliceState::Foreign, true, NOTHING);
    expect(SliceState::Foreign, false, NOTHING);
    expect(SliceState::Moving, false, NOTHING);
}

#[test]
#[ignore = "needs root"]
fn shared_drops_unknown_connections() {
    expect(
        SliceState::Shared,
        true,
        &[
            ("opening", Accepted, Accepted),
            ("opening again", Accepted, Accepted),
            ("known", Accepted, Accepted),
            ("strange", Dropped, Dropped),
            ("error about a known one", Accepted, Accepted),
            ("error about a strange one", Accepted, Accepted),
            ("datagram", Accepted, Accepted),
            ("echo", Accepted, Accepted),
            ("orphaned", Dropped, Dropped),
        ],
    );
}

#[test]
#[ignore = "needs root"]
fn successor_drops_only_remote_connections() {
    expect(
        SliceState::Successor,
        true,
        &[
            ("opening", Accepted, Accepted),
            ("opening again", Accepted, Accepted),
            ("known", Accepted, Accepted),
            ("strange", Dropped, Dropped),
            ("error about a known one", Accepted, Accepted),
            ("error about a strange one", Accepted, Accepted),
            ("datagram", Accepted, Accepted),
            ("echo", Accepted, Accepted),
            ("orphaned", Accepted, Accepted),
            ("another's with such a port", Accepted, Accepted),
            ("datagram with such a port", Accepted, Accepted),
        ],
    );
}

#[test]
#[ignore = "needs root"]
fn taking_accepts_direct_and_relayed_packets() {
    expect(
        SliceState::Taking,
        true,
        &[
            ("opening", Accepted, Accepted),
            ("opening again", Accepted, Accepted),
            ("known", Accepted, Accepted),
            ("strange", Dropped, Dropped),
            ("error about a known one", Accepted, Accepted),
            ("error about a strange one", Accepted, Accepted),
            ("datagram", Accepted, Accepted),
            ("echo", Accepted, Accepted),
        ],
    );
    expect(
        SliceState::Taking,
        false,
        &[
            ("opening", Accepted, Accepted),
            ("known", Accepted, Accepted),
            ("error about a strange one", Accepted, Accepted),
            ("datagram", Accepted, Accepted),
            ("echo", Accepted, Accepted),
        ],
    );
}

#[test]
#[ignore = "needs root"]
fn moving_accepts_only_local_connections() {
    expect(
        SliceState::Moving,
        true,
        &[
            ("opening", Dropped, Dropped),
            ("opening again", Dropped, Dropped),
            ("known", Accepted, Accepted),
            ("strange", Dropped, Dropped),
            ("error about a known one", Accepted, Accepted),
            ("error about a strange one", Dropped, Dropped),
            ("datagram", Dropped, Dropped),
            ("echo", Dropped, Dropped),
        ],
    );
}

#[test]
#[ignore = "needs root"]
fn relaying_keeps_local_connections_and_relays_new_flows() {
    expect(
        SliceState::Relaying(PEER),
        true,
        &[
            ("opening", Relayed, Dropped),
            ("opening again", Relayed, Dropped),
            ("known", Accepted, Accepted),
            ("strange", Dropped, Dropped),
            ("error about a known one", Accepted, Accepted),
            ("error about a strange one", Dropped, Dropped),
            ("datagram", Relayed, Dropped),
            ("echo", Relayed, Dropped),
        ],
    );
    expect(
        SliceState::Relaying(PEER),
        false,
        &[
            ("opening", Relayed, Dropped),
            ("known", Relayed, Dropped),
            ("error about a strange one", Accepted, Accepted),
            ("datagram", Relayed, Dropped),
            ("echo", Relayed, Dropped),
        ],
    );
}

#[test]
#[ignore = "needs root"]
fn incoming_accepts_relayed_packets() {
    expect(
        SliceState::Incoming,
        true,
        &[
            ("opening", Dropped, Accepted),
            ("opening again", Dropped, Accepted),
            ("known", Accepted, Accepted),
            ("strange", Dropped, Accepted),
            ("error about a known one", Accepted, Accepted),
            ("error about a strange one", Dropped, Accepted),
            ("datagram", Dropped, Accepted),
            ("echo", Dropped, Accepted),
        ],
    );
    expect(
        SliceState::Incoming,
        false,
        &[
            ("opening", Dropped, Accepted),
            ("known", Dropped, Accepted),
            ("datagram", Dropped, Accepted),
            ("echo", Dropped, Accepted),
        ],
    );
}

/// ARP requests, neighbour solicitations and non-initial TCP fragments are observed on the
/// interface, because they never reach the usual observation point.
#[test]
#[ignore = "needs root"]
fn handles_arp_nd_and_fragments_in_each_state() {
    let cases = [
        (SliceState::Foreign, Dropped, Dropped),
        (SliceState::Own, Accepted, Accepted),
        (SliceState::Shared, Accepted, Accepted),
        (SliceState::Successor, Accepted, Accepted),
        (SliceState::Taking, Accepted, Accepted),
        (SliceState::Moving, Dropped, Accepted),
        (SliceState::Relaying(PEER), Accepted, Accepted),
        (SliceState::Incoming, Dropped, Accepted),
    ];
    for (state, answered, fragment) in cases {
        in_namespace(move || {
            let mut host = Host::new(state, true);
            let who_has = ethernet(
                BROADCAST,
                PROBE_MAC,
                ETH_ARP,
                &arp(1, (PROBE_MAC, CLIENT4), VIP4),
            );
            assert_eq!(host.passes(&who_has), answered, "{state:?}");
            // Some clients repeat the request immediately. It must not be treated as a duplicate.
            assert_eq!(host.passes(&who_has), answered, "{state:?}");
            let solicit = ip6(CLIENT6, GROUP, ICMP6, &neighbour(135, VIP6, 1, PROBE_MAC));
            let solicit = ethernet(GROUP_MAC, PROBE_MAC, ETH_IP6, &solicit);
            assert_eq!(host.passes(&solicit), answered, "{state:?}");
            assert_eq!(host.passes(&solicit), answered, "{state:?}");
            // The byte where the flags would be must not matter.
            for byte in [0, SYN, ACK] {
                let piece = ip4(CLIENT4, VIP4, TCP, 0x0004, &[byte; 24]);
                assert_eq!(
                    host.passes(&flooded(ETH_IP, &piece)),
                    fragment,
                    "{state:?} {byte:#x}"
                );
            }
        });
    }
}

/// The kernel passes broadcasts to a macvlan interface through a worker, which may have to wait for
/// a CPU on a busy host.
#[test]
#[ignore = "needs root"]
fn arp_and_nd_reach_macvlan_as_unicast() {
    in_namespace(|| {
        let mut host = Host::new(SliceState::Own, true);
        let rule = "meta pkttype host counter comment \"asked\"";
        nft_load(
            &format!(
                "table netdev asked {{\nchain asked {{\ntype filter hook ingress device \"onemac0\" priority 0;\n\
                 arp operation request {rule}\nicmpv6 type nd-neighbor-solicit {rule}\n}}\n}}\n"
            ),
            &[],
        )
        .unwrap();
        let solicit = ip6(CLIENT6, GROUP, ICMP6, &neighbour(135, VIP6, 1, PROBE_MAC));
        let who_has = arp(1, (PROBE_MAC, CLIENT4), VIP4);
        for frame in [
            ethernet(BROADCAST, PROBE_MAC, ETH_ARP, &who_has),
            ethernet(GROUP_MAC, PROBE_MAC, ETH_IP6, &solicit),
        ] {
            assert_eq!(host.passes(&frame), Accepted);
        }
        let list = || run("nft", &["list", "table", "netdev", "asked"]);
        let end = std::time::Instant::now() + std::time::Duration::from_secs(10);
        while list().matches("packets 1 ").count() < 2 {
            assert!(std::time::Instant::now() < end, "{}", list());
        }
    });
}

/// The first fragment decides the outcome of a fragmented segment, regardless of the order of
/// arrival and of the bytes that the second has where the ports and flags would be.
#[test]
#[ignore = "needs root"]
fn fragments_of_a_segment_stay_together() {
    let orphaned = |state| {
        if state == SliceState::Successor {
            Accepted
        } else {
            Dropped
        }
    };
    for state in [
        SliceState::Moving,
        SliceState::Shared,
        SliceState::Successor,
        SliceState::Taking,
        SliceState::Relaying(PEER),
    ] {
        in_namespace(move || {
            let mut host = Host::new(state, true);
            add_known_connections();
            let mut number = 0;
            for (ports, fate) in [
                (KNOWN, Accepted),
                (UNKNOWN, Dropped),
                (ORPHANED, orphaned(state)),
            ] {
                for (port, flags) in [(0x0202, SYN), (UNKNOWN.0, ACK), (ORPHANED.0, ACK)] {
                    let payload = [&[0; 4][..], &u16::to_be_bytes(port), &[flags; 22]].concat();
                    let segment = tcp4(CLIENT4, ports, ACK, &payload)[20..].to_vec();
                    for turned in [false, true] {
                        number += 1;
                        let piece = |fragment, bytes: &[u8]| {
                            let mut packet = ip4(CLIENT4, VIP4, TCP, fragment, bytes);
                            packet[5] = number;
                            packet[10..12].fill(0);
                            let sum = checksum(&packet[..20]);
                            packet[10..12].copy_from_slice(&sum.to_be_bytes());
                            flooded(ETH_IP, &packet)
                        };
                        let mut pieces = [piece(0x2000, &segment[..24]), piece(3, &segment[24..])];
                        if turned {
                            pieces.reverse();
                        }
                        let what = format!(
                            "{state:?}, {ports:?}, then {port} {flags:#x}, turned {turned}"
                        );
                        assert_eq!(
                            host.outcome(&pieces[0]),
                            Dropped,
                            "{what}: the first waits for the second"
                        );
                        assert_eq!(host.outcome(&pieces[1]), fate, "{what}");
                    }
                }
            }
        });
    }
}

/// Without a lease, nothing is accepted or relayed in any slice state.
#[test]
#[ignore = "needs root"]
fn all_slice_states_drop_without_a_lease() {
    for state in ALL_STATES {
        for tracked in [true, false] {
            in_namespace(move || {
                let mut host = Host::new(state, tracked);
                if tracked {
                    add_known_connections();
                }
                let short = Lease {
                    deadline_unix_ns: 1,
                    ..lease()
                };
                for over in ["no lease", "a deadline that is over"] {
                    match over {
                        "no lease" => host.netfilter.drop_lease().unwrap(),
                        _ => drop(
                            host.netfilter
                                .renew(&DesiredState {
                                    lease: Some(short),
                                    ..dual_stack()
                                })
                                .unwrap(),
                        ),
                    }
                    for (kind, ethertype, packet) in packets() {
                        for frame in [flooded(ethertype, &packet), direct(ethertype, &packet)] {
                            let fate = host.outcome(&frame);
                            assert_eq!(
                                fate, Dropped,
                                "{over}: {state:?}, tracked {tracked}, {kind}"
                            );
                        }
                    }
                    let who_has = arp(1, (PROBE_MAC, CLIENT4), VIP4);
                    let who_has = ethernet(BROADCAST, PROBE_MAC, ETH_ARP, &who_has);
                    assert_eq!(host.passes(&who_has), Dropped, "{over}: {state:?}");
                }
            });
        }
    }
}

/// A datagram for a tracked service and its reply create no conntrack entries.
#[test]
#[ignore = "needs root"]
fn datagrams_are_not_tracked() {
    in_namespace(|| {
        let mut host = Host::new(SliceState::Own, true);
        let count = || {
            let text =
                std::fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_count").unwrap();
            text.trim().parse::<u32>().unwrap()
        };
        for (kind, ethertype, packet) in packets() {
            if kind == "datagram" {
                assert_eq!(host.outcome(&flooded(ethertype, &packet)), Accepted);
                assert_eq!(count(), 0);
            }
        }
        for vip in ["192.0.2.53:53", "[2001:db8::53]:53"] {
            let socket = std::net::UdpSocket::bind(vip).unwrap();
            let client = if vip.starts_with('[') {
                "[2001:db8::53]:9"
            } else {
                "192.0.2.53:9"
            };
            socket.send_to(&[1; 20], client).unwrap();
            assert_eq!(count(), 0, "{vip}");
        }
        let _listener = std::net::TcpListener::bind("192.0.2.53:80").unwrap();
        host.outcome(&flooded(ETH_IP, &tcp4(CLIENT4, (6000, 80), SYN, &[])));
        assert_ne!(count(), 0, "conntrack is not at work at all");
    });
}

/// An agent that takes over from one that was killed can read back the complete state.
#[test]
#[ignore = "needs root"]
fn slice_states_are_read_back() {
    in_namespace(|| {
        let mut netfilter = Netfilter::open().unwrap();
        assert_eq!(netfilter.read_back().unwrap(), None);
        let service = Service {
            slices: (0..).zip(ALL_STATES).collect(),
            ..catch_all()
        };
        let wanted = DesiredState {
            services: vec![service.clone()],
            remote_connections: remote_connections(),
            ..wanted(&["192.0.2.53", "2001:db8::53"])
        };
        netfilter.install(&ruleset(&wanted)).unwrap();
        let found = netfilter.read_back().unwrap().unwrap();
        let mut known = service.slices;
        known.retain(|_, state| *state != SliceState::Foreign);
        assert_eq!(found.services, [("default".to_owned(), known)].into());
        assert_eq!(
            installed_remote_connections(&mut netfilter),
            remote_connections()
        );
        let left = found.lease.unwrap();
        let given = wanted.lease.unwrap();
        assert!(left.deadline_unix_ns <= given.deadline_unix_ns, "{left:?}");
        assert!(
            left.deadline_unix_ns + MAX_LEASE.as_nanos() as u64 / 16 > given.deadline_unix_ns,
            "{left:?}"
        );
        assert!(
            left.timeout <= MAX_LEASE && left.timeout > MAX_LEASE / 2,
            "{left:?}"
        );
        assert_eq!(found.token, Some(token()));
        netfilter.drop_lease().unwrap();
        assert_eq!(netfilter.read_back().unwrap().unwrap().lease, None);
        netfilter.remove().unwrap();
        assert_eq!(netfilter.read_back().unwrap(), None);
    });
}
