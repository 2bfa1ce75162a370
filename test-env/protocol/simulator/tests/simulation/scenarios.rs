//! Scenarios that random faults produce too rarely.

use std::time::Duration;

use onemac_core::node::{Mutation, Partition};
use onemac_sim::check::Checks;
use onemac_sim::clock::MS;
use onemac_sim::config::Config;
use onemac_sim::convergence::is_converged;
use onemac_sim::fault::{AdminCommand, Fault, Incarnation, PlannedFault};
use onemac_sim::network::Impairment;
use onemac_sim::run::{run, run_to_end};
use onemac_sim::scenarios::{
    advance, at, bits, config, converged_cluster, cut, no_datagrams, owned, violations,
};
use onemac_sim::world::{Severity, World};

/// Host ns1 is listening with a different configuration and is cut off. Host ns2, which was joining
/// when ns1 last heard it, resumes serving with ns0. When ns1 declares ns0 down and starts serving,
/// the reports that ns2 sent while joining must not count as acknowledgements.
#[test]
fn ignores_acknowledgements_from_before_view_was_reentered() {
    let plan = [
        at(142, Fault::Kill { host: 1 }),
        at(
            156,
            Fault::Start {
                host: 1,
                incarnation: Incarnation::OtherConfig,
            },
        ),
        at(311, cut(&[1, 2], &[0], 878)),
        at(831, Fault::Kill { host: 0 }),
        at(1299, cut(&[0, 2], &[1], 775)),
        at(1299, cut(&[1], &[0, 2], 775)),
        at(
            1384,
            Fault::Start {
                host: 0,
                incarnation: Incarnation::Later,
            },
        ),
    ];
    let broken = |rule: Option<Mutation>| violations(40, rule, &plan, &config(3, Partition::Serve));
    assert_eq!(broken(None), []);
    assert!(
        broken(Some(Mutation::StaleAcks))
            .iter()
            .any(|v| v.property == "never two owners")
    );
}

/// Host ns1 starts a new incarnation and hears ns0 before its own kernel is ready. It only starts
/// listening after that, and no longer hears ns0. Host ns0 still hears ns1, and relies on not being
/// declared down until an expiry period later. When ns2 starts, ns1 has no other reason to keep
/// listening.
#[test]
fn peer_heard_before_listening_does_not_expire_early() {
    let plan = [
        at(100, Fault::Kill { host: 2 }),
        at(
            5000,
            Fault::Unplug {
                host: 1,
                ms: 50,
                gossip_too: false,
            },
        ),
        at(5000, Fault::KernelStuck { host: 1, ms: 285 }),
        at(5215, cut(&[0], &[1, 2], 3000)),
        at(
            5800,
            Fault::Start {
                host: 2,
                incarnation: Incarnation::Later,
            },
        ),
    ];
    assert_eq!(
        violations(100, None, &plan, &config(3, Partition::Serve)),
        []
    );
}

/// In a cluster of five hosts, ns0 and ns4 are cut off from the rest. Host ns3 loses contact with
/// them half a second later than ns1 and ns2 do. Host ns2 regains contact after it has agreed to
/// continue without them, while ns1 still relies on that agreement.
#[test]
fn acknowledgement_counts_towards_quorum_only_after_probation() {
    let mut plan = no_datagrams(5);
    for (one, other) in [(&[0, 4][..], &[1][..]), (&[1], &[0, 4])] {
        plan.push(at(4000, cut(one, other, 3000)));
    }
    for (one, other) in [(&[0, 4][..], &[2][..]), (&[2], &[0, 4])] {
        plan.push(at(4000, cut(one, other, 1030)));
    }
    for (one, other) in [(&[0, 4][..], &[3][..]), (&[3], &[0, 4])] {
        plan.push(at(4500, cut(one, other, 3000)));
    }
    plan.push(at(5020, cut(&[2], &[1, 3], 1000)));
    let outcome = |rule: Option<Mutation>| {
        run(
            &Config {
                mutation: rule,
                ..config(5, Partition::Majority)
            },
            &plan,
            false,
        )
        .violation
    };
    assert_eq!(outcome(None), None);
    assert_eq!(
        outcome(Some(Mutation::NoProbation)).map(|v| v.property),
        Some("never two owners")
    );
}

