use alloc::sync::Arc;
use alloc::vec;

use super::super::membership::Peer;
use super::super::testing::{NOW, host, ms, peer, report, set};
use super::*;
use crate::report::HostState;
use crate::view::ConfigId;

const OTHER: ConfigId = ConfigId([9; 16]);

fn report_mut(peer: &mut Peer) -> &mut Report {
    Arc::make_mut(&mut peer.report)
}

#[test]
fn agreement_requires_all_live_hosts_to_confirm_view() {
    type Change = fn(&mut Peer);
    let cases: &[(&str, Change, bool)] = &[
        ("all agree", |_| {}, true),
        ("another view", |p| report_mut(p).view = None, false),
        (
            "dead, with another view",
            |p| (p.alive, report_mut(p).view) = (false, None),
            true,
        ),
        (
            "it has not heard of our view",
            |p| p.acked_seq = Some(39),
            false,
        ),
        (
            "another definition",
            |p| report_mut(p).config = OTHER,
            false,
        ),
        (
            "it joins",
            |p| (report_mut(p).config, report_mut(p).state) = (OTHER, HostState::Joining),
            true,
        ),
        (
            "it joins and has not heard of our view",
            |p| {
                (report_mut(p).config, report_mut(p).state, p.acked_seq) =
                    (OTHER, HostState::Joining, Some(39))
            },
            false,
        ),
    ];
    for (case, change, agrees) in cases {
        let mut node = host(&["a", "c"]);
        change(peer(&mut node, "a"));
        assert_eq!(node.everyone_agrees(), *agrees, "{case}");
    }
}

#[test]
fn view_counts_as_vote_only_without_serving_outsiders() {
    for (state, alive, votes) in [
        (HostState::Serving, true, false),
        (HostState::Joining, true, true),
        (HostState::Serving, false, true),
    ] {
        let mut node = host(&["a", "c"]);
        assert!(node.report().view.is_some());
        peer(&mut node, "a").alive = alive;
        (report(&mut node, "a").config, report(&mut node, "a").state) = (OTHER, state);
        node.agreement.stale = true;
        node.update_view();
        assert_eq!(
            node.report().view.is_some(),
            votes,
            "{state:?}, alive: {alive}"
        );
    }
}

#[test]
fn earlier_acks_do_not_confirm_new_view() {
    let mut node = host(&["a", "c"]);
    peer(&mut node, "c").alive = false;
    node.agreement.stale = true;
    node.update_view();
    // The next report is the first to contain the new view.
    assert_eq!((node.view_entry_seq(), node.stamp.seq), (51, 50));
}

/// Whether a host holds a `mode: single` service depends on the owner of its 8 slices and on how
/// many of them the host accepts.
#[test]
fn single_mode_holder_changes_only_after_all_slices_move() {
    let cases = [
        (false, "b", 8, false, true),
        (false, "b", 7, false, false),
        (false, "b", 7, true, true),
        (false, "a", 8, false, false),
        (false, "a", 1, true, true),
        (false, "a", 0, true, false),
        (true, "b", 8, false, false),
    ];
    for (preempt, owner, accepted, before, after) in cases {
        let mut node = host(&["a", "c"]);
        let service = &mut node.cluster.services[0];
        (service.mode, service.hosts) = (Mode::Single { preempt }, vec![(owner.into(), None)]);
        node.agreement.tables.clear();
        node.update_tables();
        let all: vec::Vec<u32> = (0..accepted).collect();
        node.handover.held.entry("dns".into()).or_default().accepted = set(&all);
        if before {
            node.holds.insert("dns".into());
        }
        node.update_holds();
        assert_eq!(
            !node.holds.is_empty(),
            after,
            "{owner}'s service, {accepted} slices, held: {before}"
        );
        assert_eq!(node.agreement.stale, before != after);
    }
}

/// Computing the tables is slow when there are many hosts.
#[test]
fn reuses_cached_tables_when_host_restarts_or_returns() {
    let mut node = host(&["a", "c"]);
    let mut changes = |change: fn(&mut Peer)| {
        change(peer(&mut node, "a"));
        node.agreement.stale = true;
        node.update_view();
        node.update_tables();
        let present = node
            .table("dns")
            .map(|table| table.slices_of("a").count() > 0);
        (node.agreement.tables.kept.len(), present)
    };
    assert_eq!(changes(|p| p.alive = false), (2, Some(false)));
    assert_eq!(changes(|p| p.alive = true), (2, Some(true)));
    assert_eq!(
        changes(|p| report_mut(p).stamp.incarnation += 1),
        (2, Some(true))
    );
    assert_eq!(changes(|p| p.heard = NOW - ms(1)), (2, Some(true)));
    assert_eq!(changes(|p| report_mut(p).weight = 2), (3, Some(true)));
}
