//! Keeps a service with `all_failed: silent` served while its check is refused and has no result,
//! as after a wrong deployment and a reboot of all hosts.
//!
//! Such a check counts as failed, or a dead server would take clients from a healthy one. If no
//! other host is healthy either, one host *waives* the check and reports the service as healthy.
//! Peers see an ordinary report, so all releases compute the same owners. With `all_failed: serve`,
//! the ownership function has that effect by itself.
//!
//! A report does not tell a waiver from a pass, so a host ends its waiver for any healthy peer.
//! Two rules keep the hosts from doing so in lockstep:
//!
//! - A host waits one lease for each peer that ranks before it, and so sees that peer's waiver
//!   before it would begin its own.
//! - A host that has clients keeps its waiver for one more lease. If two hosts have one, as after a
//!   partition, the host without clients therefore gives way first.
//!
//! A director waives the checks of its real servers in the same way, if none of them has run. The
//! servers stay unhealthy, so it sends clients to all of them.
//!
//! A role check is never waived, because it keeps writers from a stale copy. Nor is a check with
//! `active_only`, which passes on every standby.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_config::{AllFailed, ClusterConfig, Service};
use onemac_core::node::{Input, Node};
use onemac_core::report::{HostState, Report};
use onemac_core::time::Time;
use onemac_core::unhealthy::Unhealthy;

use super::check::CheckState;
use super::new_services::{START_ALLOWANCE, real_server_checks_limit};
use super::{HealthTracker, input_for_update, numbered_error, unhealthy_input};
use crate::roles::holds;

/// For each service whose waiver is about to begin or end, that change and the time since which it
/// has been called for.
pub(super) type PendingWaivers = BTreeMap<String, (WaiverChange, Time)>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaiverChange {
    Begin,
    End,
}

impl HealthTracker {
    /// Whether the service's check with this index could be waived if it were refused.
    pub(crate) fn is_waivable(&self, service: &Service, index: usize) -> bool {
        let checks = self.checked.get(&service.name);
        let state = checks.and_then(|checks| checks.get(index));
        state.is_some_and(|state| is_waivable(service, state))
    }

    /// Records the refusal of a [waivable](Self::is_waivable) check, and returns an input for the
    /// core if it needs to be updated.
    pub(crate) fn record_refusal(
        &mut self,
        at: Time,
        (service, index): (&str, usize),
        error: String,
    ) -> Option<Input> {
        let checks = self.checked.get_mut(service)?;
        let error = numbered_error(checks, index, error);

        let update = checks.get_mut(index)?.record_refusal(at, error)?;
        let input = input_for_update(service, checks, update, &mut self.preempt_delays, at);
        Some(input)
    }

    /// Records that a service cannot be forwarded only because its real servers' checks are refused
    /// and have never run. Returns an input for the core if it needs to be updated.
    pub(crate) fn record_refused_servers(
        &mut self,
        service: String,
        why: Unhealthy,
    ) -> Option<Input> {
        let is_unhealthy = self.forwarded.get(&service)?.is_some();
        let is_waived = !is_unhealthy && self.refused_servers.contains_key(&service);

        let input = if is_waived {
            None
        } else {
            self.set_forwarding_error(service.clone(), Some(why.clone()))
        };
        self.refused_servers.insert(service, why);
        input
    }

    /// Suspends the waiver of a check that has failed `fall` times without running, until its next
    /// refusal. On a mount that hangs, the waiver would otherwise begin and end in turn.
    pub(crate) fn forget_refusal_if_failing(&mut self, (service, index): (&str, usize)) {
        let checks = self.checked.get_mut(service);
        if let Some(state) = checks.and_then(|checks| checks.get_mut(index))
            && state.health.is_failing()
        {
            state.has_been_refused = false;
        }
    }

    /// Begins and ends the waivers of the host `me`, and returns the resulting inputs for the core.
    pub(crate) fn update_waivers(
        &mut self,
        now: Time,
        node: &Node,
        config: &ClusterConfig,
        me: &str,
    ) -> Vec<Input> {
        let before = std::mem::take(&mut self.pending_waivers);
        let mut inputs = Vec::new();

        for service in &config.services {
            inputs.extend(self.end_forbidden_waiver(service));

            let situation = Situation {
                node,
                config,
                service,
                me,
            };
            let Some((change, delay)) = self.needed_change(&situation) else {
                continue;
            };

            let since = match before.get(&service.name) {
                Some(&(pending, since)) if pending == change => since,
                _ => now,
            };
            if now.since(since) < delay {
                self.pending_waivers
                    .insert(service.name.clone(), (change, since));
                continue;
            }

            inputs.extend(self.update_checks(now, |name, state| {
                if name != service.name || !is_refused(service, state) {
                    return None;
                }
                match change {
                    WaiverChange::Begin => state.assume_healthy(now),
                    WaiverChange::End => state.assume_unhealthy(now),
                }
            }));
            inputs.extend(self.change_waiver_of_servers(service, change));
        }
        inputs
    }

    fn change_waiver_of_servers(
        &mut self,
        service: &Service,
        change: WaiverChange,
    ) -> Option<Input> {
        let why = self.waivable_failure_of_servers(service)?;
        let health_failure = (change == WaiverChange::End).then(|| why.clone());

        let service = service.name.clone();
        self.forwarded
            .insert(service.clone(), health_failure.clone());
        Some(Input::Health {
            service,
            health_failure,
        })
    }

    fn waivable_failure_of_servers(&self, service: &Service) -> Option<&Unhealthy> {
        let why = self.refused_servers.get(&service.name)?;
        are_servers_waivable(service).then_some(why)
    }