/// Runs the same faults under both policies. A slice has two owners with `serve`, but never with
/// `majority`.
#[test]
fn partition_causes_split_brain_only_with_serve_policy() {
    let plan = [
        at(4000, cut(&[0], &[1, 2], 3000)),
        at(4000, cut(&[1, 2], &[0], 3000)),
    ];
    let serve = run(&config(3, Partition::Serve), &plan, false);
    assert_eq!((serve.violation, serve.excused.times), (None, 1));
    let majority = run(&config(3, Partition::Majority), &plan, false);
    assert_eq!((majority.violation, majority.excused.times), (None, 0));
}

/// Hosts ns1 and ns2 cannot hear each other. Half of the hosts are a quorum if they include ns0, so
/// both hold a lease based on acknowledgements from ns0. Then ns0 restarts or leaves and stops
/// acknowledging them, so neither may acquire a slice for the remainder of its lease.
#[test]
fn lease_without_quorum_acquires_no_slices() {
    let apart = [
        at(3000, Fault::Kill { host: 3 }),
        at(5000, cut(&[1], &[2], 4000)),
        at(5000, cut(&[2], &[1], 4000)),
    ];
    let anew = [
        at(7000, Fault::Kill { host: 0 }),
        at(
            7050,
            Fault::Start {
                host: 0,
                incarnation: Incarnation::Later,
            },
        ),
    ];
    let leaves = [
        at(
            4000,
            Fault::Command {
                host: 0,
                command: AdminCommand::Drain,
            },
        ),
        at(7000, Fault::Leave { host: 0 }),
    ];
    for goes in [&anew[..], &leaves] {
        let plan = [&apart, goes].concat();
        assert_eq!(
            violations(20, None, &plan, &config(4, Partition::Majority)),
            []
        );
    }
}

/// The agents are paused briefly just before the partition. They do not notice one heartbeat of
/// that pause, so each side starts serving that much earlier.
#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn partition_is_recognised_after_agent_pause() {
    let stop = |host| {
        at(
            3970,
            Fault::Pause {
                host,
                ms: 300,
                kernel_continues: host == 0,
            },
        )
    };
    let parted = [
        at(4000, cut(&[0, 3], &[1, 2], 2100)),
        at(4000, cut(&[1, 2], &[0, 3], 2100)),
    ];
    let plan = [&parted[..], &[stop(0), stop(2), stop(3)]].concat();
    assert_eq!(
        violations(100, None, &plan, &config(4, Partition::Serve)),
        []
    );
}

/// Host ns2 is cut off, so its lease excludes the silent hosts. It then hears them again, but they
/// do not hear it and take over. Its lease now has to be shortened, but its kernel is hung.
#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn partitioned_host_with_hung_kernel_may_serve_until_lease_expires() {
    let cuts = [
        at(4000, cut(&[0, 1], &[2], 640)),
        at(4170, cut(&[2], &[0, 1], 2500)),
    ];
    let hangs = |ms| {
        [
            &cuts[..],
            &[at(ms, Fault::KernelStuck { host: 2, ms: 1300 })],
        ]
        .concat()
    };
    let broken = |plan: &[_]| violations(50, None, plan, &config(3, Partition::Serve));
    assert_eq!(broken(&cuts), []);
    assert_eq!(broken(&hangs(4470)), []);
    // If the kernel hangs before the host can have stopped waiting for its peers, the lease expires
    // in time.
    assert_eq!(broken(&hangs(4300)), []);
}

