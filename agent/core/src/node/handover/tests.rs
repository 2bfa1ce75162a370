use alloc::format;
use alloc::string::ToString;
use alloc::vec::Vec;

use super::super::testing::{NOW, actions, host, ms, peer, report, set};
use super::*;
use crate::service::Service;
use crate::slice_states::SliceState::{self, *};

const DNS: &str = "dns";

fn claims(slices: &[u32]) -> Claims {
    [(DNS.into(), set(slices))].into()
}

/// Returns the first slice that `host` owns.
fn slice_of(node: &Node, host: &str) -> u32 {
    node.table(DNS).unwrap().slices_of(host).next().unwrap()
}

/// Puts a slice into the state described by a row of a test table.
fn arrange(node: &mut Node, slice: u32, words: &str) {
    let one = || claims(&[slice]);
    for word in words.split(", ").filter(|word| !word.is_empty()) {
        let held = node.handover.held.entry(DNS.into()).or_default();
        match word.split(' ').collect::<Vec<_>>()[..] {
            ["accepts"] => held.accepted.insert(slice),
            ["incoming"] => held.incoming.insert(slice),
            ["sends", "to", to] => held.relaying.entry(to.into()).or_default().insert(slice),
            ["taken"] => node
                .handover
                .handed
                .insert(DNS.into(), set(&[slice]))
                .is_none(),
            ["tail"] => node.handover.relay_until.replace(NOW + ms(1)).is_none(),
            ["patient"] => node.handover.deadline.replace(NOW + ms(1)).is_none(),
            ["disagrees"] => core::mem::take(&mut node.agreement.agreed),
            [host, "is", "dead"] => core::mem::take(&mut peer(node, host).alive),
            [host, "claims"] => {
                core::mem::replace(&mut report(node, host).claims, one()).is_empty()
            }
            [host, "is", "ready"] => {
                core::mem::replace(&mut report(node, host).ready, one()).is_empty()
            }
            [host, "has", "connections"] => {
                core::mem::replace(&mut report(node, host).moving, one()).is_empty()
            }
            [host, "sends", "to", to] => report(node, host)
                .relayed
                .insert(to.into(), one())
                .is_none(),
            _ => panic!("{word}"),
        };
    }
}

