//! Remembers how each check ended when it last ran, and passes that on to the next agent.
//!
//! A command that another user can change is refused, and its check keeps that result meanwhile.
//! One wrong deployment reaches all hosts, and must not stop the cluster. [`super::waivers`] covers
//! a check that has no result.

use std::collections::BTreeMap;

use onemac_config::{Check, Service};
use serde::{Deserialize, Serialize};

use super::HealthTracker;

/// For each service, whether its checks passed when they last ran.
///
/// A check is identified by a digest of its settings and not by its position, because an agent can
/// be killed during a reload, and leave results that are newer than its config.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckResults(BTreeMap<String, BTreeMap<u64, bool>>);

impl CheckResults {
    /// Records a pass for every check of a service.
    pub fn assume_passed(&mut self, service: &Service) {
        for check in &service.check {
            self.insert(&service.name, digest(check), true);
        }
    }

    fn insert(&mut self, service: &str, digest: u64, has_passed: bool) {
        let results = self.0.entry(service.into()).or_default();
        results.insert(digest, has_passed);
    }
}

/// Identifies a check by its printed form, which is the same in every release.
pub(super) fn digest(check: &Check) -> u64 {
    let hash = blake3::hash(check.to_yaml().as_bytes());
    u64::from_le_bytes(std::array::from_fn(|index| hash.as_bytes()[index]))
}

impl HealthTracker {
    /// Records that a service's check with this index has really run.
    pub(crate) fn record_run(&mut self, (service, index): (&str, usize), has_passed: bool) {
        let checks = self.checked.get_mut(service);
        if let Some(state) = checks.and_then(|checks| checks.get_mut(index)) {
            state.last_run = Some(has_passed);
            state.failed_runs = if has_passed {
                0
            } else {
                state.failed_runs.saturating_add(1)
            };
        }
    }

    /// Whether a service's check with this index counts as passing while it cannot be run. A failed
    /// run counts only after `fall` of them, or on a host that is barred or waits after a boot,
    /// and so has no clients to lose.
    pub fn is_check_passing(&self, service: &str, index: usize) -> bool {
        let checks = self.checked.get(service);
        let Some(state) = checks.and_then(|checks| checks.get(index)) else {
            return false;
        };

        match state.last_run {
            Some(true) => true,
            Some(false) => {
                let is_barred = self.outdated_reason(service).is_some();
                state.health.is_healthy() && !state.is_assumed_to_pass() && !is_barred
            }
            None => false,
        }
    }

    /// Whether the last run of each of a service's checks has passed. A service stays healthy for
    /// longer, until `fall` runs have failed.
    pub(crate) fn have_checks_passed(&self, service: &str) -> bool {
        let checks = self.checked.get(service);
        checks.is_some_and(|checks| checks.iter().all(|state| state.last_run == Some(true)))
    }

    /// Returns the results that the next agent must inherit.
    pub(crate) fn results(&self) -> CheckResults {
        let mut results = CheckResults::default();
        for (service, checks) in &self.checked {
            for state in checks {
                if let Some(has_passed) = state.last_run {
                    results.insert(service, state.digest, has_passed);
                }
            }
        }
        results
    }

