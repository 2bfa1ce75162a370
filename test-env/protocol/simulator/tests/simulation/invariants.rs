//! Checks that the protocol upholds its invariants and that the simulator exercises them as
//! intended.

use onemac_core::node::Partition;
use onemac_decisions::defect::Defect;
use onemac_sim::config::Config;
use onemac_sim::fault::plan;
use onemac_sim::run::run;
use onemac_sim::summary::{Runs, Series, run_all};

fn series(seeds: u64) -> Series {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    Series {
        from: 0,
        seeds,
        hosts: None,
        partition: None,
        runs: Runs::Mixed,
        has_local_features: true,
        is_relay_mode: false,
        defect: None,
        mutation: None,
        threads,
        max_violations: 1,
    }
}

#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn invariants_hold_in_two_thousand_runs() {
    let summary = run_all(
        &Series {
            max_violations: 20,
            ..series(2000)
        },
        |_| {},
    );
    assert_eq!(summary.violations, []);
    assert_eq!(summary.runs, 2000);
    // Verify the fault coverage: there must be many faults of every kind, and partitions with an
    // owner on each side.
    let counts = summary.counts;
    // Lost replies are only planned behind an ordinary router, and uplink faults only in persistent
    // runs. A quarter of the lost replies affect only IPv6.
    let is_frequent = |(kind, count): (&String, &u64)| match kind.as_str() {
        "Ipv6RepliesLost" => *count > 15 / 4,
        "RepliesLost" | "Uplink" => *count > 15,
        _ => *count > 30,
    };
    assert!(
        counts.faults.values().sum::<u64>() > 20_000 && summary.excused.times > 5,
        "{counts:?}"
    );
    assert!(
        counts.faults.len() == 38 && counts.faults.iter().all(is_frequent),
        "{counts:?}"
    );
    // There must also be enough runs in which a fault may affect only one host.
    assert!(counts.impact_checked > 280, "{counts:?}");
    assert!(
        counts.activations > 500 && counts.stop_timeouts > 50 && counts.drained_starts > 30,
        "{counts:?}"
    );
}

/// In two of these runs, a host outside the view has open connections: in run 10030 while a
/// successor sends resets for a failed host, and in run 26010 while an agent restarts.
#[test]
fn invariants_hold_in_admin_runs() {
    for from in [10_000, 26_000] {
        let summary = run_all(
            &Series {
                from,
                runs: Runs::Admin,
                has_local_features: false,
                ..series(250)
            },
            |_| {},
        );
        assert_eq!((summary.violations, summary.runs), (vec![], 250));
    }
}

/// In run 780032, a slow start begins only after the faults have healed.
#[test]
fn invariants_hold_while_shares_change() {
    let series = Series {
        from: 780_000,
        runs: Runs::Shares,
        has_local_features: false,
        ..series(100)
    };
    let summary = run_all(&series, |_| {});
    assert_eq!((summary.violations, summary.runs), (vec![], 100));
}

/// In this run, a held-down host's probes exceed the router's ARP limit after the faults have
/// healed.
#[test]
fn hold_down_ends_behind_a_router_that_limits_arp() {
    let series = Series {
        from: 1_401_462,
        has_local_features: false,
        ..series(1)
    };
    let summary = run_all(&series, |_| {});
    assert_eq!((summary.violations, summary.runs), (vec![], 1));
}

#[test]
fn pauses_cost_no_connections() {
    let summary = run_all(
        &Series {
            runs: Runs::Pauses,
            ..series(300)
        },
        |_| {},
    );
    assert_eq!((summary.violations, summary.runs), (vec![], 300));
}

#[test]
fn cluster_is_safe_and_recovers_behind_a_rate_limited_router() {
    let summary = run_all(
        &Series {
            runs: Runs::RateLimited,
            ..series(100)
        },
        |_| {},
    );
    assert_eq!((summary.violations, summary.runs), (vec![], 100));
}

#[test]
fn majority_policy_never_allows_split_brain() {
    let all = Series {
        partition: Some(Partition::Majority),
        ..series(300)
    };
    let summary = run_all(&all, |_| {});
    assert_eq!((summary.violations, summary.excused.times), (vec![], 0));
}

