//! Tests which packets a host accepts in the slices of an early takeover, and what it does while its
//! own port is closed. Most require root.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use onemac_rules::{
    Affinity, DesiredState, EarlyTakeover, MacAddr, Protocol, Service, SliceState,
    netlink::Netfilter, ruleset,
};

use crate::common::{frame::*, link::Link, nameservers::*, outcome::*, *};
use crate::dns_notify::{
    ACCEPTED, NOWHERE, TO_OWNER, assert_seen, datagrams, lookalikes_of, relaying_secondary,
    secondary,
};

fn queries() -> [Vec<u8>; 2] {
    datagrams(53, &QUERY)
}

fn answer_all_slices(wanted: &mut DesiredState) {
    wanted.services[0].early = Some(EarlyTakeover {
        slices: (0..wanted.slices).collect(),
        ..EarlyTakeover::default()
    });
}

fn pass_all_slices_on(wanted: &mut DesiredState) {
    wanted.services[0].early = Some(EarlyTakeover {
        passed_on: (0..wanted.slices).map(|slice| (slice, PEER)).collect(),
        ..EarlyTakeover::default()
    });
}

fn treat_sender_as_peer(wanted: &mut DesiredState) {
    wanted.probes.as_mut().unwrap().hosts = [MacAddr(PROBE_MAC)].into();
}

/// Changes the first service's early takeover in the way that a running agent does.
fn change(host: &mut Host, early: EarlyTakeover) {
    let from = host.wanted.clone();
    host.wanted.services[0].early = Some(early);
    host.netfilter.change(&from, &host.wanted).unwrap();
    assert_eq!(host.netfilter.verify(&ruleset(&host.wanted)).unwrap(), []);
}

#[test]
#[ignore = "needs root"]
fn query_is_accepted_once_in_every_slice_state() {
    for state in ALL_STATES {
        in_namespace(|| {
            let mut host = secondary(state, answer_all_slices);
            assert_seen(&mut host, CLUSTER_MAC, &queries(), ACCEPTED);
        });
    }
}

#[test]
#[ignore = "needs root"]
fn other_packets_follow_their_slice() {
    in_namespace(|| {
        let mut host = secondary(SliceState::Foreign, answer_all_slices);
        assert_seen(&mut host, CLUSTER_MAC, &lookalikes_of(QUERY), NOWHERE);
    });

    in_namespace(|| {
        let mut host = secondary(SliceState::Moving, answer_all_slices);
        add_known_connections();
        for (ports, expected) in [(KNOWN, Accepted), (UNKNOWN, Dropped)] {
            let segment = flooded(ETH_IP, &tcp4(CLIENT4, ports, ACK, &[]));
            assert_eq!(host.outcome(&segment), expected);
        }
    });
}

#[test]
#[ignore = "needs root"]
fn query_needs_the_lease() {
    let without_lease = |wanted: &mut DesiredState| {
        answer_all_slices(wanted);
        wanted.lease = None;
    };

    in_namespace(|| {
        let mut host = secondary(SliceState::Foreign, without_lease);
        assert_seen(&mut host, CLUSTER_MAC, &queries(), NOWHERE);
    });
    in_namespace(|| {
        let mut host = relaying_secondary(SliceState::Foreign, without_lease);
        assert_seen(&mut host, INTERFACE_MAC, &queries(), TO_OWNER);
    });
}

#[test]
#[ignore = "needs root"]
fn only_the_listed_slice_is_answered_and_counted() {
    let dns_ports = Some(vec![(Protocol::Udp, 53.into())]);
    for (ports, affinity) in [
        (None, Affinity::Network),
        (None, Affinity::ClientPort),
        (dns_ports.clone(), Affinity::Client),
        (dns_ports, Affinity::ClientPort),
    ] {
        in_namespace(|| {
            let mut host = secondary(SliceState::Foreign, |wanted| {
                wanted.services[0] = Service {
                    ports: ports.clone(),
                    affinity,
                    early: Some(EarlyTakeover::default()),
                    ..Service::catch_all("dns", false)
                };
            });
            let DesiredState { slices, seed, .. } = host.wanted;

            for (client, query) in [IpAddr::from(CLIENT4), CLIENT6.into()]
                .iter()
                .zip(queries())
            {
                let own = affinity.slice_of(*client, Some(4000), slices, seed);
                let others = (0..slices).filter(|slice| *slice != own).collect();

                for (slices, expected) in [([own].into(), ACCEPTED), (others, NOWHERE)] {
                    let early = EarlyTakeover {
                        slices,
                        ..EarlyTakeover::default()
                    };
                    change(&mut host, early);
                    assert_seen(
                        &mut host,
                        CLUSTER_MAC,
                        std::slice::from_ref(&query),
                        expected,
                    );
                }
            }

            let counts = host.netfilter.packet_counts().unwrap()["dns"];
            assert_eq!((counts.all, counts.accepted), (4, 2));
        });
    }
}

