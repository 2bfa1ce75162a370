use alloc::sync::Arc;

use super::super::testing::{NOW, actions, host, ms, peer};
use super::*;
use crate::report::Promised;

/// Returns the lease expiry time that the acknowledgements justify, in milliseconds from now.
fn proven(node: &Node) -> Option<i64> {
    let until = node.provable_lease(NOW)?;
    Some((until.0 as i64 - NOW.0 as i64) / 1_000_000)
}

#[test]
fn lease_expires_before_any_peer_can_take_over() {
    type Change = fn(&mut Peer);
    let cases: &[(&str, Change, i64)] = &[
        ("it has just answered", |_| {}, 800),
        ("its answer is old", |p| p.basis = Some(NOW - ms(500)), 300),
        (
            "silent for less than half a lease",
            |p| (p.basis, p.heard) = (Some(NOW - ms(500)), NOW - ms(399)),
            300,
        ),
        (
            "silent for half a lease",
            |p| (p.basis, p.heard) = (Some(NOW - ms(500)), NOW - ms(400)),
            800,
        ),
        (
            "dead",
            |p| (p.basis, p.alive) = (Some(NOW - ms(500)), false),
            800,
        ),
        (
            "deaf",
            |p| {
                (p.basis, Arc::make_mut(&mut p.report).has_promised) =
                    (Some(NOW - ms(500)), Promised::Everyone)
            },
            800,
        ),
        (
            "it listens, for longer than the lease runs",
            |p| (p.acked_seq, p.basis) = (None, Some(NOW - ms(150))),
            700,
        ),
        (
            "it has listened",
            |p| (p.acked_seq, Arc::make_mut(&mut p.report).candidate) = (None, true),
            0,
        ),
        // When a peer is heard from again after an expiry period plus two heartbeats, it may have
        // failed since sending its first reports.
        (
            "away for less",
            |p| (p.basis, p.back) = (Some(NOW - ms(1069)), NOW),
            -269,
        ),
        (
            "away for so long",
            |p| (p.basis, p.back) = (Some(NOW - ms(1070)), NOW),
            800,
        ),
        (
            "back for a moment",
            |p| (p.basis, p.back) = (Some(NOW - ms(1119)), NOW - ms(49)),
            800,
        ),
        (
            "back for good",
            |p| (p.basis, p.back) = (Some(NOW - ms(1120)), NOW - ms(50)),
            -320,
        ),
        (
            "new, for a moment",
            |p| (p.basis, p.back) = (None, NOW - ms(49)),
            800,
        ),
        ("new", |p| (p.basis, p.back) = (None, NOW - ms(50)), 700),
    ];
    for (case, change, until) in cases {
        // The cluster has two hosts.
        let mut node = host(&["a"]);
        node.lease.granted = Some(NOW + ms(700));
        change(peer(&mut node, "a"));
        assert_eq!(proven(&node), Some(*until), "{case}");
    }
}

#[test]
fn majority_lease_needs_acks_from_peers_that_can_take_over_alone() {
    let cases = [
        (true, false, 0, 800),
        (true, true, 0, 100),
        (true, true, 400, 800),
        (false, false, 0, 100),
    ];
    for (is_heard, candidate, heard_ago, until) in cases {
        let mut node = host(&["a", "c"]);
        if !is_heard {
            node.membership.details.remove("a");
        }
        let a = peer(&mut node, "a");
        (a.basis, a.heard) = (Some(NOW - ms(700)), NOW - ms(heard_ago));
        Arc::make_mut(&mut a.report).candidate = candidate;
        assert_eq!(
            proven(&node),
            Some(until),
            "{is_heard}, {candidate}, heard {heard_ago} ms ago"
        );
        // Exactly half of the hosts is not a majority.
        let mut node = host(&["a", "c", "d"]);
        for name in ["a", "c"] {
            peer(&mut node, name).basis = Some(NOW - ms(700));
        }
        assert_eq!(proven(&node), Some(100));
    }
}

#[test]
fn majority_lease_needs_acks_from_a_removed_host() {
    for peers in [&["a"][..], &["a", "c"]] {
        let mut node = host(peers);
        node.cluster.hosts.remove("a");
        peer(&mut node, "a").basis = Some(NOW - ms(700));
        assert_eq!(proven(&node), Some(100), "{peers:?}");
    }
}

/// `a` reports that it has no majority, and may or may not have to give notice before taking over.
#[test]
fn majority_lease_expires_before_minority_takes_over() {
    // Columns: milliseconds since the latest acknowledgement, whether the host gives notice, and
    // the expected lease expiry.
    for (ago, gives_notice, until) in [
        (700, false, 100),
        (900, false, -100),
        (700, true, 287),
        (900, true, 87),
    ] {
        let mut node = host(&["a", "c"]);
        node.update_view();
        node.agreement.complete_view_seq = if gives_notice { 0 } else { u64::MAX };
        let a = peer(&mut node, "a");
        (a.basis, a.heard_majority) = (Some(NOW - ms(ago)), Some(NOW - ms(ago)));
        Arc::make_mut(&mut a.report).candidate = true;
        assert_eq!(
            proven(&node),
            Some(until),
            "{ago} ms, notice: {gives_notice}"
        );
    }
}

