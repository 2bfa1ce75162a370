//! Tests for two hosts behind an ordinary router.

use onemac_core::node::Partition;
use onemac_sim::check::Checks;
use onemac_sim::check::liveness::cut_off_bound;
use onemac_sim::clock::MS;
use onemac_sim::config::{Config, Router, RunKind};
use onemac_sim::fault::{Fault, Incarnation};
use onemac_sim::network::Impairment;
use onemac_sim::run::run_to_end;
use onemac_sim::scenarios::{
    advance, at, bits, config, converged_cluster, cut, node, owned, violations,
};
use onemac_sim::world::{Severity, World};

const FOREVER: u64 = 3_600_000;
/// Time after which both hosts have a history of answered probes.
const WARM_UP_MS: u64 = 10_000;
pub const ROUTERS: [Router; 3] = [Router::Plain, Router::LimitsEachSource, Router::None];

pub fn pairs(routers: &[Router]) -> impl Iterator<Item = Config> {
    let pair = |router: Router| {
        (0..5).map(move |seed| Config {
            seed,
            router,
            ..config(2, Partition::Serve)
        })
    };
    routers.iter().copied().flat_map(pair)
}

/// Asserts that the hosts own these numbers of slices within `ms`.
fn assert_owned_within(world: &mut World, ms: u64, slices: [u32; 2]) {
    let reached = world.run(world.now + ms * MS, |world| owned(world) == slices);
    assert_eq!(
        reached,
        Ok(true),
        "{:?} with {:?}",
        owned(world),
        world.config
    );
}

pub fn boot(world: &mut World, host: usize) {
    world.inject_fault(Fault::Start {
        host,
        incarnation: Incarnation::Later,
    });
}

#[test]
fn failover_takes_one_expiry_behind_any_router() {
    for config in pairs(&ROUTERS) {
        let mut world = converged_cluster(&config);
        advance(&mut world, WARM_UP_MS);
        let incarnation = node(&world, 1).incarnation();
        world.inject_fault(Fault::PowerCut { host: 0 });
        assert_owned_within(&mut world, 1100, [0, 16]);
        assert_eq!(node(&world, 1).incarnation(), incarnation);
    }
}

#[test]
fn host_that_stops_receiving_again_soon_after_a_repair_yields() {
    for gap_ms in (1000..6000).step_by(100) {
        let mut world = converged_cluster(&Config {
            seed: gap_ms,
            ..config(2, Partition::Serve)
        });
        world.inject_fault(Fault::CannotReceive { host: 0, ms: 5000 });
        advance(&mut world, 5000 + gap_ms);
        world.inject_fault(Fault::CannotReceive {
            host: 0,
            ms: FOREVER,
        });
        advance(&mut world, 1500);
        assert_eq!(owned(&world), [0, 16], "{gap_ms} ms after the repair");
    }
}

/// A fault that begins just after the probes have used up their ARP budget is detected too late.
/// That must remain rare.
#[test]
fn host_whose_receive_path_keeps_failing_nearly_always_yields_in_time() {
    let takes_over = |ms: &u64| {
        let mut world = converged_cluster(&Config {
            seed: *ms,
            ..config(2, Partition::Serve)
        });
        let shares = owned(&world);
        [*ms, *ms, *ms, 3000, *ms, 3000].into_iter().any(|ms| {
            assert_owned_within(&mut world, 200_000, [shares[0], shares[1]]);
            world.inject_fault(Fault::CannotReceive { host: 0, ms });
            world.run(world.now + (ms + 500) * MS, |world| {
                !node(world, 1).state().is_serving()
            }) != Ok(false)
        })
    };
    let failed: Vec<u64> = (350..3000).step_by(50).filter(takes_over).collect();
    assert!(
        failed.len() <= 2,
        "ns1 stopped serving with faults of {failed:?} ms"
    );
}

