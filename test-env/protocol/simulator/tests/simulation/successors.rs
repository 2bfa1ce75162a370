//! Scenarios in which an owner fails while other hosts still have connections in its slices.

use std::time::Duration;

use onemac_core::node::{Mutation, Partition};
use onemac_core::service::{Mode, Service};
use onemac_core::time::Timing;
use onemac_sim::config::Config;
use onemac_sim::fault::{AdminCommand, Fault, Incarnation, PlannedFault};
use onemac_sim::mask::Mask;
use onemac_sim::name::name;
use onemac_sim::network::Impairment;
use onemac_sim::run::reset_bound;
use onemac_sim::scenarios::{advance, at, config, converged_cluster, cut, node, violations};
use onemac_sim::world::{Violation, World};

/// Returns a cluster whose connections stay open until their host fails.
fn long_lived_connections(hosts: usize) -> Config {
    Config {
        connections_end: 0,
        ..config(hosts, Partition::Serve)
    }
}

fn command(ms: u64, host: usize, command: AdminCommand) -> PlannedFault {
    at(ms, Fault::Command { host, command })
}

fn resets(violations: &[Violation]) -> usize {
    violations
        .iter()
        .filter(|v| v.property == "no live connection is reset")
        .count()
}

/// Returns the slices whose current owners reset the connections that were on host `dead`.
fn slices_with_resets(world: &World, dead: usize) -> Mask {
    let mut all = Mask::default();
    for host in world.hosts.iter().filter(|h| h.node.is_some()) {
        let holds = &host.kernel.installed;
        let unlisted = holds
            .successor
            .iter()
            .filter(|&slice| !holds.elsewhere.contains_key(&(dead, slice)));
        holds
            .resets
            .iter()
            .chain(unlisted)
            .for_each(|slice| all.insert(slice));
    }
    all
}

/// Returns a world in which one host is drained but keeps its connections, and a host that took
/// over its slices has failed. Also returns the slices that had connections on the failed host.
fn after_host_failure(seed: u64, drained: usize, dies: usize) -> (World, Mask) {
    let config = Config {
        seed,
        ..long_lived_connections(4)
    };
    let mut world = converged_cluster(&config);
    world.command(drained, AdminCommand::Drain);
    advance(&mut world, 3000);
    let lived = world.hosts[dies].kernel.alive;
    world.kill(dies);
    advance(&mut world, 3000 + config.reset_after().as_millis() as u64);
    (world, lived)
}

#[test]
fn successor_state_lasts_while_peers_have_connections() {
    let mut successors = 0;
    for seed in 0..20 {
        let (mut world, lived) = after_host_failure(seed, 1, 2);
        assert_eq!(world.missing_resets(reset_bound(&world.config)), vec![]);
        assert_eq!(
            lived.minus(&slices_with_resets(&world, 2)),
            Mask::default(),
            "seed {seed}"
        );
        // A successor only withholds resets because another host has connections, usually the
        // drained one.
        for (i, host) in world.hosts.iter().enumerate() {
            let others = world
                .hosts
                .iter()
                .enumerate()
                .filter(|&(o, h)| o != i && h.node.is_some());
            let elsewhere = others.fold(Mask::default(), |all, (_, h)| all.or(&h.kernel.alive));
            assert_eq!(
                host.kernel.installed.successor.minus(&elsewhere),
                Mask::default(),
                "seed {seed}"
            );
            successors += host.kernel.installed.successor.len();
        }

        world.config.connections_end = 1000;
        advance(&mut world, 2000);
        for host in [0, 3] {
            let holds = &world.hosts[host].kernel.installed;
            assert_eq!(
                (holds.resets, holds.successor),
                (holds.accepted, Mask::default()),
                "seed {seed}"
            );
        }
    }
    assert!(successors > 10, "{successors}");
}

/// Returns the owner in a cluster with a single slice.
fn owner(world: &World) -> usize {
    (0..world.hosts.len())
        .find(|&h| world.accepted_slices(h).contains(0))
        .expect("somebody owns it")
}

