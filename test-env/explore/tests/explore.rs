//! Small explorations that end, and rules left out that they notice. `test-env/explore-all` goes further.

use std::time::Duration;

use onemac_core::node::{Mutation, Partition};
use onemac_core::time::Timing;
use onemac_explore::config::Config;
use onemac_explore::search::{Order, Outcome, search, tell};
use onemac_explore::step::Kind;

/// Limit on states, which no search here reaches.
const MOST: usize = 2_000_000;

/// By this timing the margin is half a heartbeat, to a thousandth: a step that comes one tick too early is noticed.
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
fn a_quiet_cluster_goes_round_in_a_circle() {
    let outcome = holds(&config(0, &[], false));
    // Two heartbeats' worth of commands; if a heartbeat more were another state, it would not end so soon.
    assert!(outcome.states < 200, "{outcome:?}");
}

#[test]
fn a_hand_over_and_its_reversal() {
    holds(&config(0, &[], true));
}

#[test]
fn reports_and_changes_that_take_half_a_heartbeat() {
    holds(&Config { slow: 1, ..config(0, &[], false) });
}

#[test]
fn any_one_fault() {
    holds(&config(1, &Kind::ALL, false));
}

#[test]
fn two_faults_of_reports_and_changes() {
    holds(&config(2, &[Kind::Loss, Kind::Double, Kind::Refusal], false));
}

#[test]
fn a_hand_over_with_a_report_lost_or_a_change_refused() {
    holds(&config(1, &[Kind::Loss, Kind::Refusal], true));
}

#[test]
fn an_expiry_without_its_margin() {
    is_noticed(Mutation::NoMargin, config(1, &[Kind::Crash], false));
}

#[test]
fn a_failure_detector_that_is_believed_at_once() {
    is_noticed(Mutation::BelieveAtOnce, config(1, &[Kind::Loss], false));
}

#[test]
fn slices_acquired_without_agreement() {
    is_noticed(Mutation::NoAgreement, config(1, &[Kind::Loss, Kind::Refusal], true));
}

#[test]
fn slices_released_in_words_first() {
    is_noticed(Mutation::WordsFirst, config(0, &[], true));
}

#[test]
fn a_host_that_slept_and_goes_on_as_if_nothing_had_been() {
    is_noticed(Mutation::NoGuards, config(1, &[Kind::Pause], false));
}

#[test]
fn a_lease_that_needs_no_answers() {
    is_noticed(Mutation::NoAcknowledgements, config(1, &[Kind::Cut], false));
}

/// The links are cut one after the other, and mended one after the other. Then b hears a, which serves without having heard b and
/// may take the slice as soon as its operator resumes it.
#[test]
fn a_lease_that_outlives_the_return_of_a_host_that_serves_alone() {
    is_noticed(Mutation::CandidatesUnheeded, config(2, &[Kind::Cut], true));
}

/// A host that hears nothing for a moment must not keep its lease by leaving out those that it does not hear.
#[test]
fn a_peer_that_is_silent_for_a_heartbeat() {
    is_noticed(Mutation::SilenceIsDeath, config(2, &[Kind::Cut], false));
}

/// The agent that continues an incarnation must know whose answers the lease lacks.
#[test]
fn a_restart_that_forgets_who_was_silent() {
    is_noticed(Mutation::SilenceForgotten, config(2, &[Kind::Cut, Kind::Crash], false));
}

/// A joining host that misses another one must outlast the lease that rests on its own first reports.
#[test]
fn a_host_that_listens_too_briefly() {
    is_noticed(Mutation::ShortListening, config(2, &[Kind::Crash, Kind::Cut], false));
}
