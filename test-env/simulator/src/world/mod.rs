//! The simulated world, consisting of hosts, links and an event queue.

mod admin;
mod connections;
mod faults;
mod foreign;
mod host;
mod lists;
mod load;
mod messages;
mod observer;
mod ownership;
mod probes;
mod relay;
mod router;

use std::cell::RefCell;
use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BinaryHeap};
use std::net::IpAddr;
use std::rc::Rc;

use onemac_core::node::{Action, Event as Decision, Input};
use onemac_core::slice_states::ServiceSlices;
use onemac_core::slices::SliceSet;
use onemac_core::time::Time;
use onemac_core::view::{Cluster, ConfigId, Member};
use onemac_decisions::agent::{Agent, Output, Requester};
use onemac_decisions::configs::HashedConfig;
use onemac_decisions::core_config;

pub use self::host::Host;
use self::lists::ScanResult;
pub use self::observer::{Observer, Severity, ToleratedOverlaps, Violation, WorldChange};
pub use self::probes::max_hold_down;
pub use self::relay::{ENTRY_LIFETIME, NeighbourCache, VIPS};
use self::router::RouterState;
use crate::clock::{MS, SimTime, nanos};
use crate::config::{Config, RunKind};
use crate::fault::{Fault, Incarnation, PlannedFault};
use crate::files;
use crate::kernel::KernelRequest;
use crate::knowledge::{Knowledge, PartitionThresholds};
use crate::mask::Mask;
use crate::name::{index, name};
use crate::network::{ConnectionRequest, Content, Datagram, Network};
use crate::rng::SimRng;

/// Interval between periodic invariant checks.
const CHECK_INTERVAL: SimTime = 20 * MS;

/// An event that affects one host or all hosts.
#[derive(Debug)]
enum Event {
    /// The planned fault with this index starts.
    Fault(usize),
    /// The planned fault with this index ends.
    EndFault(usize),
    /// An agent starts.
    Start {
        host: usize,
        incarnation: Incarnation,
    },
    /// An agent with a pending restart checks whether it can restart now.
    Restart { host: usize, agent: u64 },
    /// A client frame reaches all hosts.
    Client,
    /// The hosts send delivery probes and read the ones they have received.
    Probes,
    /// A reply to a probe arrives, from the router or the usual client, or else from the other
    /// client.
    Reply {
        host: usize,
        agent: u64,
        from: IpAddr,
    },
    /// A host's ARP frame for the VIP with this index reaches the router.
    Arp {
        host: usize,
        vip: usize,
        is_gratuitous: bool,
    },
    /// An agent's timer fires.
    Wake { host: usize, agent: u64 },
    /// An agent resumes after a pause.
    Resume { host: usize },
    /// An agent retries writing its checkpoint.
    RetryCheckpoint { host: usize, agent: u64 },
    /// A datagram arrives.
    Arrive { to: usize, datagram: Datagram },
    /// An agent reads its socket.
    Read { host: usize },
    /// An agent has finished a conntrack scan for a request.
    ScanFinished {
        host: usize,
        agent: u64,
        seen: ScanResult,
    },
    /// A kernel has applied the first request in its queue.
    Kernel { host: usize, turn: u64 },
    /// The periodic invariant checks run.
    Check,
}

struct Queued {
    at: SimTime,
    number: u64,
    event: Event,
}

impl PartialEq for Queued {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Queued {}

impl PartialOrd for Queued {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Queued {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.at, self.number).cmp(&(other.at, other.number))
    }
}

/// Event counters.
#[derive(Clone, Debug, Default)]
pub struct Counts {
    /// Number of injected faults, by [`Fault::kind`].
    pub faults: BTreeMap<String, u64>,
    /// Number of runs in which the impact of a single faulty host or of operator actions was
    /// checked.
    pub impact_checked: u64,
    /// Number of datagrams sent.
    pub datagrams: u64,
    /// Number of IPv4 probes sent to the router, which count against its ARP rate limit.
    pub router_probes: u64,
    /// Number of kernel changes.
    pub commits: u64,
    /// Number of leases that expired while their agents were running or paused.
    pub lost_leases: u64,
    /// Number of times that a host acquired or released slices.
    pub moves: u64,
    /// Number of times that a host lost connections.
    pub connection_losses: u64,
    /// Number of requests for connection lists.
    pub list_requests: u64,
    /// Number of connection lists that arrived in time.
    pub lists: u64,
    /// Number of connection lists that arrived after the slice had been released.
    pub late_lists: u64,
}

