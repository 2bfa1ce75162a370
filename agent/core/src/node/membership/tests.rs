use alloc::borrow::ToOwned;

use super::super::Phase;
use super::super::leaving::{Cause, Leave};
use super::super::testing::{NOW, OUR_CONFIG, actions, host, ms, peer, report, set};
use super::super::{
    Action, ConnectionTracking, HoldReason, Input, Partition, Recipients, Sources, Staged,
    UNAUTHENTICATED_INTERVAL,
};
use super::*;
use crate::report::{Claims, INCARNATION_MAX, ServingRole};
use crate::view::ConfigId;

const OTHER: ConfigId = ConfigId([9; 16]);

fn stamp(incarnation: u64, seq: u64) -> Stamp {
    Stamp { incarnation, seq }
}

fn claims(slices: &[u32]) -> Claims {
    [("dns".into(), set(slices))].into()
}

fn names(hosts: &[&str]) -> Vec<String> {
    hosts.iter().map(|&host| host.to_owned()).collect()
}

/// Converts `time` to milliseconds from now.
fn from_now(time: Time) -> i64 {
    (time.0 as i64 - NOW.0 as i64) / 1_000_000
}

/// Delivers a host's next report, which is its previous report with `change` applied.
fn deliver_report(
    node: &mut Node,
    name: &str,
    acknowledged: Option<Stamp>,
    change: impl FnOnce(&mut Report),
) {
    let mut report = report(node, name).clone();
    report.stamp.seq = peer(node, name).stamp.seq + 1;
    change(&mut report);
    node.handle_report(
        NOW,
        ReceivedReport {
            stamp: report.stamp,
            report: Arc::new(report),
            acknowledged,
        },
    );
}

/// Stages a config that lists only the host `staged`.
fn stage_another_host(node: &mut Node) {
    let mut cluster = node.cluster.clone();
    cluster.config = OTHER;
    cluster.hosts = [("staged".into(), 1)].into();
    let follow = ConnectionTracking {
        drain_timeout: ms(0),
        ..ConnectionTracking::default()
    };
    node.stage(Staged {
        cluster,
        follow,
        sources: Sources::new(),
    });
}

#[test]
fn accepts_only_newer_reports_from_configured_hosts() {
    let cases = [
        ("a", stamp(1, 11), true),
        ("a", stamp(2, 0), true),
        ("a", stamp(1, 10), false),
        ("a", stamp(1, 9), false),
        ("a", stamp(INCARNATION_MAX + 1, 0), false),
        ("configured", stamp(1, 1), true),
        ("staged", stamp(1, 1), true),
        ("stranger", stamp(1, 1), false),
        // It is leaving with our config, so the config must have listed it before.
        ("leaving", stamp(1, 1), true),
    ];
    for (name, stamp, is_news) in cases {
        let mut node = host(&["a", "configured"]);
        node.membership.peers.remove("configured");
        stage_another_host(&mut node);
        peer(&mut node, "a").heard = NOW - ms(100);
        let state = if name == "leaving" {
            HostState::Leaving
        } else {
            HostState::Serving
        };
        let report = Arc::new(Report::minimal(name.into(), stamp, OUR_CONFIG, state));
        node.handle_report(
            NOW,
            ReceivedReport {
                report,
                stamp,
                acknowledged: None,
            },
        );
        assert_eq!(
            node.membership
                .peers
                .get(name)
                .is_some_and(|p| p.heard == NOW),
            is_news,
            "{name} {stamp:?}"
        );
    }
}

#[test]
fn report_updates_ack_state() {
    // Columns: the peer's incarnation, its acknowledgement, the report of ours that counts as
    // acknowledged (provided that the peer has not lost track of this incarnation), and the time
    // since which the peer cannot have declared us down.
    let cases = [
        (1, Some(stamp(7, 50)), Some(50), Some(0)),
        (1, Some(stamp(7, 48)), Some(48), Some(-200)),
        (1, Some(stamp(7, 47)), None, Some(-200)),
        (1, Some(stamp(7, 0)), None, Some(-200)),
        (1, Some(stamp(6, 50)), None, Some(-200)),
        (1, None, None, Some(-200)),
        (2, Some(stamp(7, 47)), Some(47), Some(-300)),
        (2, None, None, None),
    ];
    for (incarnation, acknowledged, answered, basis) in cases {
        let mut node = host(&["a", "c"]);
        let a = peer(&mut node, "a");
        (a.acked_seq, a.basis) = (Some(48), Some(NOW - ms(200)));
        deliver_report(&mut node, "a", acknowledged, |r| {
            r.stamp.incarnation = incarnation
        });
        let a = peer(&mut node, "a");
        let now = (a.acked_seq, a.basis.map(from_now));
        assert_eq!(now, (answered, basis), "{incarnation} {acknowledged:?}");
    }
}

