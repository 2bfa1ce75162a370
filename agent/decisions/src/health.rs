//! Tracks the health of this host's services and turns health check results into inputs for the core.
//!
//! A service with a health check is considered unhealthy until its first results arrive, so that a host never serves an
//! untested service. After a reload the service is already being served, so it is considered healthy until its check
//! fails. A director must also be able to forward traffic in order to be healthy, and every host needs the links
//! that a service tracks.

mod links;
mod preempt_delay;
#[cfg(test)]
mod role_tests;

use std::collections::{BTreeMap, BTreeSet};

use onemac_config::{Check, CheckKind, ClusterConfig, Service};
use onemac_core::health::{Change, Health, Rules};
use onemac_core::node::{Input, Node};
use onemac_core::time::Time;

use self::links::TrackedLinks;
use self::preempt_delay::PreemptDelays;

/// Reason reported for a service or real server that is unhealthy because its check has not produced a result yet.
pub const NOT_YET_CHECKED: &str = "its check has no result yet";

/// Reason reported for a service that responds again but is held down because it has failed too often recently.
pub const HELD_DOWN: &str = "it answers again, but fails often: held out for a while";

/// Reason reported for a healthy service that is temporarily treated as unhealthy because its preferred host has only
/// just come back.
pub const AWAITING_PREEMPT_DELAY: &str = "it is well, and waits for `preempt_delay`";

/// Prefix of the reason reported for a service whose role check fails. The check's error follows it.
pub const ROLE_STANDBY: &str = "standby: ";

/// Returns whether the service's own health check applies to this host. If the service has real servers, this is only
/// the case for an `exec` check that is configured in addition to their check. It then determines the director's
/// health.
pub fn check_applies_to_host(service: &Service) -> bool {
    let is_command = service.check.as_ref().is_some_and(|check| matches!(check.kind, CheckKind::Exec { .. }));
    service.backends.as_ref().is_none_or(|backends| backends.check.is_some() && is_command)
}

/// State of a service that has a health check.
struct CheckedService {
    health: Health,
    /// Last error of the health check.
    why: String,
    /// Whether the reason last reported to the core is the hold-down rather than the last error.
    held_down: bool,
    /// Whether the core may still have an error from a previous check or a previous agent.
    outdated: bool,
    /// Whether the check is a role check.
    is_role: bool,
}

/// Health of this host's services.
#[derive(Default)]
pub struct HealthTracker {
    checked: BTreeMap<String, CheckedService>,
    /// Services with real servers, each mapped to the reason why this host cannot forward it, if any.
    forwarded: BTreeMap<String, Option<String>>,
    /// Services that are subject to a delay before this host takes them back.
    returning: PreemptDelays,
    links: TrackedLinks,
}

impl HealthTracker {
    /// Updates the set of services with real servers and returns the resulting inputs for the core. `ill` has the same
    /// meaning as in [`Self::sync_checks`].
    pub(crate) fn sync_forwarded_services(
        &mut self,
        config: &ClusterConfig,
        ill: Option<&BTreeSet<String>>,
    ) -> Vec<Input> {
        let (mut before, mut inputs) = (std::mem::take(&mut self.forwarded), Vec::new());
        for name in config.services.iter().filter(|s| s.backends.is_some()).map(|s| &s.name) {
            let why = before.remove(name).unwrap_or_else(|| {
                let is_untried = ill.is_none_or(|ill| ill.contains(name));
                inputs.extend(is_untried.then(|| unhealthy_input(name, NOT_YET_CHECKED)));
                is_untried.then(|| NOT_YET_CHECKED.into())
            });
            self.forwarded.insert(name.clone(), why);
        }
        inputs.extend(before.into_keys().map(healthy_input));
        inputs
    }

    /// Records whether this host can forward a service and, if not, why. Returns an input for the core if that has
    /// changed.
    pub(crate) fn set_forwarding_error(&mut self, service: String, ill: Option<String>) -> Option<Input> {
        // The result may refer to a previous configuration.
        let before = std::mem::replace(self.forwarded.get_mut(&service)?, ill.clone());
        (before != ill).then_some(Input::Health { service, health_failure: ill })
    }