#[test]
fn repaired_receive_faults_are_not_reported_as_a_delivery_failure() {
    for ms in (500..3000).step_by(100) {
        let mut world = converged_cluster(&Config {
            seed: ms,
            ..config(2, Partition::Serve)
        });
        for _ in 0..4 {
            world.inject_fault(Fault::CannotReceive { host: 0, ms });
            advance(&mut world, ms);
            assert_eq!(
                world.run(world.now + 200_000 * MS, |world| node(world, 0)
                    .state()
                    .is_serving()),
                Ok(true)
            );
            let has_failed = world.run(world.now + 1000 * MS, |world| {
                node(world, 0).has_delivery_failure()
            });
            assert_eq!(has_failed, Ok(false), "faults of {ms} ms");
        }
    }
}

#[test]
fn host_that_receives_few_frames_stays_out_of_service() {
    for seed in 0..70 {
        let config = Config {
            seed,
            ..config(2, Partition::Serve)
        };
        let mut world = converged_cluster(&config);
        advance(&mut world, WARM_UP_MS);
        let out = Impairment::default();
        world.inject_fault(Fault::Port {
            host: 0,
            into: Impairment { loss: 970, ..out },
            out,
            ms: FOREVER,
        });
        assert_owned_within(&mut world, 6000, [0, 16]);
        let is_disturbed = world.run(world.now + 40_000 * MS, |world| owned(world) != [0, 16]);
        assert_eq!(is_disturbed, Ok(false), "seed {seed}");
    }
}

/// Measures a known outage. It depends on how many probes the host has left in that second, so the
/// fault begins at every phase.
#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn host_that_receives_few_frames_rarely_stops_its_peer() {
    const RUNS: u64 = 1000;
    // The host is late if one of three probes gets through in every IP version, or two of four in
    // any.
    let (one_of_three, two_of_four) = (3.0 * 0.03_f64, 6.0 * 0.03 * 0.03);
    let out = Impairment::default();
    let fault = Fault::Port {
        host: 1,
        into: Impairment { loss: 970, ..out },
        out,
        ms: 4000,
    };
    for versions in [1, 2] {
        let pair = Config {
            is_dual_stack: versions == 2,
            kind: RunKind::SingleHost(1),
            ..config(2, Partition::Serve)
        };
        let violation = |seed| {
            run_to_end(
                &Config {
                    seed,
                    ..pair.clone()
                },
                &[at(3000 + seed * 37 % 1000, fault.clone())],
                false,
            )
            .violation
        };
        let found: Vec<_> = (0..RUNS).filter_map(violation).collect();
        println!("{versions} IP versions: {} of {RUNS} runs", found.len());
        assert!(
            found.iter().all(|it| it.severity >= Severity::Disruption),
            "{found:?}"
        );
        let chance = one_of_three.powi(versions) + two_of_four * f64::from(versions);
        assert!(found.len() as f64 <= chance * RUNS as f64, "{found:?}");
    }
}

#[test]
fn lossy_host_yields_behind_any_router_even_if_it_was_serving_alone() {
    let out = Impairment::default();
    for (config, was_alone) in pairs(&ROUTERS).flat_map(|it| [(it.clone(), false), (it, true)]) {
        let mut plan = vec![at(
            12_000,
            Fault::Port {
                host: 0,
                into: Impairment { loss: 970, ..out },
                out,
                ms: FOREVER,
            },
        )];
        if was_alone {
            plan.push(at(3000, Fault::PowerCut { host: 1 }));
            plan.push(at(
                37_000,
                Fault::Start {
                    host: 1,
                    incarnation: Incarnation::Later,
                },
            ));
        }
        let mut world = World::new(config.clone(), &plan, Checks::new(&config, &plan));
        advance(&mut world, 57_000);
        let is_disturbed = world.run(world.now + 20_000 * MS, |world| owned(world) != [0, 16]);
        assert_eq!(is_disturbed, Ok(false), "{was_alone} {config:?}");
        world.inject_fault(Fault::PowerCut { host: 1 });
        assert_owned_within(&mut world, 40_000, [16, 0]);
    }
}

