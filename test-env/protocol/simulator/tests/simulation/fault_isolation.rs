//! Scenarios with a single faulty host. The other hosts must not be disrupted, and must take over
//! the faulty host's slices within a stated time.

use std::sync::Arc;
use std::time::Duration;

use onemac_core::node::{Input, Partition};
use onemac_core::report::{HostState, ReceivedReport, Report, Stamp};
use onemac_core::time::Timing;
use onemac_sim::check::Checks;
use onemac_sim::clock::MS;
use onemac_sim::config::{Config, Router, RunKind};
use onemac_sim::convergence::is_converged;
use onemac_sim::fault::{Fault, Incarnation, PlannedFault};
use onemac_sim::name::name;
use onemac_sim::network::Impairment;
use onemac_sim::scenarios::{
    advance, at, bits, config, converged_cluster, crashed_cluster, cut, node, owned, two_sides,
    violations,
};
use onemac_sim::world::{Violation, World};

pub(crate) const BOTH: [Partition; 2] = [Partition::Serve, Partition::Majority];

pub(crate) fn assert_no_violations(seeds: u64, plan: &[PlannedFault], config: &Config) {
    let broken = violations(seeds, None, plan, config);
    let first = broken.first().map(ToString::to_string).unwrap_or_default();
    assert!(
        broken.is_empty(),
        "{:?}: {} of {seeds} runs: {first}",
        config.partition,
        broken.len()
    );
}

/// Checks only that no slice has two owners. This is for plans where nothing else is guaranteed.
fn assert_no_split_brain(seeds: u64, plan: &[PlannedFault], config: &Config) {
    let mut broken = violations(seeds, None, plan, config);
    broken.retain(|v| v.property == "never two owners");
    let first = broken.first().map(ToString::to_string).unwrap_or_default();
    assert!(
        broken.is_empty(),
        "{:?}: {} of {seeds} runs: {first}",
        config.partition,
        broken.len()
    );
}

fn converges_within(world: &mut World, ms: u64) -> bool {
    world.run(world.now + ms * MS, is_converged) == Ok(true)
}

#[test]
fn fails_over_when_kernel_rejects_renewals() {
    for policy in BOTH {
        assert_no_violations(
            50,
            &[at(4000, Fault::NoRenewals { host: 1, ms: 4000 })],
            &config(4, policy),
        );
    }
}

#[test]
fn fails_over_when_kernel_hangs() {
    for policy in BOTH {
        assert_no_violations(
            50,
            &[at(4000, Fault::KernelStuck { host: 1, ms: 4000 })],
            &config(4, policy),
        );
    }
}

#[test]
fn receive_failure_affects_only_the_faulty_host() {
    for policy in BOTH {
        assert_no_violations(
            50,
            &[at(4000, Fault::CannotReceive { host: 0, ms: 4000 })],
            &config(5, policy),
        );
    }
}

/// The host's configuration prevents it from serving, so it stays in the joining state. It then
/// stops receiving anything.
#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn receive_failure_on_joining_host_causes_no_disruption() {
    for (policy, ms) in BOTH
        .into_iter()
        .flat_map(|policy| [600, 830, 860, 2000].map(|ms| (policy, ms)))
    {
        let plan = [
            at(500, Fault::Kill { host: 0 }),
            at(
                600,
                Fault::Start {
                    host: 0,
                    incarnation: Incarnation::OtherConfig,
                },
            ),
            at(6000, Fault::CannotReceive { host: 0, ms }),
        ];
        assert_no_violations(50, &plan, &config(5, policy));
    }
}

/// The new agent knows how long the host has not been receiving.
#[test]
fn restart_during_receive_failure_affects_only_the_faulty_host() {
    for ms in (50..800).step_by(50) {
        let plan = [
            at(4000, Fault::CannotReceive { host: 1, ms: 2000 }),
            at(4000 + ms, Fault::Restart { host: 1 }),
        ];
        assert_no_violations(10, &plan, &config(4, Partition::Serve));
    }
}

