//! Models two hosts and the links between them, including the possible steps, their effects and the invariants.

use onemac_core::node::Partition;

use crate::config::Violation;
use crate::fingerprint;
use crate::host::{Host, HostEvent};
use crate::step::{FaultKind, HostIndex, Step, name, other};
use crate::store::{STALE, Store};

/// Maximum number of in-flight reports per direction. A third report displaces the oldest one. Each report supersedes
/// all earlier ones, so an overtaken report is ignored on arrival and can be treated as lost.
const MAX_IN_FLIGHT: usize = 2;

/// Number of ticks after a two-way partition during which split brain is tolerated. This is the time needed for a
/// heartbeat to arrive and for a kernel to release the slice.
const PARTITION_GRACE_TICKS: u8 = 8;

/// Which frames reach a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reach {
    All,
    NoReports,
    Nothing,
}

/// Counters used to check the invariants, one per invariant. They do not affect any step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Counts {
    /// Remaining ticks during which split brain is tolerated because of a partition.
    apart: u8,
    /// Number of ticks for which the cluster has not settled although no fault was active.
    unsettled: u8,
}

impl Counts {
    /// Returns the stricter value of each counter. The result violates an invariant whenever either input does.
    pub fn stricter(self, other: Counts) -> Counts {
        Counts { apart: self.apart.min(other.apart), unsettled: self.unsettled.max(other.unsettled) }
    }
}

/// State of the whole model. Hosts and reports are represented by their indices in the [`Store`].
#[derive(Clone, Copy, Debug)]
pub struct World {
    hosts: [u32; 2],
    /// In-flight reports to each host, oldest first, each with its age in ticks.
    to: [[Option<(u32, u8)>; MAX_IN_FLIGHT]; 2],
    late: [Option<u32>; 2],
    reach: [Reach; 2],
    /// Number of faults that may still be injected.
    faults_left: u8,
    /// Bitmask of the fault kinds that may not be injected again.
    used_fault_kinds: u8,
    /// Number of admin commands that the operator has issued.
    commands: u8,
    pub(crate) counts: Counts,
}

impl World {
    /// Returns a world in which both hosts have started together and reached agreement.
    pub fn settled(store: &mut Store) -> Result<World, Violation> {
        let hosts = [0, 1].map(|who| store.intern_host(Host::new(who)));
        let mut world = World {
            hosts,
            to: [[None; MAX_IN_FLIGHT]; 2],
            late: [None; 2],
            reach: [Reach::All; 2],
            faults_left: store.config.faults,
            used_fault_kinds: 0,
            commands: 0,
            counts: Counts { apart: 0, unsettled: 0 },
        };
        // No host is serving at first. `carry_out` does not check the invariants, so this is not reported as an outage.
        for who in [0, 1] {
            world.carry_out(store, Step::Restart(who), &mut None)?;
        }
        // Run long enough for all startup effects to subside.
        for _ in 0..u16::from(store.config.recovery_bound_ticks()) * 3 {
            while let Some(step) = world.next_normal_step(store) {
                world.carry_out(store, step, &mut None)?;
            }
            world.carry_out(store, Step::Tick, &mut None)?;
        }
        match world.is_settled(store) {
            true => Ok(world),
            false => Err(violation("everything heals", "no agreement after a common start")),
        }
    }

    /// Returns the store indices of the hosts and of all in-flight reports.
    pub(crate) fn indices_mut(&mut self) -> (&mut [u32; 2], impl Iterator<Item = &mut u32>) {
        let ways = self.to.as_flattened_mut().iter_mut().flatten().map(|way| &mut way.0);
        (&mut self.hosts, ways.chain(self.late.iter_mut().flatten()))
    }

