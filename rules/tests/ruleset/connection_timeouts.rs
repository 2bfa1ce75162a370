//! Tests how long the rules remember TCP connections to real servers. Requires root.

use crate::common::{frame::*, outcome::*, *};
use onemac_rules::{
    Affinity, FORWARD_SLOTS, Forward, Forwarding, RealServer, ServerLocation, SliceState, ruleset,
};

/// Anyone can send single segments from any address, so these must not occupy the map for long.
#[test]
#[ignore = "needs root"]
fn syn_only_connection_has_short_timeout() {
    in_namespace(|| {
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
            persistence: None,
        }];
        host.netfilter.install(&ruleset(&host.wanted)).unwrap();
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
        const SYN: u8 = 2;
        const ACK: u8 = 16;
        assert_eq!(lasts(SYN), [false, false]);
        assert_eq!(lasts(ACK), [true, true]);
    });
}
