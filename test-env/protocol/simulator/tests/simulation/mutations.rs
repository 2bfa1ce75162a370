//! Checks that the simulator detects the removal of any protocol rule, either within 2,000 seeds or
//! in a dedicated scenario.

use onemac_core::node::{Mutation, Partition, RULES};
use onemac_sim::config::{Config, RunKind};
use onemac_sim::fault::{AdminCommand, Fault, Incarnation, PlannedFault, plan};
use onemac_sim::run::run;
use onemac_sim::scenarios::{at, config, cut, two_sides, violations};
use onemac_sim::shorten::shorten;
use onemac_sim::summary::{Runs, Series, run_all};

const SEEDS: u64 = 2000;

/// Rules that other simulator tests, the explorer's tests or the core's `mutation` tests disable.
const TESTED_ELSEWHERE: [&str; 17] = [
    "voting-quorum",
    "limited-promise",
    "taken-back",
    "guards",
    "long-listening",
    "candidates",
    "prompt-answers",
    "kept-silence",
    "announced-takeover",
    "aside",
    "probation",
    "fresh-lists",
    "fresh-answers",
    "other-definitions",
    "handed",
    "awake-listening",
    "answered-joining",
];

/// Returns a scenario for a rule whose absence is too rarely exposed by random faults.
fn scenario(rule: &str) -> Option<(Vec<PlannedFault>, Config)> {
    match rule {
        "votes" => Some((two_sides(), config(5, Partition::Majority))),
        "confirmed-renewals" => Some((
            vec![at(4000, Fault::NoRenewals { host: 1, ms: 4000 })],
            config(4, Partition::Serve),
        )),
        "deaf-unawaited" => Some((
            vec![at(4000, Fault::CannotReceive { host: 1, ms: 4000 })],
            config(4, Partition::Serve),
        )),
        "lasting" => {
            let command = |ms, command| at(ms, Fault::Command { host: 1, command });
            let plan = vec![
                command(3000, AdminCommand::Drain),
                command(4000, AdminCommand::Resume),
            ];
            let mut config = Config {
                connections_end: 0,
                ..config(2, Partition::Serve)
            };
            config.variants.drain_timeout = Some(config.timing.lease / 2);
            Some((plan, config))
        }
        "promise" => {
            let freeze = |ms| Fault::Freeze {
                host: 1,
                ms,
                stops_clock: false,
                queue: 0,
            };
            let config = Config {
                kind: RunKind::Pauses(1),
                ..config(2, Partition::Serve)
            };
            Some((vec![at(4000, freeze(340)), at(4390, freeze(600))], config))
        }
        // ns0 crashes with a lease that relies on the promise, and ns1 has heard nothing from it
        // since before its pause.
        "promise-notice" => {
            let pause = Fault::Freeze {
                host: 1,
                ms: 200,
                stops_clock: false,
                queue: 0,
            };
            let plan = vec![
                at(4000, cut(&[0], &[1], 3000)),
                at(4100, pause),
                at(4530, Fault::Kill { host: 0 }),
            ];
            Some((plan, config(2, Partition::Serve)))
        }
        "blindness" => {
            let fault = Fault::NoDelivery {
                host: 1,
                ms: 3_600_000,
                peer_frames_too: false,
            };
            Some((
                vec![at(4000, fault)],
                Config {
                    kind: RunKind::Persistent,
                    ..config(3, Partition::Serve)
                },
            ))
        }
        _ => None,
    }
}

/// ns0 restarts without a checkpoint while ns1 relays slices to it. ns1 takes them back, but its
/// kernel is slow and keeps relaying new connections to the new incarnation.
fn restart_during_relay() -> (Vec<PlannedFault>, Config) {
    let plan = vec![
        at(
            1480,
            Fault::Pause {
                host: 0,
                ms: 2726,
                kernel_continues: true,
            },
        ),
        at(
            3177,
            Fault::NoCheckpoint {
                host: 0,
                ms: 1418,
                removed: true,
            },
        ),
        at(
            3463,
            Fault::Kernel {
                host: 1,
                slow_ms: 80,
                refuses: 100,
            },
        ),
        at(4258, Fault::Kill { host: 0 }),
        at(
            4562,
            Fault::Start {
                host: 0,
                incarnation: Incarnation::Same,
            },
        ),
    ];
    (plan, Config::from_seed(81_001_673, Some(2), None))
}

/// Returns whether any run violates an invariant when this rule is disabled.
fn is_detected(rule: &str, mutation: Mutation) -> bool {
    if let Some((plan, config)) = scenario(rule) {
        let mut runs = (0..100).map(|seed| Config {
            seed,
            mutation: Some(mutation),
            ..config.clone()
        });
        return runs.any(|config| run(&config, &plan, false).violation.is_some());
    }
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let mutation = Some(mutation);
    let series = Series {
        from: 0,
        seeds: SEEDS,
        hosts: None,
        partition: None,
        runs: if ["catching-up", "reset-wait"].contains(&rule) {
            Runs::Pauses
        } else {
            Runs::Mixed
        },
        has_local_features: true,
        is_relay_mode: false,
        defect: None,
        mutation,
        threads,
        max_violations: 1,
    };
    !run_all(&series, |_| {}).violations.is_empty()
}

fn assert_detected(which: impl Fn(&str) -> bool) {
    let rules = RULES.iter().filter(|(rule, _)| which(rule));
    let unnoticed: Vec<&str> = rules
        .filter(|(rule, mutation)| !is_detected(rule, *mutation))
        .map(|(rule, _)| *rule)
        .collect();
    assert!(
        unnoticed.is_empty(),
        "nothing breaks without {}",
        unnoticed.join(", ")
    );
}

#[test]
fn scenarios_detect_disabled_rules() {
    assert_detected(|rule| scenario(rule).is_some());
}

#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn random_runs_detect_remaining_disabled_rules() {
    assert_detected(|rule| scenario(rule).is_none() && !TESTED_ELSEWHERE.contains(&rule));
}

#[test]
fn scenarios_pass_with_all_rules_enabled() {
    for (plan, config) in RULES
        .iter()
        .filter_map(|(rule, _)| scenario(rule))
        .chain([restart_during_relay()])
    {
        assert_eq!(violations(100, None, &plan, &config), []);
    }
}

#[test]
fn shortened_plan_violates_the_same_invariant() {
    let (config, faults, violation) = (0..SEEDS)
        .find_map(|seed| {
            let config = Config::from_seed(seed, None, None).with_mutation(Mutation::NoMargin);
            // A plan with very few faults may be minimal already.
            let faults = Some(plan(&config)).filter(|faults| faults.len() >= 10)?;
            let violation = run(&config, &faults, false).violation?;
            Some((config, faults, violation))
        })
        .unwrap();
    let (short, again) = shorten(&config, &faults, &violation);
    assert_eq!(again.property, violation.property);
    assert!(
        short.len() < faults.len(),
        "{} of {} faults",
        short.len(),
        faults.len()
    );
    assert_eq!(run(&config, &short, false).violation, Some(again));
}