#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn invariants_hold_in_a_thousand_runs_in_relay_mode() {
    let series = Series {
        is_relay_mode: true,
        ..series(1000)
    };
    let summary = run_all(&series, |_| {});

    assert_eq!((summary.violations, summary.runs), (vec![], 1000));
    assert_eq!(summary.counts.faults.len(), 38);
    // Half of what the flooding series requires of twice as many runs.
    assert!(summary.counts.impact_checked > 140, "{:?}", summary.counts);
}

#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn invariants_hold_in_every_series_in_relay_mode() {
    use Runs::{Admin, Pauses, Persistent, RateLimited, Shares};

    for runs in [Admin, Pauses, Persistent, RateLimited, Shares] {
        let series = Series {
            from: 50_000,
            runs,
            is_relay_mode: true,
            ..series(60)
        };
        let summary = run_all(&series, |_| {});
        assert_eq!((summary.violations, summary.runs), (vec![], 60), "{runs:?}");
    }
}

#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn invariants_hold_with_nameservers() {
    for is_relay_mode in [false, true] {
        let series = Series {
            runs: Runs::Nameservers,
            is_relay_mode,
            ..series(60)
        };
        let summary = run_all(&series, |_| {});
        assert_eq!((summary.violations, summary.runs), (vec![], 60));

        // Half of the runs may have any fault, and most faults silence a host.
        let counts = summary.counts;
        assert!(counts.early_takeovers > 30, "{counts:?}");
        assert!(counts.faults["ServerCrash"] > 15, "{counts:?}");
    }
}

/// In these runs, two hosts doubt each other while one hands a slice over to the other.
#[test]
fn slice_in_a_handover_gets_one_early_answer() {
    for from in [14_200_028, 14_200_145] {
        let series = Series {
            from,
            runs: Runs::Nameservers,
            ..series(1)
        };
        assert_eq!(run_all(&series, |_| {}).violations, []);
    }
}

#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn invariants_hold_without_vips() {
    let series = Series {
        runs: Runs::WithoutVips,
        ..series(100)
    };
    let summary = run_all(&series, |_| {});
    assert_eq!((summary.violations, summary.runs), (vec![], 100));
}

/// In this run, a host takes a slice back before it has reported that, while the receiver's table
/// names another host, which is ready for a handover.
#[test]
fn relayed_syn_is_accepted_by_one_host() {
    let series = Series {
        from: 1_004_984,
        is_relay_mode: true,
        ..series(1)
    };
    assert_eq!(run_all(&series, |_| {}).violations, []);
}

#[test]
fn seed_has_the_same_faults_in_relay_mode() {
    for seed in 0..100 {
        let flooding = series(1).config(seed);
        assert_eq!(plan(&flooding), plan(&flooding.clone().in_relay_mode()));
    }
}

/// Asserts that a random run in relay mode fails with a defect, and passes without it.
fn assert_defect_is_detected(defect: Defect, runs: Runs) {
    let healthy = Series {
        runs,
        is_relay_mode: true,
        ..series(1000)
    };
    let defective = Series {
        defect: Some(defect),
        ..healthy.clone()
    };

    let violations = run_all(&defective, |_| {}).violations;
    let (seed, _) = violations.first().expect("the defect goes unnoticed");

    let control = healthy.config(*seed);
    assert_eq!(run(&control, &plan(&control), false).violation, None);
}

#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn defect_in_the_delivery_probes_is_detected() {
    assert_defect_is_detected(Defect::IgnoresMissingProbes, Runs::Persistent);
}

#[test]
fn defect_in_the_resolution_probes_is_detected() {
    assert_defect_is_detected(Defect::IgnoresHolder, Runs::Mixed);
}

#[test]
fn defect_in_the_relay_test_is_detected() {
    assert_defect_is_detected(Defect::MissesTestPackets, Runs::Mixed);
}

#[test]
fn defect_in_the_relay_role_is_detected() {
    assert_defect_is_detected(Defect::StaleRoutes, Runs::Mixed);
}

#[test]
fn same_seed_produces_identical_trace() {
    for seed in [1, 7, 42] {
        let config = Config::from_seed(seed, None, None);
        let once = run(&config, &plan(&config), true);
        let again = run(&config, &plan(&config), true);
        assert!(once.trace.len() > 100);
        assert_eq!(once.trace, again.trace);
    }
}
