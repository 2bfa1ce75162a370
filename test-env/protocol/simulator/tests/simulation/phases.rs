//! Feeds every input to every host state and checks that the transitions match
//! docs/internals/protocol.md.

use std::sync::Arc;
use std::time::Duration;

use onemac_core::delivery::Delivery;
use onemac_core::node::{
    ConnectionTracking, ConntrackScan, Input, Node, Partition, Sources, Staged,
};
use onemac_core::report::{Claims, ReceivedReport, ServingRole, Stamp};
use onemac_core::time::Time;
use onemac_core::view::ConfigId;
use onemac_sim::fault::Incarnation;
use onemac_sim::name::name;
use onemac_sim::scenarios::{advance, config, converged_cluster, crashed_cluster, node};
use onemac_sim::world::World;

const LEASE: Duration = Duration::from_millis(800);

/// Returns the name of the state in docs/internals/protocol.md.
fn state(node: &Node) -> String {
    let all = serde_json::to_value(node).expect("a node can be written");
    let phase = &all["phase"];
    let with_time = || {
        phase
            .as_object()
            .and_then(|phase| phase.keys().next().map(String::as_str))
    };
    phase
        .as_str()
        .or_else(with_time)
        .expect("a phase has a name")
        .to_lowercase()
}

fn host(world: &World) -> (Node, Time) {
    (node(world, 0).clone(), world.hosts[0].clock.read(world.now))
}

/// Returns a host in each of its states, and the time on its clock.
fn hosts() -> Vec<(Node, Time)> {
    let config = config(3, Partition::Serve);
    let mut world = crashed_cluster(&config);
    world.start(0, Incarnation::Later);
    let starting = host(&world);
    advance(&mut world, 300);
    let joining = host(&world);
    let mut left = joining.clone();
    left.0.handle(left.1, Input::Leave);
    let mut world = converged_cluster(&config);
    let serving = host(&world);
    world.leave(0);
    vec![starting, joining, serving, host(&world), left]
}

/// Returns every input that a host can receive, each with the delay before it is delivered.
fn inputs(world: &World) -> Vec<(&'static str, Input, Duration)> {
    let (service, report) = (
        Some(world.cluster.services[0].name.clone()),
        node(world, 1).report(),
    );
    let mut cluster = world.cluster.clone();
    cluster.config = ConfigId([8; 16]);
    let follow = ConnectionTracking {
        drain_timeout: LEASE,
        ..ConnectionTracking::default()
    };
    let round = Stamp {
        incarnation: 1,
        seq: 1,
    };
    let version = |newer, part| Input::OtherVersion {
        host: name(2),
        stamp: round,
        part,
        newer,
    };
    let inputs = [
        ("time", Input::Tick),
        ("a frame", Input::Frame),
        (
            "a report",
            Input::ReportsReceived(vec![ReceivedReport::for_receiver(
                &name(0),
                Arc::new(report),
            )]),
        ),
        (
            "sent",
            Input::Sent {
                at: Time::default(),
            },
        ),
        (
            "the kernel has done it",
            Input::Committed {
                change: 1,
                ok: true,
            },
        ),
        (
            "the kernel refuses",
            Input::Committed {
                change: 1,
                ok: false,
            },
        ),
        (
            "a renewal",
            Input::Renewed {
                until: Time(u64::MAX),
            },
        ),
        ("another secret", Input::Unauthenticated { host: name(1) }),
        (
            "an older version serves",
            version(false, ServingRole::Serving),
        ),
        (
            "a newer version serves",
            version(true, ServingRole::Serving),
        ),
        ("interrupted", Input::Link { up: false }),
        ("whole", Input::Link { up: true }),
        ("leave", Input::Leave),
        ("drain", Input::Drain { service: None }),
        (
            "resume a service",
            Input::Resume {
                service: service.clone(),
            },
        ),
        ("resume", Input::Resume { service: None }),
        (
            "ill",
            Input::Health {
                service: service.unwrap_or_default(),
                health_failure: Some("refused".into()),
            },
        ),
        ("probes", Input::Delivery(Delivery::default())),
        ("weight", Input::Weight(0)),
        (
            "definition",
            Input::Stage(Box::new(Staged {
                cluster,
                follow,
                sources: Sources::new(),
            })),
        ),
        ("config installed", Input::ConfigInstalled),
        ("a scan", Input::Scanned(ConntrackScan::default())),
        (
            "a list",
            Input::ConnectionsListed {
                host: name(1),
                round,
                slices: Claims::new(),
            },
        ),
        ("address", Input::Mac([2; 6])),
        ("a stranger", Input::VipProbeReply { by: Some([2; 6]) }),
    ];
    let soon = inputs.map(|(name, input)| (name, input, Duration::from_millis(1)));
    soon.into_iter()
        .chain([("a stall", Input::Tick, LEASE + Duration::from_millis(1))])
        .collect()
}

#[test]
fn state_transitions_match_protocol_documentation() {
    let inputs = inputs(&converged_cluster(&config(3, Partition::Serve)));
    let mut changes = Vec::new();
    for (host, now) in hosts() {
        for (name, input, later) in &inputs {
            let mut next = host.clone();
            next.handle(now + *later, input.clone());
            let (before, after) = (state(&host), state(&next));
            // A new incarnation starts over, whatever the previous state was.
            if before != after || host.incarnation() != next.incarnation() {
                changes.push((before, *name, after));
            }
        }
    }
    let expected = [
        ("starting", "the kernel has done it", "joining"),
        ("starting", "leave", "left"),
        ("joining", "leave", "left"),
        ("serving", "a newer version serves", "starting"),
        ("serving", "interrupted", "starting"),
        ("serving", "leave", "leaving"),
        ("serving", "a stall", "starting"),
        ("leaving", "a newer version serves", "left"),
        ("leaving", "interrupted", "left"),
        ("leaving", "resume", "serving"),
        ("leaving", "a stall", "left"),
    ];
    assert_eq!(
        changes,
        expected.map(|(before, name, after)| (before.into(), name, after.into()))
    );

    // docs/internals/protocol.md lists the possible successors of each state. A new incarnation
    // always begins in the first state.
    let protocol = include_str!("../../../../../docs/internals/protocol.md");
    for (before, input, after) in changes.iter().filter(|(_, _, after)| after != "starting") {
        let row = protocol
            .lines()
            .find(|line| line.starts_with(&format!("| **{before}** |")));
        let next = row
            .and_then(|row| row.split('|').nth(3))
            .unwrap_or_default();
        assert!(
            next.contains(after.as_str()),
            "{input}: {before} is followed by {after}, not by{next}"
        );
    }
}