/// Two hosts have connections in the failed host's slice, and then one of them fails too. Nothing
/// else changes for the successor.
#[test]
fn connection_list_is_dropped_when_its_host_fails() {
    let config = Config {
        slices: 1,
        ..long_lived_connections(4)
    };
    let mut world = converged_cluster(&config);
    (0..4).for_each(|host| world.command(host, AdminCommand::Weight(1)));
    advance(&mut world, 2000);
    let (mut drained, slice) = (Vec::new(), world.accepted_slices(owner(&world)));
    for _ in 0..2 {
        drained.push(owner(&world));
        world.command(owner(&world), AdminCommand::Drain);
        advance(&mut world, 3000);
    }
    let dead = owner(&world);
    world.kill(dead);
    advance(&mut world, 3000);
    let successor = owner(&world);
    assert_eq!(world.hosts[successor].kernel.installed.successor, slice);
    assert_eq!(slices_with_resets(&world, dead), slice);
    world.kill(drained[0]);
    advance(&mut world, 3000);
    assert_eq!(world.hosts[successor].kernel.installed.successor, slice);
    assert_eq!(slices_with_resets(&world, drained[0]), slice);
    assert_eq!(slices_with_resets(&world, drained[1]), Mask::default());
}

/// A connection list that was requested before a slice was released is not valid after the slice
/// has come back. Host ns0 inherits slices in which ns1 has connections, returns them to ns1, and
/// then gets them again. Every datagram is duplicated, and the copy may arrive seconds later.
#[test]
fn ignores_list_requested_before_slice_was_released() {
    let plan = [
        command(3000, 1, AdminCommand::Drain),
        at(
            3900,
            Fault::DegradedNetwork {
                loss: 0,
                duplicates: 1000,
                slow_ms: 8,
            },
        ),
        at(4000, Fault::Kill { host: 2 }),
        command(5200, 1, AdminCommand::Resume),
        command(5700, 1, AdminCommand::Drain),
        at(
            6500,
            Fault::Start {
                host: 2,
                incarnation: Incarnation::Later,
            },
        ),
    ];
    let broken = |rule: Option<Mutation>| violations(300, rule, &plan, &long_lived_connections(3));
    assert_eq!(broken(None), []);
    assert!(resets(&broken(Some(Mutation::StaleLists))) > 0);
}

/// Host ns0 inherits slices in which ns1 has connections. They should go back to ns1, but its
/// kernel rejects the change, so ns0 releases them after a timeout. The kernel of ns0 is slow,
/// which leaves time to send a request about them.
#[test]
fn does_not_request_lists_for_slices_being_released() {
    let plan = [
        command(3000, 1, AdminCommand::Drain),
        at(4000, Fault::Kill { host: 2 }),
        at(
            6000,
            Fault::Kernel {
                host: 1,
                slow_ms: 3,
                refuses: 1000,
            },
        ),
        command(6010, 1, AdminCommand::Resume),
        at(
            7000,
            Fault::Kernel {
                host: 0,
                slow_ms: 80,
                refuses: 0,
            },
        ),
        at(
            7340,
            Fault::Kernel {
                host: 1,
                slow_ms: 3,
                refuses: 0,
            },
        ),
        command(8500, 1, AdminCommand::Drain),
    ];
    assert_eq!(
        violations(
            200,
            None,
            &plan,
            &Config {
                fault_phase_ms: 10_000,
                ..long_lived_connections(3)
            }
        ),
        []
    );
}

/// A new agent resumes its predecessor's incarnation, but does not know about its requests.
#[test]
fn restarted_agent_ignores_replies_to_earlier_requests() {
    let plan = [
        command(3500, 3, AdminCommand::Drain),
        command(4500, 1, AdminCommand::Drain),
        at(
            4900,
            Fault::DegradedNetwork {
                loss: 0,
                duplicates: 1000,
                slow_ms: 8,
            },
        ),
        at(5000, Fault::Kill { host: 2 }),
        command(6000, 1, AdminCommand::Resume),
        command(6300, 1, AdminCommand::Drain),
        at(6600, Fault::Kill { host: 0 }),
        at(
            6610,
            Fault::Start {
                host: 0,
                incarnation: Incarnation::Same,
            },
        ),
        at(6800, Fault::Kill { host: 3 }),
    ];
    let config = Config {
        fault_phase_ms: 10_000,
        ..long_lived_connections(4)
    };
    assert_eq!(violations(400, None, &plan, &config), []);
}

/// Host ns1 has only connections left, and fails while the others switch to a new configuration. It
/// is therefore in none of their views when they notice. The agent of ns0 crashes immediately
/// afterwards.
#[test]
fn restarted_agent_remembers_failure_outside_the_view() {
    let mut plan = vec![
        command(3000, 3, AdminCommand::Drain),
        command(4500, 1, AdminCommand::Drain),
        at(6000, Fault::Stage { host: 1, config: 1 }),
        at(6010, Fault::Kill { host: 1 }),
        at(6890, Fault::Kill { host: 0 }),
        at(
            6900,
            Fault::Start {
                host: 0,
                incarnation: Incarnation::Same,
            },
        ),
    ];
    plan.extend([0, 2, 3].map(|host| at(6020, Fault::Stage { host, config: 1 })));
    let config = Config {
        fault_phase_ms: 10_000,
        ..long_lived_connections(4)
    };
    assert_eq!(violations(200, None, &plan, &config), []);
}

