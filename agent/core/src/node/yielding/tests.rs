use super::super::testing::{NOW, host, ms, peer, report};
use super::*;
use crate::delivery::PerVersion;
use crate::grade::Answered;

const ANSWERED: Answered = PerVersion {
    v4: Some(true),
    v6: None,
};
const FAILING: Answered = PerVersion {
    v4: Some(false),
    v6: None,
};
const UNKNOWN: Answered = PerVersion { v4: None, v6: None };

#[derive(Debug, PartialEq)]
enum Decision {
    Serves,
    HandsOver,
    Leaves,
}

/// Returns a host whose probes have just got the result `own`, and whose peers have reported
/// `theirs`.
fn graded(peers: &[&str], own: Answered, theirs: Answered) -> Node {
    let mut node = host(peers);
    let grade = Grade {
        probes: theirs,
        ..Grade::default()
    };
    for details in node.membership.details.values_mut() {
        details.grade = grade;
    }
    node.set_probes(
        NOW,
        ProbeState {
            answered: own,
            ..ProbeState::default()
        },
    );
    node.update_connectivity(NOW, false);
    node
}

/// Returns the decision after `after_ms`, during which only the peers in `acking` have been heard.
fn decision(node: &mut Node, after_ms: u64, acking: &[&str]) -> Decision {
    let now = NOW + ms(after_ms);
    for name in acking {
        let peer = peer(node, name);
        (peer.heard, peer.basis) = (now, Some(now));
    }
    node.isolation.last_frame = now;
    node.expire(now);
    node.update_connectivity(now, false);
    match (node.must_leave_view(now), node.must_hand_over(now)) {
        (true, _) => Decision::Leaves,
        (_, true) => Decision::HandsOver,
        _ => Decision::Serves,
    }
}

#[test]
fn host_yields_only_to_a_better_grade() {
    for own in [ANSWERED, FAILING, UNKNOWN] {
        for theirs in [ANSWERED, FAILING, UNKNOWN] {
            let yields = (own, theirs) == (FAILING, ANSWERED);
            for (after_ms, acking, if_worse) in [
                (250, &[][..], Decision::Serves),
                (251, &[], Decision::Leaves),
                (1999, &["a"], Decision::Serves),
                (2000, &["a"], Decision::HandsOver),
            ] {
                let expected = if yields { if_worse } else { Decision::Serves };
                let actual = decision(&mut graded(&["a"], own, theirs), after_ms, acking);
                assert_eq!(actual, expected, "{own:?} {theirs:?} {after_ms}");
            }
        }
    }
}

#[test]
fn silent_peer_counts_for_as_long_as_the_evidence_allows() {
    // The first column is whether a frame from outside has arrived, and whether it came from the
    // probed machine.
    for (frame, after_ms, stays_out) in [
        (None, 60_000, true),
        (Some(false), 869, true),
        (Some(false), 870, false),
        (Some(true), 19_999, true),
        (Some(true), 20_000, false),
    ] {
        let mut node = graded(&["a"], FAILING, ANSWERED);
        node.isolation.isolated = true;
        let now = NOW + ms(after_ms);
        if let Some(is_from_target) = frame {
            node.handle_outside_frame(now, is_from_target);
        }
        assert_eq!(node.is_isolated(), stays_out, "{frame:?} {after_ms}");
        assert_eq!(node.must_stay_out(now), stays_out, "{frame:?} {after_ms}");
    }
}

#[test]
fn quorum_leaves_if_the_better_peer_is_out_of_the_view() {
    let mut node = graded(&["a", "c"], FAILING, ANSWERED);
    node.membership.details.get_mut("c").unwrap().grade.probes = FAILING;
    assert_eq!(
        [1999, 2000].map(|at| decision(&mut node, at, &["c"])),
        [Decision::Serves, Decision::Leaves]
    );
}

#[test]
fn peer_that_failed_earlier_counts_only_once_nothing_has_arrived_for_long() {
    let mut node = graded(&["a"], FAILING, ANSWERED);
    peer(&mut node, "a").heard = NOW - ms(2801);
    assert_eq!(
        [10_439, 10_440].map(|at| decision(&mut node, at, &[])),
        [Decision::Serves, Decision::Leaves]
    );
}

