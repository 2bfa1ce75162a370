//! Queries about which hosts serve each slice, and which hosts could serve it.

use std::collections::BTreeMap;

use onemac_core::service::Service;
use onemac_core::view::Member;

use super::{Host, World};
use crate::mask::Mask;
use crate::name::{index, name};

impl World {
    /// Returns, for each service, whether the hosts other than `excluded` are allowed to serve it
    /// and would take over its slices.
    pub fn could_be_served_without(&self, excluded: Option<usize>) -> Vec<bool> {
        let cluster = &self.cluster;
        let has_quorum = self
            .config
            .partition
            .allows_serving(cluster, |host| index(host) != excluded);
        let members = self.members(|host| Some(host) != excluded);

        let has_owner = |service: &Service| service.table(cluster, &members).owner(0).is_some();

        let mut is_servable = vec![false; self.config.services.len()];
        for (index, service) in self.config.services_in(cluster) {
            // The hosts may have either form of a changing service.
            let has_owner_after_reload =
                !self.config.is_changing(index) || has_owner(&self.config.services[index]);
            is_servable[index] = has_quorum && has_owner(service) && has_owner_after_reload;
        }
        is_servable
    }

    /// Returns a view's members for the running hosts that `includes` selects, based on their
    /// actual state rather than their reports.
    pub fn members(&self, includes: impl Fn(usize) -> bool) -> BTreeMap<String, Member> {
        (0..self.hosts.len())
            .filter(|&host| includes(host))
            .filter_map(|host| Some((name(host), self.member(&self.hosts[host])?)))
            .collect()
    }

    fn member(&self, host: &Host) -> Option<Member> {
        let node = host.node.as_ref()?;
        let services = self.config.services.iter().enumerate();
        let failing = services.filter(|(index, _)| host.is_service_broken(*index));

        let mut member = Member {
            eligible: node.state().is_serving(),
            unhealthy: failing.map(|(_, service)| service.name.clone()).collect(),
            ..node.as_member()
        };

        // A database that may be outdated must stay unserved. The tests of primaries check with
        // models of their own when a bar or a wait applies.
        let configs = node.configs();
        for service in node.bars_of(&configs.me.name) {
            member.set_barred_from(configs.active().leader_name_of(service));
        }
        Some(member)
    }

    /// Returns the slices for which each host currently serves new flows, whether its kernel
    /// accepts them directly or relayed from another host.
    pub fn served_slices(&self) -> Vec<Mask> {
        let hosts = 0..self.hosts.len();
        let mut served: Vec<Mask> = hosts.map(|host| self.accepted_slices(host)).collect();

        for sender in &self.hosts {
            for (to, slices) in &sender.kernel.installed.relaying {
                let receiver = &self.hosts[*to];
                if sender.has_lease(self.now) && receiver.has_lease(self.now) {
                    let relayed = slices.and(&receiver.kernel.installed.incoming);
                    served[*to] = served[*to].or(&relayed);
                }
            }
        }
        served
    }

    /// Returns the slices that any of the selected hosts serves.
    pub fn slices_served_by(&self, includes: impl Fn(&Host) -> bool) -> Mask {
        let hosts = self.hosts.iter().zip(self.served_slices());
        hosts
            .filter(|(host, _)| includes(host))
            .map(|(_, slices)| slices)
            .collect()
    }

    /// Returns the hosts whose kernel state currently causes `host` to serve a slice.
    pub fn responsible_hosts(&self, slice: u32, host: usize) -> Vec<usize> {
        if self.accepted_slices(host).contains(slice) {
            return vec![host];
        }

        let mut senders = Vec::new();
        for (peer, machine) in self.other_hosts(host) {
            let mut relaying = machine.kernel.installed.relaying.iter();
            let relays_it = relaying.any(|(to, slices)| *to == host && slices.contains(slice));
            if relays_it && machine.has_lease(self.now) {
                senders.push(peer);
            }
        }
        senders
    }

    /// Returns the slices that a host's kernel currently accepts directly.
    pub fn accepted_slices(&self, host: usize) -> Mask {
        let machine = &self.hosts[host];
        machine.kernel.accepts(machine.clock.read(self.now))
    }
}
