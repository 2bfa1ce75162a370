//! Small exhaustive searches, and checks that disabling a protocol rule is detected.
//! `test-env/explore-all` runs larger searches.

mod timelines;

use onemac_core::node::{Mutation, Partition};
use onemac_explore::config::{Config, Schedule};
use onemac_explore::invariants::Invariant;
use onemac_explore::search::{Order, Outcome, describe_path, search};
use onemac_explore::step::FaultKind;

/// Limit on the number of states. None of these searches reaches it.
const MAX_STATES: usize = 2_000_000;

fn config(faults: u8, kinds: &[FaultKind], commands: bool) -> Config {
    Config {
        faults,
        kinds: kinds.to_vec(),
        commands,
        ..Config::default()
    }
}

/// Returns a search of three hosts with one fault and no commands.
fn three_hosts(schedule: Schedule, kinds: &[FaultKind]) -> Config {
    Config {
        hosts: 3,
        schedule,
        ..config(1, kinds, false)
    }
}

fn assert_invariants_hold(config: &Config) -> Outcome {
    let outcome = search(config, Order::DepthFirst, MAX_STATES, |_| {});
    if let Some((violation, path)) = &outcome.violation {
        panic!("{violation}:\n{}", describe_path(config, path).join("\n"));
    }
    assert!(outcome.exhausted, "the search is incomplete: {outcome:?}");
    outcome
}

/// Returns the invariant that is violated without the rule.
fn assert_mutation_detected(rule: Mutation, config: Config) -> Invariant {
    let config = Config {
        mutation: Some(rule),
        ..config
    };
    let outcome = search(&config, Order::DepthFirst, MAX_STATES, |_| {});
    let Some((violation, path)) = outcome.violation else {
        panic!("{rule:?} went unnoticed: {outcome:?}")
    };
    let trace = describe_path(&config, &path);
    assert!(
        trace
            .last()
            .is_some_and(|line| line.contains(&violation.to_string())),
        "{trace:?}"
    );
    violation.invariant
}

#[test]
fn idle_cluster_has_few_states() {
    let outcome = assert_invariants_hold(&config(0, &[], false));
    // This is about two heartbeats' worth of states. If every further heartbeat produced new
    // states, the search would not terminate this early.
    assert!(outcome.states < 200, "{outcome:?}");
}

#[test]
fn invariants_hold_during_handover_and_reversal() {
    assert_invariants_hold(&config(0, &[], true));
}

#[test]
fn invariants_hold_with_delayed_reports_and_changes() {
    assert_invariants_hold(&Config {
        max_delay: 1,
        ..config(0, &[], false)
    });
}

#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn invariants_hold_with_any_single_fault() {
    assert_invariants_hold(&config(1, &FaultKind::all(2), false));
}

#[test]
fn invariants_hold_with_two_report_or_kernel_faults() {
    assert_invariants_hold(&config(
        2,
        &[FaultKind::Loss, FaultKind::Duplicate, FaultKind::Rejection],
        false,
    ));
}

#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn handover_survives_lost_report_or_rejected_change() {
    assert_invariants_hold(&config(1, &[FaultKind::Loss, FaultKind::Rejection], true));
}

#[test]
fn detects_missing_expiry_margin() {
    assert_mutation_detected(Mutation::NoMargin, config(1, &[FaultKind::Crash], false));
}

#[test]
fn detects_premature_failure_detection() {
    assert_mutation_detected(Mutation::ShortExpiry, config(1, &[FaultKind::Loss], false));
}

#[test]
fn detects_slices_acquired_without_agreement() {
    assert_mutation_detected(
        Mutation::NoAgreement,
        config(1, &[FaultKind::Loss, FaultKind::Rejection], true),
    );
}

#[test]
fn detects_claims_released_before_kernel_update() {
    assert_mutation_detected(Mutation::ReportBeforeRelease, config(0, &[], true));
}

/// A host that resumes reads its peer's claim before it sends anything, so a link must fail as
/// well.
#[test]
fn detects_missing_guards_after_pause() {
    let config = config(2, &[FaultKind::Pause, FaultKind::Cut], false);
    let config = Config {
        schedule: Schedule::Fixed,
        once: true,
        ..config
    };
    assert_eq!(
        assert_mutation_detected(Mutation::NoGuards, config),
        Invariant::SingleOwner
    );
}

#[test]
fn detects_lease_renewal_without_acknowledgements() {
    assert_mutation_detected(
        Mutation::NoAcknowledgements,
        config(1, &[FaultKind::Cut], false),
    );
}

#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn three_hosts_survive_any_single_fault() {
    assert_invariants_hold(&three_hosts(Schedule::Fixed, &FaultKind::all(3)));
}

#[test]
fn three_hosts_with_majority_policy_survive_partition() {
    let config = three_hosts(Schedule::Fixed, &[FaultKind::Partition]);
    assert_invariants_hold(&Config {
        partition: Partition::Majority,
        ..config
    });
}

#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn three_hosts_hand_over_in_every_order_of_reads() {
    assert_invariants_hold(&Config {
        hosts: 3,
        schedule: Schedule::Reads,
        ..config(0, &[], true)
    });
}

#[test]
fn three_hosts_survive_lost_report_in_every_order() {
    assert_invariants_hold(&three_hosts(Schedule::Reports, &[FaultKind::Loss]));
}

/// A host that hears neither peer declares both down, while the owner renews its lease with the
/// third host.
#[test]
fn detects_unannounced_takeover_from_quorum() {
    let config = three_hosts(Schedule::Fixed, &[FaultKind::Inbound]);
    assert_eq!(
        assert_mutation_detected(Mutation::TakesOverUnannounced, config),
        Invariant::SingleOwner
    );
}

/// The same fault, but the owner disregards the announcement. This rule affects nothing but the
/// quorum lease.
#[test]
fn detects_quorum_lease_that_ignores_announcement() {
    let config = three_hosts(Schedule::Fixed, &[FaultKind::Inbound]);
    assert_eq!(
        assert_mutation_detected(Mutation::IgnoreLoneHosts, config),
        Invariant::SingleOwner
    );
}
