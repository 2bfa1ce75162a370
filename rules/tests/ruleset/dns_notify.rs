//! Tests that every host accepts a DNS NOTIFY, and that only the slice's owner accepts anything
//! else. Requires root.

use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use onemac_rules::model::Statement;
use onemac_rules::{
    DesiredState, MacAddr, NOTIFY_BURST, NOTIFY_RATE, PacketCounts, SliceState, netlink::Netfilter,
    ruleset,
};

use crate::common::{frame::*, link::Link, nameservers::*, outcome::*, *};
use crate::relay::use_relay_mode;

const PRIMARY_PORT: u16 = 4000;
const HOP_BY_HOP: u8 = 0;
const FRAGMENT: u8 = 44;
const DESTINATION_OPTIONS: u8 = 60;

/// Where the primary's packets have gone, with their source address intact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seen {
    accepted: u64,
    broadcast: u64,
    to_owner: u64,
}

pub const NOWHERE: Seen = Seen {
    accepted: 0,
    broadcast: 0,
    to_owner: 0,
};
pub const ACCEPTED: Seen = Seen {
    accepted: 1,
    ..NOWHERE
};
pub const TO_OWNER: Seen = Seen {
    to_owner: 1,
    ..NOWHERE
};
const EVERYWHERE: Seen = Seen {
    broadcast: 1,
    ..ACCEPTED
};

pub fn secondary(state: SliceState, adjust: impl FnOnce(&mut DesiredState)) -> Host {
    let mut host = Host::new(state, true);
    host.wanted = with_nameservers(host.wanted.clone());
    adjust(&mut host.wanted);

    run("nft", &["delete", "table", "netdev", "onemac"]);
    host.netfilter.install(&ruleset(&host.wanted)).unwrap();
    host
}

pub fn relaying_secondary(state: SliceState, adjust: impl FnOnce(&mut DesiredState)) -> Host {
    secondary(state, |wanted| {
        use_relay_mode(wanted);
        adjust(wanted);
    })
}

fn observer() -> String {
    let count = |matching: &str, counter: &str| {
        format!(
            "ip saddr {CLIENT4} {matching} counter name {counter}
             ip6 saddr {CLIENT6} {matching} counter name {counter}"
        )
    };
    let from_host = format!("ether saddr {INTERFACE_MAC}");

    format!(
        "table netdev seen
         delete table netdev seen
         table netdev seen {{
             counter accepted {{}}
             counter to_all {{}}
             counter to_owner {{}}
             chain host {{
                 type filter hook ingress device {INTERFACE} priority 98
                 {}
             }}
             chain network {{
                 type filter hook ingress device far priority 98
                 {}
                 {}
             }}
         }}\n",
        count("meta pkttype host", "accepted"),
        count(&format!("{from_host} meta pkttype broadcast"), "to_all"),
        count(&format!("{from_host} ether daddr {PEER}"), "to_owner"),
    )
}

fn send_all(host: &mut Host, frames: &[&[u8]]) -> Seen {
    nft_load(&observer(), &[]).unwrap();
    host.count_accepted(frames);
    // This waits for the frames that the host has sent.
    host.outcome(&ethernet(BROADCAST, PROBE_MAC, ETH_TEST, &[0; 46]));

    let read = |counter| {
        let text = run("nft", &["list", "counter", "netdev", "seen", counter]);
        let (_, rest) = text.split_once("packets ").unwrap();
        rest.split(' ').next().unwrap().parse().unwrap()
    };
    Seen {
        accepted: read("accepted"),
        broadcast: read("to_all"),
        to_owner: read("to_owner"),
    }
}

/// Sends each packet to a MAC address, and checks where it goes.
pub fn assert_seen(host: &mut Host, to: MacAddr, packets: &[Vec<u8>], expected: Seen) {
    let state = host.wanted.services[0].state(0);
    for packet in packets {
        let seen = send_all(host, &[&ethernet_ip(to.0, PROBE_MAC, packet)]);
        assert_eq!(seen, expected, "{state:?}: {packet:02x?}");
    }
}

/// Returns a datagram from the primary in each IP version.
pub fn datagrams(port: u16, message: &[u8]) -> [Vec<u8>; 2] {
    let datagram = udp(PRIMARY_PORT, port, message);
    [
        ip4(CLIENT4, VIP4, UDP, 0, &datagram),
        ip6(CLIENT6, VIP6, UDP, &datagram),
    ]
}

