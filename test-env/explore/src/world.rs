//! Models the hosts and the reports in flight between them: the possible steps and their effects.

use crate::config::Schedule;
use crate::fingerprint;
use crate::host::{Host, HostEvent};
use crate::invariants::{self, Counters, Invariant, Violation};
use crate::network::{HostIndex, Link, MAX_HOSTS, MAX_LINKS, Network, NetworkFault, name};
use crate::step::{FaultKind, Step};
use crate::store::{HostProperties, STALE, Store};

/// Maximum number of in-flight reports per link. A third report displaces the oldest one. Each
/// report supersedes all earlier ones, so an overtaken report is ignored on arrival and can be
/// treated as lost.
const MAX_IN_FLIGHT: usize = 2;

/// Where the agents' decisions are logged, if anywhere.
pub type Trace<'a> = Option<&'a mut Vec<String>>;

/// State of the whole model. Hosts and reports are represented by their indices in the [`Store`].
#[derive(Clone, Copy, Debug)]
pub struct World {
    host_count: u8,
    hosts: [u32; MAX_HOSTS],
    /// In-flight reports on each link, oldest first, each with its age in ticks.
    in_flight: [[Option<(u32, u8)>; MAX_IN_FLIGHT]; MAX_LINKS],
    /// The delayed duplicate on each link.
    duplicates: [Option<u32>; MAX_LINKS],
    network: Network,
    /// Number of faults that may still be injected.
    faults_left: u8,
    /// Bitmask of the fault kinds that may not be injected again.
    used_fault_kinds: u16,
    /// The host that owned the slice at first, which is the one that the operator drains and
    /// resumes.
    first_owner: HostIndex,
    /// Number of admin commands that the operator has issued.
    commands: u8,
    pub(crate) counters: Counters,
}

impl World {
    /// Returns a world in which all hosts have started together and reached agreement.
    pub fn settled(store: &mut Store) -> Result<World, Violation> {
        let mut world = World {
            host_count: store.config.hosts,
            hosts: [0; MAX_HOSTS],
            in_flight: [[None; MAX_IN_FLIGHT]; MAX_LINKS],
            duplicates: [None; MAX_LINKS],
            network: Network::default(),
            faults_left: store.config.faults,
            used_fault_kinds: 0,
            first_owner: 0,
            commands: 0,
            counters: Counters::default(),
        };
        for host in 0..world.host_count {
            world.hosts[usize::from(host)] = store.intern_host(Host::new(host));
        }
        // No host is serving at first. `apply` does not check the invariants, so this is not
        // reported as an outage.
        for host in 0..world.host_count {
            world.apply(store, Step::Restart(host), &mut None)?;
        }
        // Run long enough for all startup effects to subside.
        for _ in 0..u16::from(store.config.recovery_bound_ticks()) * 3 {
            while let Some(step) = world.next_routine_step(store) {
                world.apply(store, step, &mut None)?;
            }
            world.apply(store, Step::Tick, &mut None)?;
        }
        let hosts = &world.properties(store)[..usize::from(world.host_count)];
        match invariants::owners(hosts)
            .next()
            .filter(|_| invariants::is_settled(hosts))
        {
            Some(first_owner) => Ok(World {
                first_owner,
                ..world
            }),
            None => Err(Invariant::Recovery.violated("no agreement after a common start")),
        }
    }

    /// Returns the hosts that serve the slice.
    pub fn owners(&self, store: &Store) -> Vec<HostIndex> {
        invariants::owners(&self.properties(store)[..usize::from(self.host_count)]).collect()
    }

    fn hosts(&self) -> &[u32] {
        &self.hosts[..usize::from(self.host_count)]
    }

    /// Returns the properties of each host. Entries beyond the number of hosts are meaningless.
    fn properties(&self, store: &Store) -> [HostProperties; MAX_HOSTS] {
        self.hosts.map(|host| store.properties(host))
    }

    /// Returns the store indices of the hosts and of all in-flight reports.
    pub(crate) fn indices_mut(&mut self) -> (&mut [u32], impl Iterator<Item = &mut u32>) {
        let in_flight = self
            .in_flight
            .as_flattened_mut()
            .iter_mut()
            .flatten()
            .map(|(report, _)| report);
        let reports = in_flight.chain(self.duplicates.iter_mut().flatten());
        (&mut self.hosts[..usize::from(self.host_count)], reports)
    }

