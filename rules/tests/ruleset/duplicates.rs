//! Tests that a packet that arrives both directly and relayed is deduplicated by its fingerprint.
//! Requires root.

use crate::common::{frame::*, outcome::*, *};
use onemac_rules::SliceState;

/// Only the first copy of a packet that arrives by both paths is accepted. Identical packets that
/// arrive by the same path are distinct packets.
#[test]
#[ignore = "needs root"]
fn duplicates_are_accepted_once() {
    in_namespace(|| {
        let mut host = Host::new(SliceState::Taking, true);
        host.extend_fingerprint_timeouts();
        // All of these have the same IP identification and checksum.
        let datagram4 =
            |payload: &[u8]| (ETH_IP, ip4(CLIENT4, VIP4, UDP, 0, &udp(5000, 53, payload)));
        let datagram6 =
            |payload: &[u8]| (ETH_IP6, ip6(CLIENT6, VIP6, UDP, &udp(5000, 53, payload)));
        let open4 = (ETH_IP, tcp4(CLIENT4, (6000, 80), SYN, &[]));
        let open6 = (ETH_IP6, tcp6(CLIENT6, (6000, 80), SYN, &[]));
        let [short, long] = [&[1, 2, 3, 4, 5, 6][..], &[7; 30]];
        for (kind, packet) in [
            datagram4(short),
            datagram6(short),
            datagram4(long),
            datagram6(long),
            open4,
            open6,
        ] {
            let (by_itself, relayed) = (flooded(kind, &packet), direct(kind, &packet));
            assert_eq!(
                host.count_accepted(&[&by_itself, &relayed]),
                1,
                "{packet:02x?}"
            );
            flush_state();
            assert_eq!(
                host.count_accepted(&[&relayed, &by_itself]),
                1,
                "{packet:02x?}"
            );
            flush_state();
            assert_eq!(
                host.count_accepted(&[&by_itself, &relayed, &by_itself, &relayed]),
                2,
                "{packet:02x?}"
            );
            flush_state();
        }
        // These pairs differ only in the last byte that the fingerprint covers.
        for (one, other) in [
            (datagram4(short), datagram4(&[1, 2, 3, 4, 5, 7])),
            (datagram6(short), datagram6(&[1, 2, 3, 4, 5, 7])),
            (datagram4(&[0]), datagram4(&[1])),
            (datagram6(&[0]), datagram6(&[1])),
            (datagram4(&[0; 5]), datagram4(&[0, 0, 0, 0, 1])),
            (datagram6(&[0; 5]), datagram6(&[0, 0, 0, 0, 1])),
            (datagram4(&[]), datagram4(&[0])),
            (datagram6(&[]), datagram6(&[0])),
            (
                datagram4(&[0; 16]),
                datagram4(&[&[0; 15][..], &[1]].concat()),
            ),
            (
                datagram6(&[0; 16]),
                datagram6(&[&[0; 15][..], &[1]].concat()),
            ),
        ] {
            let frames = [flooded(one.0, &one.1), direct(other.0, &other.1)];
            assert_eq!(
                host.count_accepted(&[&frames[0], &frames[1]]),
                2,
                "{:02x?}",
                other.1
            );
            flush_state();
        }
    });
}

/// Pads a frame to the minimum Ethernet frame size, as NICs do.
fn padded(mut frame: Vec<u8>, with: u8) -> Vec<u8> {
    frame.resize(frame.len().max(60), with);
    frame
}

