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
        cluster
            .services
            .iter()
            .map(|service| (service.name.clone(), service.table(cluster, &self.members)))
            .collect()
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

        let mut hosts = BTreeMap::new();
        for host in cluster.hosts.keys() {
            let eligible = !ineligible.contains_key(host);
            let weight = match leader.mode {
                // A single host owns every slice regardless of its weight, so the home table is not
                // needed.
                Mode::Single { .. } => eligible.then_some(1),
                _ => leader.weight(cluster, members, host),
            };
            if let Some(weight) = weight {
                let member = members.get(host);
                let percent = member.map_or(100, |member| member.share(&self.name).percent());
                let candidate = Candidate {
                    weight,
                    percent,
                    eligible,
                };
                hosts.insert(host.clone(), candidate);
            }
        }

        // If only zero-weight hosts are left to serve, they get equal shares.
        if !hosts.values().any(|host| host.eligible && host.weight > 0) {
            for host in hosts.values_mut().filter(|host| host.eligible) {
                host.weight = 1;
            }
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
        // The leader is the service that this one follows, or else this service itself.
        let leader = self.leader(cluster);
        let mut hosts = self.shortlist(leader, cluster, members);

        // The criteria are in order of importance. Unlike `exclude`, `avoid` skips a criterion that
        // would leave no host.
        hosts.avoid(Ineligible::NotServing, |_, member| !member.eligible);
        hosts.avoid(Ineligible::NoDelivery, |_, member| {
            member.serves_no_clients()
        });

        let is_unhealthy = |_: &str, member: &Member| member.unhealthy.contains(&self.name);

        // A second primary is no last resort, not even for a service that is healthy there.
        hosts.exclude(Ineligible::Unhealthy, |host, member| {
            member.is_barred_from(&leader.name) && is_unhealthy(host, member)
        });
        hosts.exclude(Ineligible::LinkedService, |_, member| {
            member.is_barred_from(&leader.name)
        });

        if self.serve_when_all_unhealthy {
            hosts.avoid(Ineligible::Unhealthy, is_unhealthy);
            // A server that fails its check may still answer some clients, but a stopped one cannot.
            hosts.avoid(Ineligible::Unhealthy, |_, member| {
                member.is_port_closed(&self.name)
            });
        } else {
            hosts.exclude(Ineligible::Unhealthy, is_unhealthy);
        }

        // Now also avoid the hosts whose delivery fails for only one IP version. This comes after
        // the health check, because such a host is better than an unhealthy one.
        hosts.avoid(Ineligible::NoDelivery, |_, member| member.no_delivery);

        let staying = hosts.staying_host(&leader.name);
        let is_drained = |host: &str, member: &Member, service: &str| {
            member.drained.contains(service) && staying != Some(host)
        };
        hosts.avoid(Ineligible::Drained, |host, member| {
            is_drained(host, member, &self.name)
        });
        hosts.avoid(Ineligible::NoWeight, |host, _| {
            leader.weight(cluster, members, host) == Some(0) && staying != Some(host)
        });

        // Linked services move off a host together, unless that would leave no host to serve them.
        hosts.avoid(Ineligible::LinkedService, |host, member| {
            cluster.linked_services(self).any(|linked| {
                member.unhealthy.contains(&linked.name) || is_drained(host, member, &linked.name)
            })
        });
        hosts.avoid(Ineligible::LinkedService, |_, member| {
            cluster.linked_services(self).any(|linked| {
                linked.serve_when_all_unhealthy && member.is_port_closed(&linked.name)
            })
        });

        // A hold-down is meant to prevent moves, so it causes none where `preempt` is off.
        let is_sticky = leader.mode == Mode::Single { preempt: false };
        hosts.avoid(Ineligible::HeldDown, |_, member| {
            let keeps_role = is_sticky && member.keeps_role(&leader.name);
            member.is_held_down() && !keeps_role && !member.stays_in(&leader.name)
        });

        if let Mode::Single { preempt } = leader.mode {
            hosts.keep_one(|member| {
                member.stays_in(&leader.name) || (!preempt && member.holds.contains(&leader.name))
            });
        }
        hosts.ineligible
    }

    /// Separates the hosts that could serve this service from those that cannot in any case.
    fn shortlist<'a>(
        &self,
        leader: &Service,
        cluster: &Cluster,
        members: &'a BTreeMap<String, Member>,
    ) -> Shortlist<'a> {
        let mut ineligible = BTreeMap::new();
        for host in cluster.hosts.keys() {
            if let Some(reason) = self.unconditional_exclusion(leader, cluster, members, host) {
                ineligible.insert(host.clone(), reason);
            }
        }

        let mut remaining: Vec<_> = members
            .iter()
            .filter(|&(host, _)| cluster.hosts.contains_key(host) && !ineligible.contains_key(host))
            .collect();
        remaining.sort_by_key(|(host, _)| leader.hosts.iter().position(|(name, _)| name == *host));

        Shortlist {
            remaining,
            ineligible,
        }
    }

    /// Whether the config allows a host to serve this service.
    pub fn may_run_on(&self, cluster: &Cluster, host: &str) -> bool {
        let leader = self.leader(cluster);
        leader.mode != Mode::Off && leader.weight(cluster, &BTreeMap::new(), host).is_some()
    }

    /// Returns whether a host is fit to serve, and would not do so merely as a last resort.
    pub(crate) fn is_in_full_service(
        &self,
        cluster: &Cluster,
        members: &BTreeMap<String, Member>,
        host: &str,
    ) -> bool {
        let Some(member) = members.get(host) else {
            return false;
        };

        let has_weight = self.leader(cluster).weight(cluster, members, host) > Some(0);
        let is_withdrawn = !member.eligible || member.drained.contains(&self.name);
        let has_fault =
            member.no_delivery || member.is_held_down() || member.unhealthy.contains(&self.name);
        has_weight && !is_withdrawn && !has_fault
    }

    /// Returns the service whose mode, hosts and scores apply: the service that this one follows,
    /// or else this service itself.
    pub(crate) fn leader<'a>(&'a self, cluster: &'a Cluster) -> &'a Service {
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
        if leader.mode == Mode::Off {
            return Some(Ineligible::Off);
        }

        match (leader.weight(cluster, members, host), members.get(host)) {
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
        let configured = *cluster.hosts.get(host)?;
        let host_weight = members.get(host).map_or(configured, |member| member.weight);
        if self.hosts.is_empty() {
            return Some(host_weight);
        }

        let (_, service_weight) = self.hosts.iter().find(|(name, _)| name == host)?;
        match *service_weight {
            Some(weight) if host_weight > 0 => Some(weight),
            _ => Some(host_weight),
        }
    }
}

