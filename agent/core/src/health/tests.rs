use alloc::vec::Vec;
use core::time::Duration;

use proptest::prelude::*;

use super::*;

const RULES: Rules = Rules {
    interval: Duration::from_secs(1),
    healthy_interval: None,
    timeout: Duration::from_millis(500),
    fall: 3,
    rise: 2,
};

fn at(seconds: u64) -> Time {
    Time::from_millis(seconds * 1000)
}

/// A service that is checked once per second, starting at second 0.
struct Service {
    health: Health,
    second: u64,
    changes: Vec<(u64, Change)>,
}

impl Service {
    fn new() -> Self {
        Service {
            health: Health::new(RULES, at(0)),
            second: 0,
            changes: Vec::new(),
        }
    }

    /// Feeds `count` identical results and returns the resulting transitions, each with the second
    /// in which it occurred.
    fn see(&mut self, count: u64, ok: bool) -> Vec<(u64, Change)> {
        let known = self.changes.len();
        for _ in 0..count {
            self.second += 1;
            self.changes.extend(
                self.health
                    .record_check(at(self.second), ok)
                    .map(|change| (self.second, change)),
            );
        }
        self.changes[known..].to_vec()
    }

    /// Keeps the service healthy for `well` seconds, then fails it until the failure is detected.
    /// Returns the hold-down time in seconds.
    fn fall_after(&mut self, well: u64) -> u64 {
        while !self.health.is_healthy() {
            self.see(1, true);
        }
        self.see(well - u64::from(RULES.fall), true);
        self.see(RULES.fall.into(), false);
        assert_eq!(self.health.state(), State::Unhealthy);
        self.health
            .held_down_until()
            .map_or(0, |until| until.since(at(self.second)).as_secs())
    }
}

/// Covers every combination of state and result, both just below and at the threshold for a
/// transition.
#[test]
fn transitions() {
    use Change::{BecameHealthy, BecameUnhealthy};
    use State::{Healthy, Unhealthy, Unknown};
    // Columns: previous results, next result, expected transition, expected state.
    let table: &[(&[bool], bool, Option<Change>, State)] = &[
        (&[], true, Some(BecameHealthy), Healthy),
        (&[], false, None, Unknown),
        (&[true], true, None, Healthy),
        (&[true, false], true, None, Healthy),
        (&[false], false, None, Unknown),
        (&[false], true, Some(BecameHealthy), Healthy),
        (&[false, false], false, Some(BecameUnhealthy), Unhealthy),
        (&[false, false, true], false, None, Healthy),
        (&[true, true], true, None, Healthy),
        (&[true, true, false], false, None, Healthy),
        (&[true, true, false, false], true, None, Healthy),
        (
            &[true, true, false, false, true, false, false],
            true,
            None,
            Healthy,
        ),
        (
            &[true, true, false, false],
            false,
            Some(BecameUnhealthy),
            Unhealthy,
        ),
        (&[false, false, false], false, None, Unhealthy),
        (&[false, false, false], true, None, Unhealthy),
        (&[false, false, false, true], false, None, Unhealthy),
        (
            &[false, false, false, true],
            true,
            Some(BecameHealthy),
            Healthy,
        ),
    ];
    for (before, next, change, state) in table {
        let mut service = Service::new();
        before.iter().for_each(|&ok| drop(service.see(1, ok)));
        let brought = service.see(1, *next);
        let expected: Vec<_> = change
            .map(|change| (before.len() as u64 + 1, change))
            .into_iter()
            .collect();
        assert_eq!(
            (brought, service.health.state()),
            (expected, *state),
            "after {before:?}: {next}"
        );
    }
}

#[test]
fn no_hold_down_after_long_healthy_period() {
    let mut service = Service::new();
    assert_eq!(service.fall_after(64), 0);
    assert_eq!(service.see(2, true), [(67, Change::BecameHealthy)]);
}

#[test]
fn flapping_doubles_hold_down_up_to_five_minutes() {
    let mut service = Service::new();
    let pauses: Vec<u64> = (0..9).map(|_| service.fall_after(10)).collect();
    assert_eq!(pauses, [4, 8, 16, 32, 64, 128, 256, 300, 300]);
}

#[test]
fn hold_down_shrinks_while_service_stays_healthy() {
    let mut service = Service::new();
    for _ in 0..5 {
        service.fall_after(10);
    }
    // After a 64 s hold-down, staying healthy for 131 s removes a strike, while 130 s adds one.
    assert_eq!(service.fall_after(131), 32);
    assert_eq!(service.fall_after(66), 64);
    assert_eq!(service.fall_after(130), 128);
    assert_eq!(service.fall_after(7200), 0);
    assert_eq!(service.fall_after(10), 4);
}

