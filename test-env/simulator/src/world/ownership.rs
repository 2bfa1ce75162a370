//! Queries about which hosts serve each slice, and which hosts could serve it.

use std::collections::BTreeMap;

use onemac_core::service::Service;
use onemac_core::view::Member;

use super::{Host, World};
use crate::mask::Mask;
use crate::name::{index, name};

impl World {
    /// Returns, for each service, whether the hosts other than `lone` are allowed to serve it and
    /// would take over its slices.
    pub fn could_be_served_without(&self, lone: Option<usize>) -> Vec<bool> {
        let counts = |host: &String| index(host) != lone;
        let suffice = self.config.partition.allows_serving(&self.cluster, counts);
        let members = self.members(|host| Some(host) != lone);
        let takes = |service: &Service| service.table(&self.cluster, &members).owner(0).is_some();
        self.cluster
            .services
            .iter()
            .map(|service| suffice && takes(service))
            .collect()
    }

    /// Returns a view's members for the running hosts that `counts` selects, based on their actual
    /// state rather than their reports.
    pub fn members(&self, counts: impl Fn(usize) -> bool) -> BTreeMap<String, Member> {
        let unhealthy = |host: &Host| {
            let failing = self
                .config
                .services
                .iter()
                .zip(&host.health_failures)
                .filter(|(_, reasons)| **reasons > 0);
            failing.map(|(service, _)| service.name.clone()).collect()
        };
        let member = |host: &Host| {
            let node = host.node.as_ref()?;
            Some(Member {
                eligible: node.state().is_serving(),
                unhealthy: unhealthy(host),
                ..node.as_member()
            })
        };
        let hosts = self.hosts.iter().enumerate().filter(|(i, _)| counts(*i));
        hosts
            .filter_map(|(i, host)| Some((name(i), member(host)?)))
            .collect()
    }

    /// Returns the slices for which each host currently serves new flows, whether its kernel
    /// accepts them directly or relayed from another host.
    pub fn served_slices(&self) -> Vec<Mask> {
        let open = |host: &&Host| host.kernel.is_lease_valid(host.clock.read(self.now));
        let mut serves: Vec<Mask> = (0..self.hosts.len())
            .map(|h| self.accepted_slices(h))
            .collect();
        for (to, slices) in self
            .hosts
            .iter()
            .filter(open)
            .flat_map(|h| &h.kernel.holds.relaying)
        {
            let other = &self.hosts[*to];
            if open(&other) {
                serves[*to] = serves[*to].or(&slices.and(&other.kernel.holds.incoming));
            }
        }
        serves
    }

    /// Returns the hosts whose kernel state currently causes `host` to serve a slice.
    pub fn responsible_hosts(&self, slice: u32, host: usize) -> Vec<usize> {
        if self.accepted_slices(host).contains(slice) {
            return vec![host];
        }
        let sends = |other: &Host| {
            let open = other.kernel.is_lease_valid(other.clock.read(self.now));
            open && other
                .kernel
                .holds
                .relaying
                .iter()
                .any(|(to, slices)| *to == host && slices.contains(slice))
        };
        self.hosts
            .iter()
            .enumerate()
            .filter(|(_, other)| sends(other))
            .map(|(i, _)| i)
            .collect()
    }

    /// Returns the slices that a host's kernel currently accepts directly.
    pub fn accepted_slices(&self, host: usize) -> Mask {
        let h = &self.hosts[host];
        h.kernel.accepts(h.clock.read(self.now))
    }
}
