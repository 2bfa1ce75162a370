//! Keeps clients away from a second primary.
//!
//! If a check for the primary passes on this host while another one is active, one of the two
//! servers has outdated data. After [`bar_delay`], this host is *barred*: it reports the service as
//! unhealthy, and so never takes it over. The bar ends when the check fails while another host is
//! active, which shows that the server has been stopped or made a replica, or with a switchover.
//!
//! A failure of the check while no host is active proves nothing, because the same outdated server
//! may start again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use onemac_config::{Check, ClusterConfig, Service};
use onemac_core::node::{Input, Node, Sources};
use onemac_core::time::Time;

use super::check::CheckState;
use super::{HealthTracker, healthy_input};
use crate::roles::holds;

/// How long two hosts may both be the primary, as they can be during a planned switch of roles.
const OVERLAP: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct Bars {
    pub barred: BTreeSet<String>,
    /// The services in which this host is a second primary, but is not barred yet.
    second_since: BTreeMap<String, Time>,
}

/// What the checks for the primary say about this host's server.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Finding {
    Primary,
    NotPrimary,
    /// There are too few results, as after a restart of the agent.
    Unknown,
}

/// Returns the services that have a check for the primary, or are followed by one that has.
pub(crate) fn primary_services(config: &ClusterConfig) -> BTreeSet<String> {
    let services = config.services.iter();
    services
        .filter(|service| service.has_primary_check())
        .map(|service| service.leader_name().to_owned())
        .collect()
}

/// Returns how long the role checks of a service must pass on two hosts before one is barred. After
/// a promotion, the old primary looks healthy until its check has failed often enough.
pub fn bar_delay(service: &Service) -> Duration {
    let checks = service.check.iter();
    let role_checks = checks.filter(|check| check.tests_for_primary());
    OVERLAP + role_checks.map(time_to_fail).max().unwrap_or_default()
}

fn time_to_fail(check: &Check) -> Duration {
    // Jitter may lengthen that interval by a tenth, which can be more than the overlap.
    let until_first_attempt = check.healthy_interval.unwrap_or_default() * 11 / 10;
    until_first_attempt + check.interval.max(check.timeout) * u32::from(check.fall)
}

impl HealthTracker {
    /// Returns the services in which this host is barred. The next agent must inherit them.
    pub fn bars(&self) -> &BTreeSet<String> {
        &self.bars.barred
    }

    /// Takes over the bars of an earlier agent, and returns the resulting inputs for the core.
    pub(crate) fn inherit_bars(&mut self, barred: BTreeSet<String>) -> Vec<Input> {
        self.bars.barred.clone_from(&barred);
        barred.into_iter().map(healthy_input).collect()
    }

    /// Bars the new primary services of `after` that take over traffic from a barred one, as after
    /// a change of its name. Call this before their health is passed to the core.
    pub(crate) fn carry_over_bars(
        &mut self,
        before: &ClusterConfig,
        after: &ClusterConfig,
        sources: &Sources,
    ) {
        for service in &after.services {
            let name = &service.name;
            let is_new = before.service(name).is_none();
            let has_barred_source = sources
                .get(name)
                .is_some_and(|from| !from.is_disjoint(&self.bars.barred));

            if is_new && has_barred_source && service.has_primary_check() {
                self.bars.barred.insert(name.clone());
            }
        }
    }

    /// Sets and ends the bars of the host `me`, and returns the resulting inputs for the core.
    pub(crate) fn update_bars(
        &mut self,
        now: Time,
        node: &Node,
        config: &ClusterConfig,
        me: &str,
    ) -> Vec<Input> {
        let before = std::mem::take(&mut self.bars);

        for service in &config.services {
            if !may_be_barred(config, service, me) {
                continue;
            }

            let name = &service.name;
            if before.barred.contains(name) {
                if !self.has_stepped_down(node, config, name) {
                    self.bars.barred.insert(name.clone());
                }
            } else if self.is_second_primary(node, config, name) {
                let since = before.second_since.get(name).copied().unwrap_or(now);
                if now.since(since) >= bar_delay(service) {
                    self.bars.barred.insert(name.clone());
                } else {
                    self.bars.second_since.insert(name.clone(), since);
                }
            }
        }

        // The agent replaces a healthy input with whatever keeps the service unhealthy.
        let changed = before.barred.symmetric_difference(&self.bars.barred);
        changed.cloned().map(healthy_input).collect()
    }