    /// Returns the state's fingerprint. States with the same fingerprint are equivalent, except for their [`Counts`].
    /// With a billion states, the probability of a collision is one in forty.
    pub fn fingerprint(&self, store: &Store) -> u64 {
        let [[a, b], [c, d]] = self.to.map(|ways| ways.map(|way| way.map(|(report, _)| report)));
        let names = store.fingerprints(self.hosts, [a, b, c, d, self.late[0], self.late[1]]);
        let ages = self.to.as_flattened().iter().map(|way| way.map_or(0, |(_, age)| age));
        let small = [self.reach[0] as u8, self.reach[1] as u8, self.faults_left, self.commands];
        let small = small.into_iter().chain([self.used_fault_kinds]).chain(ages);
        let mut text = [0; 73];
        text.iter_mut()
            .zip(names.into_iter().flat_map(u64::to_le_bytes).chain(small))
            .for_each(|(to, b)| *to = b);
        fingerprint::fingerprint(&text) as u64
    }

    /// Collects the steps that are currently possible.
    pub fn steps(&self, store: &Store, steps: &mut Vec<Step>) {
        let mut tick = true;
        for who in [0, 1] {
            let i = usize::from(who);
            let host = store.properties(self.hosts[i]);
            if let Some((_, overdue)) = host.pending_request {
                steps.push(Step::Commit(who));
                tick &= !overdue;
            }
            if host.awake {
                if host.has_kernel_reply {
                    steps.push(Step::ReadKernelReply(who));
                    tick = false;
                }
                for (n, &(_, age)) in self.to[i].iter().flatten().enumerate() {
                    steps.push(Step::Receive(who, n as u8));
                    tick &= u64::from(age) < store.config.slow;
                }
                if host.due {
                    steps.push(Step::Wake(who));
                    tick = false;
                }
                if self.late[i].is_some() {
                    steps.push(Step::DeliverDuplicate(who));
                }
            }
            if self.reach[i] != Reach::All {
                steps.push(Step::RestoreLink(who));
            }
            match (host.runs, host.awake) {
                (false, _) => steps.push(Step::Restart(who)),
                (true, false) => steps.push(Step::Continue(who)),
                _ => {}
            }
        }
        if store.config.commands && self.commands < 2 && store.properties(self.hosts[0]).awake {
            steps.push(if self.commands == 0 { Step::Drain } else { Step::Resume });
        }
        if self.faults_left > 0 {
            let from = steps.len();
            self.faults(store, steps);
            let mut n = 0;
            steps.retain(|step| {
                n += 1;
                n <= from || step.fault().is_some_and(|kind| self.may_happen(store, kind))
            });
        }
        if tick {
            steps.push(Step::Tick);
        }
    }

    fn may_happen(&self, store: &Store, kind: FaultKind) -> bool {
        self.faults_left > 0
            && store.config.kinds.contains(&kind)
            && self.used_fault_kinds & 1 << kind as u8 == 0
    }

    fn faults(&self, store: &Store, steps: &mut Vec<Step>) {
        for who in [0, 1] {
            let i = usize::from(who);
            let host = store.properties(self.hosts[i]);
            for n in 0..self.to[i].iter().flatten().count() as u8 {
                steps.push(Step::Lose(who, n));
                if self.late[i].is_none() {
                    steps.push(Step::Double(who, n));
                }
            }
            if self.reach[i] == Reach::All {
                steps.extend([Step::Cut(who), Step::Isolate(who)]);
            }
            if host.awake {
                steps.extend([Step::Pause(who), Step::Crash(who, false)]);
                if host.pending_request.is_some() {
                    steps.push(Step::Crash(who, true));
                }
            }
            if host.runs && host.pending_request.is_some_and(|(change, _)| change) {
                steps.extend([Step::Refuse(who, false), Step::Refuse(who, true)]);
            }
        }
    }

    /// Returns the next step that is not a fault, a command or a tick.
    fn next_normal_step(&self, store: &Store) -> Option<Step> {
        let mut steps = Vec::new();
        self.steps(store, &mut steps);
        let usual = |s: &Step| {
            matches!(s, Step::Receive(..) | Step::Wake(_) | Step::Commit(_) | Step::ReadKernelReply(_))
        };
        steps.into_iter().find(usual)
    }

