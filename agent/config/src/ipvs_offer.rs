//! Words the advice to switch services from the nft engine to IPVS.

use crate::keywords::{Engine, Scheduler};
use crate::model::{Backends, ClusterConfig, Service};

impl ClusterConfig {
    /// Returns a sentence that offers `engine: ipvs` for those of these services with which the
    /// config would stay valid, and that names its cost. Returns `None` if there is none.
    #[must_use]
    pub fn offer_ipvs(&self, services: &[&Service]) -> Option<String> {
        let mut switched: Vec<&Service> = Vec::new();
        for service in services {
            let mut candidates = switched.clone();
            candidates.extend(
                self.with_same_engine(service)
                    .filter(|other| !switched.contains(other)),
            );

            if self.is_valid_with_ipvs(&candidates) {
                switched = candidates;
            }
        }
        if switched.is_empty() {
            return None;
        }

        let mut pools = switched
            .iter()
            .filter_map(|service| service.backends.as_ref());
        let cost = if pools.all(hashes_clients) {
            "a failover then breaks the connections that were opened before the real servers last \
             changed"
        } else {
            "a failover then breaks the failed director's connections"
        };

        let names: Vec<&str> = switched.iter().map(|service| &*service.name).collect();
        Some(format!(
            "Alternatively, set `engine: ipvs` for {}, which obeys the input rules; {cost}, unless \
             you use `sync`",
            list(&names)
        ))
    }

    /// Returns a service and those that must have its engine, because they share a gateway.
    fn with_same_engine<'a>(&'a self, service: &'a Service) -> impl Iterator<Item = &'a Service> {
        let services = self.services.iter();
        services.filter(|other| {
            other.name == service.name || (has_gateway(service) && has_gateway(other))
        })
    }

    fn is_valid_with_ipvs(&self, services: &[&Service]) -> bool {
        let mut changed = self.clone();
        for service in &mut changed.services {
            if services
                .iter()
                .any(|switched| switched.name == service.name)
                && let Some(backends) = &mut service.backends
            {
                backends.engine = Engine::Ipvs;
            }
        }

        crate::parse("", &changed.to_yaml()).is_ok()
    }
}

fn has_gateway(service: &Service) -> bool {
    service
        .backends
        .as_ref()
        .is_some_and(|backends| backends.gateway.is_some())
}

fn hashes_clients(backends: &Backends) -> bool {
    matches!(backends.scheduler, Scheduler::Mh | Scheduler::Sh)
}

fn list(names: &[&str]) -> String {
    let noun = if names.len() == 1 {
        "service"
    } else {
        "the services"
    };
    format!("{noun} {}", names.join(", "))
}