/// Other hosts may have reached agreement without it in the meantime, and may take over because the
/// hosts missing from their view are not a majority.
#[test]
fn acks_sent_while_held_down_do_not_shorten_probation() {
    let mut node = host(&["a", "c"]);
    deliver_report(&mut node, "a", Some(stamp(7, 50)), |r| {
        (r.has_promised, r.state) = (Promised::Everyone, HostState::Joining)
    });
    deliver_report(&mut node, "a", Some(stamp(7, 50)), |r| {
        r.has_promised = Promised::Nobody
    });
    assert_eq!(peer(&mut node, "a").constant_since, NOW);
}

#[test]
fn detects_ack_gap_after_one_lease_and_silence_after_half() {
    for (answered, heard, constant_since, back) in [
        (799, 399, -5000, -5000),
        (800, 399, 0, -5000),
        (799, 400, -5000, 0),
    ] {
        let mut node = host(&["a", "c"]);
        let a = peer(&mut node, "a");
        (a.basis, a.heard, a.back) = (Some(NOW - ms(answered)), NOW - ms(heard), NOW - ms(5000));
        deliver_report(&mut node, "a", None, |_| {});
        let a = peer(&mut node, "a");
        assert_eq!(
            (from_now(a.constant_since), from_now(a.back)),
            (constant_since, back)
        );
    }
    let known = PeerAckState {
        silent: ms(300),
        ..PeerAckState::default()
    };
    let report = Arc::clone(&peer(&mut host(&["a"]), "a").report);
    assert_eq!(
        Peer::from_checkpoint(NOW, report, true, Some(known)).heard,
        NOW - ms(300)
    );
}

/// A host that is joining and isolated has lost the slices of its previous incarnation.
#[test]
fn departed_or_isolated_joining_host_counts_as_down() {
    for (state, deaf, alive) in [
        (HostState::Serving, false, true),
        (HostState::Serving, true, true),
        (HostState::Joining, false, true),
        (HostState::Joining, true, false),
        (HostState::Left, false, false),
    ] {
        for (was_alive, was_lost) in [(true, false), (false, false), (false, true)] {
            let mut node = host(&["a", "c"]);
            report(&mut node, "a").claims = claims(&[1]);
            (peer(&mut node, "a").alive, peer(&mut node, "a").lost) = (was_alive, was_lost);
            deliver_report(&mut node, "a", None, |r| {
                r.state = state;
                if deaf {
                    r.has_promised = Promised::Everyone;
                }
            });
            let a = peer(&mut node, "a");
            assert_eq!(
                (a.alive, a.lost),
                (alive, was_lost && deaf),
                "{state:?}, deaf: {deaf}"
            );
            let dies = was_alive && deaf && !alive;
            assert_eq!(
                node.orphans.slices().is_empty(),
                !dies,
                "{state:?}, deaf: {deaf}, {was_alive}"
            );
        }
    }
}