/// A cluster with its network and its faults.
pub struct World {
    /// Parameters of the run.
    pub config: Config,
    /// The configuration that all hosts have or should eventually have.
    pub cluster: Cluster,
    /// Cache of the config files generated so far, by number.
    files: BTreeMap<u8, HashedConfig>,
    /// A foreign cluster's agent on the service network, and the index of the host whose name it
    /// uses.
    foreign_agent: Option<(Agent, usize)>,
    /// Number of machines outside the cluster that respond for the VIP.
    pub foreign_owners: u32,
    /// The machine that hosts probe.
    pub router: RouterState,
    /// The router's neighbour cache, which only matters in relay mode.
    pub neighbours: NeighbourCache,
    /// Whether a test feeds the agents messages of machines that this world does not model.
    /// Liveness cannot be checked then.
    pub has_unmodelled_machines: bool,
    /// Whether the only faults are pauses of one host, so that connections are expected to outlast
    /// a lease.
    keeps_paused_connections: bool,
    /// Current real time in the simulation.
    pub now: SimTime,
    /// The hosts.
    pub hosts: Vec<Host>,
    /// The links.
    pub network: Network,
    /// What each host has learned about the others.
    pub knowledge: Knowledge,
    /// Event counters.
    pub counts: Counts,
    /// Lines of the trace, if it was requested.
    pub trace: Option<Vec<String>>,
    plan: Vec<PlannedFault>,
    /// Recorded messages of each host, if the plan replays any.
    records: Vec<Vec<Rc<[u8]>>>,
    rng: SimRng,
    queue: BinaryHeap<Reverse<Queued>>,
    number: u64,
    observer: Box<dyn Observer>,
    /// Maximum scheduling delay of a process, in microseconds.
    late_us: u64,
    /// Cache of the slices that each host should accept, with the members and configuration for
    /// which they were computed.
    pub wanted: RefCell<ExpectedSlices>,
}

/// The members of a view, their configuration, and the slices that each host should accept.
pub type ExpectedSlices = (BTreeMap<String, Member>, ConfigId, Rc<[Mask]>);

/// Describes the slice states that are requested from a kernel.
fn describe_slices(service: &str, held: &ServiceSlices) -> String {
    let list = |slices: &SliceSet| format!("{:?}", slices.iter().collect::<Vec<_>>());
    let mut text = format!("{service}: {}", list(&held.accepted));
    for (what, slices) in [
        ("shared", &held.shared),
        ("heir", &held.successor),
        ("taking", &held.taking),
        ("incoming", &held.incoming),
        ("moving", &held.moving),
    ] {
        if !slices.is_empty() {
            text += &format!(" {what} {}", list(slices));
        }
    }
    for (to, slices) in &held.relaying {
        text += &format!(" to {to} {}", list(slices));
    }
    text + "; "
}

impl World {
    /// Creates a world with the start of every host and the planned faults scheduled.
    pub fn new(config: Config, plan: &[PlannedFault], observer: impl Observer + 'static) -> Self {
        let mut rng = SimRng::new(config.seed, 3);
        let first = files::file(&config, 0);
        let cluster = core_config::cluster(&first.config, first.full_id);
        let mut hosts: Vec<Host> = (0..config.hosts)
            .map(|_| Host::new(&mut rng, config.drift_ppm))
            .collect();
        for host in &mut hosts {
            host.health_failures = vec![0; config.services.len()];
        }
        // Timers fire late on a loaded machine, but always by less than half a heartbeat.
        let late_us = rng.pick(&[500, 3_000, 3_000, 40_000]);
        let late_us = late_us.min(config.timing.heartbeat.as_micros() as u64 * 2 / 5);
        let mut world = World {
            network: Network::new(config.hosts),
            knowledge: Knowledge::new(config.hosts, PartitionThresholds::of(&config)),
            keeps_paused_connections: matches!(config.kind, RunKind::Pauses(_)),
            config,
            files: [(0, first)].into(),
            foreign_agent: None,
            foreign_owners: 0,
            has_unmodelled_machines: false,
            router: RouterState::default(),
            neighbours: NeighbourCache::default(),
            cluster,
            now: 0,
            hosts,
            counts: Counts::default(),
            trace: None,
            plan: plan.to_vec(),
            records: Vec::new(),
            rng,
            queue: BinaryHeap::new(),
            number: 0,
            observer: Box::new(observer),
            late_us,
            wanted: RefCell::new((BTreeMap::new(), ConfigId([0; 16]), Rc::new([]))),
        };
        if plan.iter().any(|p| matches!(p.fault, Fault::Replay { .. })) {
            world.records = vec![Vec::new(); world.config.hosts];
        }
        world.schedule_initial_events();
        world
    }

