//! Lists the steps that are possible in a state.

use super::World;
use crate::config::Schedule;
use crate::network::{HostIndex, Link, NetworkFault};
use crate::step::{FaultKind, Step};
use crate::store::Store;

impl World {
    /// Collects the steps that are currently possible.
    pub fn steps(&self, store: &Store, steps: &mut Vec<Step>) {
        steps.clear();
        let mut may_tick = true;
        for host in 0..self.host_count {
            may_tick &= self.host_steps(store, host, steps);
        }
        if store.config.schedule == Schedule::Fixed {
            let first = first_routine_step(steps);
            steps.retain(|&step| step.routine_rank().is_none() || Some(step) == first);
        }

        if !self.network.is_healthy() {
            let active =
                NetworkFault::all(self.host_count).filter(|&fault| self.network.has(fault));
            steps.extend(active.map(Step::Reconnect));
        }
        steps.extend(self.next_command(store));

        if self.faults_left > 0 {
            self.network_fault_steps(steps);
            self.host_fault_steps(store, steps);
            steps.retain(|step| step.fault().is_none_or(|kind| self.may_inject(store, kind)));
        }
        if may_tick {
            steps.push(Step::Tick);
        }
    }

    /// Returns the step that [`Schedule::Fixed`] takes next, unless the agents and kernels are
    /// idle.
    pub fn next_routine_step(&self, store: &Store) -> Option<Step> {
        let mut steps = Vec::new();
        self.steps(store, &mut steps);
        first_routine_step(&steps)
    }

    /// Collects the steps of one host's agent and kernel, and returns whether all of them can wait
    /// for the next tick.
    fn host_steps(&self, store: &Store, index: HostIndex, steps: &mut Vec<Step>) -> bool {
        let host = store.properties(self.hosts[usize::from(index)]);
        let mut can_wait = true;
        if let Some(request) = host.pending_request {
            steps.push(Step::Commit(index));
            can_wait &= !request.is_overdue;
        }

        if !host.is_awake {
            steps.push(if host.has_agent {
                Step::Continue(index)
            } else {
                Step::Restart(index)
            });
            return can_wait;
        }

        if host.has_kernel_reply {
            steps.push(Step::ReadKernelReply(index));
            can_wait = false;
        }
        can_wait &= self.receive_steps(store, index, steps);
        if host.is_timer_due {
            steps.push(Step::Wake(index));
            can_wait = false;
        }
        can_wait
    }

    /// Collects the steps in which a host receives reports, and returns whether all of them can
    /// wait for the next tick.
    fn receive_steps(&self, store: &Store, index: HostIndex, steps: &mut Vec<Step>) -> bool {
        let mut can_wait = true;

        for link in Link::inbound(index, self.host_count) {
            for (&(_, age), position) in self.in_flight[link.index()].iter().flatten().zip(0..) {
                let step = match store.config.schedule {
                    Schedule::Reports => Step::Receive(link, position),
                    Schedule::Reads | Schedule::Fixed => Step::ReceiveAll(index),
                };
                if !steps.contains(&step) {
                    steps.push(step);
                }
                can_wait &= u64::from(age) < store.config.max_delay;
            }

            if self.duplicates[link.index()].is_some() {
                steps.push(Step::DeliverDuplicate(link));
            }
        }
        can_wait
    }

    /// Returns the operator's next command, if it can be issued now.
    fn next_command(&self, store: &Store) -> Option<Step> {
        let owner = self.first_owner;
        if !store.config.commands || !store.properties(self.hosts[usize::from(owner)]).is_awake {
            return None;
        }

        let commands = [Step::Drain(owner), Step::Resume(owner)];
        commands.get(usize::from(self.commands)).copied()
    }

    pub(super) fn may_inject(&self, store: &Store, kind: FaultKind) -> bool {
        self.faults_left > 0
            && store.config.kinds.contains(&kind)
            && self.used_fault_kinds & 1 << kind as u8 == 0
    }

    fn network_fault_steps(&self, steps: &mut Vec<Step>) {
        for link in self.links() {
            for position in 0..self.in_flight[link.index()].iter().flatten().count() as u8 {
                steps.push(Step::Lose(link, position));
                if self.duplicates[link.index()].is_none() {
                    steps.push(Step::Duplicate(link, position));
                }
            }
        }

        for fault in NetworkFault::all(self.host_count) {
            let cuts_a_working_link = self
                .links()
                .any(|link| fault.cuts(link) && self.network.is_up(link));
            if cuts_a_working_link {
                steps.push(Step::Disconnect(fault));
            }
        }
    }

    fn host_fault_steps(&self, store: &Store, steps: &mut Vec<Step>) {
        for (&host, index) in self.hosts().iter().zip(0..) {
            let host = store.properties(host);
            if host.is_awake {
                steps.extend([Step::Pause(index), Step::Crash(index, false)]);
                if host.pending_request.is_some() {
                    steps.push(Step::Crash(index, true));
                }
            }

            let has_pending_change = host.pending_request.is_some_and(|it| it.is_change);
            if host.has_agent && has_pending_change {
                steps.extend([Step::Reject(index, false), Step::Reject(index, true)]);
            }
        }
    }

    fn links(&self) -> impl Iterator<Item = Link> {
        (0..self.host_count).flat_map(|to| Link::inbound(to, self.host_count))
    }
}

fn first_routine_step(steps: &[Step]) -> Option<Step> {
    steps
        .iter()
        .copied()
        .filter(|step| step.routine_rank().is_some())
        .min_by_key(|step| step.routine_rank())
}