/// Host ns2 is cut off from the others for less than the expiry period, during which its agent
/// crashes and a new one resumes the incarnation. The new agent still hears no peers, and takes
/// over when the previous one would have. The others can hear it, and their leases expire based on
/// the previous agent's acknowledgements.
#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn resumed_isolated_agent_takes_over_after_peer_leases_expire() {
    let plan = [
        at(4000, cut(&[0, 1], &[2], 3000)),
        at(4040, cut(&[2], &[0, 1], 660)),
        at(4550, Fault::Kill { host: 2 }),
        at(
            4580,
            Fault::Start {
                host: 2,
                incarnation: Incarnation::Same,
            },
        ),
    ];
    assert_eq!(
        violations(100, None, &plan, &config(3, Partition::Serve)),
        []
    );
}

/// Host ns3 hears no peers for ten seconds. During that time ns1 starts a new incarnation, hears
/// ns3 with a delay, and then stops hearing it. When ns3 hears ns1 again, the acknowledgement is
/// older than a lease. Host ns1 must be treated as about to take over, and not as a joining host
/// that still has to listen.
#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn handles_acknowledgement_older_than_the_lease() {
    let late = Fault::Link {
        from: bits(&[3]),
        to: bits(&[0, 1, 2]),
        loss: 100,
        late_ms: 1000,
        ms: 6916,
    };
    let plan = [
        at(13_060, cut(&[0, 1, 2], &[3], 9972)),
        at(15_380, late),
        at(19_844, cut(&[0, 2, 3], &[1], 8136)),
    ];
    assert_eq!(
        violations(
            200,
            None,
            &plan,
            &Config::faults_from_seed(270_198, None, None)
        ),
        []
    );
}

/// Hosts ns0 and ns1 use different protocol versions and wait for ns2, which uses a third version
/// and then fails. From then on, half of the newer host's reports are lost and the rest are delayed
/// by almost the expiry period. The older host waits for it that long, but no longer.
#[test]
fn long_delay_between_versions_counts_as_partition() {
    let upgrade = |ms, host| {
        [
            at(ms, Fault::Leave { host }),
            at(ms + 1000, Fault::Upgrade { host }),
        ]
    };
    let mut plan = [upgrade(3000, 0), upgrade(3000, 1), upgrade(4500, 1)].concat();
    plan.push(at(
        6000,
        Fault::Link {
            from: bits(&[1]),
            to: bits(&[0]),
            loss: 500,
            late_ms: 800,
            ms: 6000,
        },
    ));
    plan.push(at(7000, Fault::Kill { host: 2 }));
    let config = Config {
        fault_phase_ms: 12_000,
        ..config(3, Partition::Serve)
    };
    assert_eq!(violations(100, None, &plan, &config), []);
}

/// Host ns0 uses a newer protocol version and waits for the others. When it hears no peers for the
/// expiry period, it must not serve immediately, because they are still serving. When it is heard
/// again, ns3 does not receive that information.
#[test]
fn host_announces_candidacy_after_waiting_for_other_version() {
    let plan = [
        at(7406, Fault::Upgrade { host: 0 }),
        at(14_475, cut(&[1, 2, 3, 4], &[0], 3260)),
        at(17_073, cut(&[0, 1, 2, 4], &[3], 7773)),
    ];
    assert_eq!(
        run(&Config::faults_from_seed(62_652, None, None), &plan, false).violation,
        None
    );
}

/// Host ns3 is alone when its disk fails, and the others join afterwards. Its next agent finds the
/// old checkpoint but cannot write one either, so it must not resume from it.
#[test]
fn agent_ignores_checkpoint_it_cannot_overwrite() {
    let leave = |host| at(3000, Fault::Leave { host });
    let come = |host| {
        at(
            9000,
            Fault::Start {
                host,
                incarnation: Incarnation::Later,
            },
        )
    };
    let mut plan = vec![leave(0), leave(1), leave(2), come(0), come(1), come(2)];
    plan.push(at(
        8000,
        Fault::NoCheckpoint {
            host: 3,
            ms: 8000,
            removed: false,
        },
    ));
    plan.push(at(13_000, Fault::Kill { host: 3 }));
    plan.push(at(
        13_100,
        Fault::Start {
            host: 3,
            incarnation: Incarnation::Same,
        },
    ));
    let config = Config {
        fault_phase_ms: 16_000,
        ..config(4, Partition::Serve)
    };
    assert_eq!(violations(20, None, &plan, &config), []);
}