#[test]
#[ignore = "needs root"]
fn receiver_answers_queries_instead_of_relaying_them() {
    in_namespace(|| {
        let mut host = relaying_secondary(SliceState::Foreign, answer_all_slices);
        assert_seen(&mut host, INTERFACE_MAC, &queries(), ACCEPTED);
        assert_seen(&mut host, INTERFACE_MAC, &lookalikes_of(QUERY), TO_OWNER);
        assert_seen(&mut host, MacAddr(BROADCAST), &queries(), NOWHERE);

        change(&mut host, EarlyTakeover::default());
        assert_seen(&mut host, INTERFACE_MAC, &queries(), TO_OWNER);
    });
}

#[test]
#[ignore = "needs root"]
fn receiver_with_a_closed_port_passes_its_queries_on() {
    in_namespace(|| {
        let mut host = relaying_secondary(SliceState::Own, pass_all_slices_on);
        assert_seen(&mut host, INTERFACE_MAC, &queries(), TO_OWNER);
        assert_eq!(
            host.netfilter.packet_counts().unwrap()["default"].relayed,
            2
        );
        assert_seen(&mut host, INTERFACE_MAC, &lookalikes_of(QUERY), ACCEPTED);

        change(&mut host, EarlyTakeover::default());
        assert_seen(&mut host, INTERFACE_MAC, &queries(), ACCEPTED);
    });
}

#[test]
#[ignore = "needs root"]
fn query_from_a_peer_is_answered_and_never_passed_on() {
    in_namespace(|| {
        let mut host = relaying_secondary(SliceState::Foreign, |wanted| {
            answer_all_slices(wanted);
            treat_sender_as_peer(wanted);
        });
        assert_seen(&mut host, INTERFACE_MAC, &queries(), ACCEPTED);
    });

    in_namespace(|| {
        let mut host = relaying_secondary(SliceState::Own, |wanted| {
            pass_all_slices_on(wanted);
            treat_sender_as_peer(wanted);
        });
        assert_seen(&mut host, INTERFACE_MAC, &queries(), ACCEPTED);
    });
}

/// Returns whether the error about a datagram leaves the service interface, in each IP version.
fn are_errors_sent(link: &mut Link, port: u16, message: &[u8]) -> [bool; 2] {
    let versions = [
        (IpAddr::from(CLIENT4), IpAddr::from(VIP4), 3),
        (CLIENT6.into(), VIP6.into(), 1),
    ];
    versions.map(|(client, vip, unreachable)| {
        let from = SocketAddr::new(client, 4000);
        let quote = udp_packet(from, SocketAddr::new(vip, port), message);
        let error = icmp_packet(vip, client, unreachable, &quote);
        link.passes_out(&ethernet_ip(PEER.0, PROBE_MAC, &error))
    })
}

#[test]
#[ignore = "needs root"]
fn port_unreachable_is_dropped_only_for_queries_that_a_peer_answers() {
    for affinity in [Affinity::Client, Affinity::Network, Affinity::ClientPort] {
        in_namespace(|| {
            let base = with_nameservers(dual_stack());
            let covering = |covered: BTreeSet<u32>| {
                let mut wanted = base.clone();
                wanted.services[0].affinity = affinity;
                wanted.services[0].early = Some(EarlyTakeover {
                    covered,
                    closed_ports: [53].into(),
                    ..EarlyTakeover::default()
                });
                wanted
            };

            let clients = [IpAddr::from(CLIENT4), CLIENT6.into()];
            let slices =
                clients.map(|it| affinity.slice_of(it, Some(4000), base.slices, base.seed));
            let covered = covering(slices.into());
            let others = covering((0..base.slices).filter(|it| !slices.contains(it)).collect());

            let mut netfilter = Netfilter::open().unwrap();
            netfilter.install(&ruleset(&others)).unwrap();
            let link = &mut Link::new(&base);
            assert_eq!(are_errors_sent(link, 53, &QUERY), [true; 2]);

            netfilter.change(&others, &covered).unwrap();
            assert_eq!(are_errors_sent(link, 53, &QUERY), [false; 2]);
            assert_eq!(are_errors_sent(link, 443, &QUERY), [true; 2]);
            assert_eq!(are_errors_sent(link, 53, &[0xff; 12]), [true; 2]);

            netfilter.drop_lease().unwrap();
            assert_eq!(are_errors_sent(link, 53, &QUERY), [true; 2]);
        });
    }
}

/// A packet of a settled slice passes only chains that exist without early takeover too.
#[test]
fn settled_slices_pass_no_further_rule() {
    for (name, with) in example_states() {
        let mut without = with.clone();
        for service in &mut without.services {
            service.early = None;
        }

        let with = ruleset(&with);
        for chain in &ruleset(&without).tables[0].chains {
            let rules = &with.tables[0].chain(&chain.name).unwrap().rules;

            if chain.name.starts_with("ask") {
                // This rule decides about all settled slices.
                assert_eq!(rules[0], chain.rules[0], "{name}: {}", chain.name);
            } else if !chain.name.starts_with("unreachable") {
                assert_eq!(rules.len(), chain.rules.len(), "{name}: {}", chain.name);
            }
        }
    }
}
