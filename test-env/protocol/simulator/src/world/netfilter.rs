//! Stands in for the daemon's netfilter thread: applies an agent's requests to its kernel, one at a
//! time, and reports the results.

use onemac_core::node::{Change, Input};
use onemac_core::time::Time;
use onemac_decisions::agent::Cut;

use super::{Event, World, WorldChange};
use crate::clock::SimTime;
use crate::config::on_slowest_clock;
use crate::kernel::{InstalledSlices, KernelRequest, RemoteConnections};

impl World {
    /// Queues a request for a host's kernel.
    pub(super) fn queue_kernel_request(&mut self, host: usize, request: KernelRequest) {
        let was_idle = self.hosts[host].kernel.queue.is_empty();
        let agent = self.hosts[host].agent;
        self.hosts[host].kernel.queue.push_back((agent, request));
        if was_idle {
            self.schedule_kernel(host);
        }
    }

    pub(super) fn schedule_kernel(&mut self, host: usize) {
        let machine = &mut self.hosts[host];
        let delay = self.rng.between(200, machine.kernel.slow_ms * 1000) * 1000;
        let at = self.now.max(machine.kernel.stuck_until) + delay;

        machine.kernel_turn += 1;
        let turn = machine.kernel_turn;
        self.schedule(at, Event::Kernel { host, turn });
    }

    /// Applies all queued requests, because reading the kernel's rules waits for them to complete.
    pub(super) fn flush_kernel_queue(&mut self, host: usize) {
        self.hosts[host].kernel.stuck_until = 0;
        while !self.hosts[host].kernel.queue.is_empty() {
            let turn = self.hosts[host].kernel_turn;
            self.process_kernel_request(host, turn);
        }
    }

    /// Returns the maximum time until a host's kernel applies a decision that its agent makes now.
    pub(super) fn kernel_latency(&self, host: usize) -> SimTime {
        let heartbeats = self.config.timing.heartbeat * 2;
        on_slowest_clock(heartbeats) + self.hosts[host].kernel.max_latency(self.now)
    }

    /// Applies the first request in a kernel's queue.
    pub(super) fn process_kernel_request(&mut self, host: usize, turn: u64) -> WorldChange {
        let machine = &mut self.hosts[host];
        if machine.kernel_turn != turn || machine.kernel.queue.is_empty() {
            return WorldChange::Nothing;
        }

        let is_paused = machine.is_paused(self.now) && !machine.kernel_continues;
        if is_paused || machine.kernel.stuck_until > self.now {
            let until = machine.kernel.stuck_until.max(machine.paused_until);
            let delay = self.rng.between(200, 3000) * 1000;
            self.schedule(until + delay, Event::Kernel { host, turn });
            return WorldChange::Nothing;
        }

        let Some((agent, request)) = machine.kernel.queue.pop_front() else {
            return WorldChange::Nothing;
        };
        if !machine.kernel.queue.is_empty() {
            self.schedule_kernel(host);
        }

        self.counts.commits += 1;
        self.drop_connections_if_expired(host);
        self.execute_request(host, agent, request);
        self.open_socket(host);
        self.announce_addresses(host);
        WorldChange::Kernel(host)
    }

    /// Lets a client connect to the service with `cut_connections` and stay, if the host accepts it.
    fn open_socket(&mut self, host: usize) {
        if self.config.local.cuts_connections && self.accepted_slices(host).contains(0) {
            let kernel = &mut self.hosts[host].kernel;
            kernel.oldest_socket.get_or_insert(self.now);
        }
    }

    fn execute_request(&mut self, host: usize, agent: u64, request: KernelRequest) {
        let kernel = &mut self.hosts[host].kernel;
        // As in the daemon, the lease of a later request replaces this one's.
        let newer_lease = kernel.last_queued_lease(agent);

        match request {
            KernelRequest::Configure(change) => {
                kernel.reconfigure(&change, &self.config);
                self.deliver_kernel_reply(host, agent, Input::ConfigInstalled);
            }
            KernelRequest::Routes(routes) => kernel.set_routes(routes),
            KernelRequest::EarlyTakeover(takeovers) => kernel.early_takeovers = takeovers,
            KernelRequest::Cut(Cut::Now(_)) => kernel.oldest_socket = None,
            KernelRequest::Cut(Cut::AfterChange(_)) => kernel.cuts_after_change_of = Some(agent),
            KernelRequest::Clear => kernel.clear(),
            KernelRequest::Revoke => kernel.set_lease(Time::default()),
            KernelRequest::Renew(_) if newer_lease.is_some() => {}
            KernelRequest::Renew(until) => self.renew_lease(host, agent, until),
            KernelRequest::Apply(mut change, elsewhere, decided_at) => {
                change.lease_until = newer_lease.unwrap_or(change.lease_until);
                self.commit_change(host, agent, &change, elsewhere, decided_at);
            }
        }
    }

    fn renew_lease(&mut self, host: usize, agent: u64, until: Time) {
        let kernel = &mut self.hosts[host].kernel;
        let is_refused = self.now < kernel.no_renewals_until || self.rng.chance(kernel.refuses);
        if !is_refused {
            kernel.set_lease(until);
            self.deliver_kernel_reply(host, agent, Input::Renewed { until });
        }
    }

    fn commit_change(
        &mut self,
        host: usize,
        agent: u64,
        change: &Change,
        elsewhere: RemoteConnections,
        decided_at: SimTime,
    ) {
        let machine = &mut self.hosts[host];
        let kernel = &mut machine.kernel;
        let ok = !self.rng.chance(kernel.refuses);
        let kernel_cuts = kernel.cuts_after_change_of.take() == Some(agent);

        // A change that is reported as failed may still have been applied, with only the reply
        // lost.
        if ok || self.rng.chance(200) {
            let slices = InstalledSlices::from_states(&change.slices, elsewhere, &self.config);
            kernel.install(slices);
            kernel.decided_at = decided_at;
            kernel.set_lease(change.lease_until.unwrap_or_default());
            machine.knows_kernel_state |= machine.agent == agent;
        }

        if kernel_cuts {
            machine.kernel.oldest_socket = None;
        }
        self.end_expired_connections(host);

        if !ok {
            // The agent retries the request one heartbeat later.
            let latency = self.kernel_latency(host);
            self.knowledge.record_kernel_delay(host, self.now, latency);
        }

        let result = Input::Committed {
            change: change.id,
            ok,
        };
        self.deliver_kernel_reply(host, agent, result);
        if ok && let Some(until) = change.lease_until {
            self.deliver_kernel_reply(host, agent, Input::Renewed { until });
        }
    }

    fn deliver_kernel_reply(&mut self, host: usize, agent: u64, reply: Input) {
        if self.hosts[host].has_agent(agent) {
            self.feed_when_running(host, reply);
        }
    }
}