/// Host ns1 switches to a new configuration, and its agent crashes before hearing any peer that
/// uses it. The next agent must not assume that it is alone.
#[test]
fn crash_after_reload_keeps_peers_in_view() {
    for us in (0..4000).step_by(500) {
        let mut plan: Vec<_> = (0..3)
            .map(|host| at(4000, Fault::Stage { host, config: 1 }))
            .collect();
        plan.push(PlannedFault {
            at: 4000 * MS + us * 1000,
            fault: Fault::Kill { host: 1 },
        });
        plan.push(at(
            4050,
            Fault::Start {
                host: 1,
                incarnation: Incarnation::Same,
            },
        ));
        assert_eq!(
            violations(40, None, &plan, &config(3, Partition::Serve)),
            []
        );
    }
}

/// At startup and after a failure, every host sends reports to every other host at the same time.
#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn cluster_of_256_hosts_fails_over_within_three_seconds() {
    let config = Config {
        hosts: 256,
        slices: 256,
        reads_every_ms: 5,
        probes: false,
        ..config(256, Partition::Serve)
    };
    let mut world = World::new(config.clone(), &[], Checks::new(&config, &[]));
    assert_eq!(
        world.run(6000 * MS, is_converged),
        Ok(true),
        "the cluster never came to be"
    );
    assert!(world.hosts.iter().all(|host| host.node.is_some()));
    let died = world.now;
    world.kill(100);
    assert!(!is_converged(&world));
    assert_eq!(
        world.run(died + 3000 * MS, is_converged),
        Ok(true),
        "no agreement in time"
    );
    println!("agreed {} ms after the death", (world.now - died) / MS);
}

/// Host ns0 has another protocol version and restarts with earlier stamps. Host ns1 must still hear
/// that it is serving.
#[test]
fn hears_another_version_whose_clock_jumped_backwards() {
    let plan = [
        at(333, Fault::Upgrade { host: 0 }),
        at(810, Fault::Kill { host: 0 }),
        at(
            1046,
            Fault::Start {
                host: 0,
                incarnation: Incarnation::Earlier,
            },
        ),
        at(
            1292,
            Fault::Unplug {
                host: 1,
                ms: 38,
                gossip_too: false,
            },
        ),
    ];
    assert_eq!(
        run(&Config::from_seed(96_009_190, None, None), &plan, false).violation,
        None
    );
}

/// Host ns2 serves alone with a configuration that lists every host. Host ns1, whose configuration
/// lists only itself and ns3, waits for it. When ns3 starts, it hears from ns1 before it hears from
/// ns2, so ns1 must not vote for their view.
#[test]
fn withholds_vote_while_an_unlisted_host_serves() {
    let start = |ms, host| {
        at(
            ms,
            Fault::Start {
                host,
                incarnation: Incarnation::Later,
            },
        )
    };
    let power_cut = |ms, host| at(ms, Fault::PowerCut { host });
    let apply = |ms, host, config| at(ms, Fault::Apply { host, config });
    let plan = [
        power_cut(6689, 2),
        apply(11_798, 1, 5),
        start(11_990, 2),
        power_cut(17_749, 3),
        start(18_365, 3),
        apply(20_506, 3, 4),
        apply(23_017, 2, 2),
        power_cut(23_235, 1),
        power_cut(23_235, 2),
        power_cut(23_235, 3),
        start(25_459, 2),
        start(25_621, 1),
        start(32_335, 3),
    ];
    assert_eq!(
        run(&Config::from_seed(96_090_139, None, None), &plan, false).violation,
        None
    );
}

