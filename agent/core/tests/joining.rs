//! Tests for when a joining host may serve and when a host yields to another.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use onemac_core::node::{Action, Input, Node};
use onemac_core::report::{HostState, ReceivedReport, Report, Stamp};
use onemac_core::service::Service;
use onemac_core::time::{Time, Timing};
use onemac_core::view::{Cluster, ConfigId, ViewId};

const CONFIG: ConfigId = ConfigId([7; 16]);
const HEARTBEAT: u64 = 100;

/// Returns host b of a two-host cluster, started at `now`.
fn host_b(now: Time) -> Node {
    let cluster = Cluster {
        name: "test".into(),
        config: CONFIG,
        slices: 1,
        hosts: BTreeMap::from([("a".into(), 1), ("b".into(), 1)]),
        services: vec![Service::shared("dns")],
    };
    let timing = Timing {
        heartbeat: Duration::from_millis(HEARTBEAT),
        lease: Duration::from_millis(800),
    };
    Node::new("b", cluster, timing, 1, now)
}

/// An isolated host does not acknowledge reports, so its peer ignores it and keeps accepting
/// traffic when it stops hearing from it. If the isolated host were serving by then, it would take
/// over too early.
#[test]
fn report_before_first_frame_does_not_count_as_ack() {
    let now = Time::from_millis(10_000);
    let mut b = host_b(now);
    let change = std::iter::from_fn(|| b.poll_action()).find_map(|action| {
        if let Action::Apply(change) = action {
            Some(change.id)
        } else {
            None
        }
    });
    b.handle(
        now,
        Input::Committed {
            change: change.expect("the kernel is emptied first"),
            ok: true,
        },
    );

    b.handle(now, Input::Sent { at: now });

    let says = |b: &Node, seq| {
        let plain = Report::minimal(
            "a".into(),
            Stamp {
                incarnation: 1,
                seq,
            },
            CONFIG,
            HostState::Serving,
        );
        let report = Report {
            heard: [("b".into(), b.report().stamp)].into(),
            ..plain
        };
        Input::ReportsReceived(vec![ReceivedReport::for_receiver("b", Arc::new(report))])
    };
    let first = says(&b, 1);
    b.handle(now, first);
    // The clock is coarse and has not advanced.
    b.handle(now, Input::Frame);
    assert_eq!(
        (b.state(), b.report().heard["a"].seq),
        (HostState::Joining, 0)
    );
    let second = says(&b, 2);
    b.handle(now, second);
    assert_eq!(
        (b.state(), b.report().heard["a"].seq),
        (HostState::Serving, 2)
    );
}

/// Passes an input to a host and applies its kernel changes immediately.
fn feed(b: &mut Node, ms: u64, input: Input) {
    let now = Time::from_millis(ms);
    b.handle(now, input);
    while let Some(action) = b.poll_action() {
        match action {
            Action::Apply(change) => b.handle(
                now,
                Input::Committed {
                    change: change.id,
                    ok: true,
                },
            ),
            Action::Renew { lease_until } => b.handle(now, Input::Renewed { until: lease_until }),
            Action::Publish { .. } => b.handle(now, Input::Sent { at: now }),
            _ => {}
        }
    }
}

fn accepts(b: &Node) -> bool {
    b.own_claims().values().any(|slices| !slices.is_empty())
}

/// The link between a and b was down in both directions, and both have finished listening. Then b
/// starts receiving from a again, but a still cannot receive from b.
///
/// In its first report a is only a candidate, which has no effect yet. In its second report it is
/// serving. It is drained and claims nothing, but the operator may resume it at any time, and it
/// would then take the slice immediately.
#[test]
fn yields_to_serving_peer_that_cannot_receive() {
    let mut b = host_b(Time::from_millis(10_000));
    let mut now = 10_000;
    while now < 13_000 {
        feed(&mut b, now, Input::Frame);
        feed(&mut b, now, Input::Tick);
        now += HEARTBEAT;
    }
    assert!(b.state() == HostState::Serving && accepts(&b));

    let says = |seq, state, candidate| {
        let plain = Report::minimal(
            "a".into(),
            Stamp {
                incarnation: 2,
                seq,
            },
            CONFIG,
            state,
        );
        let view = Some(ViewId([2; 16]));
        let report = Report {
            candidate,
            view,
            drained: ["dns".into()].into(),
            ..plain
        };
        Input::ReportsReceived(vec![ReceivedReport::for_receiver("b", Arc::new(report))])
    };
    feed(&mut b, now, says(1, HostState::Joining, true));
    now += HEARTBEAT;
    feed(&mut b, now, says(2, HostState::Draining, false));
    feed(&mut b, now + 1, Input::Tick);
    assert!(!accepts(&b), "it goes on accepting, and a may begin to");
}

/// The agent gets very little CPU time while joining. The peers' reports are queued in its sockets,
/// and it may read its clock before reading them.
#[test]
fn stall_does_not_count_towards_listening_period() {
    let mut b = host_b(Time::from_millis(10_000));
    for now in (10_000..13_000).step_by(700) {
        feed(&mut b, now, Input::Frame);
        feed(&mut b, now, Input::Tick);
        feed(&mut b, now + 40, Input::Tick);
        assert!(
            b.state() == HostState::Joining && !accepts(&b),
            "at {now} ms"
        );
    }
}

/// Host b receives one report from a at startup and none afterwards. The reports from b only reach
/// a half a lease later, and then a's kernel hangs. It keeps accepting traffic until its lease
/// expires, regardless of what its agent requests.
#[test]
fn waits_for_peer_seen_once_without_ack() {
    let (start, heartbeat, lease) = (10_000, HEARTBEAT, 800);
    let mut b = host_b(Time::from_millis(start));
    feed(&mut b, start, Input::Frame);
    let plain = Report::minimal(
        "a".into(),
        Stamp {
            incarnation: 1,
            seq: 9,
        },
        CONFIG,
        HostState::Serving,
    );
    let report = Report {
        view: Some(ViewId([2; 16])),
        ..plain
    };
    feed(
        &mut b,
        start + heartbeat,
        Input::ReportsReceived(vec![ReceivedReport::for_receiver("b", Arc::new(report))]),
    );

    let is_over = start + heartbeat + lease / 2 + lease;
    for now in (start + heartbeat..is_over).step_by(10) {
        feed(&mut b, now, Input::Frame);
        feed(&mut b, now, Input::Tick);
        assert!(
            !accepts(&b),
            "both accept at {now} ms, and a until {is_over} ms"
        );
    }
}