/// The hosts of a service, which are narrowed down by one criterion after another.
struct Shortlist<'a> {
    /// The hosts that are still eligible, most preferred first.
    remaining: Vec<(&'a String, &'a Member)>,
    ineligible: BTreeMap<String, Ineligible>,
}

impl<'a> Shortlist<'a> {
    /// Returns the host that stays active although it is out of service. There is none if another
    /// host is active too, as after a partition, so that the operator's choice decides between them.
    fn staying_host(&self, service: &str) -> Option<&'a str> {
        let mut active = self
            .remaining
            .iter()
            .filter(|(_, member)| member.stays_in(service) || member.holds.contains(service));

        match (active.next(), active.next()) {
            (Some(&(host, member)), None) if member.stays_in(service) => Some(host),
            _ => None,
        }
    }

    /// Excludes the matching hosts.
    fn exclude(&mut self, reason: Ineligible, matches: impl Fn(&str, &Member) -> bool) {
        let excluded = self
            .remaining
            .extract_if(.., |(host, member)| matches(host, member));
        for (host, _) in excluded {
            self.ineligible.insert(host.clone(), reason);
        }
    }

    /// Excludes the matching hosts, unless that would leave none.
    fn avoid(&mut self, reason: Ineligible, matches: impl Fn(&str, &Member) -> bool) {
        let all_match = self
            .remaining
            .iter()
            .all(|(host, member)| matches(host, member));
        if !all_match {
            self.exclude(reason, matches);
        }
    }

    /// Keeps the current holder, or else the most preferred host. The others become standbys.
    fn keep_one(&mut self, is_holder: impl Fn(&Member) -> bool) {
        let holder = self.remaining.iter().find(|(_, member)| is_holder(member));
        if let Some(&(active, _)) = holder.or(self.remaining.first()) {
            self.exclude(Ineligible::Standby, |host, _| host != active);
        }
    }
}