    /// Updates the tracked health checks to match the configuration and returns the resulting inputs for the core.
    ///
    /// `ill` lists the services that were unhealthy in the agent that this one resumes from. It is `None` on a fresh
    /// start.
    pub(crate) fn sync_checks(
        &mut self,
        now: Time,
        config: &ClusterConfig,
        ill: Option<&BTreeSet<String>>,
    ) -> Vec<Input> {
        let services = config.services.iter().filter(|service| check_applies_to_host(service));
        let delays =
            services.clone().filter_map(|service| Some((service.name.clone(), service.preempt_delay?)));
        // A service that was still waiting when the previous agent exited was recorded as unhealthy.
        let begins = |service: &String| ill.is_none_or(|ill| ill.contains(service));
        let (begin, ended) = self.returning.sync_services(delays, begins, now);
        let mut before = std::mem::take(&mut self.checked);
        let mut inputs = Vec::new();
        for service in services {
            let Some(check) = &service.check else { continue };
            let rules = rules(check);
            let (health, why, held_down) = match (before.remove(&service.name), ill) {
                (Some(checked), _) => {
                    (checked.health.resume_with(rules, now), checked.why, checked.held_down)
                }
                (None, Some(ill)) => {
                    // No check has found the service healthy yet, so its first failure does not indicate flapping.
                    let known = Health::with_state(rules, !ill.contains(&service.name), Time::default());
                    (known.resume_with(rules, now), NOT_YET_CHECKED.into(), false)
                }
                (None, None) => {
                    inputs.push(unhealthy_input(&service.name, NOT_YET_CHECKED));
                    (Health::new(rules, now), NOT_YET_CHECKED.into(), false)
                }
            };
            let outdated = !health.is_healthy();
            let checked = CheckedService { health, why, held_down, outdated, is_role: check.role };
            self.checked.insert(service.name.clone(), checked);
        }
        inputs.extend(before.into_keys().map(healthy_input));
        // Services with a check are already considered unhealthy until the check produces a result.
        let unchecked = begin.iter().filter(|service| !self.checked.contains_key(*service));
        inputs.extend(unchecked.map(|service| unhealthy_input(service, AWAITING_PREEMPT_DELAY)));
        inputs.extend(
            ended.into_iter().filter(|service| could_serve(&self.checked, service)).map(healthy_input),
        );
        inputs.extend(self.sync_links(config));
        inputs
    }

    /// Records the result of a check that finished at `at`. Returns an input for the core if it needs to be updated.
    pub(crate) fn record_check_result(
        &mut self,
        at: Time,
        service: String,
        result: Result<(), String>,
    ) -> Option<Input> {
        let checked = self.checked.get_mut(&service)?;
        let change = checked.health.record_check(at, result.is_ok());
        if let Err(why) = result {
            checked.why = if checked.is_role { format!("{ROLE_STANDBY}{why}") } else { why };
        }
        if change.is_some() {
            (checked.held_down, checked.outdated) = (false, false);
            return input_for_change(&service, change, &checked.why, &mut self.returning, at);
        }
        // Update the reason, or the other hosts would keep showing the old error or claim that the service responds.
        let held_out = checked.health.is_held_down(at);
        let fails = !checked.health.is_healthy() && checked.health.is_failing();
        let turns = if checked.held_down { fails } else { held_out || (fails && checked.outdated) };
        turns.then(|| {
            (checked.held_down, checked.outdated) = (held_out, false);
            unhealthy_input(&service, if held_out { HELD_DOWN } else { &checked.why })
        })
    }

    /// Returns the time at which [`Self::tick`] is due.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        let checks = self.checked.values().filter_map(|checked| checked.health.next_deadline());
        checks.chain(self.returning.next_deadline()).min()
    }

    /// Handles overdue check results and returns the resulting inputs for the core.
    pub(crate) fn tick(&mut self, now: Time) -> Vec<Input> {
        let returning = &mut self.returning;
        let tick = |(service, checked): (&String, &mut CheckedService)| {
            let due = checked.health.next_deadline().is_some_and(|due| due <= now);
            let silent = due && checked.health.is_healthy();
            if silent {
                checked.why = "the health check has stopped reporting results".into();
            }
            let change = checked.health.tick(now);
            checked.held_down &= change.is_none();
            input_for_change(service, change, &checked.why, returning, now)
        };
        self.checked.iter_mut().filter_map(tick).collect()
    }

    /// Runs the `preempt_delay` timers and returns the resulting inputs for the core.
    ///
    /// The delay starts once this host is serving and receiving VIP traffic again. It ends early if no other host can
    /// serve the service.
    pub(crate) fn update_preempt_delays(
        &mut self,
        now: Time,
        node: &Node,
        config: &ClusterConfig,
    ) -> Vec<Input> {
        if self.returning.is_empty() {
            return Vec::new();
        }
        let is_needed = |service: &str| {
            let listed = config.service(service).map_or(&[][..], |service| &service.hosts);
            let may = |host: &&String| listed.is_empty() || listed.iter().any(|it| it.name == **host);
            let mut others = config
                .hosts
                .iter()
                .map(|host| &host.name)
                .filter(may)
                .filter_map(|host| node.live_report(host));
            !others.any(|r| {
                r.state.is_serving()
                    && !r.no_delivery
                    && !r.health_failures.contains_key(service)
                    && !r.drained.contains(service)
            })
        };
        let is_away = !node.state().is_serving() || node.has_delivery_failure();
        let changed = if is_away {
            self.returning.restart_all(now)
        } else {
            self.returning.take_finished(now, is_needed)
        };
        let changed = changed.into_iter().filter(|service| could_serve(&self.checked, service));
        changed
            .map(|service| {
                if is_away {
                    unhealthy_input(&service, AWAITING_PREEMPT_DELAY)
                } else {
                    healthy_input(service)
                }
            })
            .collect()
    }

    /// Ends the flap damping of services that pass their check again and that no peer can serve. Returns inputs for the core.
    pub(crate) fn end_damping(&mut self, now: Time, node: &Node) -> Vec<Input> {
        let is_needed = |(service, checked): &(&String, &mut CheckedService)| {
            checked.health.is_held_down(now) && !node.peer_can_serve(service)
        };
        let needed = self.checked.iter_mut().filter(is_needed);
        match needed.map(|(_, checked)| checked.health.end_hold_down(now)).count() {
            0 => Vec::new(),
            _ => self.tick(now),
        }
    }

    /// Returns the reason why a service is considered unhealthy on this host.
    pub fn unhealthy_reason(&self, service: &str) -> Option<String> {
        if let Some(why) = self.link_failure(service) {
            return Some(why);
        }
        match self.checked.get(service).filter(|checked| !checked.health.is_healthy()) {
            Some(checked) if checked.held_down => Some(HELD_DOWN.into()),
            Some(checked) => Some(checked.why.clone()),
            None if self.returning.delayed_until(service).is_some() => Some(AWAITING_PREEMPT_DELAY.into()),
            None => self.forwarded.get(service)?.clone(),
        }
    }

    /// Returns the earliest time at which a flapping or recently recovered service can be considered healthy.
    pub fn held_down_until(&self, service: &str) -> Option<Time> {
        let ill = self.checked.get(service).filter(|checked| !checked.health.is_healthy());
        ill.map_or(self.returning.delayed_until(service), |checked| checked.health.held_down_until())
    }
}

