//! Detects problems with services and real servers.

use onemac_core::node::HostStatus;
use onemac_core::report::HostState;
use onemac_core::service::Ineligible;

use super::Detector;
use crate::observe::conditions::{Condition, Excluded, Failover, Unhealthy};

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
        let core = self.core;
        let is_unserved = |service: &&String| {
            let reasons = || core.hosts.iter().map(|host| host.ineligible.get(*service));
            reasons().all(|reason| reason.is_some())
                && !reasons().all(|reason| reason == Some(&Ineligible::Off))
        };
        let services = core
            .services
            .iter()
            .filter(|_| core.agreed && core.state.is_serving())
            .map(|s| &s.name);
        services
            .filter(is_unserved)
            .map(|service| Condition::ServiceUnserved {
                service: service.clone(),
            })
            .collect()
    }

    pub(super) fn last_resorts(&self) -> Vec<Condition> {
        let last_resort = |host: &HostStatus| {
            let services = self.core.services.iter().map(|service| &service.name);
            let mut served = services.filter(|service| !host.ineligible.contains_key(*service));
            let (service, excluded) =
                served.find_map(|service| Some((service, excluded(host, service)?)))?;
            Some(Condition::LastResort {
                host: host.name.clone(),
                service: service.clone(),
                excluded,
            })
        };
        self.alive()
            .filter(|_| self.core.agreed)
            .filter_map(last_resort)
            .collect()
    }

    pub(super) fn unhealthy_services(&self) -> Vec<Condition> {
        let mut conditions = Vec::new();
        for host in self.alive() {
            for (service, reported) in &host.report.health_failures {
                if reported.is_fault()
                    && let Some(failover) = self.failover(host, service)
                {
                    // The latest local error may be newer than the one in this host's report.
                    let reason = self
                        .snapshot
                        .health_reason(host, service)
                        .unwrap_or_else(|| reported.clone());
                    let (service, host) = (service.clone(), host.name.clone());
                    conditions.push(Condition::ServiceUnhealthy {
                        service,
                        host,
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
        for service in self
            .snapshot
            .context
            .config
            .services
            .iter()
            .filter(|s| s.backends.is_some())
        {
            for server in self
                .snapshot
                .real_servers
                .for_service(&service.name)
                .listed
                .iter()
                .filter(|s| s.weight > 0)
            {
                let Some(reason) = server
                    .why
                    .clone()
                    .filter(|why| Unhealthy::decode(why).is_fault())
                else {
                    continue;
                };
                let port = server
                    .port
                    .map(|port| format!(" port {port}"))
                    .unwrap_or_default();
                let (service, server) = (service.name.clone(), format!("{}{port}", server.address));
                conditions.push(Condition::RealServerUnhealthy {
                    service,
                    server,
                    reason,
                });
            }
        }
        conditions
    }

    /// Returns what has happened to an unhealthy host's clients, or `None` if the host would not
    /// serve them anyway.
    fn failover(&self, host: &HostStatus, service: &str) -> Option<Failover> {
        let is_healthy_but_drained = |host: &HostStatus| {
            host.report.drained.contains(service)
                && !host.report.health_failures.contains_key(service)
        };
        let is_served = self
            .alive()
            .any(|host| !host.ineligible.contains_key(service));
        match host.ineligible.get(service) {
            None if self.alive().any(is_healthy_but_drained) => Some(Failover::HealthyHostDrained),
            None => Some(Failover::NoHealthyHost),
            Some(Ineligible::Unhealthy) if is_served => Some(Failover::Moved),
            Some(Ineligible::Unhealthy) => Some(Failover::Unserved),
            Some(_) => None,
        }
    }

    fn alive(&self) -> impl Iterator<Item = &HostStatus> {
        self.core.hosts.iter().filter(|host| host.alive)
    }
}