#[test]
fn report_changes_invalidate_view_or_slices() {
    type Change = fn(&mut Report);
    // Expected results: whether the view may change, whether slices may move within the same view,
    // and the number of operator events.
    let cases: &[(&str, Change, bool, bool, usize)] = &[
        ("nothing", |_| {}, false, false, 0),
        ("state", |r| r.state = HostState::Leaving, true, false, 1),
        ("weight", |r| r.weight = 7, true, false, 1),
        (
            "drained",
            |r| r.drained = ["dns".into()].into(),
            true,
            false,
            1,
        ),
        (
            "ill",
            |r| r.health_failures = [("dns".into(), "refused".into())].into(),
            true,
            false,
            1,
        ),
        ("holds", |r| r.holds = ["dns".into()].into(), true, false, 0),
        ("blind", |r| r.no_delivery = true, true, false, 0),
        ("definition", |r| r.config = OTHER, true, false, 0),
        ("staged", |r| r.staged = Some(OTHER), false, false, 0),
        ("claims", |r| r.claims = claims(&[1]), false, true, 0),
        ("ready", |r| r.ready = claims(&[1]), false, true, 0),
        (
            "relayed",
            |r| r.relayed = [("c".into(), claims(&[1]))].into(),
            false,
            true,
            0,
        ),
        ("moving", |r| r.moving = claims(&[1]), false, true, 0),
    ];
    for (case, change, view, moves, told) in cases {
        let mut node = host(&["a", "c"]);
        deliver_report(&mut node, "a", None, change);
        assert_eq!(
            (node.agreement.stale, node.handover.stale),
            (*view, *moves),
            "{case}"
        );
        let actions = actions(&mut node);
        assert!(
            actions
                .iter()
                .all(|action| matches!(action, Action::EmitEvent(_))),
            "{case}: {actions:?}"
        );
        assert_eq!(actions.len(), *told, "{case}: {actions:?}");
    }
}

#[test]
fn acks_waiting_peer_immediately() {
    type Change = fn(&mut Peer);
    let cases: &[(&str, Change, bool)] = &[
        (
            "heard two heartbeats ago",
            |p| p.heard = NOW - ms(200),
            false,
        ),
        ("heard earlier", |p| p.heard = NOW - ms(201), true),
        (
            "it comes to our view",
            |p| Arc::make_mut(&mut p.report).view = None,
            true,
        ),
        ("it was dead", |p| p.alive = false, true),
        ("it has started anew", |p| p.stamp.incarnation = 0, true),
    ];
    for (case, change, told) in cases {
        let mut node = host(&["a", "c"]);
        let view = node.agreement.view.as_ref().map(|view| view.id);
        change(peer(&mut node, "a"));
        deliver_report(&mut node, "a", None, |r| r.view = view);
        let answers = |a: &Action| matches!(a, Action::Publish { to: Recipients::One(host), .. } if host == "a");
        assert_eq!(actions(&mut node).iter().any(answers), *told, "{case}");
    }
    let mut node = host(&["a", "c"]);
    deliver_report(&mut node, "a", None, |r| r.view = None);
    assert_eq!(actions(&mut node), [], "it leaves our view");
}

#[test]
fn new_incarnation_exceeds_any_seen_by_peers() {
    for (heard, next) in [
        (stamp(7, 50), 7),
        (stamp(7, 51), 8),
        (stamp(9, 0), 10),
        (stamp(6, 99), 7),
        (stamp(INCARNATION_MAX + 1, 0), 7),
    ] {
        let mut node = host(&["a", "c"]);
        deliver_report(&mut node, "a", Some(heard), |_| {});
        assert_eq!(node.incarnation(), next, "{heard:?}");
        for (phase, then) in [
            (
                Phase::Leaving(Leave::new(Cause::Requested, NOW)),
                Phase::Left,
            ),
            (Phase::Left, Phase::Left),
        ] {
            let mut node = host(&["a", "c"]);
            node.phase = phase;
            deliver_report(&mut node, "a", Some(heard), |_| {});
            assert_eq!(
                (node.incarnation(), node.phase),
                (7, if next == 7 { phase } else { then })
            );
            assert_eq!(
                node.name_conflicts.count > 0,
                next > 7 && phase != Phase::Left
            );
        }
    }
}

#[test]
fn stops_rejoining_after_nine_name_conflicts() {
    let mut node = host(&["a", "c"]);
    let mut gives_way = 0;
    for _ in 0..12 {
        let before = node.incarnation();
        node.handle_stamp_with_our_name(NOW, stamp(before + 1, 0));
        gives_way += u32::from(node.incarnation() > before);
    }
    assert_eq!(gives_way, 9);
}

