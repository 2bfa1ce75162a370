//! Tests that delivery probes, and nothing else, are accepted in any slice. Requires root.

use crate::common::{frame::*, outcome::*, *};
use onemac_rules::{
    Affinity, Forward, Forwarding, MacAddr, Probes, RealServer, ServerLocation, SliceState, ruleset,
};

const PORT: u16 = 7946;

/// Builds an IPv4 and an IPv6 probe the same way as `agent/src/gossip/probe.rs`.
fn probes(port: u16) -> [Vec<u8>; 2] {
    let datagram = udp(port, port, &[0; 20]);
    let mut v4 = ip4(CLIENT4, VIP4, UDP, 0, &[&[1; 4][..], &datagram].concat());
    v4[0] = 0x46;
    v4[10..12].fill(0);
    let sum = checksum(&v4[..24]);
    v4[10..12].copy_from_slice(&sum.to_be_bytes());
    let v6 = ip6(
        CLIENT6,
        VIP6,
        60,
        &[&[UDP, 0, 1, 4, 0, 0, 0, 0][..], &datagram].concat(),
    );
    [for_cluster(ETH_IP, &v4), for_cluster(ETH_IP6, &v6)]
}

#[test]
#[ignore = "needs root"]
fn accepts_peer_probes_in_any_slice() {
    in_namespace(|| {
        let mut host = Host::new(SliceState::Foreign, true);
        for affinity in [Affinity::Client, Affinity::ClientPort] {
            for (from, fate) in [(PROBE_MAC, Accepted), (SENTINEL_MAC, Dropped)] {
                host.wanted.services[0].affinity = affinity;
                host.wanted.probes = Some(Probes {
                    port: PORT,
                    hosts: [MacAddr(from)].into(),
                    relaying: Default::default(),
                    traced: false,
                });
                host.netfilter.install(&ruleset(&host.wanted)).unwrap();
                for frame in probes(PORT) {
                    assert_eq!(
                        host.outcome(&frame),
                        fate,
                        "{affinity:?}, from {from:02x?}: {frame:02x?}"
                    );
                }
                for frame in probes(PORT + 1) {
                    assert_eq!(host.outcome(&frame), Dropped, "{affinity:?}, another port");
                }
            }
        }
        let probed = host.netfilter.probe_arrivals().unwrap();
        assert!(
            probed.iter().all(|probed| probed.interface.is_some()),
            "{probed:?}"
        );
    });
}

#[test]
#[ignore = "needs root"]
fn probe_senders_update_without_reinstall() {
    in_namespace(|| {
        let mut host = Host::new(SliceState::Foreign, true);
        let probes_of = |from: &[[u8; 6]]| {
            Some(Probes {
                port: PORT,
                hosts: from.iter().copied().map(MacAddr).collect(),
                relaying: Default::default(),
                traced: false,
            })
        };
        host.wanted.probes = probes_of(&[SENTINEL_MAC]);
        host.netfilter.install(&ruleset(&host.wanted)).unwrap();
        for (hosts, fate) in [
            (&[SENTINEL_MAC, PROBE_MAC][..], Accepted),
            (&[SENTINEL_MAC], Dropped),
        ] {
            let from = host.wanted.clone();
            host.wanted.probes = probes_of(hosts);
            host.netfilter.change(&from, &host.wanted).unwrap();
            assert_eq!(host.outcome(&probes(PORT)[0]), fate, "{hosts:02x?}");
        }
    });
}

/// A service that covers every port also covers the probe port. A forwarded probe would not show
/// whether clients can reach the host.
#[test]
#[ignore = "needs root"]
fn probes_stay_local_when_all_ports_are_forwarded() {
    let address = |address: &str| ServerLocation::Address {
        address: address.parse().unwrap(),
        port: None,
        masquerade: true,
    };
    let methods = [
        (Forwarding::Direct, [ServerLocation::Mac(PEER); 2]),
        (
            Forwarding::Nat,
            [address("10.0.0.1"), address("2001:db8:1::1")],
        ),
    ];
    for (method, at) in methods {
        in_namespace(|| {
            let mut host = Host::new(SliceState::Own, true);
            host.wanted.services[0].datagrams_tracked = method == Forwarding::Nat;
            let server = |(id, at)| RealServer {
                name: format!("server{id}"),
                id,
                at,
            };
            host.wanted.forwards = vec![Forward {
                service: host.wanted.services[0].name.clone(),
                method,
                by: Affinity::Client,
                servers: (1..).zip(at).map(server).collect(),
                slots4: vec![0],
                slots6: vec![1],
                vacated: Vec::new(),
                persistence: None,
            }];
            host.wanted.probes = Some(Probes {
                port: PORT,
                hosts: [MacAddr(PROBE_MAC)].into(),
                relaying: Default::default(),
                traced: true,
            });
            host.netfilter.install(&ruleset(&host.wanted)).unwrap();
            // The frames have invalid checksums, which would make conntrack ignore them.
            std::fs::write("/proc/sys/net/netfilter/nf_conntrack_checksum", "0").unwrap();
            for frame in probes(PORT) {
                assert_eq!(host.outcome(&frame), Accepted, "{method:?}: {frame:02x?}");
            }
            let probed = host.netfilter.probe_arrivals().unwrap();
            assert!(
                probed.iter().all(|probed| probed.input.is_some()),
                "{method:?}: {probed:?}"
            );
        });
    }
}