#[test]
fn recovers_when_hold_down_ends_without_another_check() {
    let mut service = Service::new();
    for _ in 0..3 {
        service.fall_after(10);
    }
    let end = service.health.held_down_until().unwrap();
    assert_eq!(
        service.health.next_deadline(),
        None,
        "it has not shown yet that it is well"
    );
    assert_eq!(service.see(15, true), []);
    assert_eq!(service.health.next_deadline(), Some(end));
    assert_eq!(service.health.tick(end - Duration::from_nanos(1)), None);
    assert_eq!(service.health.tick(end), Some(Change::BecameHealthy));
    assert_eq!(
        (service.health.state(), service.health.held_down_until()),
        (State::Healthy, None)
    );
}

#[test]
fn failing_service_stays_unhealthy_after_hold_down() {
    let mut service = Service::new();
    service.fall_after(10);
    assert_eq!(service.see(3, true), []);
    assert_eq!(service.see(1, false), []);
    let end = service.health.held_down_until().unwrap();
    assert_eq!(
        (service.health.next_deadline(), service.health.tick(end)),
        (None, None)
    );
    assert_eq!(service.see(2, true).len(), 1);
}

#[test]
fn becomes_unhealthy_when_checks_stop_reporting() {
    let mut service = Service::new();
    service.see(100, true);
    let deadline = service.health.next_deadline().unwrap();
    assert_eq!(deadline, at(100 + 4 + 30));
    assert_eq!(
        service.health.tick(deadline - Duration::from_nanos(1)),
        None
    );
    assert_eq!(service.health.tick(deadline), Some(Change::BecameUnhealthy));
    assert_eq!(
        service.health.tick(at(1000)),
        None,
        "what was seen before the silence is nothing now"
    );
    service.second = 1000;
    assert_eq!(service.see(2, true), [(1002, Change::BecameHealthy)]);
}

#[test]
fn stale_successes_do_not_end_hold_down() {
    let mut service = Service::new();
    for _ in 0..6 {
        service.fall_after(10);
    }
    service.see(5, true);
    assert_eq!(
        service.health.next_deadline(),
        None,
        "the checks would be silent by then"
    );
    let end = service.health.held_down_until().unwrap();
    assert_eq!(service.health.tick(end), None);
}

#[test]
fn late_result_reports_timeout_before_recovery() {
    let mut service = Service::new();
    service.see(100, true);
    service.second = 500;
    assert_eq!(
        service.see(2, true),
        [(501, Change::BecameUnhealthy), (502, Change::BecameHealthy)]
    );
}

#[test]
fn health_state_survives_a_change_of_rules() {
    let mut service = Service::new();
    service.see(10, true);
    service.health = service.health.clone().resume_with(RULES, at(200));
    service.second = 200;
    assert!(service.health.is_healthy());
    assert_eq!(service.see(2, false), []);
    assert_eq!(service.see(1, false), [(203, Change::BecameUnhealthy)]);

    // Results from the previous check do not count towards the next transition.
    service.see(1, true);
    service.health = service.health.clone().resume_with(RULES, at(204));
    assert_eq!(service.see(1, true), []);
    assert_eq!(service.see(1, true), [(206, Change::BecameHealthy)]);
}

#[test]
fn healthy_interval_extends_the_wait_for_results_but_not_the_hold_down() {
    let rules = Rules {
        healthy_interval: Some(Duration::from_mins(10)),
        fall: 1,
        ..RULES
    };
    let mut health = Health::new(rules, at(0));
    health.record_check(at(0), true);

    // The first attempt after the recovery fails, and is as late as its jitter allows.
    assert_eq!(health.tick(at(659)), None);
    health.record_check(at(659), false);
    assert_eq!(health.held_down_until(), Some(at(663)));
}

#[test]
fn extreme_values_do_not_overflow() {
    let rules = Rules {
        interval: Duration::from_hours(1),
        fall: 0,
        rise: u8::MAX,
        ..RULES
    };
    let mut health = Health::new(rules, Time(0));
    for hour in 1..3000 {
        let ok = hour % 300 != 0;
        let change = health.record_check(at(hour * 3600), ok);
        assert!(
            health
                .held_down_until()
                .is_none_or(|until| until.since(at(hour * 3600)) <= MAX_HOLD_DOWN)
        );
        assert!(change != Some(Change::BecameUnhealthy) || !ok);
    }
    assert!(health.clone().record_check(Time(u64::MAX), true).is_some() || !health.is_healthy());
}

