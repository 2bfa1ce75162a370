//! Models the hosts and the reports in flight between them: the possible steps and their effects.

mod choices;

use crate::config::Schedule;
use crate::fingerprint;
use crate::host::{Host, HostEvent};
use crate::invariants::{self, Counters, Invariant, Violation};
use crate::network::{HostIndex, Link, MAX_HOSTS, MAX_LINKS, Network, name};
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
        // No host is serving at first. `apply` does not check the invariants, so this is not
        // reported as an outage.
        let mut world = World::without_agents(store);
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
        if !invariants::is_settled(hosts) {
            return Err(Invariant::Recovery.violated("no agreement after a common start"));
        }
        world.first_owner = world.owners(store)[0];
        Ok(world)
    }

    fn without_agents(store: &mut Store) -> World {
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
        world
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
        let mut bytes = [0; 256];
        let mut length = 0;
        let mut write = |more: &[u8]| {
            bytes[length..length + more.len()].copy_from_slice(more);
            length += more.len();
        };

        write(&self.network.to_bytes());
        write(&self.used_fault_kinds.to_le_bytes());
        write(&[self.faults_left, self.commands]);
        for &host in self.hosts() {
            write(&store.host_fingerprint(host).to_le_bytes());
        }

        let in_flight = self.in_flight.into_iter().flatten();
        let duplicates = self.duplicates.map(|report| Some((report?, 0)));
        for (entry, slot) in in_flight.chain(duplicates).zip(0..) {
            if let Some((report, age)) = entry {
                write(&[slot, age]);
                write(&store.report_fingerprint(report).to_le_bytes());
            }
        }
        fingerprint::fingerprint(&bytes[..length]) as u64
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
        let event = self.host_event(step);
        self.apply_outside_hosts(store, step);

        match event {
            Some((host, event)) => self.apply_to_host(store, host, event, trace),
            None => Ok(()),
        }
    }

    /// Returns the host on which a step takes place, if any, and what happens there.
    fn host_event(&self, step: Step) -> Option<(HostIndex, HostEvent)> {
        let has_frame = |host| self.network.delivers_frames(host);
        let commit = |applied, ok| HostEvent::Commit { applied, ok };

        Some(match step {
            Step::Receive(link, position) => {
                let reports = [self.report_at(link, position), None];
                (link.to, HostEvent::Receive(reports, has_frame(link.to)))
            }
            Step::ReceiveAll(host) => {
                let mut links = Link::inbound(host, self.host_count);
                let reports = std::array::from_fn(|_| self.report_at(links.next()?, 0));
                (host, HostEvent::Receive(reports, has_frame(host)))
            }
            Step::DeliverDuplicate(link) => {
                let reports = [self.duplicates[link.index()], None];
                (link.to, HostEvent::Receive(reports, false))
            }

            Step::Wake(host) => (host, HostEvent::Wake(has_frame(host))),
            Step::Commit(host) => (host, commit(true, true)),
            Step::Reject(host, applied) => (host, commit(applied, false)),
            Step::ReadKernelReply(host) => (host, HostEvent::ReadKernelReply),

            Step::Drain(host) => (host, HostEvent::Drain),
            Step::Resume(host) => (host, HostEvent::Resume),
            Step::Pause(host) => (host, HostEvent::Pause),
            Step::Continue(host) => (host, HostEvent::Continue),
            Step::Crash(host, completes) => (host, HostEvent::Crash(completes)),
            Step::Restart(host) => (host, HostEvent::Restart),

            Step::Tick
            | Step::Lose(..)
            | Step::Duplicate(..)
            | Step::Disconnect(_)
            | Step::Reconnect(_) => return None,
        })
    }

    /// Applies a step's effects on the time, the network and the counters.
    fn apply_outside_hosts(&mut self, store: &mut Store, step: Step) {
        match step {
            Step::Tick => {
                self.renumber(store, true);
                let hosts = &self.properties(store)[..usize::from(self.host_count)];
                self.counters.tick(self.network, hosts);
            }
            Step::Drain(_) | Step::Resume(_) => {
                self.commands += 1;
                self.counters.restart_recovery();
            }

            // This report overtakes any that were sent before it.
            Step::Receive(link, position) => (0..=position).for_each(|_| self.remove(link, 0)),
            Step::ReceiveAll(host) | Step::Crash(host, _) => {
                for link in Link::inbound(host, self.host_count) {
                    self.in_flight[link.index()] = [None; MAX_IN_FLIGHT];
                }
            }

            Step::Lose(link, position) => self.remove(link, position),
            Step::Duplicate(link, position) => {
                self.duplicates[link.index()] = self.report_at(link, position)
            }
            Step::DeliverDuplicate(link) => {
                self.duplicates[link.index()] = None;
                self.counters.restart_recovery();
            }
            Step::Disconnect(fault) => self.network.set(fault, true),
            Step::Reconnect(fault) => self.network.set(fault, false),
            _ => {}
        }
    }

    /// Applies an event to a host, and puts the reports that it sends in flight.
    fn apply_to_host(
        &mut self,
        store: &mut Store,
        from: HostIndex,
        event: HostEvent,
        trace: &mut Trace<'_>,
    ) -> Result<(), Violation> {
        let running = self.properties(store).map(|host| host.has_agent);
        let schedule = store.config.schedule;
        let undisturbed = self.faults_left == store.config.faults;

        let transition = store.transition(self.hosts[usize::from(from)], event)?;
        self.hosts[usize::from(from)] = transition.host;
        if let Some(trace) = trace {
            for line in &transition.trace {
                trace.push(format!("{:>13}{} {line}", "", name(from)));
            }
        }

        if undisturbed && let Some(event) = &transition.fault_event {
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
    fn remove(&mut self, link: Link, position: u8) {
        let queue = &mut self.in_flight[link.index()][usize::from(position)..];
        queue[0] = None;
        queue.rotate_left(1);
    }

    fn report_at(&self, link: Link, position: u8) -> Option<u32> {
        self.in_flight[link.index()][usize::from(position)].map(|(report, _)| report)
    }

    /// Renumbers the reports so that equivalent states use the same numbers. If `tick` is set, time
    /// also advances.
    fn renumber(&mut self, store: &mut Store, tick: bool) {
        // An agent can only mistake an old report for a new one after a crash.
        if !self.may_inject(store, FaultKind::Crash) {
            for (duplicates, &host) in self.duplicates.chunks_mut(MAX_HOSTS - 1).zip(&self.hosts) {
                for report in duplicates.iter_mut().flatten() {
                    if store.properties(host).has_agent && store.is_stale(host, *report) {
                        *report = STALE;
                    }
                }
            }
        }

        for (_, age) in self.in_flight.as_flattened_mut().iter_mut().flatten() {
            *age = (*age + u8::from(tick)).min(store.config.max_delay as u8);
        }

        let (hosts, reports) = self.indices_mut();
        store.start_renumbering(hosts, reports.map(|report| *report));

        let (hosts, reports) = self.indices_mut();
        reports.for_each(|report| *report = store.renumber_report(*report));
        for host in hosts {
            *host = store.renumber_host(*host, tick);
        }
    }
}