    /// Ends the bar and the wait after a boot in a service, and returns the resulting input for the
    /// core. If both hosts remain primaries, the one that is not active is barred after
    /// [`bar_delay`].
    pub(crate) fn lift_bar(&mut self, service: &str) -> Input {
        self.bars.barred.remove(service);
        self.bars.second_since.remove(service);
        if let Some(wait) = self.boot_waits.get_mut(service) {
            wait.release();
        }
        healthy_input(service.into())
    }

    /// Returns whether the role check fails here while another host is active.
    pub(super) fn has_stepped_down(
        &self,
        node: &Node,
        config: &ClusterConfig,
        service: &str,
    ) -> bool {
        self.finding(service) == Finding::NotPrimary && is_peer_active(node, config, service)
    }

    fn is_second_primary(&self, node: &Node, config: &ClusterConfig, service: &str) -> bool {
        self.finding(service) == Finding::Primary
            && is_peer_active(node, config, service)
            && all_heard(node, config)
    }

    fn finding(&self, service: &str) -> Finding {
        let checks = self.checked.get(service).into_iter().flatten();
        let checks: Vec<&CheckState> = checks
            .filter(|state| state.check.tests_for_primary())
            .collect();

        // A refused command fails too, but shows nothing about the server.
        let has_failed = |state: &&CheckState| {
            state.health.is_failing() && state.failed_runs >= state.check.fall
        };

        if checks.iter().any(has_failed) {
            Finding::NotPrimary
        } else if checks.iter().all(|state| state.passes()) {
            Finding::Primary
        } else {
            Finding::Unknown
        }
    }
}

fn may_be_barred(config: &ClusterConfig, service: &Service, me: &str) -> bool {
    let leader = config.service(service.leader_name());
    service.has_primary_check() && leader.is_some_and(|leader| leader.allows_host(me))
}

/// Returns whether another host serves a service and passes its checks, and this host does not
/// serve it.
fn is_peer_active(node: &Node, config: &ClusterConfig, service: &str) -> bool {
    let hosts = config.hosts.iter();
    let mut reports = hosts.filter_map(|host| node.live_report(&host.name));

    reports.any(|report| {
        holds(&report.claims, service) && !report.health_failures.contains_key(service)
    }) && !holds(&node.own_claims(), service)
}

/// Returns whether every live peer has sent a report. Just after a restart, some are known only from
/// the checkpoint.
fn all_heard(node: &Node, config: &ClusterConfig) -> bool {
    let hosts = config.hosts.iter();
    hosts
        .filter(|host| node.is_peer_alive(&host.name))
        .all(|host| node.is_heard(&host.name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::role_tests::{at, tracker};

    #[test]
    fn delay_covers_the_slowest_role_check() {
        for (checks, seconds) in [
            ("role: true, interval: 10s, timeout: 1s, fall: 5", 80),
            ("role: true, interval: 1s, timeout: 10s, fall: 2", 50),
            ("role: managed, interval: 1s, timeout: 10s, fall: 2", 50),
            (
                "role: true, interval: 2s, healthy_interval: 10m, timeout: 1s, fall: 2",
                694,
            ),
            (
                "role: true, interval: 1s, timeout: 1s, fall: 1 }, { type: tcp, interval: 1m",
                31,
            ),
        ] {
            let text = format!(
                "{{ cluster: c, secret_file: s, vips: [192.0.2.53], hosts: [{{ name: a, gossip: \
                 '192.0.2.1:7946', interface: eth0 }}], services: [{{ name: db, ports: [1], mode: \
                 single, check: [{{ type: tcp, {checks} }}] }}] }}"
            );
            let config = onemac_config::parse("", &text).unwrap();
            let delay = bar_delay(config.service("db").unwrap());
            assert_eq!(delay.as_secs(), seconds, "{checks}");
        }
    }

    /// Otherwise refusals would end the bar, alone or after a single timeout.
    #[test]
    fn only_runs_of_the_check_show_that_the_server_is_no_primary() {
        let mut healths = tracker(
            "{ name: db, ports: [1], mode: single, check: { type: tcp, role: true, fall: 2 } }",
        );

        for expected in [Finding::Unknown, Finding::NotPrimary] {
            healths.record_run(("db", 0), false);
            healths.record_check_result(at(1), ("db", 0), Err("timed out".into()));
            for _ in 0..2 {
                healths.record_check_result(at(1), ("db", 0), Err("not run as root".into()));
            }
            assert!(healths.finding("db") == expected);
        }
    }
}
