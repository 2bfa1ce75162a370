//! Pauses agents, freezes whole hosts, and resumes both.

use onemac_core::node::Input;
use onemac_core::time::Time;
use onemac_decisions::agent::Agent;

use self::Ready::{KernelReplies, Socket, Timer};
use super::{Event, World};
use crate::clock::MS;

/// What an agent finds waiting when it resumes.
#[derive(Clone, Copy)]
enum Ready {
    Timer,
    KernelReplies,
    Socket,
}

const RESUME_ORDERS: [[Ready; 3]; 6] = [
    [Timer, KernelReplies, Socket],
    [Timer, Socket, KernelReplies],
    [KernelReplies, Timer, Socket],
    [KernelReplies, Socket, Timer],
    [Socket, Timer, KernelReplies],
    [Socket, KernelReplies, Timer],
];

impl World {
    pub(super) fn pause(&mut self, host: usize, ms: u64, kernel_continues: bool) {
        let until = self.now + ms * MS;
        let machine = &mut self.hosts[host];
        if machine.node.is_some() && machine.paused_until < until {
            machine.paused_until = until;
            machine.kernel_continues = kernel_continues;
            self.knowledge.record_stop(host, self.now);
            self.schedule(until, Event::Resume { host });
        }
    }

    pub(super) fn freeze(&mut self, host: usize, ms: u64, stops_clock: bool, queue: usize) {
        self.pause(host, ms, false);

        let machine = &mut self.hosts[host];
        machine.kernel.is_frozen = machine.node.is_some();
        machine.queue_room = queue;
        machine.clock_stopped_at = (stops_clock && machine.kernel.is_frozen).then_some(self.now);
    }

    /// Passes an input to an agent now or, if it is paused, when it resumes.
    pub(super) fn feed_when_running(&mut self, host: usize, input: Input) {
        if self.hosts[host].is_paused(self.now) {
            self.hosts[host].pending_inputs.push(input);
        } else {
            self.feed(host, input);
        }
    }

    /// Passes an input to an agent, unless it is paused.
    pub(super) fn feed_if_running(&mut self, host: usize, input: Input) {
        self.step_if_running(host, |agent, now| agent.handle(now, input));
    }

    /// Like [`Self::step`], unless the agent is paused.
    pub(super) fn step_if_running<T>(
        &mut self,
        host: usize,
        call: impl FnOnce(&mut Agent, Time) -> T,
    ) {
        if self.hosts[host].is_running(self.now) {
            self.step(host, call);
        }
    }

    /// Resumes a paused agent, unless its pause has been extended.
    pub(super) fn resume(&mut self, host: usize) {
        let machine = &mut self.hosts[host];
        if !machine.is_running(self.now) {
            return;
        }

        machine.paused_until = 0;
        machine.kernel_continues = true;
        machine.kernel.is_frozen = false;
        if let Some(stopped_at) = machine.clock_stopped_at.take() {
            machine.clock.stopped += self.now - stopped_at;
            let lease_end = machine.clock.to_real_time(machine.kernel.lease_until);
            machine.outdated_lease_until = lease_end + machine.kernel.expiry_delay;
            machine.wake_at = None;
        }

        let kernel_latency = self.kernel_latency(host);
        self.knowledge.record_resume(host, self.now, kernel_latency);
        self.work_through_backlog(host);

        let up = !self.hosts[host].unplugged;
        self.feed(host, Input::Link { up });
        self.report_all_health(host);
    }

    fn work_through_backlog(&mut self, host: usize) {
        let mut replies = std::mem::take(&mut self.hosts[host].pending_inputs);
        let mut packets = std::mem::take(&mut self.hosts[host].socket);

        for ready in self.rng.pick(&RESUME_ORDERS) {
            match ready {
                Timer => self.feed(host, Input::Tick),
                KernelReplies => replies.drain(..).for_each(|reply| self.feed(host, reply)),
                Socket => self.receive(host, std::mem::take(&mut packets)),
            }
        }
    }
}
