//! Determines which hosts in a view may serve a service, and how its slices are divided among them.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use crate::ownership::{self, Candidate, Table};
use crate::service::{Ineligible, Mode, Service};
use crate::view::{Cluster, Member, View};

impl View {
    /// Computes the ownership table of every service for this view.
    pub fn tables(&self, cluster: &Cluster) -> BTreeMap<String, Table> {
        let table = |s: &Service| (s.name.clone(), s.table(cluster, &self.members));
        cluster.services.iter().map(table).collect()
    }
}

impl Cluster {
    /// Returns the other services that run on the same hosts as `service`: its leader and the
    /// leader's followers.
    pub fn linked_services<'a>(
        &'a self,
        service: &'a Service,
    ) -> impl Iterator<Item = &'a Service> {
        let leader = &service.leader(self).name;
        let others = self
            .services
            .iter()
            .filter(|other| other.name != service.name);
        others.filter(move |other| other.leader(self).name == *leader)
    }
}

impl Service {
    /// Computes the owner of each slice for a view with the given members.
    pub fn table(&self, cluster: &Cluster, members: &BTreeMap<String, Member>) -> Table {
        let ineligible = self.ineligible(cluster, members);
        let leader = self.leader(cluster);
        let candidate = |host: &String| {
            let eligible = !ineligible.contains_key(host);
            let weight = match leader.mode {
                // A single host owns every slice regardless of its weight, so the home table is not
                // needed.
                Mode::Single { .. } => eligible.then_some(1)?,
                _ => leader.weight(cluster, members, host)?,
            };
            Some((host.clone(), Candidate { weight, eligible }))
        };
        let mut hosts: BTreeMap<String, Candidate> =
            cluster.hosts.keys().filter_map(candidate).collect();
        if hosts
            .values()
            .all(|host| !host.eligible || host.weight == 0)
        {
            // If only zero-weight hosts are left to serve, they get equal shares.
            hosts
                .values_mut()
                .filter(|host| host.eligible)
                .for_each(|host| host.weight = 1);
        }
        ownership::table(&cluster.name, &leader.name, &hosts, cluster.slices)
    }

    /// Returns the configured hosts that get no slices of this service in a view with the given
    /// members, along with the reason for each.
    pub fn ineligible(
        &self,
        cluster: &Cluster,
        members: &BTreeMap<String, Member>,
    ) -> BTreeMap<String, Ineligible> {
        let leader = self.leader(cluster);
        let unable = |host: &String| {
            Some((
                host.clone(),
                self.unconditional_exclusion(leader, cluster, members, host)?,
            ))
        };
        let mut ineligible: BTreeMap<String, Ineligible> =
            cluster.hosts.keys().filter_map(unable).collect();
        // The remaining hosts, most preferred first.
        let able =
            |host: &String| cluster.hosts.contains_key(host) && !ineligible.contains_key(host);
        let mut left: Vec<(&String, &Member)> =
            members.iter().filter(|(host, _)| able(host)).collect();
        left.sort_by_key(|(host, _)| leader.hosts.iter().position(|(name, _)| name == *host));
        let mut exclude = |why, spares_last, is_out: &dyn Fn(&String, &Member) -> bool| {
            // Skip a criterion that would exclude every remaining host.
            if spares_last && left.iter().all(|(host, member)| is_out(host, member)) {
                return;
            }
            let out = left.extract_if(.., |(host, member)| is_out(host, member));
            ineligible.extend(out.map(|(host, _)| (host.clone(), why)));
        };
        exclude(Ineligible::NotServing, true, &|_, member| !member.eligible);
        exclude(Ineligible::NoDelivery, true, &|_, member| {
            member.serves_no_clients()
        });
        exclude(
            Ineligible::Unhealthy,
            self.serve_when_all_unhealthy,
            &|_, member| member.unhealthy.contains(&self.name),
        );
        // Serving the clients of one IP version is better than failing the health check.
        exclude(Ineligible::NoDelivery, true, &|_, member| {
            member.no_delivery
        });
        exclude(Ineligible::Drained, true, &|_, member| {
            member.drained.contains(&self.name)
        });
        exclude(Ineligible::NoWeight, true, &|host, _| {
            leader.weight(cluster, members, host) == Some(0)
        });
        // Linked services move off a host together, unless that would leave no host to serve them.
        exclude(Ineligible::LinkedService, true, &|_, member| {
            let out = |s: &Service| {
                member.unhealthy.contains(&s.name) || member.drained.contains(&s.name)
            };
            cluster.linked_services(self).any(out)
        });
        exclude(Ineligible::HeldDown, true, &|_, member| {
            member.is_held_down()
        });
        if let Mode::Single { preempt } = leader.mode {
            let holds =
                |(_, member): &&(&String, &Member)| !preempt && member.holds.contains(&leader.name);
            let one = left
                .iter()
                .find(holds)
                .or(left.first())
                .map(|(host, _)| (*host).clone());
            left.retain(|(host, _)| Some(*host) != one.as_ref());
            ineligible.extend(
                left.into_iter()
                    .map(|(host, _)| (host.clone(), Ineligible::Standby)),
            );
        }
        ineligible
    }

    /// Whether the config allows a host to serve this service.
    pub fn may_run_on(&self, cluster: &Cluster, host: &str) -> bool {
        let leader = self.leader(cluster);
        leader.mode != Mode::Off && leader.weight(cluster, &BTreeMap::new(), host).is_some()
    }

    /// Returns the service whose mode, hosts and scores apply: the service that this one follows,
    /// or else this service itself.
    fn leader<'a>(&'a self, cluster: &'a Cluster) -> &'a Service {
        match &self.mode {
            Mode::Follows(leader) => cluster.service(leader).unwrap_or(self),
            _ => self,
        }
    }

    /// Returns the reason why a host cannot serve this service regardless of the state of the other
    /// hosts, if there is one.
    fn unconditional_exclusion(
        &self,
        leader: &Service,
        cluster: &Cluster,
        members: &BTreeMap<String, Member>,
        host: &str,
    ) -> Option<Ineligible> {
        match (leader.weight(cluster, members, host), members.get(host)) {
            _ if leader.mode == Mode::Off => Some(Ineligible::Off),
            (None, _) => Some(Ineligible::NotListed),
            (_, None) => Some(Ineligible::Absent),
            (_, Some(member)) if member.is_last_resort() => None,
            (_, Some(member)) if !member.eligible => Some(Ineligible::NotServing),
            (_, Some(member)) if member.drained.contains(&self.name) => Some(Ineligible::Drained),
            (Some(0), _) => Some(Ineligible::NoWeight),
            _ => None,
        }
    }

    /// Returns a host's weight for this service, or `None` if the host may not serve it.
    ///
    /// A host weight of 0 overrides all per-service weights, so an operator can move all traffic
    /// off a host by setting its weight to 0.
    fn weight(
        &self,
        cluster: &Cluster,
        members: &BTreeMap<String, Member>,
        host: &str,
    ) -> Option<u8> {
        let own = members
            .get(host)
            .map_or(*cluster.hosts.get(host)?, |member| member.weight);
        if self.hosts.is_empty() {
            return Some(own);
        }
        let (_, weight) = self.hosts.iter().find(|(name, _)| name == host)?;
        Some(weight.filter(|_| own > 0).unwrap_or(own))
    }
}
