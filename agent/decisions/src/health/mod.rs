//! Tracks the health of this host's services and turns health check results into inputs for the
//! core.
//!
//! A service with a health check is considered unhealthy until its first results arrive, so that a
//! host never serves an untested service. A service that gains a check in a reload is already being
//! served, so it is considered healthy until that check fails. `new_services` covers the services
//! that a reload adds. A director must also be able to forward traffic in order to be healthy, and
//! every host needs the links that a service tracks. `bars` keeps a second primary unhealthy, and
//! `boot_waits` a host that may be one after a boot. `waivers` keeps one host healthy if a check
//! cannot be run on any.

mod bars;
mod boot_waits;
mod check;
mod last_active;
mod last_runs;
mod links;
mod new_services;
mod preempt_delay;
mod recoveries;
#[cfg(test)]
mod role_tests;
mod sessions;
#[cfg(test)]
mod several_checks_tests;
mod trial;
mod waivers;

use std::collections::{BTreeMap, BTreeSet};

use onemac_config::{Check, CheckKind, ClusterConfig, Service};
use onemac_core::health::Change;
use onemac_core::node::{Input, Node};
use onemac_core::report::HostState;
use onemac_core::time::Time;
use onemac_core::unhealthy::Unhealthy;

use self::bars::Bars;
pub use self::bars::bar_delay;
pub(crate) use self::bars::primary_services;
use self::check::{CheckState, Update};
use self::last_active::BootWait;
pub use self::last_runs::CheckResults;
use self::links::TrackedLinks;
use self::preempt_delay::PreemptDelays;
use self::recoveries::Recoveries;
pub(crate) use self::recoveries::has_lasting_standby_hook;
pub use self::sessions::{SessionMove, SessionMoves};
use self::waivers::PendingWaivers;
use crate::overload::Overloads;

/// Returns whether the service's own health check applies to this host. If the service has real
/// servers, this is only the case for an `exec` check that is configured in addition to their
/// check. It then determines the director's health.
pub fn check_applies_to_host(service: &Service) -> bool {
    let is_command = service
        .check
        .iter()
        .any(|check| matches!(check.kind, CheckKind::Exec { .. }));
    service
        .backends
        .as_ref()
        .is_none_or(|backends| backends.check.is_some() && is_command)
}

/// Health of this host's services.
#[derive(Default)]
pub struct HealthTracker {
    /// The checks of each service that has any, in the order of the config.
    checked: BTreeMap<String, Vec<CheckState>>,
    /// Services with real servers, each mapped to the reason why this host cannot forward it, if
    /// any.
    forwarded: BTreeMap<String, Option<Unhealthy>>,
    /// Those of them that a reload has added and whose real servers have no result yet, each with
    /// the end of the wait.
    awaited_servers: BTreeMap<String, Time>,
    /// Services that could be forwarded if their real servers' checks were not refused, each with
    /// the reason that applies unless those are [waived](waivers).
    refused_servers: BTreeMap<String, Unhealthy>,
    /// Services that are subject to a delay before this host takes them back.
    preempt_delays: PreemptDelays,
    recoveries: Recoveries,
    links: TrackedLinks,
    bars: Bars,
    /// The state of each service in which a host waits after a boot.
    boot_waits: BTreeMap<String, BootWait>,
    pending_waivers: PendingWaivers,
}

impl HealthTracker {
    /// Updates the set of services with real servers and returns the resulting inputs for the core.
    /// `unhealthy` has the same meaning as in [`Self::sync_checks`].
    pub(crate) fn sync_forwarded_services(
        &mut self,
        config: &ClusterConfig,
        unhealthy: Option<&BTreeSet<String>>,
    ) -> Vec<Input> {
        let mut before = std::mem::take(&mut self.forwarded);
        let mut inputs = Vec::new();
        for service in &config.services {
            if service.backends.is_none() {
                continue;
            }

            let name = &service.name;
            let error = match before.remove(name) {
                Some(error) => error,
                None if starts_unhealthy(unhealthy, name) => {
                    inputs.push(unhealthy_input(name, Unhealthy::Pending));
                    Some(Unhealthy::Pending)
                }
                None => None,
            };
            self.forwarded.insert(name.clone(), error);
        }

        // The remaining services are no longer forwarded.
        self.refused_servers
            .retain(|name, _| !before.contains_key(name));
        self.awaited_servers
            .retain(|name, _| !before.contains_key(name));
        inputs.extend(before.into_keys().map(healthy_input));
        inputs
    }

