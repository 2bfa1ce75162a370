//! Tests how long the rules remember TCP connections to real servers. Requires root.

use std::time::Duration;

use crate::common::{frame::*, outcome::*, *};
use onemac_rules::{
    Affinity, FORWARD_SLOTS, Forward, Forwarding, Persistence, RealServer, ServerLocation,
    SharedEdit, SharedKey, SharedMap, SharedValue, SliceState, ruleset,
};

const SYN: u8 = 2;
const ACK: u8 = 16;

fn director(persistence: Option<Persistence>) -> Host {
    let mut host = Host::new(SliceState::Own, true);
    host.wanted.forwards = vec![Forward {
        service: host.wanted.services[0].name.clone(),
        method: Forwarding::Direct,
        by: Affinity::Client,
        servers: vec![RealServer {
            name: "server".into(),
            id: 1,
            at: ServerLocation::Mac(PEER),
        }],
        slots4: vec![0; FORWARD_SLOTS as usize],
        slots6: vec![0; FORWARD_SLOTS as usize],
        vacated: Vec::new(),
        persistence,
    }];
    host.netfilter.install(&ruleset(&host.wanted)).unwrap();
    host
}

/// Anyone can send single segments from any address, so these must not occupy the map for long.
#[test]
#[ignore = "needs root"]
fn syn_only_connection_has_short_timeout() {
    in_namespace(|| {
        let mut host = director(None);
        let segment = |flags| {
            let (v4, v6) = (
                tcp4(CLIENT4, (4000, 80), flags, &[]),
                tcp6(CLIENT6, (4000, 80), flags, &[]),
            );
            [for_cluster(ETH_IP, &v4), for_cluster(ETH_IP6, &v6)]
        };
        let mut lasts = |flags| {
            for frame in segment(flags) {
                host.passes(&frame);
            }
            ["flows4", "flows6"].map(|map| {
                let listed = run("nft", &["list", "map", "netdev", "onemac", map]);
                assert!(listed.contains("expires"), "{listed}");
                // The full time is left until the kernel's next tick.
                listed.contains("expires 14m") || listed.contains("expires 15m")
            })
        };
        assert_eq!(lasts(SYN), [false, false]);
        assert_eq!(lasts(ACK), [true, true]);
    });
}

/// The kernel refuses an element that has more time left than its timeout, and packets extend only
/// the first.
#[test]
#[ignore = "needs root"]
fn entries_that_packets_have_extended_can_be_saved_and_loaded() {
    let saved = in_namespace(|| {
        let mut host = director(Some(Persistence {
            time: Duration::from_mins(5),
            keeping: vec![0],
        }));

        let reported_by_peer = SharedEdit {
            key: SharedKey::Client(CLIENT4.into()),
            old: None,
            new: Some(SharedValue {
                server: 1,
                left: Duration::from_secs(20),
            }),
        };
        let forward = host.wanted.forwards[0].clone();
        let clients = SharedMap::Clients(&forward);
        host.netfilter
            .edit_shared(clients, false, &[reported_by_peer])
            .unwrap();
        let stored = host.netfilter.persistent_clients(&forward).unwrap();
        assert!(stored[0].left < Duration::from_secs(21), "{stored:?}");

        for flags in [SYN, ACK] {
            let segment = tcp4(CLIENT4, (4000, 80), flags, &[]);
            host.passes(&for_cluster(ETH_IP, &segment));
        }
        let stored = host.netfilter.persistent_clients(&forward).unwrap();
        assert!(stored[0].left > Duration::from_secs(200), "{stored:?}");
        run("nft", &["list", "ruleset"])
    });

    in_namespace(move || nft_load(&saved, &[]).unwrap());
}