#[test]
fn isolated_host_with_two_live_peers_ends_incarnation() {
    type Change = fn(&mut Node);
    // The first two columns are the milliseconds since the last frame and since `a` was first heard
    // from.
    let cases: &[(u64, u64, Change, bool)] = &[
        (400, 400, |_| {}, true),
        (399, 400, |_| {}, false),
        (400, 399, |_| {}, false),
        (400, 400, |n| peer(n, "c").alive = false, false),
        (400, 400, |n| n.isolation.isolated = true, false),
        (400, 400, |n| n.phase = Phase::Joining { since: NOW }, false),
    ];
    for (ears, back, change, ends) in cases {
        let mut node = host(&["a", "c"]);
        node.isolation.last_frame = NOW - ms(*ears);
        peer(&mut node, "a").back = NOW - ms(*back);
        // With more recent acknowledgements, the host would only promise not to take over.
        for name in ["a", "c"] {
            peer(&mut node, name).basis = Some(NOW - ms(801));
        }
        change(&mut node);
        assert_eq!(
            (node.update_isolation(NOW), node.incarnation() > 7),
            (*ends, *ends)
        );
        // A joining host also reports that it is isolated.
        let joins = matches!(node.phase, Phase::Joining { .. });
        let says_so = |a: &Action| matches!(a, Action::Publish { report, .. } if report.has_promised == Promised::Everyone);
        assert_eq!(actions(&mut node).iter().any(says_so), *ends || joins);
    }
}

#[test]
fn listening_starts_after_kernel_reset_and_restarts_on_first_frame() {
    let mut node = host(&["a", "c"]);
    node.start_incarnation(NOW, 8);
    node.handle_commit(NOW + ms(10), node.handover.change_id, true);
    assert_eq!(
        (node.phase, node.isolation.isolated),
        (
            Phase::Joining {
                since: NOW + ms(10)
            },
            true
        )
    );
    deliver_report(&mut node, "a", None, |_| {});
    for at in [20, 30] {
        node.handle_frame(NOW + ms(at));
        assert_eq!(
            (node.phase, node.isolation.isolated),
            (
                Phase::Joining {
                    since: NOW + ms(20)
                },
                false
            )
        );
        assert_eq!(node.isolation.last_frame, NOW + ms(at));
    }
    // Earlier reports are not acknowledged.
    assert_eq!(node.report().heard["a"], stamp(1, 0));
}

/// A gap of one heartbeat interval is not a stall. Beyond one and a half intervals, the host
/// discounts the time without frames and reads its sockets before sending. After a pause, it sends
/// its promise at once.
#[test]
fn stall_does_not_count_as_peer_silence() {
    for (gap, since, ears, speaks) in [
        (100, -500, -500, 0),
        (150, -450, -500, 0),
        (151, -449, -449, 35),
        (900, 0, 0, 0),
    ] {
        let mut node = host(&["a", "c"]);
        let before = NOW - ms(500);
        node.handle_other_version(before, "c".into(), ServingRole::None, false);
        node.phase = Phase::Joining { since: before };
        (
            node.isolation.last_frame,
            node.joining.candidate_since,
            node.next_heartbeat,
        ) = (before, Some(before), NOW);
        peer(&mut node, "a").heard = before;
        node.compensate_for_stall(ms(gap));
        let Phase::Joining { since: listens } = node.phase else {
            panic!("{:?}", node.phase)
        };
        let foreign = node.other_versions.peers["c"].heard;
        let moved = [
            Some(peer(&mut node, "a").heard),
            Some(listens),
            node.joining.candidate_since,
            foreign,
        ];
        assert_eq!(
            moved.map(|time| time.map(from_now)),
            [Some(since); 4],
            "{gap} ms"
        );
        assert_eq!(
            (
                from_now(node.isolation.last_frame),
                from_now(node.next_heartbeat)
            ),
            (ears, speaks),
            "{gap} ms"
        );
    }
}

/// This aligns the heartbeats of all hosts without increasing their number.
#[test]
fn sends_heartbeat_early_on_peer_report() {
    for (at, hears, speaks) in [
        (74, true, false),
        (75, true, true),
        (99, false, false),
        (100, false, true),
    ] {
        let mut node = host(&["a"]);
        let (report, acknowledged) = (Arc::clone(&peer(&mut node, "a").report), Some(node.stamp));
        let heard = ReceivedReport {
            report,
            stamp: stamp(1, 11),
            acknowledged,
        };
        let input = if hears {
            Input::ReportsReceived([heard].into())
        } else {
            Input::Tick
        };
        node.handle(NOW + ms(at), input);
        let next = if speaks {
            NOW + ms(at) + ms(100)
        } else {
            NOW + ms(100)
        };
        assert_eq!(node.next_heartbeat, next, "{at} ms");
    }
}