/// ns2 restarts while its reports take a whole lease to reach ns0, and half of them are lost.
#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn restart_behind_a_slow_and_lossy_link_causes_no_duplicate_ownership() {
    let link = |from, to, loss, late_ms, ms| Fault::Link {
        from: bits(from),
        to: bits(to),
        loss,
        late_ms,
        ms,
    };
    let none = Impairment::default();
    let (into, out) = (
        Impairment { loss: 500, ..none },
        Impairment {
            largest: 717,
            ..none
        },
    );
    let plan = [
        at(1156, link(&[2], &[0, 1], 0, 1000, 7026)),
        at(1156, link(&[0, 1], &[2], 0, 1000, 7026)),
        at(1440, link(&[1], &[0, 2], 100, 20, 5660)),
        at(3180, link(&[0], &[1, 2], 500, 3000, 12_346)),
        at(3180, link(&[1, 2], &[0], 500, 3000, 12_346)),
        at(
            3278,
            Fault::NoCheckpoint {
                host: 0,
                ms: 394,
                removed: true,
            },
        ),
        at(3596, Fault::Kill { host: 0 }),
        at(
            4308,
            Fault::Port {
                host: 1,
                into,
                out,
                ms: 9663,
            },
        ),
        at(
            4937,
            Fault::Replay {
                of: 0,
                to: 1,
                ms: 2330,
            },
        ),
        at(
            4959,
            Fault::Start {
                host: 0,
                incarnation: Incarnation::Same,
            },
        ),
        at(6801, Fault::Kill { host: 2 }),
        at(
            7706,
            Fault::Start {
                host: 2,
                incarnation: Incarnation::Same,
            },
        ),
        at(
            8741,
            Fault::Replay {
                of: 1,
                to: 2,
                ms: 3532,
            },
        ),
        at(
            9221,
            Fault::Command {
                host: 2,
                command: AdminCommand::Drain,
            },
        ),
        at(11_070, link(&[0, 1], &[2], 0, 3000, 3936)),
    ];
    let mut config = Config {
        fault_phase_ms: 16_000,
        ..config(3, Partition::Serve)
    };
    config.timing.heartbeat = Duration::from_millis(200);
    config.timing.lease = Duration::from_secs(3);
    let mut found = violations(200, None, &plan, &config);
    found.retain(|violation| violation.severity == Severity::Safety);
    assert_eq!(found, []);
}

/// After a power cut, ns3 is handing slices to ns2 when three hosts with a newer config outvote
/// both.
#[test]
fn handover_between_outvoted_hosts_does_not_block_the_others() {
    let config = Config::from_seed(203_008_153, None, None);
    assert_eq!(
        run(&config, &onemac_sim::fault::plan(&config), false).violation,
        None
    );
}

/// Host ns1 is removed from a pair, ns0 stops, and ns1 is added back while ns0's lease is still
/// running.
#[test]
fn host_that_is_added_back_waits_for_the_lease_of_the_last_host() {
    let config = Config::from_seed(221_030_319, Some(2), None);
    assert_eq!(
        run(&config, &onemac_sim::fault::plan(&config), false).violation,
        None
    );
}

/// Host ns2 hears no peer and has announced a takeover. Host ns1, which supported ns0's lease,
/// restarts and hears ns2 first.
#[test]
fn vote_of_a_restarted_host_does_not_cut_the_notice_period_short() {
    for hosts in [3, 4] {
        let plan = [
            at(3000, cut(&[0, 3][..hosts - 2], &[2], 1500)),
            at(3000, cut(&[1], &[2], 880)),
            at(3870, cut(&[0, 3][..hosts - 2], &[1], 100)),
            at(3879, Fault::PowerCut { host: 1 }),
            at(
                3880,
                Fault::Start {
                    host: 1,
                    incarnation: Incarnation::Later,
                },
            ),
        ];
        let found = violations(50, None, &plan, &config(hosts, Partition::Serve));
        assert_eq!(found, [], "{hosts} hosts");
    }
}