#[test]
fn host_does_not_yield_to_a_peer_that_cannot_take_over() {
    type Change = fn(&mut Node);
    let changes: [(&str, Change); 5] = [
        ("leaving", |node| {
            report(node, "a").state = HostState::Leaving
        }),
        ("no VIP traffic", |node| {
            report(node, "a").no_delivery = true
        }),
        ("other config", |node| report(node, "a").config.0[0] += 1),
        ("witness", |node| {
            node.cluster.services[0].hosts = [("b".into(), None)].into()
        }),
        ("no quorum", |node| {
            (node.partition, report(node, "a").state) = (Partition::Majority, HostState::Joining)
        }),
    ];
    for (case, change) in changes {
        let mut node = graded(&["a"], FAILING, ANSWERED);
        change(&mut node);
        assert_eq!(decision(&mut node, 300, &[]), Decision::Serves, "{case}");
    }
}

#[test]
fn fault_in_one_ip_version_never_leaves_the_view() {
    let both = |v6| PerVersion {
        v4: Some(true),
        v6: Some(v6),
    };
    assert_eq!(
        decision(&mut graded(&["a"], both(false), both(true)), 300, &[]),
        Decision::Serves
    );
    assert_eq!(
        decision(&mut graded(&["a"], both(false), both(true)), 2000, &["a"]),
        Decision::HandsOver
    );
}

#[test]
fn grades_are_part_of_the_view_only_if_every_member_is_heard() {
    for is_heard in [false, true] {
        let mut node = host(&["a", "c"]);
        if !is_heard {
            node.membership.details.remove("c");
        }
        let before = node.vote();
        node.set_grade(Grade {
            is_held_down: true,
            ..Grade::default()
        });
        node.update_view();
        node.update_tables();
        assert_eq!(
            (
                node.vote() != before,
                node.assigned_slices("dns").is_empty()
            ),
            (is_heard, is_heard)
        );
    }
}

#[test]
fn host_rejoins_on_steady_acknowledgements_unless_no_peer_serves() {
    for (lease_ms, state, after_ms) in [
        (800, HostState::Serving, 1000),
        (3000, HostState::Serving, 3000),
        (800, HostState::Joining, 200),
    ] {
        let mut node = host(&["a"]);
        (node.timing.lease, report(&mut node, "a").state) = (ms(lease_ms), state);
        node.isolation.isolated = true;
        node.record_network_fault(NOW);
        let rejoins = |at: &u64| {
            decision(&mut node, *at, &["a"]);
            node.update_connectivity(NOW + ms(*at), true);
            node.handle_frame(NOW + ms(*at));
            node.update_isolation(NOW + ms(*at));
            !node.is_isolated()
        };
        assert_eq!(
            (100..9000).step_by(100).find(rejoins),
            Some(after_ms),
            "{lease_ms} {state:?}"
        );
    }
}

#[test]
fn switch_frames_do_not_end_isolation() {
    let mut node = host(&["a"]);
    node.handle(NOW + ms(50), super::super::Input::SwitchFrame);
    assert_eq!(node.isolation.last_frame, NOW + ms(50));
    node.isolation.isolated = true;
    node.handle(NOW + ms(60), super::super::Input::SwitchFrame);
    assert!(node.is_isolated());
}

#[test]
fn host_does_not_begin_to_yield_while_the_router_is_returning() {
    for (after_ms, acking) in [(300, &[][..]), (2000, &["a"])] {
        let mut node = graded(&["a"], FAILING, ANSWERED);
        node.set_probes(
            NOW,
            ProbeState {
                answered: FAILING,
                is_improving: true,
                is_dual_stack: false,
            },
        );
        assert_eq!(decision(&mut node, after_ms, acking), Decision::Serves);
    }
}

/// The probes of the two IP versions fail one after the other, so for a moment the second result is
/// outdated.
#[test]
fn only_a_new_reply_counts_as_a_received_frame() {
    let mut node = host(&["a"]);
    let mut last_frame = |at_ms, v4, v6| {
        let answered = PerVersion {
            v4: Some(v4),
            v6: Some(v6),
        };
        node.set_probes(
            NOW + ms(at_ms),
            ProbeState {
                answered,
                is_improving: false,
                is_dual_stack: true,
            },
        );
        node.isolation.last_frame.since(NOW)
    };
    assert_eq!(last_frame(100, true, true), ms(100));
    assert_eq!(last_frame(200, false, true), ms(100));
    assert_eq!(last_frame(300, false, false), ms(100));
    assert_eq!(last_frame(400, false, true), ms(400));
}