/// A reference model of the same rules that uses the full history instead of counters. Times are in
/// milliseconds.
struct Model {
    history: Vec<bool>,
    /// Transitions with their timestamps.
    changes: Vec<(u64, Change)>,
    strikes: u32,
}

impl Model {
    fn all_of_the_last(&self, count: usize, ok: bool) -> bool {
        self.history.len() >= count && self.history.iter().rev().take(count).all(|was| *was == ok)
    }

    fn pause(&self) -> u64 {
        if self.strikes == 0 {
            0
        } else {
            (4000 << (self.strikes - 1)).min(300_000)
        }
    }

    fn soon(&self) -> u64 {
        60_000.max(2 * self.pause()) + 3000
    }

    fn checked(&mut self, now: u64, ok: bool) -> Option<Change> {
        self.history.push(ok);
        let change = match self.changes.last().copied() {
            Some((risen, Change::BecameHealthy)) => {
                if !self.all_of_the_last(3, false) {
                    return None;
                }
                let mut well = now - risen;
                if well < self.soon() {
                    self.strikes = (self.strikes + 1).min(8);
                } else {
                    while self.strikes > 0 && well >= self.soon() {
                        well -= self.soon();
                        self.strikes -= 1;
                    }
                }
                Change::BecameUnhealthy
            }
            fell => {
                let was_well = self
                    .changes
                    .iter()
                    .any(|(_, change)| *change == Change::BecameHealthy);
                let held = fell.is_some_and(|(at, _)| was_well && now < at + self.pause());
                match () {
                    () if self.all_of_the_last(if fell.is_some() { 2 } else { 1 }, true)
                        && !held =>
                    {
                        Change::BecameHealthy
                    }
                    () if fell.is_none() && self.all_of_the_last(3, false) => {
                        Change::BecameUnhealthy
                    }
                    () => return None,
                }
            }
        };
        self.changes.push((now, change));
        Some(change)
    }
}

proptest! {
    /// Feeds short and long runs of identical results, with random lengths.
    #[test]
    fn matches_reference_model(runs in proptest::collection::vec((1_u64..12, 0_u64..200, any::<bool>()), 1..60)) {
        let mut health = Health::new(RULES, Time(0));
        let mut model = Model { history: Vec::new(), changes: Vec::new(), strikes: 0 };
        let (mut now, mut ok) = (0, true);
        for (short, long, is_long) in runs {
            for _ in 0..(if is_long { long } else { short }) {
                now += 1000;
                prop_assert_eq!(health.record_check(Time::from_millis(now), ok), model.checked(now, ok), "at {}", now);
            }
            ok = !ok;
        }
    }

    /// For arbitrary results and timing, a service recovers only after `rise` successes and never
    /// while held down, it fails only after `fall` failures or a timeout, and the hold-down time is
    /// bounded.
    #[test]
    fn invariants_hold_for_random_results(steps in proptest::collection::vec((1_u64..40_000, proptest::option::weighted(0.9, any::<bool>())), 1..300)) {
        let mut health = Health::new(RULES, Time(0));
        let (mut now, mut seen) = (0, Vec::new());
        for (gap, result) in steps {
            // Most gaps are within the check interval, but some are much longer.
            now += if gap % 7 == 0 { gap } else { gap % 1500 };
            let (time, before) = (Time::from_millis(now), health.clone());
            let change = match result {
                Some(ok) => { seen.push(ok); health.record_check(time, ok) }
                None => health.tick(time),
            };
            let last = |count: usize, ok| seen.len() >= count && seen[seen.len() - count..].iter().all(|s| *s == ok);
            match change {
                Some(Change::BecameHealthy) => {
                    let successes = if before.state() == State::Unknown { 1 } else { 2 };
                    prop_assert!(!before.is_healthy() && health.is_healthy() && last(successes, true));
                    prop_assert!(before.held_down_until().is_none_or(|until| until <= time));
                }
                Some(Change::BecameUnhealthy) => {
                    let silent = time.since(before.last) >= Duration::from_secs(34);
                    prop_assert!(health.state() == State::Unhealthy && (last(3, false) || silent));
                    prop_assert!(health.held_down_until().is_none_or(|until| until.since(time) <= MAX_HOLD_DOWN));
                }
                None => prop_assert_eq!(before.state(), health.state()),
            }
            if let Some(deadline) = health.next_deadline() {
                let just_before = deadline - Duration::from_nanos(1);
                prop_assert!(just_before < time || health.clone().tick(just_before).is_none());
                prop_assert!(health.clone().tick(deadline.max(time)).is_some());
            }
        }
    }
}