/// One host loses 97 % of its incoming frames while a rate-limited router and another host reboot.
#[test]
fn lossy_host_does_not_keep_healthy_hosts_held_down() {
    for seed in [273_052_162, 300_039_937] {
        let config = Config::from_seed(seed, None, None);
        assert_eq!(
            run(&config, &onemac_sim::fault::plan(&config), false).violation,
            None,
            "seed {seed}"
        );
    }
}

/// The last host still receives client traffic, so it does not report that it is isolated.
#[test]
fn quorum_takes_over_from_a_rebooted_host_that_hears_no_peer() {
    for hosts in [2, 3, 4] {
        let mut world = converged_cluster(&config(hosts, Partition::Majority));
        let others: Vec<usize> = (0..hosts - 1).collect();
        world.inject_fault(Fault::PowerCut { host: hosts - 1 });
        world.inject_fault(cut(&others, &[hosts - 1], 60_000));
        world.inject_fault(Fault::Start {
            host: hosts - 1,
            incarnation: Incarnation::Later,
        });
        advance(&mut world, 3000);
        assert_eq!(
            owned(&world)[..hosts - 1].iter().sum::<u32>(),
            16,
            "{hosts} hosts"
        );
    }
}

/// ns0 and ns3 are a quorum. Their probes can fail behind the rate-limited router, while they still
/// hear ns2.
#[test]
fn quorum_does_not_wait_for_a_joining_host_that_hears_no_peer() {
    let config = Config::persistent_from_seed(306_003_655, None, None);
    let plan = [
        at(947, Fault::PowerCut { host: 1 }),
        at(947, cut(&[0, 1, 3], &[2], 3_600_000)),
    ];
    let severity = |seed| {
        run_to_end(
            &Config {
                seed,
                ..config.clone()
            },
            &plan,
            false,
        )
        .violation
        .map(|it| it.severity)
    };
    for seed in config.seed..config.seed + 20 {
        assert!(
            severity(seed).is_none_or(|it| it > Severity::PermanentOutage),
            "seed {seed}"
        );
    }
}

/// The old agent's reports keep arriving until shortly before the new one may take over, and the
/// new one's are lost.
#[test]
fn late_reports_from_before_a_notice_cause_no_duplicate_ownership() {
    let link = |from, to| {
        at(
            2929,
            Fault::Link {
                from,
                to,
                loss: 500,
                late_ms: 3000,
                ms: 11_780,
            },
        )
    };
    let out = Impairment {
        late_ms: 2419,
        ..Impairment::default()
    };
    let plan = [
        at(1332, Fault::RouterDown { ms: 2502 }),
        at(
            1638,
            Fault::Port {
                host: 1,
                into: Impairment::default(),
                out,
                ms: 8949,
            },
        ),
        link(16, 47),
        link(47, 16),
        at(3836, Fault::Restart { host: 4 }),
    ];
    assert_eq!(
        violations(60, None, &plan, &Config::from_seed(323_071_841, None, None)),
        []
    );
}

/// ns0 restarts with a config that lists only itself, and has staged one that lists the hosts whose
/// agents have just crashed.
#[test]
fn joining_host_waits_for_the_hosts_of_its_staged_config() {
    let plan = [
        at(12_192, Fault::Apply { host: 2, config: 5 }),
        at(13_319, Fault::Apply { host: 2, config: 0 }),
        at(14_922, Fault::Leave { host: 0 }),
        at(16_928, Fault::Kill { host: 1 }),
        at(16_929, Fault::Kill { host: 2 }),
        at(16_962, Fault::Kill { host: 3 }),
        at(
            17_170,
            Fault::Start {
                host: 0,
                incarnation: Incarnation::Same,
            },
        ),
    ];
    let config = Config::from_seed(5_097_923, None, None);
    assert_eq!(run(&config, &plan, false).violation, None);
}