#[test]
fn send_failure_affects_only_the_faulty_host() {
    for policy in BOTH {
        assert_no_violations(
            50,
            &[at(4000, Fault::CannotSend { host: 0, ms: 4000 })],
            &config(5, policy),
        );
    }
}

/// The host's service interface still receives client packets, so the host does not know that it
/// cannot hear its peers.
#[test]
fn receiving_only_client_traffic_affects_only_the_faulty_host() {
    for policy in BOTH {
        assert_no_violations(
            50,
            &[at(4000, cut(&[1, 2, 3, 4], &[0], 4000))],
            &config(5, policy),
        );
    }
}

/// Reports from serving hosts are too large for a network path, but those from a joining host are
/// not.
#[test]
fn joining_host_that_misses_large_reports_causes_no_disruption() {
    let plan = [
        at(4000, Fault::Kill { host: 0 }),
        at(
            5500,
            Fault::SizeLimit {
                from: bits(&[1, 2, 3, 4]),
                to: bits(&[0]),
                bytes: 182,
                ms: 4000,
            },
        ),
        at(
            6000,
            Fault::Start {
                host: 0,
                incarnation: Incarnation::Later,
            },
        ),
    ];
    for policy in BOTH {
        assert_no_violations(
            50,
            &plan,
            &Config {
                fault_phase_ms: 10_000,
                ..config(5, policy)
            },
        );
    }
}

/// One host fails while another cannot receive. The remaining hosts take over the failed host's
/// slices.
#[test]
fn failover_succeeds_while_a_peer_cannot_receive() {
    for policy in BOTH {
        for seed in 0..20 {
            let config = Config {
                seed,
                ..config(5, policy)
            };
            let mut world = converged_cluster(&config);
            world.hosts[0].cannot_receive = 1;
            assert_eq!(
                world.run(world.now + 3000 * MS, |_| false),
                Ok(false),
                "{policy:?}, seed {seed}"
            );
            world.kill(2);
            let all_served = |w: &World| {
                (1..5).map(|h| w.accepted_slices(h).len()).sum::<u32>() == config.slices
                    && w.accepted_slices(0).is_empty()
            };
            let within = world.now + config.recovery_bound();
            assert_eq!(
                world.run(within, all_served),
                Ok(true),
                "{policy:?}, seed {seed}"
            );
        }
    }
}

#[test]
fn host_that_hears_both_sides_does_not_vote_for_one() {
    assert_no_violations(100, &two_sides(), &config(5, Partition::Majority));
}

/// A host is excluded while it is silent. It is then heard again before it takes over, but still
/// cannot receive.
#[test]
fn lease_ends_when_peer_returns_without_acknowledging() {
    let plan = [
        at(4000, cut(&[0], &[1], 3000)),
        at(4000, cut(&[1], &[0], 650)),
    ];
    assert_no_violations(100, &plan, &config(2, Partition::Serve));
}

fn with_timing(heartbeat_ms: u64, lease_ms: u64, hosts: usize) -> Config {
    let ms = Duration::from_millis;
    let timing = Timing {
        heartbeat: ms(heartbeat_ms),
        lease: ms(lease_ms),
    };
    Config {
        timing,
        ..config(hosts, Partition::Serve)
    }
}

#[test]
fn one_way_failure_with_short_leases_causes_no_split_brain() {
    for (loss, heartbeat_ms, lease_ms) in [(0, 50, 250), (100, 100, 500), (300, 50, 250)] {
        let plan = [
            at(
                3500,
                Fault::DegradedNetwork {
                    loss,
                    duplicates: 0,
                    slow_ms: 8,
                },
            ),
            at(4000, cut(&[0], &[1], 2000)),
        ];
        assert_no_split_brain(200, &plan, &with_timing(heartbeat_ms, lease_ms, 2));
    }
}

