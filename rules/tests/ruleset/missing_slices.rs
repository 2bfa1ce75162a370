//! Tests that a lookup which misses never accepts a packet. It misses while the maps are being
//! filled, and before Linux 6.17 also while an element is being replaced. Requires root.

use onemac_rules::{SliceState, ruleset};

use crate::common::{frame::*, outcome::*, *};
use crate::relay::use_relay_mode;

/// The destination address that the rules use as the code of an own slice.
const CODE_OF_OWN: Mac = [0, 0, 0, 0, 0, 2];

/// Runs `test` in both link modes, on a host that owns all slices but whose `maps` are empty.
fn with_empty_maps(maps: &[&str], test: impl Fn(&mut Host, Mac) + Sync) {
    for is_relay_mode in [false, true] {
        in_namespace(|| {
            let mut host = Host::new(SliceState::Own, true);
            if is_relay_mode {
                use_relay_mode(&mut host.wanted);
                host.netfilter.install(&ruleset(&host.wanted)).unwrap();
            }
            for map in maps {
                run("nft", &["flush", "map", "netdev", "onemac", map]);
            }

            let to = host.wanted.advertised_mac().0;
            test(&mut host, to);
        });
    }
}

#[test]
#[ignore = "needs root"]
fn slice_without_a_state_or_its_chain_is_dropped() {
    for map in ["states", "chains"] {
        with_empty_maps(&["settled", map], |host, to| {
            for (name, kind, packet) in packets() {
                let outcome = host.outcome(&ethernet(to, PROBE_MAC, kind, &packet));
                assert_eq!(outcome, Dropped, "{name} ({kind:x}) without {map}");
            }
        });
    }
}

#[test]
#[ignore = "needs root"]
fn sender_cannot_choose_the_state() {
    with_empty_maps(&["settled", "states"], |host, _| {
        for (name, kind, packet) in packets() {
            let outcome = host.outcome(&ethernet(CODE_OF_OWN, PROBE_MAC, kind, &packet));
            assert_eq!(outcome, Dropped, "{name} ({kind:x})");
        }
    });
}

/// A slice can settle between the two lookups of a packet.
#[test]
#[ignore = "needs root"]
fn slice_that_is_missing_from_settled_follows_its_state_and_is_counted_once() {
    with_empty_maps(&["settled"], |host, to| {
        let mut sent = 0;
        for (name, kind, packet) in packets() {
            let outcome = host.outcome(&ethernet(to, PROBE_MAC, kind, &packet));
            assert_eq!(outcome, Accepted, "{name} ({kind:x})");
            sent += 1;
        }

        let counts = host.netfilter.packet_counts().unwrap()["default"];
        assert_eq!((counts.all, counts.accepted), (sent, sent));
    });
}