/// Host ns0 receives nothing further from the failed owner. Its own lease expires at the same time,
/// and its next incarnation is never notified of the failure.
#[test]
fn new_incarnation_remembers_silent_hosts() {
    for seed in 0..20 {
        let mut world = converged_cluster(&Config {
            seed,
            ..long_lived_connections(3)
        });
        world.command(1, AdminCommand::Drain);
        advance(&mut world, 3000);
        let lived = world.hosts[2].kernel.alive;
        world.kill(2);
        world.inject_fault(Fault::Pause {
            host: 0,
            ms: 900,
            kernel_continues: true,
        });
        advance(&mut world, 6000);
        assert_eq!(
            lived.minus(&slices_with_resets(&world, 2)),
            Mask::default(),
            "seed {seed}"
        );
    }
}

/// A connection list that was built for different ports is invalid.
#[test]
fn config_change_invalidates_connection_lists() {
    let (mut world, _) = after_host_failure(1, 1, 2);
    let rounds = |world: &World| [0, 3].map(|host| node(world, host).list_round());
    let before = rounds(&world);
    [0, 1, 3]
        .into_iter()
        .for_each(|host| world.inject_fault(Fault::Stage { host, config: 1 }));
    advance(&mut world, 3000);
    let after = rounds(&world);
    assert!(
        before[0] != after[0] && before[1] != after[1],
        "{before:?} {after:?}"
    );
}

#[test]
fn orphaned_slices_eventually_expire() {
    let (mut world, _) = after_host_failure(1, 1, 2);
    let remembers = |world: &World| {
        !node(world, 0)
            .saved_checkpoint()
            .expect("it serves")
            .orphaned
            .is_empty()
    };
    assert!(remembers(&world));
    advance(&mut world, 600_000);
    assert!(!remembers(&world));
}

/// No host hears ns2 for most of the expiry period, and then all except ns4 hear it again. Host ns4
/// considers it down although its connections are still alive.
#[test]
fn one_sided_failure_detection_resets_no_connections() {
    let plan = [
        command(3000, 2, AdminCommand::Drain),
        at(4500, Fault::Kill { host: 0 }),
        at(8000, Fault::CannotSend { host: 2, ms: 760 }),
        at(8000, cut(&[2], &[4], 1800)),
    ];
    let config = Config {
        fault_phase_ms: 11_000,
        ..config(7, Partition::Majority)
    };
    assert_eq!(
        violations(
            200,
            None,
            &plan,
            &Config {
                connections_end: 0,
                ..config
            }
        ),
        []
    );
}

/// ns3 serves alone, meets the other hosts, and stops hearing them before they agree, because ns4
/// is paused.
#[test]
fn host_that_is_cut_off_during_a_merge_gives_notice_before_taking_over() {
    let into = Impairment {
        burst_ms: 8,
        ..Impairment::default()
    };
    let out = Impairment {
        loss: 1000,
        ..Impairment::default()
    };
    let plan = [
        at(
            299,
            Fault::Port {
                host: 3,
                into,
                out,
                ms: 609,
            },
        ),
        at(340, Fault::Kill { host: 3 }),
        at(
            356,
            Fault::Start {
                host: 3,
                incarnation: Incarnation::Same,
            },
        ),
        at(
            926,
            Fault::Pause {
                host: 4,
                ms: 151,
                kernel_continues: false,
            },
        ),
        at(1059, cut(&[0, 1, 2, 4, 5, 6], &[3], 427)),
        at(1183, cut(&[0, 1, 2, 3, 5, 6], &[4], 266)),
    ];
    let weights = [
        (2, None),
        (3, None),
        (4, Some(3)),
        (5, Some(3)),
        (6, None),
        (0, Some(3)),
    ];
    let shared = Service {
        hosts: weights.map(|(host, weight)| (name(host), weight)).into(),
        ..Service::shared("service0")
    };
    let single = Service {
        hosts: ["ns6", "ns0"].map(|host| (host.into(), None)).into(),
        mode: Mode::Single { preempt: false },
        ..Service::shared("default")
    };
    let config = Config {
        services: vec![shared, single],
        timing: Timing {
            heartbeat: Duration::from_millis(50),
            lease: Duration::from_millis(250),
        },
        drift_ppm: 500,
        reads_together: true,
        connections_end: 5,
        fault_phase_ms: 2250,
        ..config(7, Partition::Serve)
    };
    assert_eq!(violations(100, None, &plan, &config), []);
}