/// Random loss can spare four probes in a row, so no bound holds for every run, and the host may
/// return for a moment.
#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn host_that_loses_most_outgoing_frames_usually_stays_out_after_seven_seconds() {
    let into = Impairment::default();
    let is_spared = |world: &World| owned(world)[1..].iter().sum::<u32>() == 16;
    for (hosts, limit) in [(2, 12), (4, 40)] {
        let is_late_or_back = |seed: &u64| {
            let mut world = converged_cluster(&Config {
                seed: *seed,
                ..config(hosts, Partition::Serve)
            });
            advance(&mut world, 2000 + seed * 37 % 1000);
            world.inject_fault(Fault::Port {
                host: 0,
                into,
                out: Impairment { loss: 700, ..into },
                ms: FOREVER,
            });
            // Five seconds to notice and act, and the two that a host waits before it hands over.
            advance(&mut world, 7000);
            !is_spared(&world)
                || world
                    .run(world.now + 25_000 * MS, |world| !is_spared(world))
                    .unwrap()
        };
        let seeds: Vec<u64> = (0..400).step_by(2).filter(is_late_or_back).collect();
        assert!(seeds.len() <= limit, "{hosts} hosts: seeds {seeds:?}");
    }
}

#[test]
fn host_that_loses_most_outgoing_frames_hands_over_behind_any_router() {
    let into = Impairment::default();
    for config in pairs(&ROUTERS) {
        let mut world = converged_cluster(&Config { hosts: 3, ..config });
        advance(&mut world, WARM_UP_MS);
        world.inject_fault(Fault::Port {
            host: 0,
            into,
            out: Impairment { loss: 700, ..into },
            ms: FOREVER,
        });
        let has_yielded = |world: &World| owned(world)[1..].iter().sum::<u32>() == 16;
        assert_eq!(
            world.run(world.now + 60_000 * MS, has_yielded),
            Ok(true),
            "{:?}",
            world.config
        );
    }
}

/// The router has never replied to ns0, whose heartbeats reach ns1 only as datagrams.
#[test]
fn host_that_cannot_send_frames_since_it_booted_hands_over() {
    for config in pairs(&[Router::Plain]) {
        let mut world = converged_cluster(&Config {
            own_network: true,
            ..config
        });
        world.inject_fault(Fault::PowerCut { host: 0 });
        advance(&mut world, 2000);
        world.inject_fault(Fault::RepliesLost {
            host: 0,
            ms: FOREVER,
        });
        boot(&mut world, 0);
        advance(&mut world, 10_000);
        assert_eq!(owned(&world), [0, 16], "{:?}", world.config);
    }
}

#[test]
fn host_that_loses_only_ipv6_hands_over() {
    for config in pairs(&ROUTERS) {
        let mut world = converged_cluster(&config);
        world.inject_fault(Fault::NoIpv6Delivery {
            host: 0,
            ms: FOREVER,
        });
        assert_owned_within(&mut world, 3000, [0, 16]);
    }
}

/// Everything still arrives, so only the IPv6 router probes can reveal this fault.
#[test]
fn host_whose_ipv6_replies_are_lost_hands_over_and_stays_in_the_view() {
    for config in pairs(&[Router::Plain, Router::LimitsEachSource]) {
        let mut world = converged_cluster(&config);
        advance(&mut world, WARM_UP_MS);
        let incarnation = node(&world, 0).incarnation();
        world.inject_fault(Fault::Ipv6RepliesLost {
            host: 0,
            ms: FOREVER,
        });
        assert_owned_within(&mut world, cut_off_bound(&config) / MS, [0, 16]);
        let grade = node(&world, 0).own_grade();
        assert_eq!(
            (grade.probes.v4, grade.probes.v6, grade.serves_some_clients),
            (Some(true), Some(false), true)
        );
        assert_eq!(node(&world, 0).incarnation(), incarnation);
    }
}

#[test]
fn host_that_loses_its_default_route_hands_over() {
    for config in pairs(&ROUTERS) {
        let mut world = converged_cluster(&Config {
            is_dual_stack: config.seed % 2 == 0,
            ..config
        });
        world.inject_fault(Fault::NoReturnPath {
            host: 0,
            ms: FOREVER,
        });
        assert_owned_within(&mut world, 3000, [0, 16]);
    }
}

