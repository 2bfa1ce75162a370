//! Mutations that random faults expose too rarely. Each test states what a rule guarantees, and
//! checks that this fails without it.

use super::Mutation;
use crate::node::testing::{NOW, host, ms, peer, set};
use crate::node::{Input, Node, Phase};
use crate::slice_states::ServiceSlices;

fn assert_needs(rule: Mutation, holds: impl Fn(Node) -> bool) {
    assert!(holds(host(&["a"])), "it does not hold with all rules");
    assert!(
        !holds(Node {
            mutation: Some(rule),
            ..host(&["a"])
        }),
        "it also holds with {rule:?}"
    );
}

fn relay_to_peer(node: &mut Node, slice: u32) {
    let relaying = [("a".into(), set(&[slice]))].into();
    node.handover.held.insert(
        "dns".into(),
        ServiceSlices {
            relaying,
            ..ServiceSlices::default()
        },
    );
}

#[test]
fn slice_that_is_taken_back_during_its_relay_resets_nothing() {
    assert_needs(Mutation::ResetsTakenBack, |mut node| {
        let slice = node.assigned_slices("dns").iter().next().unwrap();
        relay_to_peer(&mut node, slice);
        node.target("dns", true).shared.contains(slice)
    });
}

#[test]
fn slice_that_was_handed_over_is_not_relayed_again() {
    assert_needs(Mutation::ForgetHandedOver, |mut node| {
        let slice = (0..8)
            .find(|slice| !node.assigned_slices("dns").contains(*slice))
            .unwrap();
        relay_to_peer(&mut node, slice);
        node.handover.handed.insert("dns".into(), set(&[slice]));
        crate::node::testing::report(&mut node, "a")
            .ready
            .insert("dns".into(), set(&[slice]));
        node.target("dns", true).all_relaying().is_empty()
    });
}

#[test]
fn lease_of_the_next_agent_ends_if_a_silent_peer_returns_without_hearing_it() {
    assert_needs(Mutation::CheckpointOmitsSilentPeers, |mut node| {
        peer(&mut node, "a").heard = NOW - ms(500);
        node.save_checkpoint();
        let mut next = host(&["a"]);
        next.resume_from(NOW, *node.saved_checkpoint().unwrap(), Some(NOW + ms(800)));
        let returned = peer(&mut next, "a");
        (returned.heard, returned.acked_seq) = (NOW, Some(1));
        next.provable_lease(NOW) < Some(NOW)
    });
}

#[test]
fn first_frame_after_a_network_fault_does_not_end_the_isolation() {
    assert_needs(Mutation::NoHoldDown, |mut node| {
        node.record_network_fault(NOW);
        node.rejoin(NOW);
        node.handle(NOW, Input::Frame);
        node.is_isolated()
    });
}

#[test]
fn host_that_was_stalled_for_its_listening_period_keeps_listening() {
    assert_needs(Mutation::StallCountsAsListening, |mut node| {
        node.membership.peers.clear();
        node.phase = Phase::Joining { since: NOW };
        node.handle(NOW + node.listening_period(), Input::Tick);
        !node.serves()
    });
}

#[test]
fn joining_host_waits_for_an_acknowledgement_from_its_listening_period() {
    assert_needs(Mutation::ReportCountsAsAck, |mut node| {
        node.phase = Phase::Joining { since: NOW };
        peer(&mut node, "a").basis = Some(NOW - ms(100));
        node.reason_to_hold(NOW, NOW).is_some()
    });
}