    /// Returns the state's fingerprint. States with the same fingerprint are equivalent, except for
    /// their [`Counters`]. With a billion states, the probability of a collision is one in forty.
    pub fn fingerprint(&self, store: &Store) -> u64 {
        let (mut bytes, mut length) = ([0; 256], 0);
        let mut write = |more: &[u8]| {
            bytes[length..length + more.len()].copy_from_slice(more);
            length += more.len();
        };
        write(&self.network.to_bytes());
        write(&self.used_fault_kinds.to_le_bytes());
        write(&[self.faults_left, self.commands]);
        self.hosts()
            .iter()
            .for_each(|&host| write(&store.host_fingerprint(host).to_le_bytes()));
        let duplicates = self
            .duplicates
            .iter()
            .map(|report| report.map(|report| (report, 0)));
        for (entry, slot) in self
            .in_flight
            .as_flattened()
            .iter()
            .copied()
            .chain(duplicates)
            .zip(0..)
        {
            if let Some((report, age)) = entry {
                write(&[slot, age]);
                write(&store.report_fingerprint(report).to_le_bytes());
            }
        }
        fingerprint::fingerprint(&bytes[..length]) as u64
    }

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
        let owner = self.first_owner;
        if store.config.commands
            && self.commands < 2
            && store.properties(self.hosts[usize::from(owner)]).awake
        {
            steps.push(if self.commands == 0 {
                Step::Drain(owner)
            } else {
                Step::Resume(owner)
            });
        }
        if self.faults_left > 0 {
            self.fault_steps(store, steps);
            steps.retain(|step| step.fault().is_none_or(|kind| self.may_inject(store, kind)));
        }
        if may_tick {
            steps.push(Step::Tick);
        }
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
        if !host.awake {
            steps.push(if host.runs {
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
        for link in Link::inbound(index, self.host_count) {
            for (&(_, age), n) in self.in_flight[link.index()].iter().flatten().zip(0..) {
                let step = match store.config.schedule {
                    Schedule::Reports => Step::Receive(link, n),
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
        if host.due {
            steps.push(Step::Wake(index));
        }
        can_wait && !host.due
    }

    fn may_inject(&self, store: &Store, kind: FaultKind) -> bool {
        self.faults_left > 0
            && store.config.kinds.contains(&kind)
            && self.used_fault_kinds & 1 << kind as u8 == 0
    }

    fn fault_steps(&self, store: &Store, steps: &mut Vec<Step>) {
        let links = || (0..self.host_count).flat_map(|to| Link::inbound(to, self.host_count));
        for link in links() {
            for n in 0..self.in_flight[link.index()].iter().flatten().count() as u8 {
                steps.push(Step::Lose(link, n));
                if self.duplicates[link.index()].is_none() {
                    steps.push(Step::Duplicate(link, n));
                }
            }
        }
        let cuts_more =
            |fault: &NetworkFault| links().any(|it| fault.cuts(it) && self.network.is_up(it));
        steps.extend(
            NetworkFault::all(self.host_count)
                .filter(cuts_more)
                .map(Step::Disconnect),
        );
        for (&host, index) in self.hosts().iter().zip(0..) {
            let host = store.properties(host);
            if host.awake {
                steps.extend([Step::Pause(index), Step::Crash(index, false)]);
                if host.pending_request.is_some() {
                    steps.push(Step::Crash(index, true));
                }
            }
            if host.runs
                && host
                    .pending_request
                    .is_some_and(|request| request.is_change)
            {
                steps.extend([Step::Reject(index, false), Step::Reject(index, true)]);
            }
        }
    }

    /// Returns the step that [`Schedule::Fixed`] takes next, unless the agents and kernels are
    /// idle.
    pub fn next_routine_step(&self, store: &Store) -> Option<Step> {
        let mut steps = Vec::new();
        self.steps(store, &mut steps);
        first_routine_step(&steps)
    }

    /// Performs one of the [`World::steps`] and checks the invariants.
    pub fn step(
        &mut self,
        store: &mut Store,
        step: Step,
        trace: &mut Trace<'_>,
    ) -> Result<(), Violation> {
        if let Some(kind) = step.fault() {
            self.faults_left -= 1;
            self.used_fault_kinds |= u16::from(store.config.once) << kind as u8;
        }
        let before = *self;
        self.apply(store, step, trace)?;
        let is_unchanged = (self.hosts, self.in_flight, self.duplicates)
            == (before.hosts, before.in_flight, before.duplicates);
        if step != Step::Tick && !is_unchanged {
            self.renumber(store, false);
        }
        let hosts = &self.properties(store)[..usize::from(self.host_count)];
        self.counters.check(
            &store.config,
            hosts,
            self.faults_left == store.config.faults,
        )
    }

    fn apply(
        &mut self,
        store: &mut Store,
        step: Step,
        trace: &mut Trace<'_>,
    ) -> Result<(), Violation> {
        let (host, event) = match step {
            Step::Tick => {
                self.renumber(store, true);
                let hosts = &self.properties(store)[..usize::from(self.host_count)];
                self.counters.tick(self.network, hosts);
                return Ok(());
            }
            Step::Lose(link, n) => {
                self.take(link, n);
                return Ok(());
            }
            Step::Duplicate(link, n) => {
                let original = self.in_flight[link.index()][usize::from(n)];
                self.duplicates[link.index()] = original.map(|(report, _)| report);
                return Ok(());
            }
            Step::Disconnect(fault) | Step::Reconnect(fault) => {
                self.network.set(fault, step == Step::Disconnect(fault));
                return Ok(());
            }
            Step::Receive(link, n) => {
                // This report overtakes any that were sent before it.
                let report = (0..=n).filter_map(|_| self.take(link, 0)).last();
                (
                    link.to,
                    HostEvent::Receive([report, None], self.network.delivers_frames(link.to)),
                )
            }
            Step::ReceiveAll(host) => {
                let mut reports = [None; MAX_HOSTS - 1];
                for (report, link) in reports.iter_mut().zip(Link::inbound(host, self.host_count)) {
                    *report = self.take(link, 0);
                }
                (
                    host,
                    HostEvent::Receive(reports, self.network.delivers_frames(host)),
                )
            }
            Step::DeliverDuplicate(link) => {
                self.counters.restart_recovery();
                (
                    link.to,
                    HostEvent::Receive([self.duplicates[link.index()].take(), None], false),
                )
            }
            Step::Wake(host) => (host, HostEvent::Wake(self.network.delivers_frames(host))),
            Step::Commit(host) => (
                host,
                HostEvent::Commit {
                    applied: true,
                    ok: true,
                },
            ),
            Step::Reject(host, applied) => (host, HostEvent::Commit { applied, ok: false }),
            Step::ReadKernelReply(host) => (host, HostEvent::ReadKernelReply),
            Step::Drain(host) | Step::Resume(host) => {
                self.commands += 1;
                self.counters.restart_recovery();
                (host, HostEvent::Command(step == Step::Drain(host)))
            }
            Step::Pause(host) => (host, HostEvent::Pause),
            Step::Continue(host) => (host, HostEvent::Continue),
            Step::Crash(host, completes) => {
                for link in Link::inbound(host, self.host_count) {
                    self.in_flight[link.index()] = [None; MAX_IN_FLIGHT];
                }
                (host, HostEvent::Crash(completes))
            }
            Step::Restart(host) => (host, HostEvent::Restart),
        };
        self.apply_to_host(store, host, event, trace)
    }

    /// Applies an event to a host, and puts the reports that it sends in flight.
    fn apply_to_host(
        &mut self,
        store: &mut Store,
        from: HostIndex,
        event: HostEvent,
        trace: &mut Trace<'_>,
    ) -> Result<(), Violation> {
        let running = self.properties(store).map(|host| host.runs);
        let (schedule, undisturbed) = (
            store.config.schedule,
            self.faults_left == store.config.faults,
        );
        let transition = store.transition(self.hosts[usize::from(from)], event)?;
        self.hosts[usize::from(from)] = transition.host;
        if let Some(trace) = trace {
            trace.extend(
                transition
                    .trace
                    .iter()
                    .map(|line| format!("{:>13}{} {line}", "", name(from))),
            );
        }
        if let Some(event) = transition.fault_event.as_ref().filter(|_| undisturbed) {
            return Err(Invariant::NoFalseAlarm.violated(event));
        }
        for &(link, report) in &transition.sent {
            if running[usize::from(link.to)] && self.network.is_up(link) {
                self.send(link, report, schedule);
            }
        }
        Ok(())
    }

    fn send(&mut self, link: Link, report: u32, schedule: Schedule) {
        let queue = &mut self.in_flight[link.index()];
        if schedule != Schedule::Reports {
            // The report inherits the age of the one that it replaces, so that a read cannot be put
            // off forever.
            queue[0] = Some((report, queue[0].map_or(0, |(_, age)| age)));
        } else if let Some(free) = queue.iter_mut().find(|entry| entry.is_none()) {
            *free = Some((report, 0));
        } else {
            queue[0] = Some((report, 0));
            queue.rotate_left(1);
        }
    }

    /// Removes an in-flight report from a link.
    fn take(&mut self, link: Link, n: u8) -> Option<u32> {
        let queue = &mut self.in_flight[link.index()][usize::from(n)..];
        let taken = queue[0].take();
        queue.rotate_left(1);
        taken.map(|(report, _)| report)
    }

    /// Renumbers the reports so that equivalent states use the same numbers. If `tick` is set, time
    /// also advances.
    fn renumber(&mut self, store: &mut Store, tick: bool) {
        // An agent can only mistake an old report for a new one after a crash.
        if !self.may_inject(store, FaultKind::Crash) {
            for (duplicates, &host) in self.duplicates.chunks_mut(MAX_HOSTS - 1).zip(&self.hosts) {
                for report in duplicates.iter_mut().flatten() {
                    if store.properties(host).runs && store.is_stale(host, *report) {
                        *report = STALE;
                    }
                }
            }
        }
        for (_, age) in self.in_flight.as_flattened_mut().iter_mut().flatten() {
            *age = (*age + u8::from(tick)).min(store.config.max_delay as u8);
        }
        let mut before = *self;
        let (hosts, reports) = before.indices_mut();
        store.start_renumbering(hosts, reports.map(|report| *report));
        let (hosts, reports) = self.indices_mut();
        reports.for_each(|report| *report = store.renumber_report(*report));
        for host in hosts {
            *host = store.renumber_host(*host, tick);
        }
    }
}

fn first_routine_step(steps: &[Step]) -> Option<Step> {
    steps
        .iter()
        .copied()
        .filter(|step| step.routine_rank().is_some())
        .min_by_key(|step| step.routine_rank())
}
