//! Predicts a host's health under a new config from the results that it already has.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use onemac_config::{CheckTest, ClusterConfig, Method, ServerAddress, Service};
use onemac_core::unhealthy::Unhealthy;

use super::Failures;
use crate::health::check_applies_to_host;

/// Something that must work for a service to be healthy on a host.
#[derive(PartialEq, Eq, Hash)]
enum Requirement<'a> {
    Check(CheckTest<'a>),
    Interface(String),
    /// A director tests the real servers of each service separately.
    RealServer {
        service: &'a str,
        method: Method,
        address: ServerAddress,
    },
}

type Requirements<'a> = HashSet<Requirement<'a>>;

pub(super) struct HealthForecast<'a> {
    /// The requirements of each service of the active config.
    before: BTreeMap<&'a str, Requirements<'a>>,
    after: Vec<(&'a Service, Requirements<'a>)>,
    /// The services whose real servers will be judged in another way.
    changed_pools: BTreeSet<&'a str>,
}

/// The health of one host under the new config.
#[derive(Default)]
pub(super) struct Expected {
    pub failures: Failures,
    /// The services whose health is only assumed.
    pub unchecked: BTreeSet<String>,
}

enum Outcome<'a> {
    Healthy,
    Unhealthy(&'a Unhealthy),
    Unknown,
}

impl<'a> HealthForecast<'a> {
    pub fn new(active: &'a ClusterConfig, new: &'a ClusterConfig) -> Self {
        let before = active.services.iter();
        let after = new.services.iter();
        HealthForecast {
            before: before
                .map(|service| (service.name.as_str(), requirements(active, service)))
                .collect(),
            after: after
                .map(|service| (service, requirements(new, service)))
                .collect(),
            changed_pools: changed_pools(active, new),
        }
    }

    /// Returns the health of a host that has these failures now.
    pub fn on_host(&self, failures: &Failures) -> Expected {
        let mut expected = Expected::default();
        for (service, needs) in &self.after {
            let name = &service.name;
            let failure = match self.outcome(service, needs, failures) {
                Outcome::Healthy => None,
                Outcome::Unhealthy(why) => Some(why),
                Outcome::Unknown => {
                    expected.unchecked.insert(name.clone());
                    failures.get(name)
                }
            };
            if let Some(why) = failure {
                expected.failures.insert(name.clone(), why.clone());
            }
        }
        expected
    }

    fn outcome<'f>(
        &self,
        service: &Service,
        needs: &Requirements<'a>,
        failures: &'f Failures,
    ) -> Outcome<'f> {
        if self.changed_pools.contains(service.name.as_str()) {
            return Outcome::Unknown;
        }

        let is_unchanged = self.before.get(service.name.as_str()) == Some(needs);
        match failures.get(&service.name) {
            Some(Unhealthy::PreemptDelay) if service.preempt_delay.is_none() => {}
            Some(Unhealthy::Barred) if !service.has_primary_check() => {}
            Some(Unhealthy::Waiting) if !service.waits_after_boot() => {}
            Some(why @ (Unhealthy::PreemptDelay | Unhealthy::Barred | Unhealthy::Waiting)) => {
                return Outcome::Unhealthy(why);
            }
            Some(_) if needs.is_empty() => return Outcome::Healthy,
            Some(why) if is_unchanged && *why != Unhealthy::Pending => {
                return Outcome::Unhealthy(why);
            }
            Some(_) => return Outcome::Unknown,
            None if is_unchanged => return Outcome::Healthy,
            None => {}
        }
        self.infer(needs, failures)
    }

    /// Infers the health of a new or changed service from the services with the same requirements.
    fn infer<'f>(&self, needs: &Requirements<'a>, failures: &'f Failures) -> Outcome<'f> {
        let mut met = HashSet::new();
        for (name, old_needs) in &self.before {
            match failures.get(*name) {
                None | Some(Unhealthy::PreemptDelay | Unhealthy::Barred | Unhealthy::Waiting) => {
                    met.extend(old_needs);
                }
                Some(Unhealthy::Pending) => {}
                // A report does not say which of the requirements fails.
                Some(why) if old_needs.is_subset(needs) => return Outcome::Unhealthy(why),
                Some(_) => {}
            }
        }

        if needs.iter().all(|need| met.contains(need)) {
            Outcome::Healthy
        } else {
            Outcome::Unknown
        }
    }
}

fn changed_pools<'a>(active: &ClusterConfig, new: &'a ClusterConfig) -> BTreeSet<&'a str> {
    let has_changed = |service: &&Service| {
        let old = active.service(&service.name).and_then(pool_health_settings);
        old.zip(pool_health_settings(service))
            .is_some_and(|(old, new)| old != new)
    };
    let changed = new.services.iter().filter(has_changed);
    changed.map(|service| service.name.as_str()).collect()
}

/// Returns the settings that decide whether a director has enough healthy real servers.
fn pool_health_settings(service: &Service) -> Option<impl PartialEq> {
    let backends = service.backends.as_ref()?;
    let servers: Vec<_> = backends
        .servers
        .iter()
        .map(|server| {
            (
                server.address,
                server.port,
                &server.check,
                server.weight == 0,
            )
        })
        .collect();

    Some((
        &service.check,
        &backends.check,
        &backends.quorum,
        &backends.sorry,
        servers,
    ))
}

fn requirements<'a>(config: &'a ClusterConfig, service: &'a Service) -> Requirements<'a> {
    let interfaces = config.required_interfaces_of(service).into_iter();
    let mut needs: Requirements<'a> = interfaces.map(Requirement::Interface).collect();

    if let Some(backends) = &service.backends {
        needs.extend(
            backends
                .servers
                .iter()
                .map(|server| Requirement::RealServer {
                    service: &service.name,
                    method: backends.method,
                    address: server.address,
                }),
        );
    }

    if check_applies_to_host(service) {
        for check in &service.check {
            needs.extend(config.tests_of(service, check).map(Requirement::Check));
        }
    }
    needs
}
