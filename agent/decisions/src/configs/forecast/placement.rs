//! A state of the cluster, with the owners and roles that follow from it.

use std::collections::{BTreeMap, BTreeSet};

use onemac_config::{ClusterConfig, Mode, Role, RoleHook, Service};
use onemac_core::ownership::Table;
use onemac_core::switch::Switch;
use onemac_core::unhealthy::Unhealthy;
use onemac_core::view::{Cluster, ConfigId, Member, View};

use super::health::HealthForecast;
use super::{Failures, Running};
use crate::core_config;
use crate::health::primary_services;

pub(super) struct Placement<'a> {
    pub config: &'a ClusterConfig,
    cluster: Cluster,
    members: BTreeMap<String, Member>,
    failures: BTreeMap<String, Failures>,
    /// Empty if the hosts have no quorum.
    tables: BTreeMap<String, Table>,
}

impl<'a> Placement<'a> {
    pub fn current(running: &Running, config: &'a ClusterConfig) -> Self {
        Self::new(config, running.members.clone(), running.failures.clone())
    }

    fn new(
        config: &'a ClusterConfig,
        members: BTreeMap<String, Member>,
        failures: BTreeMap<String, Failures>,
    ) -> Self {
        let cluster = core_config::cluster(config, ConfigId::default());
        let view = View::new(&cluster, members);

        let is_present = |host: &String| view.members.contains_key(host);
        let tables = if core_config::partition(config).allows_serving(&cluster, is_present) {
            view.tables(&cluster)
        } else {
            BTreeMap::new()
        };

        Placement {
            config,
            cluster,
            members: view.members,
            failures,
            tables,
        }
    }

    /// Returns the state under a new config, and the services for which it depends on a check that
    /// has not run yet.
    pub fn switch_to<'b>(&self, new: &'b ClusterConfig) -> (Placement<'b>, BTreeSet<String>) {
        let switch = Switch {
            before: &self.cluster,
            after: &core_config::cluster(new, ConfigId::default()),
            sources: &core_config::sources(self.config, new),
        };
        let health = HealthForecast::new(self.config, new);
        let primaries = primary_services(new);

        let mut members = BTreeMap::new();
        let mut failures = BTreeMap::new();
        let mut unchecked = BTreeSet::new();
        for (host, member) in &self.members {
            let expected = health.on_host(self.failures.get(host).unwrap_or(&Failures::new()));
            let mut next = switch.member(host, member);
            next.unhealthy = expected.failures.keys().cloned().collect();
            next.retain_staying(|name| {
                let is_sticky = new.service(name).is_some_and(|service| !service.preempt);
                is_sticky || primaries.contains(name)
            });
            next.retain_bars(|name| primaries.contains(name) && !self.ends_wait(host, name, new));
            for service in &new.services {
                self.carry_over_load(service, member, &mut next);
            }

            for service in &switch.after.services {
                let matters = member.eligible && service.may_run_on(switch.after, host);
                if matters && expected.unchecked.contains(&service.name) {
                    let group = switch.after.linked_services(service).chain([service]);
                    unchecked.extend(group.map(|service| service.name.clone()));
                }
            }
            members.insert(host.clone(), next);
            failures.insert(host.clone(), expected.failures);
        }
        (Placement::new(new, members, failures), unchecked)
    }

    /// Returns whether a host waits after a boot in a service, and the new config ends that.
    fn ends_wait(&self, host: &str, service: &str, new: &ClusterConfig) -> bool {
        let failure = self.failures.get(host).and_then(|it| it.get(service));
        failure == Some(&Unhealthy::Waiting)
            && !new.group_of(service).any(Service::waits_after_boot)
    }

    /// Keeps a closed port while the service is unhealthy, and a reduced share while the keys that
    /// reduce it stay the same.
    fn carry_over_load(&self, service: &Service, member: &Member, next: &mut Member) {
        let name = &service.name;
        if member.is_port_closed(name) && next.unhealthy.contains(name) {
            next.set_port_closed(name);
        }

        let keeps_share = self.config.service(name).is_some_and(|old| {
            old.slow_start == service.slow_start
                && old.balance == service.balance
                && old.follows == service.follows
        });
        if keeps_share {
            next.set_share(name, member.share(name));
        }
    }

    /// Returns the state after these hosts have joined and have passed their checks.
    pub fn with_hosts(&self, newcomers: &[String]) -> Self {
        let mut members = self.members.clone();
        let mut failures = self.failures.clone();
        for host in &self.config.hosts {
            if newcomers.contains(&host.name) {
                members.insert(host.name.clone(), core_config::healthy_member(host));
                failures.remove(&host.name);
            }
        }

        // By then, each active host holds its services.
        for (host, member) in &mut members {
            let services = self.cluster.service_names();
            let held = services.filter(|name| self.active_host(name) == Some(host));
            member.holds = held.cloned().collect();
        }
        Self::new(self.config, members, failures)
    }

    /// Returns the running hosts, including those that the config no longer lists.
    pub fn hosts(&self) -> impl Iterator<Item = &String> {
        self.members.keys()
    }

    pub fn has_service(&self, service: &str) -> bool {
        self.cluster.service(service).is_some()
    }

    pub fn owner(&self, service: &str, slice: u32) -> Option<&str> {
        self.tables.get(service)?.owner(slice)
    }

    pub fn is_served(&self, service: &str) -> bool {
        self.owner(service, 0).is_some()
    }

    pub fn active_host(&self, service: &str) -> Option<&str> {
        self.single_service(service)?;
        self.owner(service, 0)
    }

    /// Returns `None` if the service is not active/standby.
    pub fn hooks(&self, service: &str) -> Option<&[RoleHook]> {
        Some(&self.single_service(service)?.role_hooks)
    }

    /// Returns `None` if the host is not running, or the service is not active/standby.
    pub fn role(&self, host: &str, service: &str) -> Option<Role> {
        self.single_service(service)?;
        let member = self.members.get(host)?;

        let is_leaving =
            self.config.host(host).is_none() || (!member.eligible && member.is_last_resort());
        let failure = self.failures.get(host).and_then(|all| all.get(service));

        Some(if self.active_host(service) == Some(host) {
            Role::Active
        } else if is_leaving {
            Role::Stopped
        } else if member.no_delivery || failure.is_some_and(|why| why.is_fault()) {
            Role::Fault
        } else {
            Role::Standby
        })
    }

    fn single_service(&self, name: &str) -> Option<&Service> {
        let service = self.config.service(name)?;
        (service.mode == Mode::Single).then_some(service)
    }
}
