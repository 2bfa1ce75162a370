//! Tests for completing a leave and for serving as a last resort.

use alloc::vec::Vec;

use super::super::testing::{NOW, host, ms, peer, report, set};
use super::*;

fn leaves(node: &Node) -> Leave {
    match node.phase {
        Phase::Leaving(leave) => leave,
        phase => panic!("{phase:?}"),
    }
}

/// Returns a leaving host that still has open connections in its slices.
fn busy(others: &[&str]) -> Node {
    let mut node = host(others);
    node.handover.held.entry("dns".into()).or_default().moving = set(&[1]);
    node.leave(NOW, Cause::Requested);
    node
}

#[test]
fn leaving_host_waits_for_connections_while_a_peer_remains() {
    let mut node = busy(&["a", "c"]);
    let late = NOW + node.leave_timeout() * 5;
    node.try_to_stop(late, leaves(&node));
    assert!(!leaves(&node).last);

    report(&mut node, "a").state = HostState::Leaving;
    peer(&mut node, "c").alive = false;
    node.try_to_stop(late, leaves(&node));
    assert_eq!(
        (leaves(&node).last, leaves(&node).since),
        (true, late),
        "it counts from then on"
    );
    node.try_to_stop(late + node.leave_timeout() - ms(1), leaves(&node));
    node.try_to_stop(late + node.leave_timeout(), leaves(&node));
    assert_eq!(node.phase, Phase::Left);
}

#[test]
fn single_host_cluster_exits_immediately() {
    let mut node = busy(&[]);
    node.try_to_stop(NOW, leaves(&node));
    node.try_to_stop(NOW, leaves(&node));
    assert_eq!(node.phase, Phase::Left);
}

#[test]
fn re_adding_host_cancels_only_config_triggered_leave() {
    for (cause, phase) in [
        (Cause::Removed, true),
        (Cause::Outvoted, true),
        (Cause::Requested, false),
    ] {
        let mut node = host(&["a"]);
        node.leave(NOW, cause);
        node.cancel_config_leave();
        assert_eq!(node.phase == Phase::Serving, phase, "{cause:?}");
    }
}

#[test]
fn marks_last_resort_hosts_only_if_all_members_are_heard() {
    let marked = |node: &Node| {
        let view = node.agreement.view.clone().unwrap();
        let last = view
            .members
            .into_iter()
            .filter(|(_, member)| member.is_last_resort());
        last.map(|(host, _)| host).collect::<Vec<_>>()
    };
    let mut node = host(&["a", "c"]);
    report(&mut node, "a").weight = 0;
    report(&mut node, "c").state = HostState::Joining;
    report(&mut node, "c").weight = 0;
    node.drained.insert("dns".into());
    node.agreement.stale = true;
    let details = core::mem::take(&mut node.membership.details);
    node.update_view();
    assert_eq!(marked(&node), [""; 0], "the others have not been heard yet");
    node.membership.details = details;
    node.agreement.stale = true;
    node.update_view();
    assert_eq!(marked(&node), ["a", "b"], "who joins does not serve");
}

/// When hosts are missing, a joining host listens for two expiry periods.
#[test]
fn leave_timeout_is_longer_when_a_peer_is_about_to_serve() {
    let mut node = busy(&["a"]);
    report(&mut node, "a").state = HostState::Joining;
    assert_eq!(node.leave_timeout(), node.expiry() * 2);
    report(&mut node, "a").candidate = true;
    assert_eq!(node.leave_timeout(), node.expiry() * 3);
    report(&mut node, "a").state = HostState::Serving;
    assert_eq!(
        node.leave_timeout(),
        node.expiry() * 3,
        "it has yet to take over"
    );
}

#[test]
fn leaving_host_yields_to_hosts_with_other_protocol_version() {
    for (part, takes) in [
        (ServingRole::None, true),
        (ServingRole::Candidate, false),
        (ServingRole::Serving, false),
    ] {
        let mut node = busy(&["a"]);
        peer(&mut node, "a").alive = false;
        node.quorum.majority_heard = NOW - ms(5000);
        node.handle_other_version(NOW, "a".into(), part, true);
        node.step(NOW, false);
        assert_eq!(
            !node.handover.held["dns"].accepted.is_empty(),
            takes,
            "{part:?}"
        );
    }
}