/// A joining host hears no peers, and its only peer hears it with a delay of 100 ms.
#[test]
fn joining_host_does_not_take_over_before_it_is_heard() {
    let plan = [
        at(1000, Fault::Kill { host: 1 }),
        at(4900, cut(&[0], &[1], 4000)),
        at(
            4900,
            Fault::Link {
                from: bits(&[1]),
                to: bits(&[0]),
                loss: 0,
                late_ms: 100,
                ms: 4000,
            },
        ),
        at(
            5000,
            Fault::Start {
                host: 1,
                incarnation: Incarnation::Later,
            },
        ),
    ];
    assert_no_violations(50, &plan, &config(2, Partition::Serve));
}

/// A joining host hears no peers. Its only peer receives its first reports late, and that peer's
/// kernel then hangs, so it could not shorten its lease.
#[test]
fn joining_host_does_not_require_shortening_a_lease() {
    let plan = [
        at(1000, Fault::Kill { host: 1 }),
        at(4900, cut(&[0], &[1], 4000)),
        at(
            4900,
            Fault::Link {
                from: bits(&[1]),
                to: bits(&[0]),
                loss: 0,
                late_ms: 300,
                ms: 250,
            },
        ),
        at(
            5000,
            Fault::Start {
                host: 1,
                incarnation: Incarnation::Later,
            },
        ),
        at(5140, Fault::KernelStuck { host: 0, ms: 800 }),
    ];
    assert_no_violations(100, &plan, &config(2, Partition::Serve));
}

/// A failed checkpoint write leaves the previous checkpoint in place.
#[test]
fn stale_checkpoint_causes_no_split_brain() {
    let plan = [
        at(
            4000,
            Fault::NoCheckpoint {
                host: 0,
                ms: 4000,
                removed: false,
            },
        ),
        at(
            4100,
            Fault::Unplug {
                host: 0,
                ms: 50,
                gossip_too: false,
            },
        ),
        at(4500, Fault::Kill { host: 2 }),
        at(6500, Fault::Kill { host: 0 }),
        at(
            6600,
            Fault::Start {
                host: 0,
                incarnation: Incarnation::Same,
            },
        ),
    ];
    for policy in BOTH {
        assert_no_violations(100, &plan, &config(4, policy));
    }
}

/// Host ns2 is down. Its reports are replayed in their original order to ns1, which has just
/// started.
#[test]
fn replayed_reports_from_failed_host_do_not_block_agreement() {
    for policy in BOTH {
        for seed in 0..20 {
            let config = Config {
                seed,
                ..config(3, policy)
            };
            let plan = [
                at(4000, Fault::Kill { host: 2 }),
                at(6500, Fault::Kill { host: 1 }),
                at(
                    8000,
                    Fault::Start {
                        host: 1,
                        incarnation: Incarnation::Later,
                    },
                ),
                at(
                    8001,
                    Fault::Replay {
                        of: 2,
                        to: 1,
                        ms: 9000,
                    },
                ),
            ];
            let mut world = World::new(config.clone(), &plan, Checks::new(&config, &plan));
            assert_eq!(world.run(8100 * MS, |_| false), Ok(false));
            let within = (config.recovery_bound() / MS) as u64;
            assert!(
                converges_within(&mut world, within),
                "{policy:?}, seed {seed}"
            );
        }
    }
}

/// Host ns2 fails while it cannot send. Its last reports arrive seconds later, when all other hosts
/// have moved on without it.
#[test]
fn delayed_reports_from_failed_host_cause_no_disruption() {
    let plan = [
        at(4000, Fault::CannotSend { host: 2, ms: 1000 }),
        at(4700, Fault::Kill { host: 2 }),
        at(
            7000,
            Fault::Replay {
                of: 2,
                to: 0,
                ms: 500,
            },
        ),
    ];
    for policy in BOTH {
        assert_no_violations(50, &plan, &config(4, policy));
    }
}