#[test]
fn survivor_serves_when_peer_and_only_neighbour_fail_together() {
    for config in pairs(&[Router::None]) {
        let mut world = converged_cluster(&config);
        world.inject_fault(Fault::RouterDown { ms: FOREVER });
        world.inject_fault(Fault::PowerCut { host: 0 });
        assert_owned_within(&mut world, 3000, [0, 16]);
    }
}

/// With some of these delays, the neighbour fails in the middle of the survivor's probes.
#[test]
fn survivor_serves_when_the_only_neighbour_fails_just_after_the_peer() {
    for ms in (100..500).step_by(4) {
        let config = Config {
            seed: ms,
            router: Router::None,
            frames_every_ms: 10,
            ..config(2, Partition::Serve)
        };
        let mut world = converged_cluster(&config);
        world.inject_fault(Fault::PowerCut { host: 0 });
        advance(&mut world, ms);
        world.inject_fault(Fault::RouterDown { ms: FOREVER });
        assert_owned_within(&mut world, 3000, [0, 16]);
    }
}

/// The peer is not a quorum, so waiting for it would never end.
#[test]
fn first_host_does_not_yield_to_a_peer_that_cannot_serve_without_it() {
    for config in pairs(&[Router::None]) {
        let mut world = converged_cluster(&Config {
            partition: Partition::Majority,
            ..config
        });
        let incarnation = node(&world, 0).incarnation();
        world.inject_fault(Fault::RouterDown { ms: FOREVER });
        world.inject_fault(cut(&[0], &[1], FOREVER));
        world.inject_fault(Fault::PowerCut { host: 1 });
        boot(&mut world, 1);
        assert_owned_within(&mut world, 3000, [16, 0]);
        assert_eq!(node(&world, 0).incarnation(), incarnation);
    }
}

#[test]
fn survivor_serves_when_the_router_returns() {
    for (config, down_ms) in pairs(&[Router::Plain]).zip([2000, 30_000].into_iter().cycle()) {
        let mut world = converged_cluster(&config);
        world.inject_fault(Fault::RouterDown { ms: down_ms });
        world.inject_fault(Fault::PowerCut { host: 0 });
        advance(&mut world, down_ms);
        assert_owned_within(&mut world, 3000, [0, 16]);
    }
}

#[test]
fn lone_host_that_stopped_receiving_yields_to_a_peer_that_boots() {
    for config in pairs(&ROUTERS) {
        let plan = [
            at(12_000, Fault::PowerCut { host: 1 }),
            at(
                17_000,
                Fault::CannotReceive {
                    host: 0,
                    ms: FOREVER,
                },
            ),
        ];
        let mut world = World::new(config.clone(), &plan, Checks::new(&config, &plan));
        advance(&mut world, 17_000);
        boot(&mut world, 1);
        assert_owned_within(&mut world, 11_000, [0, 16]);
    }
}

#[test]
fn joining_host_that_stopped_receiving_does_not_block_a_quorum() {
    let plan = [
        at(1983, Fault::PowerCut { host: 0 }),
        at(
            2434,
            Fault::Start {
                host: 0,
                incarnation: Incarnation::Later,
            },
        ),
        at(
            2483,
            Fault::CannotReceive {
                host: 1,
                ms: FOREVER,
            },
        ),
        at(2483, Fault::RouterDown { ms: 2000 }),
    ];
    assert_eq!(
        violations(
            20,
            None,
            &plan,
            &Config::from_seed(251_067_179, Some(2), None)
        ),
        []
    );
}

#[test]
fn hold_down_ends_when_the_serving_host_becomes_unhealthy() {
    let mut config = config(2, Partition::Serve);
    config.services[0].serve_when_all_unhealthy = false;
    let mut world = converged_cluster(&config);
    for _ in 0..2 {
        world.inject_fault(Fault::CannotReceive { host: 0, ms: 1000 });
        advance(&mut world, 4000);
    }
    assert_eq!(
        owned(&world),
        [0, 16],
        "the second fault is followed by a hold-down of 10 s"
    );
    world.inject_fault(Fault::Unhealthy {
        host: 1,
        service: 0,
        ms: FOREVER,
    });
    assert_owned_within(&mut world, 1000, [16, 0]);
}