fn rules(check: &Check) -> Rules {
    Rules { interval: check.interval, fall: check.fall, rise: check.rise }
}

fn unhealthy_input(service: &str, why: &str) -> Input {
    Input::Health { service: service.into(), health_failure: Some(why.into()) }
}

fn healthy_input(service: String) -> Input {
    Input::Health { service, health_failure: None }
}

/// Returns whether the service passes its health check or has none.
fn could_serve(checked: &BTreeMap<String, CheckedService>, service: &str) -> bool {
    checked.get(service).is_none_or(|checked| checked.health.is_healthy())
}

fn input_for_change(
    service: &str,
    change: Option<Change>,
    why: &str,
    returning: &mut PreemptDelays,
    now: Time,
) -> Option<Input> {
    change.map(|change| match change {
        Change::BecameHealthy if returning.record_healthy(service, now) => {
            unhealthy_input(service, AWAITING_PREEMPT_DELAY)
        }
        Change::BecameHealthy => healthy_input(service.into()),
        Change::BecameUnhealthy => {
            returning.record_unhealthy(service);
            unhealthy_input(service, why)
        }
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// A flapping service produces one input for the core per state change, and is finally reported as healthy. One
    /// check result arrives per second.
    #[test]
    fn flapping_service_is_reported_once_per_state_change() {
        let rules = Rules { interval: Duration::from_secs(1), fall: 2, rise: 2 };
        let health = Health::new(rules, Time::default());
        let checked = CheckedService {
            health,
            why: NOT_YET_CHECKED.into(),
            held_down: false,
            outdated: false,
            is_role: false,
        };
        let checked = [("dns".to_owned(), checked)].into();
        let mut healths = HealthTracker { checked, ..HealthTracker::default() };
        let mut second = 0;
        let mut tell = |results: &str| -> Vec<String> {
            let results =
                results.bytes().map(|result| if result == b'+' { Ok(()) } else { Err("refused".into()) });
            let told = results.filter_map(|result| {
                second += 1;
                let at = Time::from_millis(second * 1000);
                healths.record_check_result(at, "dns".into(), result)
            });
            told.map(|input| match input {
                Input::Health { health_failure, .. } => health_failure.unwrap_or_else(|| "well".into()),
                other => panic!("{other:?}"),
            })
            .collect()
        };
        assert_eq!(tell("+--"), ["well", "refused"]);
        // The first hold-down lasts four seconds, and the second one eight.
        assert_eq!(tell("++-+"), [HELD_DOWN]);
        assert_eq!(tell("+"), ["well"]);
        assert_eq!(tell("--"), ["refused"]);
        assert_eq!(tell("++--++"), [HELD_DOWN, "refused", HELD_DOWN]);
        assert_eq!(tell("++"), ["well"]);
        assert_eq!(tell("-+-+++"), [""; 0]);
    }

    #[test]
    fn failing_check_reports_new_error_once_after_reload() {
        let text = "{ cluster: c, secret_file: s, vips: [192.0.2.53],
            hosts: [{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }],
            services: [{ name: web, ports: [80], check: { type: tcp, fall: 2 } }] }";
        let (config, now) = (onemac_config::parse("", text).unwrap(), Time::default());
        let fail = |healths: &mut HealthTracker, why: &str| -> Vec<Input> {
            (0..4).filter_map(|_| healths.record_check_result(now, "web".into(), Err(why.into()))).collect()
        };
        let mut healths = HealthTracker::default();
        healths.sync_checks(now, &config, None);
        assert_eq!(fail(&mut healths, "port 8000 refuses"), [unhealthy_input("web", "port 8000 refuses")]);
        healths.sync_checks(now, &config, Some(&["web".into()].into()));
        assert_eq!(fail(&mut healths, "port 80 is silent"), [unhealthy_input("web", "port 80 is silent")]);
    }
}
