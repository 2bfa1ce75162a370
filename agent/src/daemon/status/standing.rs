//! Describes the state of each service on each host for the status.

use std::collections::{BTreeMap, BTreeSet};

use onemac_config::ClusterConfig;
use onemac_config::{Check, CheckKind, Keyword, PortRange, Service};
use onemac_core::node::HostStatus;
use onemac_core::report::HostState;
use onemac_core::service::Ineligible;
use onemac_core::slices::SliceSet;
use onemac_decisions::agent::Agent;

use super::Snapshot;
use super::problems::excluded;
use crate::config::setup;
use crate::control::messages::{CheckState, Exclusion, ReducedShare, ServiceEligibility, State};
use crate::director::pool::health_check_for;
use crate::observe::conditions::{ClientFault, ReportedFault, Unhealthy};
use crate::observe::status::{Hooks, Overload};

/// Returns the ports and protocols of a service, such as `80/tcp`.
pub fn ports(service: &Service) -> Vec<String> {
    let protocols: Vec<&str> = service
        .protocols
        .iter()
        .map(|protocol| protocol.as_str())
        .collect();
    let protocols = protocols.join("+");

    let ranges = service.ports.iter().map(|PortRange { first, last }| {
        if first == last {
            format!("{first}/{protocols}")
        } else {
            format!("{first}-{last}/{protocols}")
        }
    });
    let portless = service.portless.iter().map(ToString::to_string);
    ranges.chain(portless).collect()
}

/// Returns the checks of a service's servers, each with the real server's own port if it has one.
fn effective_checks(service: &Service) -> Vec<(&Check, Option<u16>)> {
    let Some(backends) = &service.backends else {
        return service.check.iter().map(|check| (check, None)).collect();
    };

    let checks = backends.servers.iter().filter_map(|server| {
        let check = health_check_for(service, (server.address, server.port))?;
        Some((check, server.port))
    });
    checks.collect()
}

/// Returns the ports that a service's checks test, if they leave some of its ports untested. What a
/// command tests is unknown.
pub fn checked_ports(service: &Service) -> Vec<u16> {
    let mut checked = BTreeSet::new();
    for (check, server_port) in effective_checks(service) {
        // A real server with a port of its own gets all of the service's ports there.
        let tests_all_ports = server_port.is_some() && check.port.or(server_port) == server_port;
        if tests_all_ports || matches!(check.kind, CheckKind::Exec { .. }) {
            return Vec::new();
        }
        let Some(port) = service.check_port(check) else {
            return Vec::new();
        };
        checked.insert(port);
    }

    let mut ports = service
        .ports
        .iter()
        .flat_map(|range| range.first..=range.last);
    if ports.all(|port| checked.contains(&port)) {
        Vec::new()
    } else {
        Vec::from_iter(checked)
    }
}