    /// Records whether this host can forward a service and, if not, why. Returns an input for the
    /// core if that has changed.
    pub(crate) fn set_forwarding_error(
        &mut self,
        service: String,
        error: Option<Unhealthy>,
    ) -> Option<Input> {
        if error == Some(Unhealthy::Pending) && self.awaited_servers.contains_key(&service) {
            return None;
        }
        self.awaited_servers.remove(&service);
        self.refused_servers.remove(&service);

        // The result may refer to a previous configuration.
        let before = std::mem::replace(self.forwarded.get_mut(&service)?, error.clone());
        (before != error).then_some(Input::Health {
            service,
            health_failure: error,
        })
    }

    /// Updates the tracked health checks to match the configuration and returns the resulting
    /// inputs for the core.
    ///
    /// `unhealthy` lists the services that were unhealthy in the agent that this one resumes from.
    /// It is `None` on a fresh start.
    pub(crate) fn sync_checks(
        &mut self,
        now: Time,
        config: &ClusterConfig,
        unhealthy: Option<&BTreeSet<String>>,
    ) -> Vec<Input> {
        let mut inputs = self.sync_check_states(now, config, unhealthy);
        inputs.extend(self.sync_preempt_delays(now, config, unhealthy));
        inputs.extend(self.sync_links(config));
        inputs
    }

    /// Creates, updates and removes check states to match the config, and returns the resulting
    /// health changes for the core. `unhealthy` lists the services that were unhealthy before, and
    /// is `None` on a fresh start.
    fn sync_check_states(
        &mut self,
        now: Time,
        config: &ClusterConfig,
        unhealthy: Option<&BTreeSet<String>>,
    ) -> Vec<Input> {
        // A check that is added to a running service passes until it reports otherwise.
        let new_is_healthy = unhealthy.is_some().then_some(true);

        let mut before = std::mem::take(&mut self.checked);
        let mut inputs = Vec::new();
        for service in &config.services {
            if service.check.is_empty() || !check_applies_to_host(service) {
                continue;
            }

            let name = &service.name;
            let known = before.remove(name);
            let was_healthy = match &known {
                Some(checks) => Some(failure(checks).is_none()),
                None => unhealthy.map(|unhealthy| !unhealthy.contains(name)),
            };
            let mut checks = match known {
                Some(known) => reconfigure(known, &service.check, new_is_healthy, now),
                None => service
                    .check
                    .iter()
                    .map(|check| CheckState::new(check, was_healthy, now))
                    .collect(),
            };
            for check in &mut checks {
                check.preempts = service.preempt;
            }

            match (was_healthy, failure(&checks)) {
                (None | Some(true), Some(reason)) => inputs.push(unhealthy_input(name, reason)),
                (Some(false), None) => inputs.push(healthy_input(name.clone())),
                _ => {}
            }
            self.checked.insert(name.clone(), checks);
        }

        // The remaining services are no longer checked.
        inputs.extend(before.into_keys().map(healthy_input));
        inputs
    }

    fn sync_preempt_delays(
        &mut self,
        now: Time,
        config: &ClusterConfig,
        unhealthy: Option<&BTreeSet<String>>,
    ) -> Vec<Input> {
        let delays = config
            .services
            .iter()
            .filter(|service| check_applies_to_host(service))
            .filter_map(|service| Some((service.name.clone(), service.preempt_delay?)));
        // A service that was still waiting when the previous agent exited was recorded as
        // unhealthy.
        let (waiting, ended) = self.preempt_delays.sync_services(
            delays,
            |name| starts_unhealthy(unhealthy, name),
            now,
        );

        // A service whose check has no result yet is already considered unhealthy.
        let mut inputs = Vec::new();
        for service in self.passing(waiting) {
            inputs.push(unhealthy_input(&service, Unhealthy::PreemptDelay));
        }
        inputs.extend(self.passing(ended).map(healthy_input));
        inputs
    }

    /// Returns those of the services that pass all of their checks.
    fn passing(&self, services: Vec<String>) -> impl Iterator<Item = String> {
        services
            .into_iter()
            .filter(|service| could_serve(&self.checked, service))
    }

