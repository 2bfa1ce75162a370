//! Decides the health of the services that a reload adds, or makes active/standby.
//!
//! Each of their checks inherits the state of an identical one. Any other check is *awaited*: it
//! counts as passing, but the core acquires no slice and the host does not become active until its
//! first result, which decides without `fall`. New real servers are awaited in the same way.
//!
//! If the first result is a failure, the first success makes the service healthy. `rise` applies
//! only after `fall` failures. If the check fails on every host, `all_failed` and role checks apply
//! as they do after a start.
//!
//! The hosts that served the ports keep their clients until the new owners have their results, or
//! until 5 s after the check's timeout. If the ports come from several services, new clients have
//! to wait instead. A preferred host does not lose the service because its check is slower than
//! that of another host. A new follower can delay a failover of its leader until its first result.

use std::time::Duration;

use onemac_config::{Check, CheckKind, CheckTest, ClusterConfig, Mode, Service};
use onemac_core::node::{ExpectedChecks, Input};
use onemac_core::time::Time;
use onemac_core::unhealthy::Unhealthy;

use super::check::CheckState;
use super::{HealthTracker, check_applies_to_host, healthy_input};
use crate::core_config::DEFAULT_SERVICE;

/// The time that a host may need to install a config and start its checks.
pub(super) const START_ALLOWANCE: Duration = Duration::from_secs(5);

impl HealthTracker {
    /// Returns the services that must wait for a first result after a reload from `before` to
    /// `after`. That includes a result that is still due from an earlier reload.
    ///
    /// Services that are linked by `follows` run on the same host, so they wait for each other. A
    /// host keeps the slices that it has meanwhile.
    pub(crate) fn expected_checks(
        &self,
        before: &ClusterConfig,
        after: &ClusterConfig,
    ) -> ExpectedChecks {
        let mut expected = ExpectedChecks::new();
        for checked in &after.services {
            let limit = if self.is_awaited(&checked.name) {
                own_checks_limit(checked).max(real_server_checks_limit(checked))
            } else {
                first_result_limit(before, checked)
            };
            let Some(limit) = limit else {
                continue;
            };

            for service in after.group_of(&checked.name) {
                let longest = expected.entry(service.name.clone()).or_default();
                *longest = limit.max(*longest);
            }
        }
        expected
    }

    /// Starts tracking the services that are new in `after`, and returns the resulting inputs for
    /// the core. Call this before the other services are updated.
    pub(crate) fn add_new_services(
        &mut self,
        now: Time,
        before: &ClusterConfig,
        after: &ClusterConfig,
    ) -> Vec<Input> {
        let mut added = Vec::new();
        for service in &after.services {
            if has_new_checks(before, service) {
                let states = service.check.iter().map(|check| {
                    let tests = Vec::from_iter(after.tests_of(service, check));
                    match self.identical_check(before, check, &tests) {
                        Some(state) => state.clone(),
                        None => CheckState::awaited(check, now),
                    }
                });
                added.push((service.name.clone(), states.collect()));
            }

            if let Some(limit) = real_servers_limit(before, service) {
                self.forwarded.insert(service.name.clone(), None);
                self.refused_servers.remove(&service.name);
                self.awaited_servers
                    .insert(service.name.clone(), now + limit);
            }
        }

        // The agent replaces a healthy input with whatever keeps the service unhealthy.
        let inputs = added.iter().map(|(name, _)| healthy_input(name.clone()));
        let inputs = inputs.collect();
        self.checked.extend(added);
        inputs
    }

    /// Returns whether a service's checks or real servers still lack their first result after a
    /// reload.
    pub fn is_awaited(&self, service: &str) -> bool {
        let mut checks = self.checked.get(service).into_iter().flatten();
        checks.any(CheckState::is_awaited) || self.awaited_servers.contains_key(service)
    }

    /// Returns whether neither a service nor one that is linked to it is awaited.
    pub(crate) fn has_first_results(&self, config: &ClusterConfig, service: &str) -> bool {
        !config
            .group_of(service)
            .any(|linked| self.is_awaited(&linked.name))
    }

    /// Makes the services unhealthy whose real servers have had no result in time, so that another
    /// director can take them.
    pub(super) fn give_up_awaited_servers(&mut self, now: Time) -> Vec<Input> {
        let overdue: Vec<String> = self
            .awaited_servers
            .iter()
            .filter(|(_, due)| **due <= now)
            .map(|(service, _)| service.clone())
            .collect();

        let mut inputs = Vec::new();
        for service in overdue {
            self.awaited_servers.remove(&service);
            inputs.extend(self.set_forwarding_error(service, Some(Unhealthy::Pending)));
        }
        inputs
    }

    /// Finds the state of a check in `before` that has these settings and runs these tests.
    fn identical_check(
        &self,
        before: &ClusterConfig,
        check: &Check,
        tests: &[CheckTest],
    ) -> Option<&CheckState> {
        // Such a server is started by the hooks of its own service.
        if check.active_only {
            return None;
        }

        before.services.iter().find_map(|service| {
            let old_tests = Vec::from_iter(before.tests_of(service, check));
            if old_tests != tests {
                return None;
            }

            let mut states = self.checked.get(&service.name)?.iter();
            states.find(|state| state.has_result() && state.check == *check)
        })
    }
}

/// Returns whether a service is added, or becomes active/standby.
fn is_new(before: &ClusterConfig, service: &Service) -> bool {
    let is_single = service.mode == Mode::Single;
    match before.service(&service.name) {
        Some(old) => is_single && old.mode != Mode::Single,
        None => is_single || service.name != DEFAULT_SERVICE,
    }
}

fn has_new_checks(before: &ClusterConfig, service: &Service) -> bool {
    is_new(before, service) && !service.check.is_empty() && check_applies_to_host(service)
}