/// A NIC may have padded one copy's frame but not the other's. The padding must not affect the
/// fingerprint.
#[test]
#[ignore = "needs root"]
fn deduplicates_all_sizes_and_protocols() {
    in_namespace(|| {
        let mut host = Host::new(SliceState::Taking, true);
        host.extend_fingerprint_timeouts();
        let (ip4, ip6) = (
            |p, b: &[u8]| ip4(CLIENT4, VIP4, p, 0x4000, b),
            |p, b: &[u8]| ip6(CLIENT6, VIP6, p, b),
        );
        let mut packets = Vec::new();
        for size in (0..=16).chain([24, 25, 64]) {
            let mut datagram = udp(5000, 53, &vec![7; size]);
            packets.extend([
                (ETH_IP, ip4(UDP, &datagram)),
                (ETH_IP6, ip6(UDP, &datagram)),
            ]);
            // Without a checksum.
            datagram[6..8].fill(0);
            packets.push((ETH_IP, ip4(UDP, &datagram)));
            packets.push((ETH_IP, icmp4(CLIENT4, 8, &vec![7; size])));
            packets.push((ETH_IP6, icmp6(CLIENT6, 128, &vec![7; size])));
        }
        // GRE has a 4-byte header. Protocol 253 is reserved for experiments (RFC 3692).
        for (protocol, size) in [
            (47, 4),
            (47, 8),
            (50, 12),
            (50, 16),
            (253, 0),
            (253, 1),
            (253, 7),
        ] {
            packets.push((ETH_IP, ip4(protocol, &vec![0; size])));
            packets.push((ETH_IP6, ip6(protocol, &vec![0; size])));
        }
        type Way = fn(Vec<u8>, Vec<u8>) -> [Vec<u8>; 2];
        let ways: [Way; 4] = [
            |by_itself, relayed| [by_itself, relayed],
            |by_itself, relayed| [relayed, by_itself],
            |by_itself, relayed| [padded(by_itself, 0), relayed],
            |by_itself, relayed| [padded(by_itself, 0xaa), padded(relayed, 0)],
        ];
        for way in ways {
            let pair = |(kind, packet): &(u16, Vec<u8>)| {
                way(flooded(*kind, packet), direct(*kind, packet))
            };
            let frames: Vec<Vec<u8>> = packets.iter().flat_map(pair).collect();
            let frames: Vec<&[u8]> = frames.iter().map(Vec::as_slice).collect();
            if host.count_accepted(&frames) != packets.len() as u64 {
                for pair in frames.chunks(2) {
                    flush_state();
                    assert_eq!(host.count_accepted(pair), 1, "{:02x?}", pair[0]);
                }
                panic!("one packet is taken for a copy of another");
            }
            flush_state();
        }
    });
}

/// Packets that were relayed before the slice was taken over are remembered, because their direct
/// copy may still arrive.
#[test]
#[ignore = "needs root"]
fn deduplicates_packets_relayed_before_takeover() {
    in_namespace(|| {
        let mut host = Host::new(SliceState::Incoming, true);
        let packet = ip4(CLIENT4, VIP4, UDP, 0, &udp(5000, 53, &[7; 20]));
        host.extend_fingerprint_timeouts();
        assert_eq!(host.outcome(&direct(ETH_IP, &packet)), Accepted);
        let taking = with_services(&host.wanted, [all(SliceState::Taking, true)]);
        host.netfilter.change(&host.wanted, &taking).unwrap();
        assert_eq!(host.outcome(&flooded(ETH_IP, &packet)), Dropped);
    });
}

/// A client may send identical packets repeatedly. If the direct copy was left to the previous
/// owner, it will not arrive again, so the relayed copy must not cause the next packet to be
/// dropped.
#[test]
#[ignore = "needs root"]
fn identical_next_packet_is_not_a_duplicate() {
    in_namespace(|| {
        let mut host = Host::new(SliceState::Incoming, true);
        host.extend_fingerprint_timeouts();
        let packet = ip4(CLIENT4, VIP4, UDP, 0x4000, &udp(5000, 53, &[]));
        let (by_itself, relayed) = (flooded(ETH_IP, &packet), direct(ETH_IP, &packet));
        assert_eq!(host.outcome(&by_itself), Dropped);
        assert_eq!(host.outcome(&relayed), Accepted);
        assert_eq!(host.outcome(&by_itself), Dropped);
        let taking = with_services(&host.wanted, [all(SliceState::Taking, true)]);
        host.netfilter.change(&host.wanted, &taking).unwrap();
        assert_eq!(host.outcome(&relayed), Accepted, "of the one before");
        for _ in 0..3 {
            assert_eq!(host.outcome(&by_itself), Accepted);
            assert_eq!(host.outcome(&relayed), Dropped);
        }
    });
}

#[test]
#[ignore = "needs root"]
fn accepts_packets_when_fingerprint_sets_are_full() {
    in_namespace(|| {
        let mut host = Host::new(SliceState::Taking, true);
        let full: Vec<String> = (1..=65_536).map(|n| format!("{n:#x} timeout 1h")).collect();
        for set in ["came_flooded", "came_relayed"] {
            nft_load(
                &format!(
                    "add element netdev onemac {set} {{ {} }}\n",
                    full.join(", ")
                ),
                &[],
            )
            .unwrap();
        }
        for (kind, ethertype, packet) in packets() {
            if ["datagram", "echo", "opening"].contains(&kind) {
                assert_eq!(
                    host.outcome(&flooded(ethertype, &packet)),
                    Accepted,
                    "{kind}"
                );
                assert_eq!(
                    host.outcome(&direct(ethertype, &packet)),
                    Accepted,
                    "{kind}"
                );
            }
        }
    });
}