#[test]
fn majority_lease_is_limited_by_required_acks() {
    type Change = fn(&mut Node);
    let cases: &[(&str, &[&str], Change, Option<i64>)] = &[
        ("alone by definition", &[], |_| {}, Some(800)),
        (
            "two of four others",
            &["a", "c", "d", "e"],
            |_| {},
            Some(500),
        ),
        (
            "half with the first host",
            &["a", "c", "d"],
            |n| peer(n, "a").basis = Some(NOW - ms(50)),
            Some(750),
        ),
        ("half without it", &["a", "c", "d"], |_| {}, Some(500)),
        (
            "one is dead",
            &["a", "c", "d", "e"],
            |n| peer(n, "d").alive = false,
            Some(400),
        ),
        (
            "one has answered nothing",
            &["a", "c", "d", "e"],
            |n| peer(n, "d").basis = None,
            Some(400),
        ),
        (
            "one has answered for less than an expiry",
            &["a", "c", "d", "e"],
            |n| peer(n, "d").constant_since = NOW - ms(869),
            Some(400),
        ),
        (
            "one has answered for an expiry",
            &["a", "c", "d", "e"],
            |n| peer(n, "d").constant_since = NOW - ms(870),
            Some(500),
        ),
        (
            "it has sent nothing of late",
            &["a", "c"],
            |n| n.lease.last_sent = Some(NOW - ms(700)),
            Some(100),
        ),
        (
            "about to end",
            &["a", "c"],
            |n| n.lease.last_sent = Some(NOW - ms(799)),
            Some(1),
        ),
        (
            "over",
            &["a", "c"],
            |n| n.lease.last_sent = Some(NOW - ms(800)),
            None,
        ),
    ];
    for (case, others, change, until) in cases {
        let mut node = host(others);
        node.partition = Partition::Majority;
        for (name, ago) in [("a", 500), ("c", 200), ("d", 300), ("e", 400)] {
            if let Some(peer) = node.membership.peers.get_mut(name) {
                peer.basis = Some(NOW - ms(ago));
            }
        }
        change(&mut node);
        assert_eq!(proven(&node), *until, "{case}");
    }
}

/// Each case lists the policy, the kernel's current expiry and the justified expiry in
/// milliseconds, and whether the lease is renewed.
#[test]
fn renews_lease_only_if_urgent_or_extended_by_half_a_heartbeat() {
    let cases = [
        (Partition::Serve, None, 750, true),
        (Partition::Serve, Some(699), 750, true),
        (Partition::Serve, Some(700), 750, false),
        (Partition::Serve, Some(750), 750, false),
        (Partition::Serve, Some(101), 150, false),
        (Partition::Serve, Some(100), 101, true),
        (Partition::Serve, Some(100), 100, false),
        (Partition::Serve, Some(751), 750, true),
        (Partition::Majority, Some(751), 750, false),
    ];
    for (partition, granted, proven, renews) in cases {
        let mut node = host(&["a"]);
        node.partition = partition;
        node.lease.granted = granted.map(|granted| NOW + ms(granted));
        peer(&mut node, "a").basis = Some(NOW + ms(proven) - ms(800));
        assert!(node.renew_lease(NOW));
        let renewal = Action::Renew {
            lease_until: NOW + ms(proven),
        };
        assert_eq!(
            actions(&mut node).contains(&renewal),
            renews,
            "{granted:?} {proven}"
        );
        // The first lease allows slices to be acquired.
        assert_eq!(node.handover.stale, granted.is_none());
    }
}

#[test]
fn lease_expires_at_time_confirmed_by_kernel() {
    for (granted, confirmed, end) in [(800, 300, 300), (200, 300, 200)] {
        let mut node = host(&["a"]);
        node.lease.granted = Some(NOW + ms(granted));
        node.lease.renewed(NOW + ms(confirmed));
        assert_eq!(
            [end - 1, end].map(|at| node.lease_expired(NOW + ms(at))),
            [false, true]
        );
        // A new incarnation has not requested a lease yet.
        node.start_incarnation(NOW, 8);
        node.lease.renewed(NOW);
        assert_eq!((node.lease_end(), node.lease.confirmed), (None, None));
    }
}

#[test]
fn publication_times_are_kept_for_one_lease() {
    let mut lease = Lease::default();
    for (seq, at) in [(4, 0), (5, 1), (6, 800)] {
        lease.published(seq, NOW + ms(at), ms(800));
    }
    assert_eq!(
        [3, 4, 5].map(|seq| lease.time_of(seq)),
        [None, Some(NOW), Some(NOW + ms(1))]
    );
    lease.published(7, NOW + ms(801), ms(800));
    assert_eq!(
        [3, 4, 5].map(|seq| lease.time_of(seq)),
        [None, Some(Time::default()), Some(NOW + ms(1))]
    );
}