/// Host ns3 is leaving and waits for its connections to close. It is cut off while the others
/// switch to a new configuration, so it still has the old one when ns4 fails or all others are
/// restarted. It holds no slices, so no host waits for it.
#[test]
fn leaving_host_with_connections_does_not_block_agreement() {
    for all_anew in [false, true] {
        // With the other policy, ns3 would serve the clients on its side in the meantime.
        let mut world = converged_cluster(&Config {
            connections_end: 0,
            ..config(5, Partition::Majority)
        });
        world.inject_fault(Fault::Leave { host: 3 });
        advance(&mut world, 1000);
        world.inject_fault(cut(&[3], &[0, 1, 2, 4], 2000));
        world.inject_fault(cut(&[0, 1, 2, 4], &[3], 2000));
        advance(&mut world, 1500);
        [0, 1, 2, 4]
            .into_iter()
            .for_each(|host| world.inject_fault(Fault::Stage { host, config: 1 }));
        advance(&mut world, 2000);
        world.kill(4);
        if all_anew {
            (0..3).for_each(|host| world.kill(host));
            (0..3).for_each(|host| world.start(host, Incarnation::Later));
        }
        advance(&mut world, 4000);
        assert_eq!(
            owned(&world).iter().sum::<u32>(),
            16,
            "all anew: {all_anew}"
        );
    }
}

/// The last report from ns2 is delayed, so it acknowledges nothing new. It limits the other hosts'
/// leases until ns2 has been silent for half a lease, which is shortly before they expire.
#[test]
fn leases_survive_delayed_last_report_from_failed_host() {
    let config = config(4, Partition::Serve);
    for late_ms in (200..290).step_by(10) {
        let mut world = converged_cluster(&config);
        world.inject_fault(Fault::Link {
            from: bits(&[2]),
            to: bits(&[0, 1, 3]),
            loss: 0,
            late_ms,
            ms: 3000,
        });
        advance(&mut world, 1000);
        world.kill(2);
        advance(&mut world, 2000);
        let incarnations = [0, 1, 3].map(|host| node(&world, host).incarnation());
        assert_eq!(incarnations, [1000; 3], "{late_ms} ms late");
    }
}

/// A host is absent for various durations and reasons. Neither its absence nor its return affects
/// the others.
#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn returning_host_causes_no_disruption() {
    type Away = fn(u64) -> Vec<PlannedFault>;
    let ways: [(&str, Away); 7] = [
        ("mute", |ms| {
            vec![at(4000, Fault::CannotSend { host: 1, ms })]
        }),
        ("deaf", |ms| {
            vec![at(4000, Fault::CannotReceive { host: 1, ms })]
        }),
        ("unplugged", |ms| {
            vec![at(
                4000,
                Fault::Unplug {
                    host: 1,
                    ms,
                    gossip_too: true,
                },
            )]
        }),
        ("unplugged but for gossip", |ms| {
            vec![at(
                4000,
                Fault::Unplug {
                    host: 1,
                    ms,
                    gossip_too: false,
                },
            )]
        }),
        ("stopped", |ms| {
            vec![at(
                4000,
                Fault::Pause {
                    host: 1,
                    ms,
                    kernel_continues: true,
                },
            )]
        }),
        ("killed", |ms| {
            let start = Fault::Start {
                host: 1,
                incarnation: Incarnation::Same,
            };
            vec![at(4000, Fault::Kill { host: 1 }), at(4000 + ms, start)]
        }),
        ("deaf, then heard again", |ms| {
            vec![
                at(4000, Fault::CannotReceive { host: 1, ms: 4000 }),
                at(4100, Fault::CannotSend { host: 1, ms }),
            ]
        }),
    ];
    let mut broken = Vec::new();
    for policy in BOTH {
        for (way, faults) in ways {
            for ms in (50..1500).step_by(40) {
                let found = violations(
                    4,
                    None,
                    &faults(ms),
                    &Config {
                        fault_phase_ms: 6500,
                        ..config(3, policy)
                    },
                );
                let told = |first: &Violation| format!("{policy:?}, {way} for {ms} ms: {first}");
                broken.extend(found.first().map(told));
            }
        }
    }
    assert!(
        broken.is_empty(),
        "{} times:\n{}",
        broken.len(),
        broken.join("\n")
    );
}

