//! Keeps clients away from a second primary.
//!
//! If a check with `role: true` passes on this host while another one is active, one of the two
//! servers has outdated data. After [`BAR_DELAY`], this host is *barred*: it reports the service as
//! unhealthy, and so never takes it over. The bar ends when the check fails while another host is
//! active, which shows that the server has been stopped or made a replica, or with a switchover.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use onemac_config::{CheckRole, ClusterConfig, Service};
use onemac_core::node::{Input, Node, Sources};
use onemac_core::time::Time;

use super::check::CheckState;
use super::{HealthTracker, healthy_input};
use crate::roles::holds;

/// How long two hosts may both be the primary, as they can be during a planned switch of roles.
pub const BAR_DELAY: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct Bars {
    pub barred: BTreeSet<String>,
    /// The services in which this host is a second primary, but is not barred yet.
    second_since: BTreeMap<String, Time>,
}

/// What the checks with `role: true` say about this host's server.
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
            let finding = self.finding(name);
            let is_peer_active = is_peer_active(node, config, name);

            if before.barred.contains(name) {
                let has_stepped_down = finding == Finding::NotPrimary && is_peer_active;
                if !has_stepped_down {
                    self.bars.barred.insert(name.clone());
                }
            } else if finding == Finding::Primary && is_peer_active && all_know_bars(node, config) {
                let since = before.second_since.get(name).copied().unwrap_or(now);
                if now.since(since) >= BAR_DELAY {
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

    /// Ends the bar in a service, and returns the resulting input for the core. If both hosts remain
    /// primaries, the one that is not active is barred after [`BAR_DELAY`].
    pub(crate) fn lift_bar(&mut self, service: &str) -> Input {
        self.bars.barred.remove(service);
        self.bars.second_since.remove(service);
        healthy_input(service.into())
    }

    fn finding(&self, service: &str) -> Finding {
        let checks = self.checked.get(service).into_iter().flatten();
        let checks: Vec<&CheckState> = checks
            .filter(|state| state.check.role == Some(CheckRole::Primary))
            .collect();

        if checks.iter().any(|state| state.health.is_failing()) {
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

/// The previous release can neither show a bar nor lift it.
fn all_know_bars(node: &Node, config: &ClusterConfig) -> bool {
    let hosts = config.hosts.iter();
    hosts
        .filter(|host| node.is_peer_alive(&host.name))
        .all(|host| node.has_current_protocol(&host.name))
}
