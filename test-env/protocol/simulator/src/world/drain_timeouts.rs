//! Works out in which slices a host may give up its connections at `drain_timeout`, without asking
//! its agent for its timers.

use std::collections::BTreeMap;

use onemac_config::{Balance, ClusterConfig, Mode, Track};
use onemac_core::report::HostState;
use onemac_decisions::agent::Agent;
use onemac_decisions::core_config::connection_tracking;

use super::{CHECK_INTERVAL, World};
use crate::clock::SimTime;
use crate::config::{ServiceChange, on_fastest_clock};
use crate::mask::Mask;
use crate::name::name;

/// The timeouts of the moved slices in which one host has connections.
#[derive(Debug, Default)]
pub(super) struct DrainTimeouts {
    running_since: BTreeMap<u32, SimTime>,
    /// A slice stays here while it has connections, because a kernel may be slow to close it.
    pub(super) expired: Mask,
}

impl World {
    /// Starts, stops and expires a host's timeouts. Call this once in every check interval.
    pub(super) fn update_drain_timeouts(&mut self, host: usize) {
        let machine = &self.hosts[host];
        let moved = machine
            .kernel
            .alive
            .and(&machine.kernel.installed.connections);
        if moved.is_empty() {
            self.hosts[host].drain_timeouts = DrainTimeouts::default();
            return;
        }
        let Some(agent) = &machine.node else { return };

        let limited = moved.minus(&self.lasting_slices(host));
        let timeout = on_fastest_clock(agent.configs().active().timing.drain_timeout);

        let timeouts = &mut self.hosts[host].drain_timeouts;
        timeouts.expired = timeouts.expired.and(&moved);
        timeouts
            .running_since
            .retain(|&slice, _| limited.contains(slice));

        for slice in limited.iter() {
            let since = *timeouts.running_since.entry(slice).or_insert(self.now);
            // Both the start and the end may fall between two checks.
            if self.now + 2 * CHECK_INTERVAL >= since + timeout {
                timeouts.expired.insert(slice);
            }
        }
    }

    /// Stops expecting early resets in a service with a limit, `drain_timeout` after the last
    /// failure. That limit then ends the owner's wait for other hosts' connections.
    pub(super) fn forget_old_orphans(&mut self, host: usize) {
        let machine = &self.hosts[host];
        let Some(agent) = &machine.node else { return };

        let file = agent.configs().active();
        let timeout = on_fastest_clock(file.timing.drain_timeout);
        if !machine.orphaned.is_empty() && self.now >= machine.last_failure_at + timeout {
            let limited = self.config.slices_where(|it| always_has_limit(file, it));
            self.hosts[host].orphaned = machine.orphaned.minus(&limited);
        }
    }

    /// Ends the connections that a host's kernel has just given up at their timeout. Their slice may
    /// return before the next check, which does not bring them back.
    pub(super) fn end_expired_connections(&mut self, host: usize) {
        let machine = &mut self.hosts[host];
        let kernel = &mut machine.kernel;

        let open_slices = kernel.installed.accepted.or(&kernel.installed.connections);
        let given_up = machine.drain_timeouts.expired.minus(&open_slices);
        kernel.alive = kernel.alive.minus(&given_up);
    }

    /// Returns the slices whose connections are meant to stay on a host when they move.
    pub(super) fn tracked_slices(&self, host: usize) -> Mask {
        let Some(agent) = &self.hosts[host].node else {
            return Mask::default();
        };

        let mut tracked = connection_tracking(agent.configs().active()).services;
        if self.config.service_change == Some(ServiceChange::Added) {
            // A reload may remove it, and simulated connections do not follow a port.
            tracked.remove(&self.config.services[0].name);
        }
        self.config.slices_where(|it| tracked.contains(it))
    }

    /// Returns the slices in which a host's connections have no time limit at present.
    fn lasting_slices(&self, host: usize) -> Mask {
        let Some(agent) = &self.hosts[host].node else {
            return Mask::default();
        };

        let file = agent.configs().active();
        self.config
            .slices_where(|it| !always_has_limit(file, it) && is_in_service(agent, &name(host), it))
    }
}

/// Returns whether the run has given a service a setting with which its timeout runs from every
/// move. This must not use the agent's own rule, which is what the check tests.
fn always_has_limit(file: &ClusterConfig, service: &str) -> bool {
    let Some(entry) = file.service(service) else {
        return service != "default";
    };
    let leader = entry.follows.as_ref().and_then(|it| file.service(it));
    let leader = leader.unwrap_or(entry);

    entry.track == Track::Sessions || leader.mode == Mode::Single || leader.balance == Balance::Load
}

/// Returns whether a host is serving, healthy and not drained, and may have slices of a service.
fn is_in_service(agent: &Agent, host: &str, service: &str) -> bool {
    let member = agent.as_member();
    let is_fit = agent.state() == HostState::Serving
        && !member.drained.contains(service)
        && !member.unhealthy.contains(service);

    is_fit && agent.eligible_hosts(service).contains(&host)
}