impl Snapshot<'_> {
    pub(super) fn eligibility_by_service(
        &self,
        host: &HostStatus,
    ) -> BTreeMap<String, ServiceEligibility> {
        let pending_hooks = if host.name == self.context.host.name {
            self.agent.pending_hooks()
        } else {
            self.agent.details_of(&host.name).pending_hooks.clone()
        };

        let mut by_service = BTreeMap::new();
        for service in setup::services(&self.context.config) {
            let mut eligibility = self.eligibility(host, &service);
            eligibility.hooks = self.hooks(&host.name, &pending_hooks, &service);
            by_service.insert(service, eligibility);
        }
        by_service
    }

    /// Returns whether a host may serve a service and, if not, why.
    pub(super) fn eligibility(&self, host: &HostStatus, service: &str) -> ServiceEligibility {
        use Exclusion::{Check, HeldDown, LinkedService, NoDelivery, Standby};

        let exclusion = exclusion_of(host, service);
        let reason = health_reason(self.agent, host, service);
        let reason = reason.as_ref();
        let moving = if host.alive {
            host.report.moving.get(service).map_or(0, SliceSet::len)
        } else {
            0
        };
        let waits_for = if host.alive {
            self.agent.awaited_hosts_of(&host.name, service)
        } else {
            Vec::new()
        };

        // A slow start begins only when the check passes.
        let mut share = self.agent.share_of(&host.name, service);
        if reason.is_some() {
            share.slow_start = 100;
        }

        ServiceEligibility {
            eligible: matches!(
                exclusion,
                None | Some(NoDelivery | LinkedService | Check | HeldDown | Standby)
            ),
            healthy: reason.is_none_or(Unhealthy::is_standby),
            why: explain_exclusion(self.agent, &self.context.config, host, service),
            excluded: exclusion,
            check: self.check_state(host, service, reason),
            waits_for,
            last_active: self.agent.last_active_host_of(&host.name, service),
            moving,
            reduced_share: ReducedShare::of(share),
            overload: self.overload(host, service),
            hooks: None,
        }
    }

    fn hooks(&self, host: &str, pending: &BTreeMap<String, u32>, service: &str) -> Option<Hooks> {
        if self.context.config.service(service)?.role_hooks.is_empty() {
            return None;
        }

        let faults = if host == self.context.host.name {
            ReportedFault::list(self.agent.faults())
        } else {
            ReportedFault::list(&self.agent.details_of(host).faults)
        };
        let failed_role = faults.into_iter().find_map(|fault| match fault {
            ReportedFault::Known(ClientFault::RoleHookFailed {
                service: name,
                role,
            }) if name == service => Some(role),
            _ => None,
        });

        Some(Hooks {
            pending_s: pending.get(service).copied(),
            failed_role,
        })
    }

    fn overload(&self, host: &HostStatus, service: &str) -> Option<Overload> {
        let state = self.agent.overloads().get(service)?;
        let loss_percent = state.hosts.overload_of(&host.name)?.loss_percent;
        Some(Overload { loss_percent })
    }

    fn check_state(
        &self,
        host: &HostStatus,
        service: &str,
        reason: Option<&Unhealthy>,
    ) -> CheckState {
        let is_active = host
            .report
            .claims
            .get(service)
            .is_some_and(|slices| !slices.is_empty());
        let is_checked = self.context.config.service(service).is_some_and(|service| {
            let mut checks = service.check.iter();
            let backends = service.backends.as_ref();
            checks.any(|check| is_active || !check.active_only)
                || backends.is_some_and(|backends| backends.check.is_some())
        });

        match reason {
            Some(Unhealthy::Pending) => CheckState::Pending,
            Some(Unhealthy::Barred) => CheckState::Barred,
            Some(Unhealthy::Waiting) => CheckState::Waiting,
            Some(Unhealthy::Standby(_)) => CheckState::NotPrimary,
            Some(reason)
                if reason.is_fault() && may_lack_endpoint(&self.context.config, host, service) =>
            {
                CheckState::NoEndpoint
            }
            Some(reason) if reason.is_fault() => CheckState::Failing,
            _ if is_checked => CheckState::Passing,
            _ => CheckState::Unchecked,
        }
    }
}

pub(super) fn state_of(host: &HostStatus) -> State {
    match host.report.state {
        _ if host.heard_ms.is_none() => State::Unknown,
        HostState::Left => State::Left,
        _ if !host.alive => State::Down,
        state => state.into(),
    }
}

fn exclusion_of(host: &HostStatus, service: &str) -> Option<Exclusion> {
    match host.ineligible.get(service) {
        Some(ineligible) => Some(exclusion(*ineligible)),
        // A newly started incarnation has no view yet.
        None if !host.report.state.is_serving() => Some(Exclusion::Absent),
        None => None,
    }
}

/// Says why a host does not serve a service, or serves it only as a last resort.
pub(super) fn explain_exclusion(
    agent: &Agent,
    config: &ClusterConfig,
    host: &HostStatus,
    service: &str,
) -> Option<String> {
    use Exclusion::{
        Absent, Check, Drained, HeldDown, LinkedService, NoDelivery, NotListed, Off, Standby,
        WeightZero,
    };

    let health = || explain_health(agent, config, host, service);

    match exclusion_of(host, service) {
        Some(Off) => Some("the service is disabled (`mode: off`)".into()),
        Some(NotListed) => Some("the host is not listed in the service's `hosts`".into()),
        Some(Absent) => Some(absence_reason(agent, host)),
        Some(Drained) => Some("drained by an operator".into()),
        Some(WeightZero) => Some("the host has weight 0".into()),
        Some(NoDelivery) => Some("the host cannot receive or reply to VIP traffic".into()),
        Some(Check) => health().or_else(|| Some("unhealthy".into())),
        Some(LinkedService) => Some(linked_reason(config, host, service)),
        Some(HeldDown) => Some(
            "held down after repeated pauses or network faults; it returns automatically".into(),
        ),
        Some(Standby) => Some("standby (another host is active)".into()),
        None => explain_last_resort(agent, host, service, health()),
    }
}

fn explain_health(
    agent: &Agent,
    config: &ClusterConfig,
    host: &HostStatus,
    service: &str,
) -> Option<String> {
    let reason = health_reason(agent, host, service)?;
    if reason.is_fault() && !may_lack_endpoint(config, host, service) {
        Some(format!("unhealthy: {reason}"))
    } else {
        Some(reason.to_string())
    }
}

