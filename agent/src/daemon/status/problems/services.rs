//! Detects problems with services and real servers.

use onemac_core::node::HostStatus;
use onemac_core::report::HostState;
use onemac_core::service::Ineligible;

use super::Detector;
use crate::daemon::status::standing::{
    explain_exclusion, health_reason, may_lack_endpoint, stays_active,
};
use crate::observe::conditions::{Condition, Excluded, Failover, UnavailableHost, Unhealthy};

/// Returns the reason, if any, why a host should serve a service only as a last resort.
pub fn excluded(host: &HostStatus, service: &str) -> Option<Excluded> {
    match &*host.report {
        report if report.state == HostState::Leaving => Some(Excluded::Leaving),
        report if report.drained.contains(service) => Some(Excluded::Drained),
        report if report.weight == 0 => Some(Excluded::ZeroWeight),
        _ => None,
    }
}

impl Detector<'_> {
    pub(super) fn unserved_services(&self) -> Vec<Condition> {
        let services = self.unserved_service_names().into_iter();
        services
            .map(|service| Condition::ServiceUnserved {
                service: service.clone(),
                unavailable: self.unavailable_hosts(service),
            })
            .collect()
    }

    /// Returns the hosts that are configured for a service but do not serve it.
    fn unavailable_hosts(&self, service: &str) -> Vec<UnavailableHost> {
        let hosts = self.core.hosts.iter();
        hosts
            .filter_map(|host| {
                let why = match (host.ineligible.get(service)?, excluded(host, service)) {
                    (Ineligible::NotListed, _) => return None,
                    // A host only stands by for a last resort if it is out of service too.
                    (Ineligible::Standby, Some(excluded)) => format!("the host {excluded}"),
                    _ => explain_exclusion(self.agent, self.config, host, service)?,
                };
                let name = host.name.clone();
                Some(UnavailableHost { name, why })
            })
            .collect()
    }

    fn unserved_service_names(&self) -> Vec<&String> {
        if !self.core.agreed || !self.core.state.is_serving() {
            return Vec::new();
        }

        let names = self.core.services.iter().map(|service| &service.name);
        names.filter(|name| self.is_unserved(name)).collect()
    }

    /// Returns whether no host may serve a service, although it has not been turned off.
    fn is_unserved(&self, service: &str) -> bool {
        let hosts = &self.core.hosts;
        let is_off = hosts
            .iter()
            .all(|host| host.ineligible.get(service) == Some(&Ineligible::Off));
        !is_off
            && hosts
                .iter()
                .all(|host| host.ineligible.contains_key(service))
    }

    pub(super) fn second_primaries(&self) -> Vec<Condition> {
        let mut conditions = Vec::new();
        for host in self.alive() {
            for service in self.agent.second_primaries(&host.name) {
                let active = self.agent.eligible_hosts(service).into_iter().next();
                conditions.push(Condition::TwoPrimaries {
                    barred: host.name.clone(),
                    active: active.filter(|name| *name != host.name).map(String::from),
                    service: service.clone(),
                });
            }
        }
        conditions
    }

    /// Reports the hosts that wait after a boot, but only while no host serves. Every replica waits
    /// for a moment beside an active host.
    pub(super) fn boot_waits(&self) -> Vec<Condition> {
        let mut conditions = Vec::new();
        for service in self.unserved_service_names() {
            for host in self.alive() {
                let awaited = self.agent.awaited_hosts_of(&host.name, service);
                if awaited.is_empty() {
                    continue;
                }

                let last_active = self.agent.last_active_host_of(&host.name, service);
                conditions.push(Condition::AwaitsLastActive {
                    service: service.clone(),
                    host: host.name.clone(),
                    awaited,
                    was_last_active: last_active.as_ref() == Some(&host.name),
                });
            }
        }
        conditions
    }

    pub(super) fn last_resorts(&self) -> Vec<Condition> {
        if !self.core.agreed {
            return Vec::new();
        }
        self.alive()
            .filter_map(|host| self.last_resort(host))
            .collect()
    }

    /// Reports the first service that a host serves only because no other host can.
    fn last_resort(&self, host: &HostStatus) -> Option<Condition> {
        let services = self.core.services.iter().map(|service| &service.name);
        let mut served = services.filter(|service| !host.ineligible.contains_key(*service));
        let (service, excluded) =
            served.find_map(|service| Some((service, excluded(host, service)?)))?;

        if stays_active(self.agent, host, service) {
            return Some(Condition::StaysActive {
                host: host.name.clone(),
                service: service.clone(),
                excluded,
            });
        }

        Some(Condition::LastResort {
            host: host.name.clone(),
            service: service.clone(),
            excluded,
            unavailable: self.unavailable_hosts(service),
        })
    }

    pub(super) fn unhealthy_services(&self) -> Vec<Condition> {
        let mut conditions = Vec::new();
        for host in self.alive() {
            for (service, reported) in &host.report.health_failures {
                if reported.is_fault()
                    && let Some(failover) = self.failover(host, service)
                {
                    // The latest local error may be newer than the one in this host's report.
                    let reason = health_reason(self.agent, host, service)
                        .unwrap_or_else(|| reported.clone());

                    conditions.push(Condition::ServiceUnhealthy {
                        service: service.clone(),
                        host: host.name.clone(),
                        reason: reason.encode(),
                        failover,
                    });
                }
            }
        }
        conditions
    }

    pub(super) fn unhealthy_real_servers(&self) -> Vec<Condition> {
        let mut conditions = Vec::new();
        for (service, servers) in &self.real_servers {
            for server in &servers.listed {
                let Some(reason) = server.why.clone() else {
                    continue;
                };
                if server.weight == 0 || !Unhealthy::decode(&reason).is_fault() {
                    continue;
                }

                let port = server
                    .port
                    .map(|port| format!(" port {port}"))
                    .unwrap_or_default();
                conditions.push(Condition::RealServerUnhealthy {
                    service: (*service).to_owned(),
                    server: onemac_director::names::label(
                        server.name.as_deref(),
                        &format!("{}{port}", server.address),
                    ),
                    reason,
                });
            }
        }
        conditions
    }

    /// Returns what has happened to an unhealthy host's clients, or `None` if the host would not
    /// serve them anyway.
    fn failover(&self, host: &HostStatus, service: &str) -> Option<Failover> {
        let is_healthy_host_drained = self.alive().any(|host| {
            host.report.drained.contains(service)
                && !host.report.health_failures.contains_key(service)
        });
        let is_served = self
            .alive()
            .any(|host| !host.ineligible.contains_key(service));

        if is_served && may_lack_endpoint(self.config, host, service) {
            return None;
        }

        match host.ineligible.get(service) {
            None if is_healthy_host_drained => Some(Failover::HealthyHostDrained),
            None => Some(Failover::NoHealthyHost),
            Some(Ineligible::Unhealthy) if is_served => Some(Failover::Moved),
            Some(Ineligible::Unhealthy) => Some(Failover::Unserved),
            Some(_) => None,
        }
    }
}