    /// Performs one of the [`World::steps`] and checks the invariants. Events are logged to `story`, if given.
    pub fn step(
        &mut self,
        store: &mut Store,
        step: Step,
        story: &mut Option<&mut Vec<String>>,
    ) -> Result<(), Violation> {
        if let Some(kind) = step.fault() {
            self.faults_left -= 1;
            self.used_fault_kinds |= u8::from(store.config.once) << kind as u8;
        }
        let before = *self;
        self.carry_out(store, step, story)?;
        let alike = |i: usize| store.refer_to_same_reports(before.hosts[i], self.hosts[i]);
        let same = (self.to, self.late) == (before.to, before.late) && alike(0) && alike(1);
        if step != Step::Tick && !same {
            self.renumber(store, false)?;
        }
        self.check_invariants(store)
    }

    fn carry_out(
        &mut self,
        store: &mut Store,
        step: Step,
        story: &mut Option<&mut Vec<String>>,
    ) -> Result<(), Violation> {
        let (who, what) = match step {
            Step::Tick => return self.advance_time(store),
            Step::Lose(to, n) => {
                self.take(to, n);
                return Ok(());
            }
            Step::Double(to, n) => {
                self.late[usize::from(to)] =
                    self.to[usize::from(to)][usize::from(n)].map(|(report, _)| report);
                return Ok(());
            }
            Step::Cut(to) | Step::Isolate(to) | Step::RestoreLink(to) => {
                self.reach[usize::from(to)] = match step {
                    Step::Cut(_) => Reach::NoReports,
                    Step::Isolate(_) => Reach::Nothing,
                    _ => Reach::All,
                };
                return Ok(());
            }
            Step::Receive(to, n) => {
                // This report overtakes any that were sent before it.
                let heard = self.take(to, n);
                for _ in 0..n {
                    self.take(to, 0);
                }
                let Some((report, _)) = heard else { return Ok(()) };
                (to, HostEvent::Receive(report, self.hears_frames(to)))
            }
            Step::DeliverDuplicate(to) => {
                self.counts.unsettled = 0;
                let Some(report) = self.late[usize::from(to)].take() else { return Ok(()) };
                (to, HostEvent::Receive(report, false))
            }
            Step::Wake(who) => (who, HostEvent::Wake(self.hears_frames(who))),
            Step::Commit(who) => (who, HostEvent::Commit(true, true)),
            Step::Refuse(who, done) => (who, HostEvent::Commit(done, false)),
            Step::ReadKernelReply(who) => (who, HostEvent::ReadKernelReply),
            Step::Drain | Step::Resume => {
                self.commands += 1;
                self.counts.unsettled = 0;
                (0, HostEvent::Command(step == Step::Drain))
            }
            Step::Pause(who) => (who, HostEvent::Pause),
            Step::Continue(who) => (who, HostEvent::Continue),
            Step::Crash(who, goes_on) => {
                self.to[usize::from(who)] = [None; MAX_IN_FLIGHT];
                (who, HostEvent::Crash(goes_on))
            }
            Step::Restart(who) => (who, HostEvent::Restart),
        };
        let to = usize::from(other(who));
        let reaches = self.reach[to] == Reach::All && store.properties(self.hosts[to]).runs;
        let undisturbed = self.faults_left == store.config.faults;
        let turn = store.transition(self.hosts[usize::from(who)], what)?;
        self.hosts[usize::from(who)] = turn.host;
        if let Some(story) = story {
            story.extend(turn.trace.iter().map(|line| format!("{:>13}{} {line}", "", name(who))));
        }
        if let Some(lapse) = turn.fault_event.as_ref().filter(|_| undisturbed) {
            return Err(violation("without a fault no lease lapses", lapse));
        }
        for &report in turn.sent.iter().filter(|_| reaches) {
            if self.to[to].iter().all(Option::is_some) {
                self.take(other(who), 0);
            }
            if let Some(free) = self.to[to].iter_mut().find(|way| way.is_none()) {
                *free = Some((report, 0));
            }
        }
        Ok(())
    }

