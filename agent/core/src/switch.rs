//! What a host's run-time state becomes when it switches to a new config. The host itself and the
//! preview of `onemac apply` both use these rules.

use alloc::collections::BTreeSet;
use alloc::string::String;

use crate::node::{Sources, inherits_drain};
use crate::view::{Cluster, Member};

/// A change from one config to another.
#[derive(Clone, Copy, Debug)]
pub struct Switch<'a> {
    /// The active config.
    pub before: &'a Cluster,
    /// The new config.
    pub after: &'a Cluster,
    /// The services whose traffic each service of the new config takes over.
    pub sources: &'a Sources,
}

impl Switch<'_> {
    /// Returns a host's next weight. One that was set at runtime stays, unless the configured
    /// weight changes.
    pub fn weight(&self, host: &str, current: u8) -> u8 {
        match self.after.hosts.get(host) {
            Some(weight) if self.before.hosts.get(host) != Some(weight) => *weight,
            _ => current,
        }
    }

    /// Returns whether the new config takes a host out of service, by changing its weight to 0.
    pub fn takes_weight(&self, host: &str) -> bool {
        self.after.hosts.get(host) == Some(&0) && self.before.hosts.get(host) != Some(&0)
    }

    /// Returns the services that will be drained on a host. A new service starts out drained if all
    /// services are drained, or if all services whose traffic it takes over are.
    pub fn drains(&self, drained: &BTreeSet<String>) -> BTreeSet<String> {
        let existing: BTreeSet<&String> = self.before.service_names().collect();
        let all_drained =
            !existing.is_empty() && existing.iter().all(|name| drained.contains(*name));

        let next = self.after.service_names().filter(|&service| {
            if existing.contains(service) {
                drained.contains(service)
            } else {
                all_drained || inherits_drain(self.sources, service, drained)
            }
        });
        next.cloned().collect()
    }

    /// Returns a host's next entry in the view. Its health and its loads follow from its checks, so
    /// the caller has to add them.
    pub fn member(&self, host: &str, member: &Member) -> Member {
        let mut next = member.without_loads();
        next.weight = self.weight(host, member.weight);
        next.unhealthy.clear();
        next.holds.retain(|name| self.after.service(name).is_some());
        next.retain_staying(|name| self.after.service(name).is_some() && !self.takes_weight(host));

        let drains = self.drains(&member.drained);
        if member.eligible {
            next.clear_last_resort();
            if !drains.is_empty() || next.weight == 0 {
                next.set_last_resort();
            }
        }

        // The other entries are markers.
        next.drained
            .retain(|entry| self.before.service(entry).is_none());
        next.drained.extend(drains);
        next
    }
}
