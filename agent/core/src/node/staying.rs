//! Keeps an active/standby service on a host that may have newer data than the others.
//!
//! A host that *stays* in a service remains active although it is drained, or although `preempt`
//! prefers another host. It begins to stay when the hosts agree that it is active, in two cases:
//!
//! - The service has a check for the primary. Any other host that passes it may be a former one.
//! - The service has no `preempt`, and the operator has taken this host out of service. It has been
//!   promoted as the last resort, so the host that it replaced may be out of date.
//!
//! It stops when another host has taken over, or when the operator takes it out of service again.
//!
//! If two hosts are active after a partition, their drains count as usual.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;

use super::Node;
use crate::service::{Mode, Service};
use crate::view::Member;

impl Node {
    /// Returns the value of the last [`Input::PrimaryServices`](super::Input::PrimaryServices).
    pub fn primary_services(&self) -> &BTreeSet<String> {
        &self.primary_services
    }

    /// Returns whether the current view keeps a service on a host despite a drain or `preempt`.
    pub fn stays_active(&self, host: &str, service: &str) -> bool {
        let (Some(view), Some(service)) = (self.view(), self.cluster.service(service)) else {
            return false;
        };

        let leader = &service.leader(&self.cluster).name;
        let member = view.members.get(host);
        member.is_some_and(|member| member.stays_in(leader))
    }

    /// Marks the members that stay.
    pub(super) fn mark_staying(&self, members: &mut BTreeMap<String, Member>) {
        for (host, member) in members {
            let services = if *host == self.me {
                &self.staying
            } else {
                &self.details_of(host).staying
            };
            for service in services {
                member.set_stays_in(service);
            }
        }
    }

    /// Begins to stay in the services that the hosts have agreed to give to this host.
    ///
    /// Call this in the step that acquires the slices, because the next input may already be the
    /// return of the previous host.
    pub(super) fn begin_staying(&mut self) {
        if !self.agreement.agreed {
            return;
        }

        let mut staying = self.staying.clone();
        for service in &self.cluster.services {
            if self.has_reason_to_stay(service) && self.is_sole_owner(&service.name) {
                staying.insert(service.name.clone());
            }
        }
        self.set_staying(staying);
    }

    /// Stops staying in the services that have moved, or for which the reason has ended.
    pub(super) fn end_staying(&mut self) {
        let mut staying = self.staying.clone();
        staying.retain(|name| {
            let service = self.cluster.service(name);
            service.is_some_and(|service| self.has_reason_to_stay(service)) && !self.has_moved(name)
        });
        self.set_staying(staying);
    }

    /// Lets a service and those that are linked to it move, or all services if it is `None`.
    pub(super) fn give_way(&mut self, service: Option<&str>) {
        let mut staying = self.staying.clone();
        match service.map(|name| self.cluster.service(name)) {
            Some(Some(service)) => {
                staying.remove(&service.leader(&self.cluster).name);
            }
            Some(None) => {}
            None => staying.clear(),
        }
        self.set_staying(staying);
    }

    fn has_reason_to_stay(&self, service: &Service) -> bool {
        let Mode::Single { preempt } = service.mode else {
            return false;
        };

        self.primary_services.contains(&service.name)
            || (!preempt && self.is_out_of_service(service))
    }

    /// A weight of 0 in the config does not count, because a witness has it.
    fn is_out_of_service(&self, leader: &Service) -> bool {
        let has_lost_weight = self.weight == 0 && self.cluster.hosts.get(&self.me) > Some(&0);
        let mut group = self.cluster.linked_services(leader).chain([leader]);
        has_lost_weight || group.any(|service| self.drained.contains(&service.name))
    }

    fn set_staying(&mut self, staying: BTreeSet<String>) {
        if staying != self.staying {
            self.staying = staying;
            self.agreement.stale = true;
            self.outbox.queue_broadcast();
        }
    }
}