    /// Takes over the previous agent's results for the checks that are still the same.
    pub(crate) fn inherit_results(&mut self, inherited: &CheckResults) {
        for (service, checks) in &mut self.checked {
            let Some(results) = inherited.0.get(service) else {
                continue;
            };
            for state in checks {
                state.last_run = results.get(&state.digest).copied();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::health::role_tests::{at, config, tracker};

    const DB: (&str, usize) = ("db", 0);

    fn db(checks: &str) -> String {
        format!("{{ name: db, ports: [1], mode: single, check: {checks} }}")
    }

    fn run(healths: &mut HealthTracker, check: (&str, usize), has_passed: bool) {
        healths.record_run(check, has_passed);
        let result = has_passed.then_some(()).ok_or_else(|| "refused".into());
        healths.record_check_result(at(1), check, result);
    }

    /// Returns the tracker of an agent that resumes from `previous`.
    fn resume(previous: &HealthTracker, service: &str) -> HealthTracker {
        let unhealthy = BTreeSet::from_iter(previous.unhealthy_reason("db").map(|_| "db".into()));

        let mut next = HealthTracker::default();
        next.sync_checks(at(2), &config(service), Some(&unhealthy));
        next.inherit_results(&previous.results());
        next.inherit_bars(previous.bars().clone());
        next
    }

    /// A refused check keeps its result, so an assumption would let it pass for good.
    #[test]
    fn check_that_has_never_run_is_not_passing() {
        let old =
            "{ name: web, ports: [2], mode: single, check: { type: tcp, active_only: true } }";
        let both = format!("{old}, {}", db("{ type: tcp, role: true }"));
        let mut healths = tracker(old);
        healths.add_new_services(at(1), &config(old), &config(&both));

        assert!(!healths.is_check_passing("web", 0));
        assert!(!healths.is_check_passing("db", 0));
        assert!(!resume(&healths, &both).is_check_passing("db", 0));

        run(&mut healths, DB, true);
        assert!(healths.is_check_passing("db", 0));
    }

    #[test]
    fn check_is_passing_until_it_has_failed_often_enough() {
        let service = db("{ type: tcp, fall: 2 }");
        let mut healths = tracker(&service);

        for (has_passed, expected) in [(true, true), (false, true), (false, false)] {
            run(&mut healths, DB, has_passed);
            assert_eq!(healths.is_check_passing("db", 0), expected);
            assert_eq!(
                resume(&healths, &service).is_check_passing("db", 0),
                expected
            );
        }
    }

    #[test]
    fn stored_result_belongs_to_the_check_with_the_same_settings() {
        let mut healths = tracker(&db("[{ type: tcp, port: 1 }, { type: tcp, port: 2 }]"));
        run(&mut healths, ("db", 0), true);
        run(&mut healths, ("db", 1), false);

        let changed = "[{ type: tcp, port: 3 }, { type: tcp, port: 2 }, { type: tcp, port: 1 }]";
        let next = resume(&healths, &db(changed));
        let passing = [0, 1, 2].map(|index| next.is_check_passing("db", index));
        assert_eq!(passing, [false, false, true]);
    }

    #[test]
    fn result_follows_a_check_that_a_reload_has_edited() {
        let mut healths = tracker(&db("{ type: tcp }"));
        run(&mut healths, DB, true);

        let edited = db("{ type: tcp, interval: 7s }");
        healths.sync_checks(at(1), &config(&edited), Some(&BTreeSet::new()));
        assert!(resume(&healths, &edited).is_check_passing("db", 0));
    }

    #[test]
    fn active_only_check_inherits_its_result_only_on_the_active_host() {
        let service = db("{ type: tcp, active_only: true }");
        let mut previous = tracker(&service);
        previous.follow_roles(at(0), |_| true);
        run(&mut previous, DB, true);

        for is_still_active in [true, false] {
            let mut healths = resume(&previous, &service);
            healths.follow_roles(at(2), |_| is_still_active);
            healths.follow_roles(at(3), |_| true);

            assert_eq!(healths.is_check_passing("db", 0), is_still_active);
        }
    }

    #[test]
    fn role_check_of_a_barred_host_is_passing_only_if_its_last_run_was() {
        let service = db("{ type: tcp, role: true, fall: 3 }");
        let mut healths = tracker(&service);
        healths.inherit_bars(["db".to_owned()].into());
        assert!(!healths.is_check_passing("db", 0));

        for has_passed in [true, false] {
            run(&mut healths, DB, has_passed);
            assert_eq!(healths.is_check_passing("db", 0), has_passed);
            assert_eq!(
                resume(&healths, &service).is_check_passing("db", 0),
                has_passed
            );
        }
    }
}