#[test]
fn silent_peer_and_related_state_expire() {
    for (ago, gone) in [(869, false), (870, true)] {
        let mut node = host(&["a", "c"]);
        peer(&mut node, "a").heard = NOW - ms(ago);
        (peer(&mut node, "c").heard, peer(&mut node, "c").alive) = (NOW - ms(5000), false);
        node.previous_config = Some((OTHER, NOW - ms(ago)));
        node.secrets
            .record_unauthenticated(NOW - ms(ago) - UNAUTHENTICATED_INTERVAL, "a".into());
        node.expire(NOW);
        assert_eq!(peer(&mut node, "a").alive, !gone);
        assert_eq!((node.agreement.stale, node.handover.stale), (gone, gone));
        assert_eq!(
            (
                node.previous_config.is_none(),
                node.secrets.unauthenticated.is_empty()
            ),
            (gone, gone)
        );
        let event = Event::HostDown {
            host: "a".into(),
            silent_ms: ago,
        };
        let notes = if gone {
            [Action::EmitEvent(event)].into()
        } else {
            Vec::new()
        };
        assert_eq!(node.actions.drain(..).collect::<Vec<_>>(), notes);
    }
}

#[test]
fn slices_of_peer_missing_after_rejoin_are_orphaned() {
    let mut node = host(&["a", "c", "d"]);
    for (slice, name) in ["a", "c", "d"].into_iter().enumerate() {
        report(&mut node, name).claims = claims(&[slice as u32]);
    }
    peer(&mut node, "c").alive = false;
    (peer(&mut node, "d").alive, peer(&mut node, "d").lost) = (false, true);
    node.reset_peers();
    // Reports received by the previous incarnation are not acknowledged.
    assert_eq!(node.report().heard["a"], stamp(1, 0));
    node.record_lost_peers(NOW);
    assert_eq!(*node.orphans.slices(), claims(&[0, 2]));
    assert!(node.membership.peers.values().all(|peer| !peer.lost));
}

/// Simulates another machine that has used the host's name `times` times and was last heard from
/// `ago` milliseconds ago.
fn set_name_conflict(node: &mut Node, times: u32, ago: u64) {
    (node.name_conflicts.count, node.name_conflicts.last) =
        (times, Some((stamp(8, 1), NOW - ms(ago))));
}

/// Makes `a` serve with a different secret, and puts `c`, which uses our secret, into `state`.
fn set_peer_with_other_secret(node: &mut Node, state: HostState) {
    node.membership.peers.remove("a");
    node.secrets.serving.insert("a".into(), NOW);
    node.joining.vip_responder = Some([2; 6]);
    report(node, "c").state = state;
}