/// All other hosts have failed and there is little client traffic. The host must not conclude that
/// it is isolated.
#[test]
fn last_host_serves_with_little_client_traffic() {
    for frames_every_ms in [100, 500, 2000] {
        let config = Config {
            frames_every_ms,
            ..config(2, Partition::Serve)
        };
        assert_no_violations(20, &[at(4000, Fault::Kill { host: 0 })], &config);
    }
}

/// A machine that has the secret sends reports under a name that is not in any configuration.
#[test]
fn ignores_reports_from_unconfigured_hosts() {
    let mut world = converged_cluster(&config(3, Partition::Serve));
    let config = world.cluster.config;
    for seq in 1..100 {
        let stamp = Stamp {
            incarnation: 5,
            seq,
        };
        let report = Arc::new(Report::minimal(
            "stranger".into(),
            stamp,
            config,
            HostState::Serving,
        ));
        (0..3).for_each(|host| {
            world.feed(
                host,
                Input::ReportsReceived(vec![ReceivedReport::for_receiver(
                    &name(host),
                    Arc::clone(&report),
                )]),
            )
        });
        assert!(is_converged(&world));
        assert_eq!(world.run(world.now + 50 * MS, |_| false), Ok(false));
    }
}

#[test]
fn cluster_survives_maximum_incarnation_number() {
    let mut world = converged_cluster(&config(3, Partition::Serve));
    let stamp = Stamp {
        incarnation: u64::MAX,
        seq: 1,
    };
    let config = world.cluster.config;
    let report = Arc::new(Report::minimal(
        "ns0".into(),
        stamp,
        config,
        HostState::Serving,
    ));
    world.feed(
        0,
        Input::ReportsReceived(vec![ReceivedReport::for_receiver(&name(0), report)]),
    );
    let others_serve = |w: &World| {
        w.accepted_slices(1).len() + w.accepted_slices(2).len() == 16 || is_converged(w)
    };
    assert_eq!(world.run(world.now + 4000 * MS, others_serve), Ok(true));
}

/// Applies realistic impairments to one port for several leases. No other host loses its lease, and
/// no other host's slice is unserved for longer than a move takes.
#[test]
fn impaired_port_affects_only_its_own_host() {
    let none = Impairment::default();
    let damages = [
        (
            "receives 3 % of its frames",
            Impairment { loss: 970, ..none },
            none,
        ),
        (
            "is 300 ms late in each direction",
            Impairment {
                late_ms: 300,
                ..none
            },
            Impairment {
                late_ms: 300,
                ..none
            },
        ),
        (
            "answers 600 ms late",
            none,
            Impairment {
                late_ms: 600,
                ..none
            },
        ),
        (
            "hears 600 ms late",
            Impairment {
                late_ms: 600,
                ..none
            },
            none,
        ),
        (
            "gets its frames in one burst a second",
            Impairment {
                burst_ms: 1000,
                ..none
            },
            none,
        ),
        (
            "is late by 0 to 400 ms",
            Impairment {
                jitter_ms: 400,
                ..none
            },
            Impairment {
                jitter_ms: 400,
                ..none
            },
        ),
        (
            "gets no large frames",
            Impairment {
                largest: 450,
                ..none
            },
            none,
        ),
        (
            "gets no datagrams",
            Impairment {
                no_datagrams: true,
                ..none
            },
            none,
        ),
        ("receives nothing", Impairment { loss: 1000, ..none }, none),
        ("sends nothing", none, Impairment { loss: 1000, ..none }),
    ];
    let config = Config {
        kind: RunKind::SingleHost(1),
        ..config(4, Partition::Serve)
    };
    let mut broken = Vec::new();
    for (what, into, out) in damages {
        let plan = [at(
            4000,
            Fault::Port {
                host: 1,
                into,
                out,
                ms: 12_000,
            },
        )];
        let found = violations(
            50,
            None,
            &plan,
            &Config {
                fault_phase_ms: 18_000,
                ..config.clone()
            },
        );
        broken.extend(
            found
                .first()
                .map(|first| format!("{what}: {} of 50: {first:?}", found.len())),
        );
    }
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}

