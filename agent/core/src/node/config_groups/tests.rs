//! Tests for choosing between config groups.

use alloc::vec::Vec;

use super::super::testing::{NOW, OUR_CONFIG, host, ms, peer, report, set};
use super::super::{Node, Phase};
use super::*;
use crate::report::{HostState, ReceivedReport, Stamp};
use crate::slices::SliceSet;

const OTHER: ConfigId = ConfigId([9; 16]);

fn names(hosts: &[&str]) -> Vec<String> {
    hosts.iter().map(|&host| host.into()).collect()
}

#[test]
fn smaller_config_group_yields() {
    use HostState::{Joining, Leaving, Serving};
    type Others = [(u8, HostState); 3];
    // Columns: whether this host is serving, the peers' configs (ours is 5) and states, and the
    // hosts that it yields to.
    let cases: &[(bool, Others, Option<&[&str]>)] = &[
        (false, [(5, Joining), (5, Joining), (5, Joining)], None),
        // The larger group wins, and a tie goes to the group that is already serving.
        (false, [(9, Serving), (5, Joining), (5, Joining)], None),
        (
            false,
            [(1, Serving), (1, Joining), (5, Joining)],
            Some(&["a", "c"]),
        ),
        (true, [(1, Serving), (1, Joining), (5, Joining)], None),
        (
            true,
            [(9, Joining), (9, Serving), (9, Joining)],
            Some(&["a", "c", "d"]),
        ),
        // A serving host does not yield to hosts that are waiting.
        (true, [(9, Joining), (9, Joining), (9, Joining)], None),
        // No host yields to hosts that have handed over their slices.
        (false, [(9, Leaving), (9, Leaving), (9, Leaving)], None),
        // Otherwise the greater digest wins.
        (false, [(9, Serving), (5, Serving), (5, Joining)], None),
        (
            false,
            [(1, Joining), (1, Joining), (1, Joining)],
            Some(&["a", "c", "d"]),
        ),
        (false, [(1, Joining), (1, Joining), (5, Joining)], None),
        (
            false,
            [(9, Joining), (9, Joining), (5, Joining)],
            Some(&["a", "c"]),
        ),
        (
            true,
            [(9, Serving), (9, Serving), (5, Serving)],
            Some(&["a", "c"]),
        ),
        (true, [(1, Serving), (1, Serving), (5, Serving)], None),
    ];
    for (serves, others, winners) in cases {
        let mut node = host(&["a", "c", "d"]);
        if !serves {
            node.phase = Phase::Joining { since: NOW };
        }
        for (name, (id, state)) in ["a", "c", "d"].into_iter().zip(others) {
            (
                report(&mut node, name).config,
                report(&mut node, name).state,
            ) = (ConfigId([*id; 16]), *state);
        }
        assert_eq!(
            node.outvoted_by(),
            winners.map(names),
            "{serves} {others:?}"
        );
        if *serves {
            assert!(!node.yield_if_outvoted(NOW), "its connections stay");
            assert_eq!(node.yields(), winners.is_some(), "{others:?}");
        }
    }
}

#[test]
fn does_not_yield_to_down_hosts_or_hosts_staging_our_config() {
    type Change = fn(&mut Node);
    let cases: [(Change, Option<Vec<String>>); 3] = [
        (|_| {}, Some(names(&["a", "c"]))),
        (|n| peer(n, "a").alive = false, None),
        (|n| report(n, "a").staged = Some(OUR_CONFIG), None),
    ];
    for (change, winners) in cases {
        let mut node = host(&["a", "c", "d"]);
        node.phase = Phase::Joining { since: NOW };
        for (name, id, state) in [
            ("a", OTHER, HostState::Serving),
            ("c", OTHER, HostState::Joining),
            ("d", OUR_CONFIG, HostState::Joining),
        ] {
            (
                report(&mut node, name).config,
                report(&mut node, name).state,
            ) = (id, state);
        }
        change(&mut node);
        assert_eq!(node.outvoted_by(), winners);
    }
}

/// Otherwise it would serve no new clients until its last connection had closed.
#[test]
fn outvoted_host_resumes_when_peers_adopt_its_config() {
    let mut node = host(&["a", "c"]);
    node.handover.held.entry("dns".into()).or_default().moving = set(&[1]);
    ["a", "c"]
        .iter()
        .for_each(|name| report(&mut node, name).config = OTHER);
    for (changes, state) in [
        ("", HostState::Leaving),
        ("a", HostState::Leaving),
        ("c", HostState::Serving),
    ] {
        if !changes.is_empty() {
            report(&mut node, changes).config = OUR_CONFIG;
        }
        node.step(NOW, false);
        assert_eq!(node.state(), state, "{changes}");
    }
}

/// An old config file was restored that lists only this host, while the other hosts have long been
/// using a different one.
#[test]
fn waits_for_hosts_not_listed_in_config() {
    let joins = || {
        let mut node = host(&[]);
        node.phase = Phase::Joining { since: NOW };
        node
    };
    let hears = |node: &mut Node, name: &str, seq, state| {
        let stamp = Stamp {
            incarnation: 1,
            seq,
        };
        let report = Arc::new(Report::minimal(name.into(), stamp, OTHER, state));
        node.handle_report(
            NOW,
            ReceivedReport {
                report,
                stamp,
                acknowledged: None,
            },
        );
    };
    let mut node = joins();
    hears(&mut node, "x", 1, HostState::Serving);
    assert_eq!(
        node.outvoted_by(),
        None,
        "without its details, it may belong to another cluster"
    );
    node.set_details("x".into(), node.own_details());
    hears(&mut node, "x", 2, HostState::Serving);
    assert_eq!(node.outvoted_by(), Some(names(&["x"])));
    assert!(
        node.membership.peers.is_empty() && node.report().heard.contains_key("x"),
        "it is answered, and counts for nothing else"
    );
    node.expire(NOW + node.expiry());
    assert_eq!(node.outvoted_by(), None, "it has gone");

    let mut node = host(&[]);
    for name in ["x", "y"] {
        node.set_details(name.into(), node.own_details());
    }
    hears(&mut node, "x", 1, HostState::Joining);
    hears(&mut node, "y", 1, HostState::Joining);
    assert_eq!(
        node.outvoted_by(),
        None,
        "they wait, and may be on their way to our definition"
    );
    hears(&mut node, "y", 2, HostState::Serving);
    assert_eq!(node.outvoted_by(), Some(names(&["x", "y"])));
    node.handover.held.entry("dns".into()).or_default().accepted = set(&[1, 2]);
    node.connections.follow.services.insert("dns".into());
    node.yield_if_outvoted(NOW);
    assert!(node.yields());
    let slices = node.target("dns", true);
    assert_eq!(
        (slices.accepted, slices.moving),
        (SliceSet::new(), set(&[1, 2])),
        "its connections stay"
    );
}

/// All agents were killed, and this one starts with a config file that lists no other hosts.
#[test]
fn waits_for_leases_of_unknown_hosts_after_crash() {
    for (crashed, listens_ms) in [(false, 400), (true, 870)] {
        let Node {
            me: host,
            cluster,
            timing,
            ..
        } = host(&[]);
        let leftover = crashed
            .then(|| ("dns".into(), Default::default()))
            .into_iter()
            .collect();
        let start = super::super::StartParams {
            host,
            cluster,
            timing,
            leftover,
            ..Default::default()
        };
        let node = Node::start(start, NOW);
        let listens = |after| node.is_listening_for_unlisted_hosts(NOW + ms(after), NOW);
        assert!(listens(listens_ms - 1) && !listens(listens_ms), "{crashed}");
    }
}