#[test]
fn hold_reasons_for_joining_host() {
    type Change = fn(&mut Node);
    let listening = |missing: &[&str]| {
        Some(HoldReason::Listening {
            missing: names(missing),
        })
    };
    let dead: Change = |n| {
        n.membership
            .peers
            .values_mut()
            .for_each(|peer| peer.alive = false)
    };
    // Columns: case name, listening time in milliseconds, a change to the host, and the expected
    // hold reason.
    let cases: &[(&str, u64, Change, Option<HoldReason>)] = &[
        ("all have answered", 1000, |_| {}, None),
        (
            "its name was taken",
            1000,
            |n| set_name_conflict(n, 9, 869),
            Some(HoldReason::NameTaken),
        ),
        (
            "its name was taken less often",
            1000,
            |n| set_name_conflict(n, 8, 869),
            None,
        ),
        (
            "who took its name has gone",
            1000,
            |n| set_name_conflict(n, 9, 870),
            None,
        ),
        (
            "it has no link",
            1000,
            |n| n.link_up = false,
            Some(HoldReason::NoLink),
        ),
        (
            "it is deaf",
            1000,
            |n| n.isolation.isolated = true,
            Some(HoldReason::Isolated),
        ),
        (
            "another definition",
            1000,
            |n| {
                ["a", "c"]
                    .into_iter()
                    .for_each(|name| report(n, name).config = OTHER)
            },
            Some(HoldReason::Config {
                hosts: names(&["a", "c"]),
            }),
        ),
        (
            "another version",
            1000,
            |n| n.handle_other_version(NOW, "a".into(), ServingRole::Serving, false),
            Some(HoldReason::Version {
                hosts: names(&["a"]),
            }),
        ),
        (
            "one has not answered",
            1739,
            |n| peer(n, "a").acked_seq = None,
            listening(&["a"]),
        ),
        (
            "a staged host has not answered",
            1739,
            stage_another_host,
            listening(&["staged"]),
        ),
        (
            "one does not answer",
            1740,
            |n| peer(n, "a").acked_seq = None,
            None,
        ),
        (
            "one acks an earlier report",
            100,
            |n| peer(n, "a").basis = Some(NOW - ms(101)),
            listening(&["a"]),
        ),
        (
            "one acks the first report",
            100,
            |n| peer(n, "a").basis = Some(NOW - ms(100)),
            None,
        ),
        ("all are dead", 1739, dead, listening(&["a", "c"])),
        ("all stay dead", 1740, dead, None),
        (
            "all have another secret",
            1740,
            |n| {
                n.membership.peers.clear();
                n.secrets.record_unauthenticated(NOW, "a".into());
            },
            Some(HoldReason::Secret {
                hosts: names(&["a"]),
            }),
        ),
        (
            "one has another secret",
            1740,
            |n| {
                n.membership.peers.remove("a");
                n.secrets.record_unauthenticated(NOW, "a".into());
            },
            None,
        ),
        (
            "somebody serves by another secret, and nobody by ours",
            1740,
            |n| set_peer_with_other_secret(n, HostState::Joining),
            {
                Some(HoldReason::Secret {
                    hosts: names(&["a"]),
                })
            },
        ),
        (
            "somebody serves by either secret",
            1740,
            |n| set_peer_with_other_secret(n, HostState::Serving),
            None,
        ),
        (
            "what it sends does not arrive",
            1740,
            |n| {
                n.lease = Default::default();
                peer(n, "a").acked_seq = None;
            },
            Some(HoldReason::Unconfirmed {
                hosts: names(&["a"]),
            }),
        ),
        (
            "a minority",
            1740,
            |n| {
                n.membership.peers.clear();
                n.partition = Partition::Majority;
            },
            Some(HoldReason::Minority {
                missing: names(&["a", "c"]),
            }),
        ),
        (
            "a majority",
            1740,
            |n| {
                n.membership.peers.remove("a");
                n.partition = Partition::Majority;
            },
            None,
        ),
        (
            "a majority only with another definition",
            1740,
            |n| {
                n.membership.peers.remove("a");
                n.partition = Partition::Majority;
                (report(n, "c").config, report(n, "c").state) =
                    (ConfigId([1; 16]), HostState::Joining);
            },
            Some(HoldReason::Minority {
                missing: names(&["a"]),
            }),
        ),
        (
            "no lease is proven",
            1000,
            |n| n.lease = Default::default(),
            listening(&[]),
        ),
        (
            "it has not been a candidate for an expiry beside another version",
            1740,
            |n| {
                n.handle_other_version(NOW, "a".into(), ServingRole::None, false);
                n.joining.candidate_since = Some(NOW - ms(869));
            },
            listening(&[]),
        ),
        (
            "it has",
            1740,
            |n| {
                n.handle_other_version(NOW, "a".into(), ServingRole::None, false);
                n.joining.candidate_since = Some(NOW - ms(870));
            },
            None,
        ),
    ];
    for (case, listened, change, hold) in cases {
        let mut node = host(&["a", "c"]);
        let since = NOW - ms(*listened);
        peer(&mut node, "a").heard = NOW;
        node.phase = Phase::Joining { since };
        change(&mut node);
        assert_eq!(node.reason_to_hold(NOW, since), *hold, "{case}");
    }
}
