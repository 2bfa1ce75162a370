//! Words the advice to switch services from the nft engine to IPVS.

use crate::keywords::{Engine, Scheduler};
use crate::model::{Backends, ClusterConfig, Service};

impl ClusterConfig {
    /// Returns a sentence that offers `engine: ipvs` for those of these services with which the
    /// config would stay valid, and that names its cost. Returns `None` if there is none.
    #[must_use]
    pub fn offer_ipvs(&self, services: &[&Service]) -> Option<String> {
        let all = self.with_same_engine(services);
        let switched = if self.is_valid_with_ipvs(&all) {
            all
        } else {
            let is_valid_alone =
                |service: &&Service| self.is_valid_with_ipvs(&self.with_same_engine(&[service]));
            let valid: Vec<&Service> = services.iter().copied().filter(is_valid_alone).collect();
            self.with_same_engine(&valid)
        };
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

        let pool_count = self
            .services
            .iter()
            .filter(|service| service.backends.is_some())
            .count();
        let names: Vec<&str> = switched.iter().map(|service| &*service.name).collect();
        let which = match names[..] {
            [name] => format!("service {name}"),
            _ if names.len() == pool_count => "all services with `backends`".to_owned(),
            _ => format!("the services {}", names.join(", ")),
        };

        Some(format!(
            "Alternatively, set `engine: ipvs` for {which}. IPVS obeys the input rules, but {cost}, \
             unless you use `sync`"
        ))
    }

    /// Returns these services and those that must have their engine, because they share a gateway.
    fn with_same_engine(&self, services: &[&Service]) -> Vec<&Service> {
        let is_linked = |other: &&Service| {
            services.iter().any(|service| {
                other.name == service.name || (has_gateway(service) && has_gateway(other))
            })
        };
        self.services.iter().filter(is_linked).collect()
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