    /// Ends the waiver of a service's real servers if a reload has ruled it out.
    fn end_forbidden_waiver(&mut self, service: &Service) -> Option<Input> {
        let why = self.refused_servers.get(&service.name)?;
        let failure = self.forwarded.get_mut(&service.name)?;
        if failure.is_some() || are_servers_waivable(service) {
            return None;
        }

        *failure = Some(why.clone());
        Some(unhealthy_input(&service.name, why.clone()))
    }

    /// Returns whether each of a service's refused checks is waived. Those of its real servers
    /// count as one.
    fn waiver_states(&self, service: &Service) -> Vec<bool> {
        let checks = self.checked.get(&service.name).into_iter().flatten();
        let refused = checks.filter(|state| is_refused(service, state));
        let mut states = Vec::from_iter(refused.map(|state| state.health.is_healthy()));

        if self.waivable_failure_of_servers(service).is_some() {
            states.push(self.forwarded.get(&service.name) == Some(&None));
        }
        states
    }

    /// Returns the change that the situation calls for, and how long it must do so first.
    fn needed_change(&self, situation: &Situation<'_>) -> Option<(WaiverChange, Duration)> {
        let are_waived = self.waiver_states(situation.service);
        if are_waived.is_empty() {
            return None;
        }

        if situation.must_give_way() {
            let is_waived = are_waived.contains(&true);
            return is_waived.then(|| (WaiverChange::End, situation.delay_of_end()));
        }

        // A joining host may not have heard its peers yet.
        let has_joined = situation.node.state().is_serving();
        let is_failing = are_waived.contains(&false);
        (has_joined && is_failing).then(|| (WaiverChange::Begin, situation.delay_of_begin()))
    }
}

fn is_waivable(service: &Service, state: &CheckState) -> bool {
    service.all_failed == AllFailed::Silent
        && state.check.role.is_none()
        && !state.check.active_only
        && state.last_run.is_none()
}

fn are_servers_waivable(service: &Service) -> bool {
    service.all_failed == AllFailed::Silent && !service.has_role_check()
}

fn is_refused(service: &Service, state: &CheckState) -> bool {
    state.has_been_refused && is_waivable(service, state)
}

/// What the host `me` knows about one service in the cluster.
struct Situation<'a> {
    node: &'a Node,
    config: &'a ClusterConfig,
    service: &'a Service,
    me: &'a str,
}

impl Situation<'_> {
    /// Whether the check passes on a peer, or the operator wants no clients on this host. A waiver
    /// there would prevent one on a host that may serve.
    fn must_give_way(&self) -> bool {
        let member = self.node.as_member();
        let is_out_of_service = member.weight == 0 || member.drained.contains(&self.service.name);

        is_out_of_service
            || self
                .peers()
                .any(|peer| peer.state.is_serving() && self.passes_on(peer))
    }

    fn delay_of_end(&self) -> Duration {
        if holds(&self.node.own_claims(), &self.service.name) {
            self.config.timing.lease
        } else {
            Duration::ZERO
        }
    }

    fn delay_of_begin(&self) -> Duration {
        let own_failures = self.node.as_member().unhealthy;
        let own_rank = self.rank(self.me, |service| own_failures.contains(service));
        let peers_ahead = self.peers().filter(|peer| {
            self.rank(&peer.host, |name| peer.health_failures.contains_key(name)) < own_rank
        });
        let turn: Duration = peers_ahead.map(|_| self.config.timing.lease).sum();

        if self.peers().any(|peer| self.may_pass_soon(peer)) {
            let timeouts = self.service.check.iter().map(|check| check.timeout);
            let own_limit = timeouts.max().unwrap_or_default() + START_ALLOWANCE;
            let servers_limit = real_server_checks_limit(self.service).unwrap_or_default();
            turn + own_limit.max(servers_limit)
        } else {
            turn
        }
    }

    /// Orders the hosts by preference. Linked services belong on one host, so the number of those
    /// that fail comes first.
    fn rank(&self, host: &str, fails: impl Fn(&str) -> bool) -> (usize, Option<usize>) {
        let group = self.config.group_of(&self.service.name);
        let failures = group.filter(|linked| fails(&linked.name)).count();

        let listed = self.leader().hosts.iter().map(|entry| &entry.name);
        let all = self.config.hosts.iter().map(|entry| &entry.name);
        (failures, listed.chain(all).position(|name| name == host))
    }

    /// Returns the reports of the live peers that could serve the service if they were healthy.
    fn peers(&self) -> impl Iterator<Item = &Report> {
        let hosts = self.config.hosts.iter();
        hosts
            .filter(|host| self.leader().allows_host(&host.name))
            .filter_map(|host| self.node.live_report(&host.name))
            .filter(|peer| !peer.no_delivery)
    }

    /// A hold-down and a `preempt_delay` end as soon as no other host is healthy.
    /// A wait for the `standby` hooks ends within one lease.
    fn passes_on(&self, peer: &Report) -> bool {
        matches!(
            peer.health_failures.get(&self.service.name),
            None | Some(Unhealthy::PreemptDelay | Unhealthy::Flapping)
        )
    }

    fn may_pass_soon(&self, peer: &Report) -> bool {
        let is_pending = peer.health_failures.get(&self.service.name) == Some(&Unhealthy::Pending);
        is_pending || (peer.state == HostState::Joining && self.passes_on(peer))
    }

    fn leader(&self) -> &Service {
        let leader = self.config.service(self.service.leader_name());
        leader.unwrap_or(self.service)
    }
}