    /// Records the result of a service's check with this index, which finished at `at`. Returns an
    /// input for the core if it needs to be updated.
    pub(crate) fn record_check_result(
        &mut self,
        at: Time,
        (service, index): (&str, usize),
        result: Result<(), String>,
    ) -> Option<Input> {
        let checks = self.checked.get_mut(service)?;
        let result = result.map_err(|error| numbered_error(checks, index, error));

        let update = checks.get_mut(index)?.record(at, result)?;
        let input = input_for_update(service, checks, update, &mut self.preempt_delays, at);
        Some(input)
    }

    /// Whether a service's check with this index has to be run. One with `active_only` runs only on
    /// the active host.
    pub fn is_scheduled(&self, service: &str, index: usize) -> bool {
        self.checked
            .get(service)
            .and_then(|checks| checks.get(index))
            .is_some_and(CheckState::is_scheduled)
    }

    /// Returns the time at which [`Self::tick`] is due.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        let checks = self
            .checked
            .values()
            .flatten()
            .filter_map(CheckState::next_deadline);
        checks
            .chain(self.preempt_delays.next_deadline())
            .chain(self.awaited_servers.values().copied())
            .min()
    }

    /// Handles overdue check results and hold-downs that have ended, and returns the resulting
    /// inputs for the core.
    pub(crate) fn tick(&mut self, now: Time) -> Vec<Input> {
        let mut inputs = self.update_checks(now, |_, check| check.tick(now));
        inputs.extend(self.give_up_awaited_servers(now));
        inputs
    }

    /// Starts and stops the checks with `active_only` as this host's roles change. Returns inputs
    /// for the core.
    pub(crate) fn follow_roles(
        &mut self,
        now: Time,
        mut is_active: impl FnMut(&str) -> bool,
    ) -> Vec<Input> {
        self.update_checks(now, |service, state| {
            let is_active = state.check.active_only && is_active(service);
            state.set_active(now, is_active)
        })
    }

    fn update_checks(
        &mut self,
        now: Time,
        mut step: impl FnMut(&str, &mut CheckState) -> Option<Update>,
    ) -> Vec<Input> {
        let mut inputs = Vec::new();
        for (service, checks) in &mut self.checked {
            for index in 0..checks.len() {
                let Some(update) = step(service, &mut checks[index]) else {
                    continue;
                };
                let input =
                    input_for_update(service, checks, update, &mut self.preempt_delays, now);
                inputs.push(input);
            }
        }
        inputs
    }

    /// Runs the `preempt_delay` timers and returns the resulting inputs for the core.
    ///
    /// The delay starts once this host is serving and receiving VIP traffic again. It ends early if
    /// no other host can serve the service.
    pub(crate) fn update_preempt_delays(
        &mut self,
        now: Time,
        node: &Node,
        config: &ClusterConfig,
    ) -> Vec<Input> {
        if self.preempt_delays.is_empty() {
            return Vec::new();
        }

        // A leaving host stays healthy. Otherwise its stop would look like a failover, in which the
        // next host does not wait for its hooks.
        if node.state() == HostState::Joining || node.has_delivery_failure() {
            let started = self.preempt_delays.restart_all(now);
            return self
                .passing(started)
                .map(|service| unhealthy_input(&service, Unhealthy::PreemptDelay))
                .collect();
        }

        let finished = self
            .preempt_delays
            .take_finished(now, |service| !has_available_peer(node, config, service));
        self.passing(finished).map(healthy_input).collect()
    }

    /// Ends the flap damping of services that pass their check again, if no peer can serve them or
    /// the peers are strained. Returns inputs for the core.
    pub(crate) fn end_damping(
        &mut self,
        now: Time,
        node: &Node,
        overloads: &Overloads,
    ) -> Vec<Input> {
        self.update_checks(now, |service, check| {
            let is_needed = check.is_held_down(now)
                && (!node.peer_can_serve(service)
                    || overloads.waives_hold_down(now, service, &check.check));
            if is_needed {
                check.end_hold_down(now)
            } else {
                None
            }
        })
    }

    /// Returns the reason why a service is considered unhealthy on this host.
    pub fn unhealthy_reason(&self, service: &str) -> Option<Unhealthy> {
        if let Some(why) = self.link_failure(service) {
            return Some(Unhealthy::Failed(why));
        }

        match self.checked.get(service).and_then(|checks| failure(checks)) {
            Some(reason) => Some(reason),
            None if let Some(reason) = self.outdated_reason(service) => Some(reason),
            None if self.preempt_delays.delayed_until(service).is_some() => {
                Some(Unhealthy::PreemptDelay)
            }
            None => match self.forwarded.get(service) {
                Some(Some(reason)) => Some(reason.clone()),
                _ if self.recoveries.contains_key(service) => Some(Unhealthy::PreemptDelay),
                _ => None,
            },
        }
    }

    /// Returns why this host's copy of a database may be outdated, whatever its checks say.
    pub(crate) fn outdated_reason(&self, service: &str) -> Option<Unhealthy> {
        if self.bars.barred.contains(service) {
            Some(Unhealthy::Barred)
        } else {
            self.waits_after_boot(service).then_some(Unhealthy::Waiting)
        }
    }

    /// Returns whether one of a service's checks has failed, and the service has not recovered.
    pub(crate) fn has_failed_check(&self, service: &str) -> bool {
        let checks = self.checked.get(service).into_iter().flatten();
        checks
            .filter_map(CheckState::failure)
            .any(|reason| reason != Unhealthy::Pending)
    }

    /// Returns the earliest time at which a flapping or recently recovered service can be
    /// considered healthy.
    pub fn held_down_until(&self, service: &str) -> Option<Time> {
        if could_serve(&self.checked, service) {
            return self.preempt_delays.delayed_until(service);
        }

        self.checked
            .get(service)?
            .iter()
            .filter_map(CheckState::held_down_until)
            .max()
    }
}