fn notifies() -> [Vec<u8>; 2] {
    datagrams(53, &NOTIFY)
}

fn notifies_with_options() -> [Vec<u8>; 3] {
    let datagram = udp(PRIMARY_PORT, 53, &NOTIFY);

    let no_operations = [1, 1, 1, 0];
    let mut ipv4 = ip4(
        CLIENT4,
        VIP4,
        UDP,
        0,
        &[&no_operations[..], &datagram].concat(),
    );
    ipv4[0] = 0x46;

    let padded = [&[UDP, 0, 1, 4, 0, 0, 0, 0][..], &datagram].concat();
    [
        ipv4,
        ip6(CLIENT6, VIP6, HOP_BY_HOP, &padded),
        ip6(CLIENT6, VIP6, DESTINATION_OPTIONS, &padded),
    ]
}

/// Returns packets that differ from a NOTIFY for a nameserver in one respect.
fn lookalikes() -> Vec<Vec<u8>> {
    let mut packets = lookalikes_of(NOTIFY);
    packets.extend(datagrams(53, &QUERY));
    packets
}

/// Returns packets that are neither a query nor a NOTIFY for a nameserver, but differ from `request`
/// in only one respect.
pub fn lookalikes_of(request: [u8; 12]) -> Vec<Vec<u8>> {
    let changed = |index: usize, byte: u8| {
        let mut message = request;
        message[index] = byte;
        datagrams(53, &message)
    };
    let response = changed(2, request[2] | 0x80);
    let update = changed(2, 0x28);
    let no_question = changed(5, 0);
    let mut packets = [
        datagrams(443, &request),
        datagrams(53, &request[..5]),
        response,
        update,
        no_question,
    ]
    .concat();

    let datagram = udp(PRIMARY_PORT, 53, &[&request[..], &[0; 4]].concat());
    packets.push(ip4(CLIENT4, VIP4, TCP, 0, &datagram));
    packets.push(ip6(CLIENT6, VIP6, TCP, &datagram));

    // A first fragment, and a later one with the same bytes.
    for fragment in [0x2000, 3] {
        packets.push(ip4(CLIENT4, VIP4, UDP, fragment, &datagram));
    }
    for fragment in [1, 3 << 3] {
        let header = [UDP, 0, 0, fragment, 0, 0, 0, 1];
        let payload = [&header[..], &datagram].concat();
        packets.push(ip6(CLIENT6, VIP6, FRAGMENT, &payload));
    }
    packets
}

#[test]
#[ignore = "needs root"]
fn notify_is_accepted_once_in_every_slice_state() {
    for state in ALL_STATES {
        in_namespace(|| {
            let mut host = secondary(state, |_| {});
            assert_seen(&mut host, CLUSTER_MAC, &notifies(), ACCEPTED);
        });
    }
}

#[test]
#[ignore = "needs root"]
fn notify_may_have_options_and_extension_headers() {
    in_namespace(|| {
        let mut host = secondary(SliceState::Foreign, |_| {});
        assert_seen(&mut host, CLUSTER_MAC, &notifies_with_options(), ACCEPTED);
    });
}

#[test]
#[ignore = "needs root"]
fn other_packets_follow_their_slice() {
    for (state, expected) in [(SliceState::Foreign, NOWHERE), (SliceState::Own, ACCEPTED)] {
        in_namespace(|| {
            let mut host = secondary(state, |_| {});
            assert_seen(&mut host, CLUSTER_MAC, &lookalikes(), expected);
        });
    }
}

#[test]
#[ignore = "needs root"]
fn notify_needs_the_lease() {
    for state in [SliceState::Foreign, SliceState::Own] {
        in_namespace(|| {
            let mut host = secondary(state, |wanted| wanted.lease = None);
            assert_seen(&mut host, CLUSTER_MAC, &notifies(), NOWHERE);
        });
    }
}

/// A handover marks the datagrams of a session, so that conntrack drops those that it does not know.
#[test]
#[ignore = "needs root"]
fn notify_passes_conntrack_in_a_moving_slice() {
    in_namespace(|| {
        let mut host = secondary(SliceState::Moving, |wanted| {
            wanted.services[0].datagrams_tracked = true;
            wanted.services[0].sessions = true;
        });

        for (message, expected) in [(QUERY, Dropped), (NOTIFY, Accepted)] {
            let packet = udp_packet((CLIENT4, PRIMARY_PORT).into(), (VIP4, 53).into(), &message);
            assert_eq!(host.outcome(&flooded(ETH_IP, &packet)), expected);
        }
    });
}