/// ns1 cannot declare its own delivery failure for as long as ns0 reports one.
#[test]
fn damping_after_delivery_failures_ends_when_the_serving_host_has_one() {
    let no_delivery = |host, ms| Fault::NoDelivery {
        host,
        ms,
        peer_frames_too: false,
    };
    for (fault, ms) in [
        (no_delivery(1, FOREVER), 3000),
        (
            Fault::RepliesLost {
                host: 1,
                ms: FOREVER,
            },
            6000,
        ),
    ] {
        let mut world = converged_cluster(&config(2, Partition::Serve));
        let shares = owned(&world);
        for _ in 0..5 {
            assert_owned_within(&mut world, 60_000, [shares[0], shares[1]]);
            world.inject_fault(no_delivery(0, 3000));
            advance(&mut world, 3000);
        }
        advance(&mut world, 10_000);
        assert_eq!(
            owned(&world),
            [0, 16],
            "ns0 has recovered, but is still damped"
        );
        world.inject_fault(fault);
        assert_owned_within(&mut world, ms, [16, 0]);
    }
}

/// After its fifth fault, ns0 is held down for 80 s.
#[test]
fn hold_down_ends_when_the_serving_host_has_a_fault() {
    let (host, ms, none) = (1, FOREVER, Impairment::default());
    for fault in [
        Fault::PowerCut { host },
        Fault::CannotSend { host, ms },
        Fault::CannotReceive { host, ms },
        Fault::RepliesLost { host, ms },
        Fault::NoDelivery {
            host,
            ms,
            peer_frames_too: false,
        },
        Fault::NoIpv6Delivery { host, ms },
        Fault::Ipv6RepliesLost { host, ms },
        Fault::Port {
            host,
            into: none,
            out: Impairment { loss: 700, ..none },
            ms,
        },
        Fault::Port {
            host,
            out: none,
            into: Impairment { loss: 970, ..none },
            ms,
        },
    ] {
        let mut world = converged_cluster(&config(2, Partition::Serve));
        let shares = owned(&world);
        for _ in 0..5 {
            assert_owned_within(&mut world, 60_000, [shares[0], shares[1]]);
            advance(&mut world, 30_000);
            world.inject_fault(Fault::CannotReceive { host: 0, ms: 1000 });
            advance(&mut world, 1000);
        }
        advance(&mut world, 5000);
        assert_eq!(
            owned(&world),
            [0, 16],
            "ns0 has recovered, but is still held down"
        );
        world.inject_fault(fault.clone());
        assert_eq!(
            world.run(world.now + 12_000 * MS, |world| owned(world) == [16, 0]),
            Ok(true),
            "{fault:?}"
        );
    }
}

/// ns1 rejoins while ns0 cannot write its checkpoint, so the agent that resumes from it believes
/// that it is alone.
#[test]
fn outdated_checkpoint_causes_no_duplicate_ownership() {
    let plan = [
        at(3000, Fault::PowerCut { host: 1 }),
        at(
            4500,
            Fault::NoCheckpoint {
                host: 0,
                ms: 1510,
                removed: false,
            },
        ),
        at(
            4600,
            Fault::Start {
                host: 1,
                incarnation: Incarnation::Later,
            },
        ),
        at(6000, Fault::Kill { host: 0 }),
        at(
            6020,
            Fault::Start {
                host: 0,
                incarnation: Incarnation::Same,
            },
        ),
    ];
    for partition in [Partition::Serve, Partition::Majority] {
        assert_eq!(violations(30, None, &plan, &config(2, partition)), []);
    }
}

/// The router has fewer replies than the hosts have probes, so some hosts get none and yield to the
/// others.
#[test]
fn hosts_that_share_a_rate_limited_router_keep_serving() {
    for seed in 0..3 {
        let config = Config {
            seed,
            router: Router::RateLimited,
            ..config(5, Partition::Serve)
        };
        let mut world = World::new(config.clone(), &[], Checks::new(&config, &[]));
        advance(&mut world, 10_000);
        let is_served = |_: &u32| {
            advance(&mut world, 1000);
            owned(&world).iter().sum::<u32>() == 16
        };
        let seconds = (0..60).filter(is_served).count();
        assert!(
            seconds >= 54,
            "seed {seed}: all slices were served in {seconds} of 60 samples"
        );
    }
}

