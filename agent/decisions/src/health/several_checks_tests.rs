//! Tests lists of checks, and checks that run only on the active host.

use super::role_tests::{at, config, tracker};
use super::*;

const TWO: &str =
    "{ name: db, ports: [1], check: [{ type: tcp, fall: 1, rise: 1 }, { type: smtp, fall: 2 }] }";
const ACTIVE_ONLY: &str = "{ name: db, ports: [1], mode: single, check: { type: tcp, fall: 2, \
                           active_only: true, start_period: 100s } }";

fn record(healths: &mut HealthTracker, second: u64, index: usize, passes: bool) -> Option<Input> {
    healths.record_check_result(
        at(second),
        ("db", index),
        if passes {
            Ok(())
        } else {
            Err("refused".into())
        },
    )
}

fn healthy() -> Input {
    healthy_input("db".into())
}

/// Becomes active at `start`, fails until the service is unhealthy, loses the role, and returns the
/// hold-down in seconds.
fn fail_to_start(healths: &mut HealthTracker, start: u64) -> u64 {
    healths.follow_roles(at(start), |_| true);
    let failed = (start..)
        .find(|second| record(healths, *second, 0, false).is_some())
        .unwrap();
    assert_eq!(failed, start + 101);
    healths.follow_roles(at(failed), |_| false);
    healths
        .held_down_until("db")
        .unwrap()
        .since(at(failed))
        .as_secs()
}

#[test]
fn all_checks_must_pass_and_each_has_its_own_thresholds() {
    let mut healths = tracker(TWO);
    assert_eq!(
        record(&mut healths, 1, 0, true),
        Some(unhealthy_input("db", Unhealthy::Pending))
    );
    assert_eq!(record(&mut healths, 1, 1, true), Some(healthy()));
    assert_eq!(record(&mut healths, 2, 1, false), None);
    assert_eq!(record(&mut healths, 2, 0, true), None);
    assert_eq!(
        record(&mut healths, 3, 1, false),
        Some(unhealthy_input("db", "check 2: refused"))
    );
    assert_eq!(record(&mut healths, 3, 0, true), None);
}

#[test]
fn reload_that_removes_the_failing_check_makes_the_service_healthy() {
    let mut healths = tracker(TWO);
    record(&mut healths, 1, 0, false);
    record(&mut healths, 1, 1, true);
    let second_only = config("{ name: db, ports: [1], check: { type: smtp, fall: 2 } }");
    assert_eq!(
        healths.sync_checks(at(2), &second_only, Some(&BTreeSet::new())),
        [healthy()]
    );
}

#[test]
fn edited_check_does_not_inherit_the_state_of_a_removed_one() {
    let mut healths = tracker(TWO);
    record(&mut healths, 1, 0, true);
    record(&mut healths, 1, 1, false);
    let edited = config("{ name: db, ports: [1], check: { type: smtp, fall: 3 } }");
    assert!(
        !healths
            .sync_checks(at(2), &edited, Some(&BTreeSet::new()))
            .contains(&healthy())
    );
    assert!(healths.unhealthy_reason("db").is_some());
}

#[test]
fn fault_takes_precedence_over_a_failed_role_check() {
    let mut healths = tracker(
        "{ name: db, ports: [1], mode: single, check: [{ type: tcp, fall: 1, role: true }, { \
         type: smtp, fall: 1 }] }",
    );
    record(&mut healths, 1, 0, false);
    assert_eq!(
        record(&mut healths, 1, 1, false),
        Some(unhealthy_input("db", "check 2: refused"))
    );
}

#[test]
fn standby_is_healthy_without_running_its_active_only_check() {
    let mut healths = HealthTracker::default();
    assert_eq!(healths.sync_checks(at(0), &config(ACTIVE_ONLY), None), []);
    assert_eq!(
        (healths.is_scheduled("db", 0), healths.next_deadline()),
        (false, None)
    );
    assert_eq!(
        [1, 2, 3].map(|second| record(&mut healths, second, 0, false)),
        [None, None, None]
    );
    // The previous agent may have been held down.
    let resumed = HealthTracker::default().sync_checks(
        at(0),
        &config(ACTIVE_ONLY),
        Some(&["db".into()].into()),
    );
    assert_eq!(resumed, [healthy()]);
}

#[test]
fn first_success_ends_the_start_period() {
    let mut healths = tracker(ACTIVE_ONLY);
    healths.follow_roles(at(0), |_| true);
    assert!(healths.is_scheduled("db", 0));
    let results = [false, false, false, true, false, false]
        .into_iter()
        .zip(1..);
    let inputs: Vec<bool> = results
        .map(|(passes, second)| record(&mut healths, second, 0, passes).is_some())
        .collect();
    assert_eq!(inputs, [false, false, false, false, false, true]);
}

#[test]
fn crash_after_a_long_healthy_period_is_held_down_too() {
    let mut healths = tracker(ACTIVE_ONLY);
    healths.follow_roles(at(0), |_| true);
    for second in 0..502 {
        record(&mut healths, second, 0, second < 500);
    }
    healths.follow_roles(at(502), |_| false);
    assert_eq!(
        (healths.tick(at(505)), healths.next_deadline()),
        (vec![], Some(at(506)))
    );
    assert_eq!(healths.tick(at(506)), [healthy()]);
}

#[test]
fn server_that_never_starts_is_held_down_longer_each_time() {
    let mut healths = tracker(ACTIVE_ONLY);
    assert_eq!(
        [0, 1000, 2000].map(|start| fail_to_start(&mut healths, start)),
        [4, 8, 16]
    );
}

/// Returns a preempting host that lost the role at 200 s. Its server ran for `uptime_s` seconds.
fn failed_preferred_host(uptime_s: u64) -> HealthTracker {
    let mut healths = tracker(&ACTIVE_ONLY.replace("single", "single, preempt: true"));
    healths.follow_roles(at(0), |_| true);
    for second in 0..200 {
        record(&mut healths, second, 0, second < uptime_s);
    }
    healths.follow_roles(at(200), |_| false);
    healths
}

#[test]
fn server_that_never_started_does_not_preempt_again() {
    let mut healths = failed_preferred_host(0);
    assert_eq!(healths.next_deadline(), None);
    assert_eq!(healths.tick(at(100_000)), []);

    let reason = healths.unhealthy_reason("db").unwrap().to_string();
    assert!(reason.contains("restart the agent"), "{reason}");
}

#[test]
fn server_that_crashed_preempts_after_the_hold_down() {
    assert_eq!(failed_preferred_host(190).tick(at(204)), [healthy()]);
}