    /// Schedules the agent starts, the planned faults and the periodic checks.
    fn schedule_initial_events(&mut self) {
        let apart = match self.rng.below(3) {
            _ if self.config.kind != RunKind::AnyFault => 100,
            0 => 1,
            1 => 100,
            _ => self.config.timing.lease.as_millis() as u64 * 2,
        };
        for host in 0..self.config.hosts {
            let at = self.rng.below(apart) * MS;
            self.schedule(
                at,
                Event::Start {
                    host,
                    incarnation: Incarnation::Later,
                },
            );
        }
        for i in 0..self.plan.len() {
            self.schedule(self.plan[i].at, Event::Fault(i));
        }
        if self.config.frames_every_ms > 0 {
            self.schedule(self.config.frames_every_ms * MS, Event::Client);
        }
        self.schedule(CHECK_INTERVAL, Event::Check);
        if self.config.probes {
            self.schedule(CHECK_INTERVAL, Event::Probes);
        }
    }

    fn schedule(&mut self, at: SimTime, event: Event) {
        self.number += 1;
        self.queue.push(Reverse(Queued {
            at,
            number: self.number,
            event,
        }));
    }

    /// Appends a line to the trace.
    pub fn log(&mut self, line: impl FnOnce() -> String) {
        if let Some(story) = &mut self.trace {
            story.push(format!(
                "{:>9.3} ms  {}",
                self.now as f64 / MS as f64,
                line()
            ));
        }
    }

    /// Runs the simulation until `end` or until `done`, which is called periodically, returns
    /// `true`. Stops early on an invariant violation.
    pub fn run(
        &mut self,
        end: SimTime,
        mut done: impl FnMut(&World) -> bool,
    ) -> Result<bool, Violation> {
        while self.queue.peek().is_some_and(|q| q.0.at <= end) {
            let Some(Reverse(next)) = self.queue.pop() else {
                break;
            };
            self.now = next.at;
            let moved = self.handle_event(next.event);
            if moved == WorldChange::Nothing && !self.observer.is_due() {
                continue;
            }
            self.with_observer(|observer, world| observer.check(world, moved))?;
            if moved != WorldChange::Nothing && done(self) {
                return Ok(true);
            }
        }
        self.now = self.now.max(end);
        Ok(false)
    }

    /// Handles one event.
    fn handle_event(&mut self, event: Event) -> WorldChange {
        match event {
            Event::Fault(i) => self.start_fault(i),
            Event::EndFault(i) => self.end_fault(i),
            Event::Start { host, incarnation } => self.start(host, incarnation),
            Event::Restart { host, agent } => self.restart(host, agent),
            Event::Client => self.client(),
            Event::Probes => {
                self.probes();
                self.step_foreign_machines();
            }
            Event::Reply { host, agent, from } => self.reply(host, agent, from),
            Event::Arp {
                host,
                vip,
                is_gratuitous,
            } => return self.receive_arp(host, vip, is_gratuitous),
            Event::Wake { host, agent } => self.wake(host, agent),
            Event::Resume { host } => self.resume(host),
            Event::RetryCheckpoint { host, agent } => self.retry_checkpoint(host, agent),
            Event::Arrive { to, datagram } => self.arrive(to, datagram),
            Event::Read { host } => self.read(host),
            Event::ScanFinished { host, agent, seen } => self.finish_scan(host, agent, seen),
            Event::Kernel { host, turn } => return self.process_kernel_request(host, turn),
            Event::Check => {
                self.schedule(self.now + CHECK_INTERVAL, Event::Check);
                self.churn_connections();
                self.sample_load();
                return WorldChange::Time;
            }
        }
        WorldChange::Nothing
    }

    fn wake(&mut self, host: usize, agent: u64) {
        let h = &mut self.hosts[host];
        if h.agent != agent || h.node.is_none() || h.wake != Some(self.now) {
            return;
        }
        h.wake = None;
        if h.paused_until > self.now {
            return;
        }
        // Read pending messages first, because the heartbeat acknowledges them.
        if self.config.reads_together {
            self.read(host);
        }
        let h = &self.hosts[host];
        let now = h.clock.read(self.now);
        match h.node.as_ref().is_some_and(|n| n.next_deadline() <= now) {
            true => self.feed(host, Input::Tick),
            false => self.follow_up(host),
        }
    }