/// Returns whether a service was unhealthy in the previous agent, or has never been checked.
fn starts_unhealthy(unhealthy: Option<&BTreeSet<String>>, service: &str) -> bool {
    unhealthy.is_none_or(|unhealthy| unhealthy.contains(service))
}

/// Returns whether another of a service's hosts is serving, healthy and not drained.
fn has_available_peer(node: &Node, config: &ClusterConfig, service: &str) -> bool {
    let listed = config
        .service(service)
        .map_or(&[][..], |service| &service.hosts);
    let hosts = config
        .hosts
        .iter()
        .filter(|host| listed.is_empty() || listed.iter().any(|entry| entry.name == host.name));

    let mut reports = hosts.filter_map(|host| node.live_report(&host.name));
    reports.any(|report| {
        report.state.is_serving()
            && !report.no_delivery
            && !report.health_failures.contains_key(service)
            && !report.drained.contains(service)
    })
}

/// Carries the state of a service's checks over to a new configuration. An unchanged check keeps
/// its state wherever it is in the list, and so does an edited one that tests the same thing. The
/// others inherit the remaining states in order.
fn reconfigure(
    mut known: Vec<CheckState>,
    checks: &[Check],
    new_is_healthy: Option<bool>,
    now: Time,
) -> Vec<CheckState> {
    // A service that an earlier reload has added may still be waiting for its first results.
    let is_awaited = known.iter().any(CheckState::is_awaited);

    let mut inherited: Vec<Option<CheckState>> = checks.iter().map(|_| None).collect();
    for similarity in [Similarity::Equal, Similarity::SameTarget, Similarity::Any] {
        for (check, state) in checks.iter().zip(&mut inherited) {
            if state.is_none() {
                let index = known
                    .iter()
                    .position(|old| similarity.holds(&old.check, check));
                *state = index.map(|index| known.remove(index));
            }
        }
    }

    checks
        .iter()
        .zip(inherited)
        .map(|(check, state)| match state {
            Some(state) => state.reconfigure(check, now),
            None if is_awaited => CheckState::awaited(check, now),
            None => CheckState::new(check, new_is_healthy, now),
        })
        .collect()
}

/// How closely a new check must resemble an old one to inherit its state.
#[derive(Clone, Copy)]
enum Similarity {
    Equal,
    SameTarget,
    Any,
}

impl Similarity {
    fn holds(self, old: &Check, new: &Check) -> bool {
        if old.active_only != new.active_only {
            return false;
        }

        match self {
            Self::Equal => old == new,
            Self::SameTarget => {
                (old.role.is_some() && new.role.is_some())
                    || (old.kind == new.kind && old.port == new.port)
            }
            Self::Any => true,
        }
    }
}

/// Returns why these checks keep their service unhealthy. A fault takes precedence over the reasons
/// of a healthy cluster.
fn failure(checks: &[CheckState]) -> Option<Unhealthy> {
    checks
        .iter()
        .filter_map(CheckState::failure)
        .min_by_key(|reason| !reason.is_fault())
}

/// Says which check an error belongs to, if the service has several.
fn numbered_error(checks: &[CheckState], index: usize, error: String) -> String {
    match checks.len() {
        1 => error,
        _ => format!("check {}: {error}", index + 1),
    }
}