/// A host's round trip is delayed by about one lease. It briefly loses quorum and reports that, but
/// the report only arrives when the lease that it revokes has almost expired.
#[test]
fn host_delayed_by_a_lease_does_not_disrupt_majority() {
    let config = Config {
        kind: RunKind::SingleHost(1),
        fault_phase_ms: 9000,
        ..config(4, Partition::Serve)
    };
    let late = |late_ms| Impairment {
        late_ms,
        ..Impairment::default()
    };
    let mut broken = Vec::new();
    for into in [250, 330, 360, 390, 1000] {
        for out in [250, 425, 450, 475] {
            let plan = [at(
                4000,
                Fault::Port {
                    host: 1,
                    into: late(into),
                    out: late(out),
                    ms: 4000,
                },
            )];
            let found = violations(7, None, &plan, &config);
            broken.extend(
                found
                    .first()
                    .map(|first| format!("{into} and {out} ms: {first:?}")),
            );
        }
    }
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}

/// The foreign cluster's host has the same name as one of ours, and a later incarnation. Meanwhile,
/// another of our hosts fails and comes back.
#[test]
fn foreign_cluster_causes_no_disruption() {
    for has_secret in [true, false] {
        let mut world = converged_cluster(&config(3, Partition::Serve));
        let incarnation = node(&world, 0).incarnation();
        world.inject_fault(Fault::ForeignCluster {
            named: 0,
            has_secret,
        });
        world.kill(1);
        advance(&mut world, 3000);
        world.start(1, Incarnation::Later);
        assert_eq!(world.run(world.now + 3000 * MS, is_converged), Ok(true));
        assert_eq!(node(&world, 0).incarnation(), incarnation);
        assert_eq!(
            world.hosts[2]
                .node
                .as_mut()
                .map(|agent| agent.take_secret_reuse_detected()),
            Some(has_secret)
        );
    }
}

#[test]
fn waits_for_foreign_owner_and_fails_over_on_lost_replies() {
    let mut world = crashed_cluster(&config(3, Partition::Serve));
    world.inject_fault(Fault::ForeignOwner { ms: 5000 });
    (0..3).for_each(|host| world.start(host, Incarnation::Later));
    advance(&mut world, 4900);
    assert_eq!(owned(&world), [0; 3]);
    assert_eq!(world.run(world.now + 3000 * MS, is_converged), Ok(true));
    world.inject_fault(Fault::RepliesLost { host: 0, ms: 8000 });
    advance(&mut world, 5500);
    assert_eq!((owned(&world)[0], owned(&world).iter().sum()), (0, 16));
}

/// Its first request rightly gets no reply, and with this lease it serves before it asks again.
#[test]
fn foreign_owner_that_arrives_after_an_agent_is_no_violation() {
    let plan = [at(11, Fault::ForeignOwner { ms: 1316 })];
    assert_no_split_brain(10, &plan, &with_timing(50, 250, 8));
}

/// The host's report that it is held down arrives late, so the others may lose their slices
/// temporarily. If there is no router to reveal its fault, it may be the one that serves
/// afterwards.
#[test]
fn cluster_recovers_from_bidirectional_delay() {
    let bursts = |burst_ms| Impairment {
        burst_ms,
        ..Impairment::default()
    };
    let plan = [at(
        4000,
        Fault::Port {
            host: 1,
            into: bursts(687),
            out: bursts(535),
            ms: 60_000,
        },
    )];
    for seed in 60..100 {
        let router = if seed % 2 == 1 {
            Router::Plain
        } else {
            Router::LimitsEachSource
        };
        let config = Config {
            seed,
            router,
            ..config(4, Partition::Serve)
        };
        let mut world = World::new(config.clone(), &plan, Checks::new(&config, &plan));
        advance(&mut world, 12_000);
        for _ in 0..20 {
            advance(&mut world, 200);
            let owned = owned(&world);
            assert!(
                owned.iter().sum::<u32>() == 16 && (owned[1] == 0 || router != Router::Plain),
                "{seed}: {owned:?}"
            );
        }
    }
}