    /// Passes an input to an agent and carries out its decisions.
    pub fn feed(&mut self, host: usize, input: Input) {
        self.step(host, |agent, now| agent.handle(now, input));
    }

    /// Calls `tell` with an agent and its local time, then carries out the agent's decisions.
    fn step<T>(&mut self, host: usize, tell: impl FnOnce(&mut Agent, Time) -> T) {
        let h = &mut self.hosts[host];
        if let Some(agent) = &mut h.node {
            tell(agent, h.clock.read(self.now));
            self.follow_up(host);
        }
    }

    /// Carries out an agent's decisions.
    fn follow_up(&mut self, host: usize) {
        self.send_probes(host);
        while self.carry_out(host) {
            let h = &mut self.hosts[host];
            let at = h.clock.read(self.now);
            h.last_sent = at;
            if let Some(node) = &mut h.node {
                node.handle(at, Input::Sent { at });
            }
        }
        self.tick_relay(host);
        self.set_alarm(host);
    }

    fn set_alarm(&mut self, host: usize) {
        let late = self.rng.below(self.late_us) * 1000;
        let h = &mut self.hosts[host];
        let Some(node) = &h.node else { return };
        let due = node
            .reachability
            .next_deadline()
            .into_iter()
            .fold(node.next_deadline(), Time::min);
        let due = h.clock.to_real_time(due).max(self.now + 1);
        if h.wake.is_none_or(|wake| wake > due + late && due < wake) {
            h.wake = Some(due + late);
            let agent = h.agent;
            self.schedule(due + late, Event::Wake { host, agent });
        }
    }

    /// Carries out the decisions of an agent's core and returns whether any datagram was sent.
    fn carry_out(&mut self, host: usize) -> bool {
        let mut sent = false;
        let now = self.hosts[host].clock.read(self.now);
        while let Some(output) = self.hosts[host]
            .node
            .as_mut()
            .and_then(|agent| agent.poll(now))
        {
            match output {
                Output::Action(action) => self.act(host, action),
                Output::Report(report, outgoing) => sent |= self.publish(host, &report, outgoing),
                Output::Unicast(unicast) => self.unicast(host, unicast),
                Output::Command(to, id, command) => {
                    self.send_to(host, &to, Content::Command(id, command))
                }
                Output::Reply(Requester::Host(to, id), said) => {
                    self.send_to(
                        host,
                        &to,
                        Content::Reply(id, said.map_err(|why| why.to_string())),
                    );
                }
                Output::Reply(Requester::Operator(_), said) => {
                    self.log(|| format!("{} answers {said:?}", name(host)))
                }
                Output::Edit(asker, edit) => self.edit(host, asker, &edit),
                Output::ConfigApplied(Some(_)) => {
                    self.update_unknown_peers(host);
                    self.queue_kernel_request(host, KernelRequest::Configure);
                }
                Output::ConfigApplied(None) | Output::SavedStateChanged => {
                    self.update_unknown_peers(host)
                }
                Output::TooLarge | Output::Ignored(_) => {}
            }
        }
        sent
    }

    fn act(&mut self, host: usize, action: Action) {
        match action {
            Action::Publish { .. } | Action::ConfigApplied(_) => {}
            Action::Apply(change) => {
                self.log(|| {
                    let lines = change
                        .slices
                        .iter()
                        .map(|(service, held)| describe_slices(service, held));
                    format!(
                        "{} asks its kernel for {}",
                        name(host),
                        lines.collect::<String>()
                    )
                });
                self.prepare_relay_change(host);
                let elsewhere = self.remote_connections(host, &change.slices);
                self.queue_kernel_request(host, KernelRequest::Apply(change, elsewhere, self.now));
            }
            Action::Renew { lease_until } => {
                let h = &mut self.hosts[host];
                let clock = h.clock;
                if h.node
                    .as_ref()
                    .is_some_and(|agent| agent.configs.active().hosts.len() == 1)
                {
                    // The configuration has no other host that could take over, so every step
                    // counts as a heartbeat.
                    h.last_sent = clock.read(self.now);
                }
                self.log(|| {
                    let until = clock.to_real_time(lease_until) as f64 / MS as f64;
                    format!(
                        "  {} asks its kernel for a lease until {until:.3} ms",
                        name(host)
                    )
                });
                self.queue_kernel_request(host, KernelRequest::Renew(lease_until));
            }
            Action::SaveCheckpoint(checkpoint) => self.save_checkpoint(host, checkpoint),
            Action::RequestConnections {
                host: of,
                round,
                slices,
            } => self.request_list(host, &of, ConnectionRequest { round, slices }),
            Action::EmitEvent(event) => {
                self.counts.lost_leases += u64::from(event.is_lost_lease());
                self.counts.moves += u64::from(matches!(event, Decision::SlicesMoved { .. }));
                self.record_host_failures(host, &event);
                self.observer.on_decision(host, &event, self.now);
                self.log(|| format!("{} {event:?}", name(host)));
            }
            // In relay mode, the agent may keep running after it has left.
            Action::Stop if self.config.relay.is_some() => self.observer.on_agent_exit(host),
            Action::Stop => self.stop_agent(host),
        }
    }