#[test]
#[ignore = "needs root"]
fn copies_do_not_count_as_a_services_packets() {
    in_namespace(|| {
        let mut host = secondary(SliceState::Foreign, |_| {});
        assert_seen(&mut host, CLUSTER_MAC, &notifies(), ACCEPTED);

        let counts = host.netfilter.packet_counts().unwrap();
        assert_eq!(
            Vec::from_iter(counts.into_values()),
            [PacketCounts::default()]
        );
    });
}

#[test]
#[ignore = "needs root"]
fn receiver_broadcasts_a_notify_in_every_slice_state() {
    for state in ALL_STATES {
        in_namespace(|| {
            let mut host = relaying_secondary(state, |_| {});
            assert_seen(&mut host, INTERFACE_MAC, &notifies(), EVERYWHERE);
        });
    }
}

#[test]
#[ignore = "needs root"]
fn receiver_relays_other_packets_to_the_owner() {
    in_namespace(|| {
        let mut host = relaying_secondary(SliceState::Foreign, |_| {});
        assert_seen(&mut host, INTERFACE_MAC, &lookalikes(), TO_OWNER);
    });
}

#[test]
#[ignore = "needs root"]
fn receiver_without_a_lease_still_passes_a_notify_on() {
    in_namespace(|| {
        let mut host = relaying_secondary(SliceState::Foreign, |wanted| wanted.lease = None);
        let expected = Seen {
            broadcast: 1,
            ..TO_OWNER
        };
        assert_seen(&mut host, INTERFACE_MAC, &notifies(), expected);
    });
}

#[test]
#[ignore = "needs root"]
fn copy_is_not_copied_again() {
    in_namespace(|| {
        // Not even if its sender is missing from the set of hosts.
        let mut host = relaying_secondary(SliceState::Foreign, |_| {});
        assert_seen(&mut host, MacAddr(BROADCAST), &notifies(), ACCEPTED);
    });

    in_namespace(|| {
        let mut host = relaying_secondary(SliceState::Own, |wanted| {
            wanted.probes.as_mut().unwrap().hosts = [MacAddr(PROBE_MAC)].into();
        });
        assert_seen(&mut host, MacAddr(BROADCAST), &notifies(), ACCEPTED);
        assert_seen(&mut host, INTERFACE_MAC, &notifies(), ACCEPTED);
    });
}

#[test]
#[ignore = "needs root"]
fn routed_network_gets_no_copy() {
    in_namespace(|| {
        let mut host =
            relaying_secondary(SliceState::Own, |wanted| wanted.is_network_routed = true);
        assert_seen(&mut host, INTERFACE_MAC, &notifies(), ACCEPTED);
    });
}

/// Checks where a NOTIFY goes that a local client or a guest sends while another host serves.
fn assert_local_notify_seen(host: &mut Host, expected: Seen) {
    for packet in notifies() {
        let frame = ethernet_ip(CLUSTER_MAC.0, INTERFACE_MAC.0, &packet);
        assert_eq!(send_all(host, &[&frame]), expected, "{packet:02x?}");
    }
}

#[test]
#[ignore = "needs root"]
fn standby_broadcasts_a_guests_notify() {
    in_namespace(|| {
        let mut host = relaying_secondary(SliceState::Foreign, |_| {});
        let expected = Seen {
            broadcast: 1,
            ..NOWHERE
        };
        assert_local_notify_seen(&mut host, expected);
    });
}

#[test]
#[ignore = "needs root"]
fn standby_in_a_routed_network_relays_a_local_notify() {
    in_namespace(|| {
        let mut host = relaying_secondary(SliceState::Foreign, |wanted| {
            wanted.is_network_routed = true;
        });
        assert_local_notify_seen(&mut host, TO_OWNER);
    });
}

const FLOOD: u64 = (NOTIFY_BURST + 10 * NOTIFY_RATE) as u64;

/// Sends [`FLOOD`] messages. Returns where they went, and how many the rate limit may have passed.
fn flood(host: &mut Host, to: MacAddr, packet: &[u8]) -> (Seen, std::ops::RangeInclusive<u64>) {
    let frame = ethernet_ip(to.0, PROBE_MAC, packet);
    let start = Instant::now();
    let seen = send_all(host, &vec![&frame[..]; FLOOD as usize]);

    let burst = u64::from(NOTIFY_BURST);
    let refilled = (start.elapsed().as_secs_f64() * f64::from(NOTIFY_RATE)).ceil();
    (seen, burst..=burst + refilled as u64)
}