#[test]
fn slice_state_transitions() {
    // Columns: the slice's owner in the view, its local state, the peers' reports, and its expected
    // next state.
    let cases: &[(&str, &str, &str, SliceState<'_>)] = &[
        ("b", "", "", Own),
        ("b", "", "a claims", Incoming),
        ("b", "", "a has connections", Shared),
        ("b", "sends to a", "a is dead", Shared),
        ("b", "", "a sends to b", Taking),
        ("b", "", "a sends to c", Incoming),
        ("b", "disagrees", "", Foreign),
        ("b", "incoming, disagrees", "", Incoming),
        ("a", "incoming", "", Moving),
        ("a", "incoming", "c sends to b", Incoming),
        ("a", "accepts, disagrees", "", Own),
        ("a", "accepts, disagrees", "c claims", Moving),
        // `patient` means that the next owner is given time to prepare.
        ("a", "accepts", "", Moving),
        ("a", "accepts, patient", "", Own),
        ("a", "accepts, patient", "a is dead", Moving),
        ("a", "accepts, patient", "a is ready", Relaying("a")),
        ("a", "sends to a", "a is ready", Relaying("a")),
        ("a", "sends to a, patient", "", Moving),
        // The slice has since been assigned to a different owner.
        ("c", "sends to a", "a is ready", Moving),
        ("c", "sends to a, patient", "a is ready", Relaying("a")),
        (
            "c",
            "sends to a, patient",
            "a is ready, c is ready",
            Relaying("c"),
        ),
        // The other host has acquired the slice.
        (
            "a",
            "sends to a, taken",
            "a claims, a is ready",
            Relaying("a"),
        ),
        ("a", "sends to a, taken, tail", "a claims", Relaying("a")),
        ("a", "sends to a, taken", "a claims", Moving),
        ("a", "sends to a, taken, tail", "a is ready", Moving),
    ];
    for (owner, here, others, next) in cases {
        let mut node = host(&["a", "c"]);
        let slice = slice_of(&node, owner);
        arrange(&mut node, slice, here);
        arrange(&mut node, slice, others);
        let case = format!("{owner}'s slice, {here}; {others}");
        assert_eq!(node.target(DNS, true).state(slice), *next, "{case}");
        // Without a lease, a host can release slices but not acquire any.
        let without = node.target(DNS, false);
        assert!(
            !without.accepted.contains(slice) || here.contains("accepts"),
            "{case}"
        );
    }
}

/// Returns the kernel change that the host requested, if any.
fn requested_change(node: &mut Node) -> Option<Change> {
    actions(node).into_iter().find_map(|action| match action {
        Action::Apply(change) => Some(change),
        _ => None,
    })
}

#[test]
fn handover_times_out_after_one_and_a_half_expiry_periods() {
    let mut node = host(&["a", "c"]);
    let (mine, slice) = (node.assigned_slices(DNS), slice_of(&node, "a"));
    node.handover.held.entry(DNS.into()).or_default().accepted = mine.union(&set(&[slice]));
    node.agreement.agreed = false;
    for at in [0, 1304] {
        node.hand_over(NOW + ms(at), false, true);
        assert_eq!(requested_change(&mut node), None, "after {at} ms");
    }
    node.hand_over(NOW + ms(1305), false, true);
    assert_eq!(
        requested_change(&mut node).unwrap().slices[DNS].accepted,
        mine
    );
}

#[test]
fn retries_rejected_kernel_change_after_one_heartbeat() {
    let mut node = host(&["a", "c"]);
    node.handover.stale = true;
    node.hand_over(NOW, false, true);
    let first = requested_change(&mut node).unwrap();
    assert_eq!(first.slices[DNS].accepted, node.assigned_slices(DNS));
    node.handle_commit(NOW, first.id, false);
    node.hand_over(NOW + ms(99), false, true);
    assert_eq!(requested_change(&mut node), None);
    node.hand_over(NOW + ms(100), false, true);
    assert_eq!(requested_change(&mut node).unwrap().slices, first.slices);
}

#[test]
fn acquired_slices_are_unsettled_until_the_kernel_confirms_them() {
    let mut node = host(&["a", "c"]);
    node.handover.stale = true;
    node.hand_over(NOW, false, true);
    let change = requested_change(&mut node).unwrap();
    let service = node.status(NOW).services.remove(0);
    assert!(
        service.owned > 0 && service.unsettled == service.owned,
        "{service:?}"
    );
    node.handle_commit(NOW, change.id, true);
    assert_eq!(node.status(NOW).services[0].unsettled, 0);
}

#[test]
fn only_one_kernel_change_is_in_flight() {
    let mut node = host(&["a", "c"]);
    let mut asks = |slices: &[u32], answered: u64| {
        node.handle_commit(NOW, answered, true);
        report(&mut node, "a").claims = claims(slices);
        node.handover.stale = true;
        node.hand_over(NOW, false, true);
        requested_change(&mut node).map(|change| change.id)
    };
    let first = asks(&[], 0).unwrap();
    assert_eq!(asks(&[0, 1, 2, 3, 4, 5, 6, 7], 0), None);
    let second = asks(&[0, 1, 2, 3, 4, 5, 6, 7], first).unwrap();
    assert_eq!(
        asks(&[], first),
        None,
        "an answer to the first change is none to the second"
    );
    assert!(asks(&[], second).is_some());
}

#[test]
fn acquires_no_slices_once_lease_expires() {
    for (left, acquires) in [(1, true), (0, false)] {
        let mut node = host(&["a", "c"]);
        node.handover.stale = true;
        node.lease.granted = Some(NOW + ms(left));
        node.hand_over(NOW, false, true);
        assert_eq!(
            requested_change(&mut node)
                .is_some_and(|change| !change.slices[DNS].accepted.is_empty()),
            acquires
        );
    }
}

/// Computing tables is slow with many hosts, so it is skipped for a view that is neither agreed nor
/// stable.
#[test]
fn computes_ownership_only_for_agreed_or_stable_view() {
    for (lasts, backed, serves) in [
        (false, false, true),
        (true, false, true),
        (false, true, true),
        (true, true, false),
    ] {
        let mut node = host(&["a", "c"]);
        node.agreement.tables.clear();
        if !serves {
            node.phase = Phase::Joining { since: NOW };
        }
        node.hand_over(NOW, lasts, backed);
        assert_eq!(
            node.table(DNS).is_some(),
            serves && (lasts || backed),
            "{lasts} {backed} {serves}"
        );
    }
}

#[test]
fn relaying_continues_for_100_ms_after_takeover() {
    let mut node = host(&["a", "c"]);
    node.handover.held.entry(DNS.into()).or_default().relaying =
        [("a".into(), set(&[1, 2]))].into();
    *report(&mut node, "a") = Report {
        claims: claims(&[2, 3]),
        ..report(&mut node, "a").clone()
    };
    let says = peer(&mut node, "a").report.clone();
    for (at, hears, on, ends) in [
        (0, false, false, false),
        (10, true, true, false),
        (109, true, true, false),
        (110, true, false, true),
    ] {
        if hears {
            node.handover.record_handed_over(&says);
            assert_eq!(node.handover.handed, claims(&[2]));
        }
        node.last_step = NOW + ms(at);
        node.handover.end_relays(node.last_step);
        assert_eq!(
            (node.in_relay_tail(), node.handover.stale),
            (on, ends),
            "after {at} ms"
        );
    }
    node.handover.handed.clear();
    node.handover.end_relays(NOW + ms(111));
    assert_eq!(node.handover.relay_until, None);
}

#[test]
fn relayed_slices_are_grouped_by_recipient() {
    let relaying = [("a".into(), set(&[1])), ("c".into(), set(&[]))].into();
    let held = [(
        DNS.into(),
        ServiceSlices {
            relaying,
            ..ServiceSlices::default()
        },
    )]
    .into();
    assert_eq!(relayed(&held), [("a".to_string(), claims(&[1]))].into());
}

#[test]
fn change_reports_acquired_and_released_slices() {
    for (before, after, acquired, released) in [
        (&[1][..], &[2, 3][..], 2, 1),
        (&[1, 2], &[], 0, 2),
        (&[], &[1], 1, 0),
        (&[1], &[1], 0, 0),
    ] {
        let mut node = host(&["a", "c"]);
        // After a host fails, the peers' connection lists for its slices stay valid until those
        // slices are released.
        report(&mut node, "c").claims = claims(&[1, 2]);
        let dead = peer(&mut node, "c").report.clone();
        node.record_host_failure(NOW, &dead);
        node.handover.held.entry(DNS.into()).or_default().accepted = set(before);
        actions(&mut node);
        let target = ServiceSlices {
            accepted: set(after),
            ..ServiceSlices::default()
        };
        node.apply([(DNS.into(), target)].into());
        let round = if released > 0 { node.stamp.seq + 1 } else { 0 };
        assert_eq!(node.list_round().seq, round);
        assert_eq!(node.own_claims(), claims(&[before, after].concat()));
        // Hosts that relay to this one must be notified of the acquisition immediately.
        let is_told =
            |actions: &[Action]| actions.iter().any(|a| matches!(a, Action::Publish { .. }));
        assert_eq!(is_told(&actions(&mut node)), acquired > 0);
        node.handle_commit(NOW, node.handover.change_id, true);
        assert_eq!(node.own_claims(), claims(after));
        let moved = Event::SlicesMoved {
            acquired,
            released,
            owned: after.len() as u32,
        };
        let is_noted = actions(&mut node).contains(&Action::EmitEvent(moved));
        assert_eq!(is_noted, acquired + released > 0, "{before:?} {after:?}");
    }
}

#[test]
fn all_claimed_requires_peers_to_claim_every_slice() {
    let mut node = host(&["a", "c"]);
    for (a, c, all) in [
        (&[0, 1, 2, 3][..], &[4, 5, 6][..], false),
        (&[0, 1, 2, 3], &[4, 5, 6, 7], true),
    ] {
        report(&mut node, "a").claims = claims(a);
        report(&mut node, "c").claims = claims(c);
        assert_eq!(node.all_claimed(), all);
    }
}

#[test]
fn keeps_only_connections_from_previous_incarnation() {
    let mut node = host(&["a", "c"]);
    let held = ServiceSlices {
        accepted: set(&[1]),
        moving: set(&[2]),
        ..ServiceSlices::default()
    };
    node.handover.held = [(DNS.into(), held)].into();
    let left = ServiceSlices {
        moving: set(&[1, 2]),
        ..ServiceSlices::default()
    };
    assert_eq!(node.connections_only_states(), [(DNS.into(), left)].into());
}

#[test]
fn skips_handover_wait_when_no_slices_are_released() {
    for gives in [false, true] {
        let mut node = host(&["a"]);
        let slice = (0..8)
            .find(|slice| node.assigned_slices(DNS).contains(*slice) != gives)
            .unwrap();
        arrange(&mut node, slice, "accepts, patient");
        if !gives {
            node.handover.held.entry(DNS.into()).or_default().accepted = node.assigned_slices(DNS);
        }
        node.handover.stale = true;
        node.hand_over(NOW, false, true);
        assert_eq!(node.handover.deadline.is_some(), gives);
    }
}

/// Releasing a slice before its next owner is ready causes packet loss.
#[test]
fn handover_timeout_grows_with_slice_count() {
    let mut node = host(&["a"]);
    let mut patience = |services: usize, slices| {
        node.cluster.services = (0..services)
            .map(|n| Service::shared(format!("s{n}")))
            .collect();
        node.cluster.slices = slices;
        node.handover_timeout().as_millis()
    };
    assert_eq!(
        [
            patience(1, 8),
            patience(16, 1024),
            patience(64, 1024),
            patience(64, 4096)
        ],
        [1305, 1305, 2779, 8677]
    );
}