#[test]
fn router_gets_about_one_probe_a_second_while_the_peer_is_down() {
    for config in pairs(&ROUTERS) {
        let mut world = converged_cluster(&config);
        advance(&mut world, WARM_UP_MS);
        world.inject_fault(Fault::PowerCut { host: 0 });
        advance(&mut world, 5000);
        let before = world.counts.router_probes;
        advance(&mut world, 100_000);
        let probes = world.counts.router_probes - before;
        assert!(
            (90..=125).contains(&probes),
            "{probes} probes in 100 s with {:?}",
            config.router
        );
    }
}

/// Clients that get no reply to an ARP request send the next one a second later.
#[test]
fn survivor_listens_from_the_first_client_frame_that_follows_its_peers_expiry() {
    for config in pairs(&[Router::None]) {
        let mut world = converged_cluster(&Config {
            frames_every_ms: 1000,
            ..config
        });
        let just_after_a_frame = 1050 - world.now / MS % 1000;
        advance(&mut world, just_after_a_frame);
        world.inject_fault(Fault::RouterDown { ms: FOREVER });
        world.inject_fault(Fault::PowerCut { host: 0 });
        assert_owned_within(&mut world, 3600, [0, 16]);
    }
}

/// ns1 cannot hear ns0, and nine in ten of its messages are lost.
#[test]
fn sparse_reports_of_a_joining_host_cause_no_duplicate_ownership() {
    let plan = [
        at(3000, Fault::PowerCut { host: 1 }),
        at(5000, cut(&[0], &[1], 4000)),
        at(
            5000,
            Fault::Link {
                from: bits(&[1]),
                to: bits(&[0]),
                loss: 900,
                late_ms: 0,
                ms: 4000,
            },
        ),
        at(
            6000,
            Fault::Start {
                host: 1,
                incarnation: Incarnation::Later,
            },
        ),
    ];
    assert_eq!(
        violations(300, None, &plan, &config(2, Partition::Serve)),
        []
    );
}

/// Delayed frames show each restarted host the other's previous, higher incarnation.
#[test]
fn hosts_find_each_other_after_both_clocks_were_set_back() {
    for config in pairs(&ROUTERS) {
        let mut world = converged_cluster(&config);
        let before = owned(&world);
        for (incarnation, ms) in [(Incarnation::Later, 5000), (Incarnation::Earlier, 0)] {
            world.inject_fault(Fault::Link {
                from: 3,
                to: 3,
                loss: 0,
                late_ms: 200,
                ms: 300,
            });
            advance(&mut world, 300);
            for host in 0..2 {
                world.inject_fault(Fault::Kill { host });
                world.inject_fault(Fault::Start { host, incarnation });
            }
            advance(&mut world, ms);
        }
        advance(&mut world, 10_000);
        assert_eq!(owned(&world), before, "{config:?}");
    }
}

/// ns0's report changes while ns1 is paused and drops its frames. ns1 pauses again before its
/// second heartbeat.
#[test]
fn paused_host_that_missed_a_report_does_not_end_the_lease_of_its_peer() {
    let freeze = |ms| Fault::Freeze {
        host: 1,
        ms,
        stops_clock: false,
        queue: 3,
    };
    let plan = [at(3990, freeze(554)), at(4771, freeze(687))];
    assert_eq!(
        violations(
            100,
            None,
            &plan,
            &Config::from_seed(1_000_800, Some(2), None)
        ),
        []
    );
}

#[test]
fn paused_host_that_missed_a_takeover_does_not_end_the_lease_of_a_majority() {
    let plan = [at(
        6509,
        Fault::Freeze {
            host: 4,
            ms: 903,
            stops_clock: false,
            queue: 12,
        },
    )];
    assert_eq!(
        violations(10, None, &plan, &Config::pauses_from_seed(596, None)),
        []
    );
}
