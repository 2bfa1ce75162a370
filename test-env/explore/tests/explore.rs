//! Small exhaustive searches, and checks that disabling a protocol rule is detected. `test-env/explore-all` runs larger
//! searches.

use std::time::Duration;

use onemac_core::node::{Mutation, Partition};
use onemac_core::time::Timing;
use onemac_explore::config::Config;
use onemac_explore::search::{Order, Outcome, search, tell};
use onemac_explore::step::Kind;

/// Limit on the number of states. None of these searches reaches it.
const MOST: usize = 2_000_000;

/// With this timing the safety margin is half a heartbeat, to within a thousandth, so a step that happens one tick too
/// early is detected.
fn config(faults: u8, kinds: &[Kind], commands: bool) -> Config {
    let ms = Duration::from_millis;
    Config {
        timing: Timing { heartbeat: ms(110), lease: ms(550) },
        partition: Partition::Serve,
        mutation: None,
        faults,
        kinds: kinds.to_vec(),
        once: false,
        commands,
        slow: 0,
    }
}

fn holds(config: &Config) -> Outcome {
    let outcome = search(config, Order::Deepest, MOST, |_| {});
    if let Some((violation, way)) = &outcome.broken {
        panic!("{violation:?}:\n{}", tell(config, way).join("\n"));
    }
    assert!(outcome.ended, "it did not end: {outcome:?}");
    outcome
}

fn is_noticed(rule: Mutation, config: Config) {
    let config = Config { mutation: Some(rule), ..config };
    let outcome = search(&config, Order::Deepest, MOST, |_| {});
    let Some((violation, way)) = outcome.broken else { panic!("{rule:?} went unnoticed: {outcome:?}") };
    let story = tell(&config, &way);
    assert!(story.last().is_some_and(|line| line.contains(violation.promise)), "{story:?}");
}

#[test]
fn idle_cluster_has_few_states() {
    let outcome = holds(&config(0, &[], false));
    // This is about two heartbeats' worth of states. If every further heartbeat produced new states, the search would
    // not terminate this early.
    assert!(outcome.states < 200, "{outcome:?}");
}

#[test]
fn invariants_hold_during_handover_and_reversal() {
    holds(&config(0, &[], true));
}

#[test]
fn invariants_hold_with_delayed_reports_and_changes() {
    holds(&Config { slow: 1, ..config(0, &[], false) });
}

#[test]
fn invariants_hold_with_any_single_fault() {
    holds(&config(1, &Kind::ALL, false));
}

#[test]
fn invariants_hold_with_two_report_or_kernel_faults() {
    holds(&config(2, &[Kind::Loss, Kind::Double, Kind::Refusal], false));
}

#[test]
fn handover_survives_lost_report_or_rejected_change() {
    holds(&config(1, &[Kind::Loss, Kind::Refusal], true));
}

#[test]
fn detects_missing_expiry_margin() {
    is_noticed(Mutation::NoMargin, config(1, &[Kind::Crash], false));
}

#[test]
fn detects_premature_failure_detection() {
    is_noticed(Mutation::BelieveAtOnce, config(1, &[Kind::Loss], false));
}

#[test]
fn detects_slices_acquired_without_agreement() {
    is_noticed(Mutation::NoAgreement, config(1, &[Kind::Loss, Kind::Refusal], true));
}

#[test]
fn detects_claims_released_before_kernel_update() {
    is_noticed(Mutation::WordsFirst, config(0, &[], true));
}

#[test]
fn detects_missing_guards_after_pause() {
    is_noticed(Mutation::NoGuards, config(1, &[Kind::Pause], false));
}

#[test]
fn detects_lease_renewal_without_acknowledgements() {
    is_noticed(Mutation::NoAcknowledgements, config(1, &[Kind::Cut], false));
}

/// The two links fail one after the other, and then recover one after the other. Host b then hears from a, which is
/// serving without having heard from b and may take the slice as soon as the operator resumes it.
#[test]
fn detects_lease_that_ignores_returning_host() {
    is_noticed(Mutation::CandidatesUnheeded, config(2, &[Kind::Cut], true));
}

/// A host that briefly receives nothing must not keep its lease by excluding the peers that it cannot hear.
#[test]
fn detects_briefly_silent_peer_treated_as_down() {
    is_noticed(Mutation::SilenceIsDeath, config(2, &[Kind::Cut], false));
}

/// An agent that resumes an incarnation must know which peers have not acknowledged the lease.
#[test]
fn detects_restart_that_forgets_silent_peers() {
    is_noticed(Mutation::SilenceForgotten, config(2, &[Kind::Cut, Kind::Crash], false));
}

/// A joining host that does not hear from a peer must wait longer than the lease that is based on its own first
/// reports.
#[test]
fn detects_too_short_listening_period() {
    is_noticed(Mutation::ShortListening, config(2, &[Kind::Crash, Kind::Cut], false));
}
