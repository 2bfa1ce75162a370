//! Describes the state of each service on each host for the status.

use std::collections::{BTreeMap, BTreeSet};

use onemac_config::{Check, CheckKind, Keyword, PortRange, Service};
use onemac_core::node::HostStatus;
use onemac_core::service::Ineligible;
use onemac_core::slices::SliceSet;

use super::Snapshot;
use super::problems::excluded;
use crate::config::setup;
use crate::control::messages::{CheckState, Exclusion, ServiceEligibility, State};
use crate::observe::conditions::Unhealthy;

/// Returns the ports and protocols of a service, such as `80/tcp`.
pub fn ports(service: &Service) -> Vec<String> {
    let protocols: Vec<&str> = service
        .protocols
        .iter()
        .map(|protocol| protocol.as_str())
        .collect();
    let protocols = protocols.join("+");
    let range = |&PortRange { first, last }: &PortRange| match first == last {
        true => format!("{first}/{protocols}"),
        false => format!("{first}-{last}/{protocols}"),
    };
    service
        .ports
        .iter()
        .map(range)
        .chain(service.portless.iter().map(ToString::to_string))
        .collect()
}

/// Returns the ports that a service's checks test, if they leave some of its ports untested. What a
/// command tests is unknown.
pub fn checked_ports(service: &Service) -> Vec<u16> {
    let port = |check: &Check| match check.kind {
        CheckKind::Exec { .. } => None,
        _ => check.port.or(service.probe_port(None)),
    };
    let checked: BTreeSet<u16> = service
        .check
        .iter()
        .map(port)
        .collect::<Option<_>>()
        .unwrap_or_default();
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
        let services = setup::services(&self.context.config);
        services
            .into_iter()
            .map(|s| (s.clone(), self.eligibility(host, &s)))
            .collect()
    }

    /// Returns the latest health check error for a service on a host, if the service is unhealthy
    /// there.
    pub(super) fn health_reason(&self, host: &HostStatus, service: &str) -> Option<Unhealthy> {
        match host.name == self.context.host.name {
            true => self.agent.healths.unhealthy_reason(service),
            false => host.report.health_failures.get(service).cloned(),
        }
    }

    /// Returns whether a host may serve a service and, if not, why.
    pub(super) fn eligibility(&self, host: &HostStatus, service: &str) -> ServiceEligibility {
        use Exclusion::{
            Absent, Check, Drained, HeldDown, LinkedService, NoDelivery, NotListed, Off, Standby,
            WeightZero,
        };
        // A newly started incarnation has no view yet.
        let exclusion = host.ineligible.get(service).copied().map(exclusion);
        let exclusion = exclusion.or((!host.report.state.is_serving()).then_some(Absent));
        let reason = self.health_reason(host, service);
        let reason = reason.as_ref();
        let health = reason.map(|reason| match reason.is_fault() {
            true => format!("unhealthy: {reason}"),
            false => reason.to_string(),
        });
        let why = match exclusion {
            Some(Off) => Some("the service is disabled (`mode: off`)".into()),
            Some(NotListed) => Some("the host is not listed in the service's `hosts`".into()),
            Some(Absent) => Some(self.absence_reason(host)),
            Some(Drained) => Some("drained by an operator".into()),
            Some(WeightZero) => Some("the host has weight 0".into()),
            Some(NoDelivery) => Some("the host cannot receive or reply to VIP traffic".into()),
            Some(Check) => health.or_else(|| Some("unhealthy".into())),
            Some(LinkedService) => Some(self.linked_reason(host, service)),
            Some(HeldDown) => Some(
                "held down after repeated pauses or network faults; it returns automatically"
                    .into(),
            ),
            Some(Standby) => Some("standby (another host is active)".into()),
            None => health
                .or_else(|| excluded(host, service).map(|excluded| format!("the host {excluded}")))
                .map(|why| format!("{why}; still serving because no other host is available")),
        };
        ServiceEligibility {
            eligible: matches!(
                exclusion,
                None | Some(NoDelivery | LinkedService | Check | HeldDown | Standby)
            ),
            healthy: reason.is_none_or(Unhealthy::is_standby),
            why,
            excluded: exclusion,
            check: Some(self.check_state(host, service, reason)),
            moving: Some(
                host.report
                    .moving
                    .get(service)
                    .filter(|_| host.alive)
                    .map_or(0, SliceSet::len),
            ),
        }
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
            service
                .check
                .iter()
                .any(|check| is_active || !check.active_only)
                || service
                    .backends
                    .iter()
                    .any(|backends| backends.check.is_some())
        });
        match reason {
            Some(Unhealthy::Pending) => CheckState::Pending,
            Some(Unhealthy::Standby(_)) => CheckState::NotPrimary,
            Some(reason) if reason.is_fault() => CheckState::Failing,
            _ if is_checked => CheckState::Passing,
            _ => CheckState::Unchecked,
        }
    }

    fn absence_reason(&self, host: &HostStatus) -> String {
        match self.state_of(host) {
            State::Left => "the host has left the cluster".into(),
            State::Unknown => "no heartbeat has been received from the host yet".into(),
            _ if host.alive && host.report.config != self.agent.config() => {
                "the host has a different configuration".into()
            }
            State::Serving | State::Draining => {
                "the host is not a member of the cluster yet".into()
            }
            state => format!("the host is {state}"),
        }
    }

    /// Names the service that keeps `service` off a host.
    fn linked_reason(&self, host: &HostStatus, service: &str) -> String {
        let config = &self.context.config;
        let leader = |name: &str| {
            config
                .service(name)
                .and_then(|it| it.follows.clone())
                .unwrap_or_else(|| name.into())
        };
        let services = setup::services(config).into_iter();
        let mut linked =
            services.filter(|other| other != service && leader(other) == leader(service));
        let reason = linked.find_map(|other| {
            let state = match host.report.health_failures.get(&other) {
                _ if host.report.drained.contains(&other) => "drained",
                Some(reason) if reason.is_fault() => "unhealthy",
                Some(_) => "not active",
                None => return None,
            };
            Some(format!(
                "it moves together with {other}, which is {state} on {}",
                host.name
            ))
        });
        reason.unwrap_or_else(|| "it moves together with another service".into())
    }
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