    /// Removes an in-flight report to a host.
    fn take(&mut self, to: HostIndex, n: u8) -> Option<(u32, u8)> {
        let ways = &mut self.to[usize::from(to)];
        let taken = ways[usize::from(n)].take();
        ways[usize::from(n)..].rotate_left(1);
        taken
    }

    /// Returns whether the host receives frames. Routers and clients are assumed to send some at all times.
    fn hears_frames(&self, who: HostIndex) -> bool {
        self.reach[usize::from(who)] != Reach::Nothing
    }

    /// Renumbers the reports so that equivalent states use the same numbers.
    fn renumber(&mut self, store: &mut Store, tick: bool) -> Result<(), Violation> {
        // An agent can only mistake an old report for a new one after a crash.
        let may_die = self.may_happen(store, FaultKind::Crash);
        for (late, &host) in self.late.iter_mut().zip(&self.hosts) {
            *late = late.map(|late| {
                match !may_die && store.properties(host).runs && store.is_stale(host, late) {
                    true => STALE,
                    false => late,
                }
            });
        }
        let ways = self.to.as_flattened().iter().flatten().map(|way| way.0);
        let live = store.live_reports(self.hosts, ways.chain(self.late.into_iter().flatten()));
        self.indices_mut().1.for_each(|report| *report = store.renumber_report(*report, live));
        for (_, age) in self.to.as_flattened_mut().iter_mut().flatten() {
            *age = (*age + u8::from(tick)).min(store.config.slow as u8);
        }
        for host in &mut self.hosts {
            *host = store.transition(*host, HostEvent::Advance(live, tick))?.host;
        }
        Ok(())
    }

    /// Advances the time by half a heartbeat.
    fn advance_time(&mut self, store: &mut Store) -> Result<(), Violation> {
        self.renumber(store, true)?;
        self.counts.apart = match self.reach.iter().all(|&reach| reach != Reach::All) {
            true => PARTITION_GRACE_TICKS,
            false => self.counts.apart.saturating_sub(1),
        };
        let is_faulty = self.reach.iter().any(|&reach| reach != Reach::All)
            || self.hosts.iter().any(|&host| !store.properties(host).awake);
        self.counts.unsettled =
            if is_faulty || self.is_settled(store) { 0 } else { self.counts.unsettled + 1 };
        Ok(())
    }

    /// Whether both hosts agree and the slice has one owner.
    fn is_settled(&self, store: &Store) -> bool {
        let [a, b] = self.serves(store);
        self.hosts.iter().all(|&host| store.properties(host).settled) && a != b
    }

    /// Returns which hosts serve the slice. A host serves it if its kernel accepts it either directly or relayed from
    /// the other host.
    fn serves(&self, store: &Store) -> [bool; 2] {
        let [a, b] = self.hosts.map(|host| store.properties(host));
        [a.accepts || b.relays && a.accepts_relayed, b.accepts || a.relays && b.accepts_relayed]
    }

    /// Checks the invariants that must hold in every state.
    fn check_invariants(&self, store: &Store) -> Result<(), Violation> {
        let [a, b] = self.serves(store);
        let excused = self.counts.apart > 0 && store.config.partition == Partition::Serve;
        if a && b && !excused {
            return Err(violation("never two owners", "both serve the slice"));
        }
        if self.faults_left == store.config.faults && !a && !b {
            return Err(violation("without a fault somebody serves", "nobody does"));
        }
        if let Some(who) =
            [0, 1].into_iter().find(|&who| store.properties(self.hosts[usize::from(who)]).accepts_unclaimed)
        {
            let text = format!("{} accepts what its agent does not know of", name(who));
            return Err(violation("words cover deeds", &text));
        }
        if self.counts.unsettled > store.config.recovery_bound_ticks() {
            let text = format!("not settled {} ticks after the last fault or command", self.counts.unsettled);
            return Err(violation("everything heals", &text));
        }
        Ok(())
    }
}

fn violation(invariant: &'static str, text: &str) -> Violation {
    Violation { invariant, text: text.into() }
}
