//! Stands in for the daemon's thread that runs the role hooks, one at a time.

use std::collections::VecDeque;

use onemac_config::Role;
use onemac_decisions::agent::Agent;
use onemac_decisions::roles::Transition;

use super::World;
use crate::clock::{MS, SimTime, nanos};
use crate::name::name;
use crate::rng::{SimRng, stream};

/// The hooks of one host.
#[derive(Debug, Default)]
pub struct Hooks {
    /// The transitions whose hooks have not ended. The first one is running.
    pub queue: VecDeque<HookJob>,
    /// The transitions whose hooks have ended, in order.
    pub finished: Vec<HookJob>,
    /// How long each transition's hooks take, if a test decides that.
    pub duration: Option<SimTime>,
    /// The number of the agent that the queue belongs to.
    agent: u64,
    /// The services that the host has just given up in a planned move.
    planned_moves: Vec<String>,
    /// Whether that agent has left while its peers were serving, and only waits for its hooks.
    has_left: bool,
}

/// The hooks of one transition.
#[derive(Clone, Debug)]
pub struct HookJob {
    /// The service.
    pub service: String,
    /// The new role.
    pub role: Role,
    /// Whether the transition has any hooks.
    pub has_commands: bool,
    /// The host's incarnation, if it has given up the service without having a fault.
    pub planned_in: Option<u64>,
    /// When the agent passed the hooks on.
    pub queued_at: SimTime,
    /// When they end.
    pub ends_at: SimTime,
}

impl World {
    /// Notes that a host is no longer active for a service, and whether a fault is the cause.
    pub(super) fn record_step_down(&mut self, host: usize, service: &str) {
        let machine = &mut self.hosts[host];
        let planned_moves = &mut machine.hooks.planned_moves;
        planned_moves.retain(|name| name != service);

        if !machine.unplugged && machine.node.as_ref().is_some_and(is_faultless) {
            planned_moves.push(service.into());
        }
    }

    pub(super) fn queue_hooks(&mut self, host: usize, transition: Transition) {
        self.forget_killed_hooks(host);
        let Transition { service, role, .. } = &transition;
        self.log(|| format!("{} queues its {role} hooks for {service}", name(host)));

        let last = self.hosts[host].hooks.queue.back();
        let starts_at = last.map_or(self.now, |last| last.ends_at.max(self.now));
        let ends_at = starts_at + self.hook_duration(host, &transition, starts_at);

        let machine = &mut self.hosts[host];
        let planned_moves = &mut machine.hooks.planned_moves;
        let is_planned = transition.role != Role::Active && planned_moves.contains(service);
        planned_moves.retain(|name| name != service);

        let incarnation = machine.node.as_ref().map(|agent| agent.incarnation());
        machine.hooks.queue.push_back(HookJob {
            has_commands: !transition.hooks.is_empty(),
            service: transition.service,
            role: transition.role,
            planned_in: incarnation.filter(|_| is_planned),
            queued_at: self.now,
            ends_at,
        });
    }

    /// A random duration is at most the timeout, and ends with the faults.
    fn hook_duration(&self, host: usize, transition: &Transition, starts_at: SimTime) -> SimTime {
        let Some(hook) = transition.hooks.first() else {
            return 0;
        };
        if let Some(duration) = self.hosts[host].hooks.duration {
            return duration;
        }
        if !self.config.local.has_slow_hooks {
            return 0;
        }

        let mut rng = SimRng::new(self.config.seed ^ starts_at, stream::HOOKS);
        let longest = rng.pick(&[50 * MS, nanos(hook.timeout)]);
        let until_healed = (self.config.fault_phase_ms * MS).saturating_sub(starts_at);
        rng.below(longest).min(until_healed)
    }

    /// Tells each running agent of the hooks that have ended.
    pub(super) fn finish_hooks(&mut self) {
        for host in 0..self.hosts.len() {
            self.forget_killed_hooks(host);
            while let Some(job) = self.take_ended_job(host) {
                self.log(|| format!("{} ends its {} hooks", name(host), job.role));
                self.hosts[host].hooks.finished.push(job);
                self.step(host, Agent::finish_hooks);
            }
        }
    }

    fn take_ended_job(&mut self, host: usize) -> Option<HookJob> {
        let machine = &mut self.hosts[host];
        let has_ended = machine.hooks.queue.front()?.ends_at <= self.now;
        if !has_ended || machine.is_paused(self.now) {
            return None;
        }
        machine.hooks.queue.pop_front()
    }

    /// Lets the hooks of an exiting agent go on, if a peer could be waiting for them.
    pub(super) fn keep_hooks_after_exit(&mut self, host: usize) {
        self.forget_killed_hooks(host);
        let peers = (0..self.hosts.len()).map(name);

        let machine = &mut self.hosts[host];
        let Some(agent) = &machine.node else { return };
        let mut reports = peers.filter_map(|peer| agent.live_report(&peer));
        machine.hooks.has_left = reports.any(|report| report.state.is_serving());

        let incarnation = Some(agent.incarnation());
        let queue = &mut machine.hooks.queue;
        queue.retain(|job| job.planned_in == incarnation);
    }

    fn forget_killed_hooks(&mut self, host: usize) {
        let machine = &mut self.hosts[host];
        let hooks = &mut machine.hooks;
        let has_ended = machine.node.is_none() && !hooks.has_left;
        if has_ended || hooks.agent != machine.agent {
            hooks.queue.clear();
            hooks.has_left = false;
            hooks.agent = machine.agent;
        }
    }
}

fn is_faultless(agent: &Agent) -> bool {
    let member = agent.as_member();
    agent.state().is_member() && member.unhealthy.is_empty() && !member.no_delivery
}