/// Returns how long a service's first results may take, or `None` if it needs none.
fn first_result_limit(before: &ClusterConfig, service: &Service) -> Option<Duration> {
    let own_limit = own_checks_limit(service).filter(|_| has_new_checks(before, service));
    own_limit.max(real_servers_limit(before, service))
}

fn own_checks_limit(service: &Service) -> Option<Duration> {
    let longest_timeout = service.check.iter().map(|check| check.timeout).max();
    longest_timeout.map(|timeout| timeout + START_ALLOWANCE)
}

/// Returns how long it may take to find out whether a service's real servers work, or `None` unless
/// it begins to have any.
fn real_servers_limit(before: &ClusterConfig, service: &Service) -> Option<Duration> {
    let old = before.service(&service.name);
    if old.is_some_and(|old| old.backends.is_some()) {
        return None;
    }
    real_server_checks_limit(service)
}

pub(super) fn real_server_checks_limit(service: &Service) -> Option<Duration> {
    let backends = service.backends.as_ref()?;

    let default = Check::new(CheckKind::Tcp);
    let own_checks = backends.servers.iter().flat_map(|server| &server.check);
    let shared_checks = backends.check.iter().chain(&service.check);
    own_checks
        .chain(shared_checks)
        .chain([&default])
        .map(|check| check.interval.max(check.timeout) * u32::from(check.fall) + START_ALLOWANCE)
        .max()
}

#[cfg(test)]
mod tests {
    use super::super::role_tests::{at, config, tracker};
    use super::*;

    const DATABASE: &str = "{ name: db, ports: [1], mode: single, check: { type: tcp } }";
    const DIRECTOR: &str = "{ name: db, ports: [1], backends: { method: direct, servers: [{ address: 192.0.2.21 }] } }";

    fn reload(healths: &mut HealthTracker, before: &str, after: &str) {
        let after = config(after);
        healths.add_new_services(at(10), &config(before), &after);
        healths.sync_forwarded_services(&after, None);
        healths.sync_checks(at(10), &after, Some(&[].into()));
    }

    #[test]
    fn only_an_identical_check_passes_on_its_result() {
        for (old, is_inherited) in [
            ("ports: [1], check: { type: tcp }", true),
            ("ports: [1, 2], check: { type: tcp }", true),
            ("ports: [2, 3], check: { type: tcp }", false),
            ("ports: [1], check: { type: http }", false),
        ] {
            let before = format!("{{ name: old, {old} }}");
            let mut healths = tracker(&before);
            for second in 1..=3 {
                healths.record_check_result(at(second), ("old", 0), Err("refused".into()));
            }

            reload(&mut healths, &before, DATABASE);
            assert_eq!(
                healths.unhealthy_reason("db").is_some(),
                is_inherited,
                "{old}"
            );
            assert_eq!(healths.is_awaited("db"), !is_inherited, "{old}");
        }
    }

    #[test]
    fn first_failure_counts_at_once_and_one_success_undoes_it() {
        let mut healths = tracker("");
        reload(&mut healths, "", DATABASE);

        healths.record_check_result(at(11), ("db", 0), Err("refused".into()));
        assert_eq!(healths.unhealthy_reason("db"), Some("refused".into()));
        assert!(!healths.is_awaited("db"));

        healths.record_check_result(at(12), ("db", 0), Ok(()));
        assert_eq!(healths.unhealthy_reason("db"), None);
    }

    #[test]
    fn service_without_any_result_becomes_unhealthy() {
        for service in [DATABASE, DIRECTOR] {
            let mut healths = tracker("");
            reload(&mut healths, "", service);
            healths.set_forwarding_error("db".into(), Some(Unhealthy::Pending));
            assert!(healths.is_awaited("db") && healths.unhealthy_reason("db").is_none());

            let due = healths.next_deadline().unwrap();
            assert_eq!(healths.tick(due).len(), 1, "{service}");
            assert!(!healths.is_awaited("db") && healths.unhealthy_reason("db").is_some());
        }
    }

    #[test]
    fn follower_waits_for_a_check_that_an_earlier_reload_has_added() {
        let mut healths = tracker("");
        reload(&mut healths, "", DATABASE);

        let before = config(DATABASE);
        let after = config(&format!(
            "{DATABASE}, {{ name: pool, ports: [2], follows: db }}"
        ));
        assert!(
            healths
                .expected_checks(&before, &after)
                .contains_key("pool")
        );

        healths.record_check_result(at(11), ("db", 0), Ok(()));
        assert!(healths.expected_checks(&before, &after).is_empty());
    }

    #[test]
    fn check_that_is_added_to_an_awaited_service_is_awaited_too() {
        let mut healths = tracker("");
        reload(&mut healths, "", DATABASE);
        let with_role_check = "{ name: db, ports: [1], mode: single, \
                               check: [{ type: tcp }, { type: http, role: true }] }";
        reload(&mut healths, DATABASE, with_role_check);

        healths.record_check_result(at(11), ("db", 0), Ok(()));
        assert!(healths.is_awaited("db"));
    }

    #[test]
    fn linked_services_wait_for_each_other() {
        let follower = "{ name: backup, ports: [2], follows: db, check: { type: tcp } }";
        let both = format!("{DATABASE}, {follower}");
        for (before, expected) in [
            (DATABASE, &["backup", "db"][..]),
            (
                "{ name: backup, ports: [2], mode: single }",
                &["backup", "db"],
            ),
            (&both, &[]),
        ] {
            let waiting = tracker("").expected_checks(&config(before), &config(&both));
            assert_eq!(Vec::from_iter(waiting.keys()), expected, "{before}");
        }
    }
}