    fn send_to(&mut self, from: usize, to: &str, content: Content) {
        if let Some(to) = index(to) {
            self.send(to, Datagram { from, content });
        }
    }

    /// Sends a datagram, which may be delivered once, twice or not at all.
    fn send(&mut self, to: usize, datagram: Datagram) {
        self.counts.datagrams += 1;
        let (from, sender) = (datagram.from, &self.hosts[datagram.from]);
        let stays = match datagram.content {
            Content::Frame(_) => sender.replies_lost_since.is_some(),
            _ => sender.unknown.contains(&to),
        };
        if stays || sender.cannot_send > 0 {
            return;
        }
        let sent = self.now;
        let port = |world: &mut Self, at| {
            let (out, into) = (&world.hosts[from].port.1, &world.hosts[to].port.0);
            let mut way = [out]
                .into_iter()
                .chain(world.network.impairments(from, to))
                .chain([into]);
            way.try_fold(at, |at, damage| {
                damage.delivery_time(&mut world.rng, at, &datagram.content)
            })
        };
        if self.rng.chance(self.network.duplicates) {
            // The duplicate may be stuck in a queue and arrive much later.
            let later = if self.rng.chance(200) {
                self.rng.below(3000) * MS
            } else {
                0
            };
            let at = sent + self.network.random_delay(&mut self.rng) + later;
            if let Some(at) = port(self, at) {
                self.schedule(
                    at,
                    Event::Arrive {
                        to,
                        datagram: datagram.clone(),
                    },
                );
            }
        }
        if !self.rng.chance(self.network.loss) {
            let at = sent + self.network.random_delay(&mut self.rng);
            if let Some(at) = port(self, at) {
                self.schedule(at, Event::Arrive { to, datagram });
            }
        }
    }

    fn arrive(&mut self, to: usize, datagram: Datagram) {
        let h = &self.hosts[to];
        let frame = matches!(datagram.content, Content::Frame(_));
        let is_on_the_wire = h.off_segment == 0 && !h.unplugged;
        if h.cannot_receive > 0 || h.node.is_none() || frame && !is_on_the_wire {
            return;
        }
        if frame || !self.config.own_network && is_on_the_wire {
            self.notify_frame(to);
        }
        let h = &mut self.hosts[to];
        if h.kernel.is_frozen {
            let Some(room) = h.queue_room.checked_sub(1) else {
                return;
            };
            h.queue_room = room;
        }
        if !frame && self.hosts[to].unknown.contains(&datagram.from) {
            return;
        }
        let h = &mut self.hosts[to];
        let rest = if frame {
            h.batch_until.saturating_sub(self.now)
        } else {
            0
        };
        let wait = rest.max(self.config.reads_every_ms * MS);
        if h.paused_until > self.now || wait > 0 {
            h.socket.push(datagram);
            if h.socket.len() == 1 && wait > 0 {
                self.schedule(self.now + wait, Event::Read { host: to });
            }
            return;
        }
        if frame && self.config.reads_together {
            h.batch_until = self.now
                + h.node
                    .as_ref()
                    .map_or(0, |agent| nanos(agent.batch_delay()));
        }
        self.receive(to, vec![datagram]);
    }

    /// Makes an agent read its queued datagrams. A paused agent reads them when it resumes.
    fn read(&mut self, host: usize) {
        if self.hosts[host].is_running(self.now) {
            let socket = std::mem::take(&mut self.hosts[host].socket);
            self.receive(host, socket);
        }
    }

    /// Returns statistics on split brain that was tolerated because of a partition.
    pub fn tolerated_overlaps(&self) -> ToleratedOverlaps {
        self.observer.tolerated_overlaps()
    }
}