#[test]
#[ignore = "needs root"]
fn only_the_owner_accepts_notifies_above_the_limit() {
    for packet in notifies() {
        in_namespace(|| {
            let mut host = secondary(SliceState::Foreign, |_| {});
            let (seen, limit) = flood(&mut host, CLUSTER_MAC, &packet);
            assert!(limit.contains(&seen.accepted), "{seen:?}, not {limit:?}");
        });

        in_namespace(|| {
            let mut host = secondary(SliceState::Own, |_| {});
            let (seen, _) = flood(&mut host, CLUSTER_MAC, &packet);
            assert_eq!(seen.accepted, FLOOD);
        });
    }
}

#[test]
#[ignore = "needs root"]
fn receiver_relays_notifies_above_the_limit_to_the_owner() {
    for packet in notifies() {
        in_namespace(|| {
            let mut host = relaying_secondary(SliceState::Foreign, |_| {});
            let (seen, limit) = flood(&mut host, INTERFACE_MAC, &packet);

            assert!(limit.contains(&seen.broadcast), "{seen:?}, not {limit:?}");
            assert_eq!(seen.broadcast + seen.to_owner, FLOOD);
        });
    }
}

/// An agent that takes over from 0.12.0 finds rules that differ from its own only in the burst.
#[test]
#[ignore = "needs root"]
fn rules_with_a_smaller_burst_are_replaced() {
    in_namespace(|| {
        let wanted = ruleset(&with_nameservers(dual_stack()));
        let mut old = wanted.clone();
        let chains = old.tables.iter_mut().flat_map(|table| &mut table.chains);
        let rules = chains.flat_map(|chain| &mut chain.rules);
        for statement in rules.flat_map(|rule| &mut rule.statements) {
            if let Statement::Limit { per_second, burst } = statement {
                *burst = *per_second;
            }
        }

        let has_large_burst = || {
            let listing = run("nft", &["--terse", "list", "ruleset"]);
            listing.contains("limit rate 100/second burst 10000 packets")
        };
        Netfilter::open().unwrap().install(&old).unwrap();
        assert!(!has_large_burst());

        Netfilter::open().unwrap().install(&wanted).unwrap();
        assert!(has_large_burst());
    });
}

#[test]
#[ignore = "needs root"]
fn port_unreachable_is_sent_for_a_query_but_not_for_a_notify() {
    in_namespace(|| {
        let wanted = with_nameservers(dual_stack());
        let mut netfilter = Netfilter::open().unwrap();
        netfilter.install(&ruleset(&wanted)).unwrap();
        let mut link = Link::new(&wanted);

        for (primary, vip, unreachable) in [
            (IpAddr::from(CLIENT4), IpAddr::from(VIP4), 3),
            (CLIENT6.into(), VIP6.into(), 1),
        ] {
            let mut is_sent = |message: &[u8]| {
                let from = SocketAddr::new(primary, PRIMARY_PORT);
                let quote = udp_packet(from, SocketAddr::new(vip, 53), message);
                let error = icmp_packet(vip, primary, unreachable, &quote);
                link.passes_out(&ethernet_ip(PEER.0, PROBE_MAC, &error))
            };
            assert!(is_sent(&QUERY), "{vip}");
            assert!(!is_sent(&NOTIFY), "{vip}");
        }
    });
}

/// The rules without nameservers are those of a config without the check.
#[test]
#[ignore = "needs root"]
fn rules_come_and_go_without_replacing_a_table() {
    in_namespace(|| {
        let mut netfilter = Netfilter::open().unwrap();
        let table_handles = || {
            let listing = run("nft", &["--handle", "--terse", "list", "ruleset"]);
            let tables = listing.lines().filter(|line| line.starts_with("table"));
            tables.collect::<String>()
        };
        netfilter.install(&ruleset(&dual_stack())).unwrap();
        let before = table_handles();

        for wanted in [with_nameservers(dual_stack()), dual_stack()] {
            netfilter.install(&ruleset(&wanted)).unwrap();
            assert_eq!(netfilter.verify(&ruleset(&wanted)).unwrap(), []);
            assert_eq!(table_handles(), before);
        }
    });
}