fn unhealthy_input(service: &str, why: impl Into<Unhealthy>) -> Input {
    Input::Health {
        service: service.into(),
        health_failure: Some(why.into()),
    }
}

fn healthy_input(service: String) -> Input {
    Input::Health {
        service,
        health_failure: None,
    }
}

/// Returns whether the service passes all of its health checks, if it has any.
fn could_serve(checked: &BTreeMap<String, Vec<CheckState>>, service: &str) -> bool {
    checked
        .get(service)
        .is_none_or(|checks| failure(checks).is_none())
}

fn input_for_update(
    service: &str,
    checks: &[CheckState],
    update: Update,
    preempt_delays: &mut PreemptDelays,
    now: Time,
) -> Input {
    if update == Update::State(Change::BecameUnhealthy) {
        preempt_delays.record_unhealthy(service);
    }

    match failure(checks) {
        Some(reason) => unhealthy_input(service, reason),
        None if preempt_delays.record_healthy(service, now) => {
            unhealthy_input(service, Unhealthy::PreemptDelay)
        }
        None => healthy_input(service.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A flapping service produces one input for the core per state change, and is finally reported
    /// as healthy. One check result arrives per second.
    #[test]
    fn flapping_service_is_reported_once_per_state_change() {
        let check = Check {
            fall: 2,
            ..Check::new(CheckKind::Tcp)
        };
        let checked = [(
            "dns".to_owned(),
            vec![CheckState::new(&check, None, Time::default())],
        )]
        .into();
        let mut healths = HealthTracker {
            checked,
            ..HealthTracker::default()
        };
        let mut second = 0;
        let mut record = |results: &str| -> Vec<String> {
            let results = results.bytes().map(|result| {
                if result == b'+' {
                    Ok(())
                } else {
                    Err("refused".into())
                }
            });
            let inputs = results.filter_map(|result| {
                second += 1;
                let at = Time::from_millis(second * 1000);
                healths.record_check_result(at, ("dns", 0), result)
            });
            inputs
                .map(|input| match input {
                    Input::Health { health_failure, .. } => {
                        health_failure.map_or_else(|| "healthy".into(), Unhealthy::encode)
                    }
                    other => panic!("{other:?}"),
                })
                .collect()
        };
        let held_down = &*Unhealthy::Flapping.encode();
        assert_eq!(record("+--"), ["healthy", "refused"]);
        // The first hold-down lasts four seconds, and the second one eight.
        assert_eq!(record("++-+"), [held_down]);
        assert_eq!(record("+"), ["healthy"]);
        assert_eq!(record("--"), ["refused"]);
        assert_eq!(record("++--++"), [held_down, "refused", held_down]);
        assert_eq!(record("++"), ["healthy"]);
        assert_eq!(record("-+-+++"), [""; 0]);
    }

    #[test]
    fn check_is_not_overdue_within_a_long_timeout() {
        use super::role_tests::{at, tracker};
        let mut healths =
            tracker("{ name: db, ports: [1], check: { type: tcp, timeout: 60s, fall: 1 } }");
        healths.record_check_result(at(1), ("db", 0), Ok(()));
        assert_eq!(healths.tick(at(62)), []);
        assert_eq!(
            healths.tick(at(151)),
            [unhealthy_input(
                "db",
                "the health check has stopped reporting results"
            )]
        );
    }

    #[test]
    fn failing_check_reports_new_error_once_after_reload() {
        let text = "{ cluster: c, secret_file: s, vips: [192.0.2.53],
            hosts: [{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }],
            services: [{ name: web, ports: [80], check: { type: tcp, fall: 2 } }] }";
        let (config, now) = (onemac_config::parse("", text).unwrap(), Time::default());
        let fail = |healths: &mut HealthTracker, why: &str| -> Vec<Input> {
            (0..4)
                .filter_map(|_| healths.record_check_result(now, ("web", 0), Err(why.into())))
                .collect()
        };
        let mut healths = HealthTracker::default();
        healths.sync_checks(now, &config, None);
        assert_eq!(
            fail(&mut healths, "port 8000 refuses"),
            [unhealthy_input("web", "port 8000 refuses")]
        );
        healths.sync_checks(now, &config, Some(&["web".into()].into()));
        assert_eq!(
            fail(&mut healths, "port 80 is silent"),
            [unhealthy_input("web", "port 80 is silent")]
        );
    }
}
