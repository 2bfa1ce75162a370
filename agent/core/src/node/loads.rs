//! Publishes this host's [`ServiceLoad`]s, and marks those of all hosts in the view.
//!
//! The core does not choose a share. To it, a new share is a view change like a new weight.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use super::Node;
use crate::load::{Loads, ServiceLoad, Share};
use crate::report::service_slices;
use crate::service::Service;
use crate::view::Member;

impl Node {
    /// Returns what a peer or this host last published about a service.
    pub fn load_of(&self, host: &str, service: &str) -> ServiceLoad {
        let loads = if host == self.me {
            &self.loads
        } else {
            &self.details_of(host).loads
        };
        loads.get(service).copied().unwrap_or_default()
    }

    /// Returns the share of a service that applies to a host in the current view.
    pub fn share_of(&self, host: &str, service: &str) -> Share {
        let member = self.view().and_then(|view| view.members.get(host));
        member.map_or(Share::FULL, |member| member.share(service))
    }

    /// Returns the hosts among which the current view divides a service.
    pub fn eligible_hosts(&self, service: &str) -> Vec<&str> {
        let (Some(view), Some(service)) = (self.view(), self.cluster.service(service)) else {
            return Vec::new();
        };

        let ineligible = service.ineligible(&self.cluster, &view.members);
        let hosts = self.cluster.hosts.keys().map(String::as_str);
        hosts
            .filter(|host| !ineligible.contains_key(*host))
            .collect()
    }

    /// Returns the [retry time](crate::load::RetryTimes) that a peer last published for a service.
    pub fn retry_time_of(&self, peer: &str, service: &str) -> Option<Duration> {
        let time_ms = *self.details_of(peer).retry_times.get(service)?;
        Some(Duration::from_millis(time_ms.into()))
    }

    /// Returns whether this host gets clients of a service, or is left out only for its health.
    pub fn is_eligible_if_healthy(&self, service: &str) -> bool {
        let (Some(view), Some(service)) = (self.view(), self.cluster.service(service)) else {
            return false;
        };

        let mut members = view.members.clone();
        if let Some(me) = members.get_mut(&self.me) {
            me.unhealthy.clear();
        }
        !service
            .ineligible(&self.cluster, &members)
            .contains_key(&self.me)
    }

    /// Returns whether the hosts agree, and each has acquired its slices of a service.
    pub fn is_handover_complete(&self, service: &str) -> bool {
        if !self.is_settled() {
            return false;
        }
        let Some(table) = self.table(service) else {
            return false;
        };

        let claims = self.claims();
        (0..table.slice_count()).all(|slice| {
            let of_owner = table.owner(slice).and_then(|owner| claims.get(owner));
            of_owner.is_none_or(|claims| service_slices(claims, service).contains(slice))
        })
    }

    pub(super) fn set_load(&mut self, service: String, load: ServiceLoad) {
        if self.cluster.service(&service).is_none() {
            return;
        }

        // A new sample alone can wait for the next heartbeat.
        let before = self.load_of(&self.me, &service);
        if before.share != load.share || before.is_port_closed != load.is_port_closed {
            self.agreement.stale = true;
            self.outbox.queue_broadcast();
        }

        if load == ServiceLoad::default() {
            self.loads.remove(&service);
        } else {
            self.loads.insert(service, load);
        }
    }

    /// Continues with the loads that the previous agent had marked in its view.
    pub(super) fn restore_loads(&mut self, me: &Member) {
        for service in &self.cluster.services {
            let mut load = ServiceLoad {
                is_port_closed: me.is_port_closed(&service.name),
                ..ServiceLoad::default()
            };
            if service.leader(&self.cluster) == service {
                load.share = me.share(&service.name);
            }

            if load != ServiceLoad::default() {
                self.loads.insert(service.name.clone(), load);
            }
        }
    }

    /// Marks closed ports and reduced shares. Shares come last, as they depend on eligibility.
    pub(super) fn mark_loads(&self, members: &mut BTreeMap<String, Member>) {
        for (host, member) in members.iter_mut() {
            for service in member.unhealthy.clone() {
                if self.load_of(host, &service).is_port_closed {
                    member.set_port_closed(&service);
                }
            }
        }

        for service in &self.cluster.services {
            self.mark_shares(service, members);
        }
    }

    /// Marks the shares of the eligible hosts. A host that has just failed prepares its slow start,
    /// and a second view change for that would delay the failover.
    fn mark_shares(&self, service: &Service, members: &mut BTreeMap<String, Member>) {
        let leader = &service.leader(&self.cluster).name;
        let mut hosts = members.keys();
        if hosts.all(|host| self.load_of(host, leader).share == Share::FULL) {
            return;
        }

        let ineligible = service.ineligible(&self.cluster, members);
        for (host, member) in members {
            if !ineligible.contains_key(host) {
                member.set_share(&service.name, self.load_of(host, leader).share);
            }
        }
    }
}

/// Returns whether two sets of loads may lead to different views.
pub(super) fn marks_differ(a: &Loads, b: &Loads) -> bool {
    a.keys().chain(b.keys()).any(|service| {
        let a = a.get(service).copied().unwrap_or_default();
        let b = b.get(service).copied().unwrap_or_default();
        a.share != b.share || a.is_port_closed != b.is_port_closed
    })
}