/// Says why a host serves although it should not. Returns `None` if nothing speaks against it.
fn explain_last_resort(
    agent: &Agent,
    host: &HostStatus,
    service: &str,
    health: Option<String>,
) -> Option<String> {
    let excluded = excluded(host, service).map(|excluded| format!("the host {excluded}"));
    if health.is_none() && stays_active(agent, host, service) {
        return excluded.map(|why| format!("{why}, but has become active and stays so"));
    }

    let why = health.or(excluded)?;
    Some(format!(
        "{why}; still serving because no other host is available"
    ))
}

fn absence_reason(agent: &Agent, host: &HostStatus) -> String {
    match state_of(host) {
        State::Left => "the host has left the cluster".into(),
        State::Unknown => "no heartbeat has been received from the host yet".into(),
        _ if host.alive && host.report.config != agent.config() => {
            "the host has a different configuration".into()
        }
        State::Serving | State::Draining => "the host is not a member of the cluster yet".into(),
        state => format!("the host is {state}"),
    }
}

/// Names the service that keeps `service` off a host.
fn linked_reason(config: &ClusterConfig, host: &HostStatus, service: &str) -> String {
    let leader = config.leader_name_of(service);
    let services = setup::services(config).into_iter();
    let linked =
        services.filter(|other| other != service && config.leader_name_of(other) == leader);

    for other in linked {
        let state = match host.report.health_failures.get(&other) {
            _ if host.report.drained.contains(&other) => "drained",
            Some(reason) if reason.is_fault() => "unhealthy",
            Some(_) => "not active",
            None => continue,
        };
        return format!(
            "it moves together with {other}, which is {state} on {}",
            host.name
        );
    }

    "it moves together with another service".into()
}

/// Returns the latest health check error for a service on a host, if the service is unhealthy
/// there.
pub(super) fn health_reason(agent: &Agent, host: &HostStatus, service: &str) -> Option<Unhealthy> {
    if host.name == agent.configs().me.name {
        agent.healths().unhealthy_reason(service)
    } else {
        host.report.health_failures.get(service).cloned()
    }
}

/// Whether a host keeps a service even if it is drained and another host could serve.
pub(super) fn stays_active(agent: &Agent, host: &HostStatus, service: &str) -> bool {
    host.report.state.is_serving() && agent.stays_active(&host.name, service)
}

/// Whether a failing check is normal: a host need not have an endpoint of a forwarded service,
/// unless it gets clients as a last resort.
pub(super) fn may_lack_endpoint(config: &ClusterConfig, host: &HostStatus, service: &str) -> bool {
    let configured = config.service(service);
    configured.is_some_and(|service| service.forwarded) && host.ineligible.contains_key(service)
}

fn exclusion(ineligible: Ineligible) -> Exclusion {
    match ineligible {
        Ineligible::Off => Exclusion::Off,
        Ineligible::NotListed => Exclusion::NotListed,
        Ineligible::Absent | Ineligible::NotServing => Exclusion::Absent,
        Ineligible::Drained => Exclusion::Drained,
        Ineligible::NoWeight => Exclusion::WeightZero,
        Ineligible::NoDelivery => Exclusion::NoDelivery,
        Ineligible::Unhealthy => Exclusion::Check,
        Ineligible::HeldDown => Exclusion::HeldDown,
        Ineligible::Standby => Exclusion::Standby,
        Ineligible::LinkedService => Exclusion::LinkedService,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checked_ports_cover_real_servers() {
        for (server_keys, expected) in [("", vec![80]), ("port: 8080,", vec![])] {
            let config = crate::director::example::config(&format!(
                "ports: [80, 443], backends: {{ method: nat, check: {{ type: http }}, \
                 servers: [{{ {server_keys} address: 10.0.0.1 }}] }}"
            ));
            assert_eq!(checked_ports(&config.services[0]), expected);
        }
    }

    #[test]
    fn checked_ports_are_listed_only_if_some_port_is_untested() {
        let checked = |ports: &str, check: &str| {
            let text = format!(
                "cluster: a\nsecret_file: s\nvips: [192.0.2.53]\n\
                 hosts: [{{ name: a, gossip: \"192.0.2.11:7946\", interface: eth0 }}]\n\
                 services: [{{ name: web, ports: [{ports}], check: {check} }}]\n"
            );
            checked_ports(&onemac_config::parse("a.yaml", &text).unwrap().services[0])
        };
        assert_eq!(checked("80, 443", "{ type: http }"), [80]);
        assert_eq!(checked("443", "{ type: http, port: 8080 }"), [8080]);
        assert!(checked("80", "{ type: http }").is_empty());
        assert!(checked("80, 443", "[{ type: http }, { type: tcp, port: 443 }]").is_empty());
        assert!(
            checked(
                "80, 443",
                "[{ type: http }, { type: exec, command: [/bin/true] }]"
            )
            .is_empty()
        );
    }
}
