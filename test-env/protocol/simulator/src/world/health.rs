//! Stands in for the daemon's health checks and its watch on the tracked interfaces.

use std::collections::BTreeSet;

use onemac_core::attempt::{Attempt, Ending};
use onemac_core::node::Input;

use super::nameservers::WatchedSocket;
use super::{Host, World};
use crate::clock::{MS, SimTime, nanos};
use crate::files::{HEALTH_CHECK_INTERVAL, TRACKED_INTERFACE};

/// Interval between the results for a service that stays healthy. Passing in all of them would only
/// cost time.
const UNCHANGED_RESULT_INTERVAL: SimTime = 10_000 * MS;
const CHECK_ERROR: &str = "the check fails";

impl Host {
    /// Returns whether the service with this index really is unusable on this host, whatever its
    /// agent believes.
    pub(super) fn is_service_broken(&self, service: usize) -> bool {
        self.health_failures[service] > 0
            || self.servers[service].crashes > 0
            || self.has_lost_link_of(service)
    }

    /// Returns whether the service with this index tracks an interface that is down.
    pub(crate) fn has_lost_link_of(&self, service: usize) -> bool {
        service == 0 && self.tracked_link_faults > 0
    }

    /// Returns those of the tracked interfaces that are up.
    pub(super) fn interfaces_up(&self) -> BTreeSet<String> {
        let mut up = BTreeSet::new();
        if self.tracked_link_faults == 0 {
            up.insert(TRACKED_INTERFACE.to_owned());
        }
        up
    }
}

impl World {
    /// Brings an agent up to date after a time in which it got no results.
    pub(super) fn report_all_health(&mut self, host: usize) {
        self.report_links(host);
        for service in 0..self.config.services.len() {
            self.report_health(host, service);
        }
    }

    /// Tells a running agent which of its interfaces are up.
    pub(super) fn report_links(&mut self, host: usize) {
        if self.config.local.tracks_link {
            let up = self.hosts[host].interfaces_up();
            self.step_if_running(host, |agent, now| agent.set_links(now, up));
        }
    }

    /// Tells a running agent whether a service works.
    pub(super) fn report_health(&mut self, host: usize, service: usize) {
        if self.config.local.has_checks {
            self.run_health_check(host, service);
        } else {
            self.script_health(host, service);
        }
    }

    /// Runs the periodic health checks that are due.
    pub(super) fn repeat_health_checks(&mut self) {
        if !self.config.local.has_checks || !self.now.is_multiple_of(nanos(HEALTH_CHECK_INTERVAL)) {
            return;
        }

        // Every result of a DNS check counts for early takeover.
        let are_all_due =
            self.config.local.has_nameservers || self.now.is_multiple_of(UNCHANGED_RESULT_INTERVAL);
        for host in 0..self.hosts.len() {
            for service in 0..self.config.services.len() {
                if are_all_due || self.needs_result(host, service) {
                    self.run_health_check(host, service);
                }
            }
        }
    }

    /// Returns whether flap damping keeps one of a host's services unhealthy.
    pub(super) fn has_damped_service(&self, host: usize) -> bool {
        let machine = &self.hosts[host];
        let Some(agent) = &machine.node else {
            return false;
        };

        let now = machine.clock.read(self.now);
        let mut services = self.config.services.iter();
        services.any(|service| agent.healths().held_down_until(&service.name) > Some(now))
    }

    /// Returns whether a successful check could change what an agent does.
    fn needs_result(&self, host: usize, service: usize) -> bool {
        let name = &self.config.services[service].name;
        let agent = self.hosts[host].node.as_ref();
        agent.is_some_and(|agent| {
            agent.healths().unhealthy_reason(name).is_some() || agent.healths().is_awaited(name)
        })
    }

    fn run_health_check(&mut self, host: usize, service: usize) {
        let machine = &mut self.hosts[host];
        if !machine.is_running(self.now) {
            return;
        }

        let is_refused = machine.are_checks_refused;
        let (result, ending) = if machine.servers[service].crashes > 0 {
            (Err(CHECK_ERROR.into()), Ending::Refused)
        } else if is_refused || machine.health_failures[service] > 0 {
            (Err(CHECK_ERROR.into()), Ending::Failed)
        } else {
            machine.servers[service].socket = WatchedSocket::Open;
            (Ok(()), Ending::Passed)
        };
        let attempt = Attempt {
            ending,
            ..Attempt::default()
        };

        let name = self.config.services[service].name.clone();
        self.step(host, |agent, now| {
            if is_refused {
                agent.record_refused_check(now, now, (&name, 0), result, attempt);
            } else {
                agent.record_check(now, now, (&name, 0), result, attempt);
            }
        });
    }

    /// Passes the health of a service without a check to the core, if it has changed.
    fn script_health(&mut self, host: usize, service: usize) {
        let machine = &self.hosts[host];
        let Some(agent) = &machine.node else { return };
        let is_unhealthy = machine.health_failures[service] > 0;
        let service = self.config.services[service].name.clone();

        if agent.as_member().unhealthy.contains(&service) != is_unhealthy {
            let result = Input::Health {
                service,
                health_failure: is_unhealthy.then(|| CHECK_ERROR.into()),
            };
            self.feed_if_running(host, result);
        }
    }
}
