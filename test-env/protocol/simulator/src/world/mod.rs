//! The simulated world, consisting of hosts, links and an event queue.

mod addresses;
mod admin;
mod connections;
mod counts;
mod drain_timeouts;
mod driver;
mod events;
mod faults;
mod foreign;
mod healing;
mod health;
mod hooks;
mod host;
mod lifecycle;
mod lists;
mod load;
mod messages;
mod nameservers;
mod neighbours;
mod netfilter;
mod observer;
mod ownership;
mod pauses;
mod probes;
mod relay;
mod resolution;
mod return_path;
mod roles;
mod router;
mod sensors;
mod startup;
mod stops;
mod transport;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;

use onemac_core::view::{Cluster, ConfigId, Member};
use onemac_decisions::agent::Agent;
use onemac_decisions::configs::HashedConfig;
use onemac_decisions::core_config;

pub use self::counts::Counts;
use self::events::{Event, EventQueue};
pub use self::hooks::{HookJob, Hooks};
pub use self::host::Host;
pub use self::neighbours::{ENTRY_LIFETIME, NeighbourCache};
pub use self::observer::{
    NoopObserver, Observer, Severity, ToleratedOverlaps, Violation, WorldChange,
};
pub use self::probes::max_hold_down;
use self::router::RouterState;
use crate::clock::{MS, SimTime};
use crate::config::{Config, RunKind};
use crate::fault::{Fault, Incarnation, PlannedFault};
use crate::files;
use crate::knowledge::{Knowledge, PartitionThresholds};
use crate::mask::Mask;
use crate::network::Network;
use crate::relay::reach::ReachCache;
use crate::rng::{SimRng, stream};

/// Interval between periodic invariant checks, and between load samples.
pub(crate) const CHECK_INTERVAL: SimTime = 20 * MS;

/// Interval at which the switch, the router and a foreign cluster act by themselves.
pub const NETWORK_INTERVAL: SimTime = 100 * MS;

/// A cluster with its network and its faults.
pub struct World {
    /// Parameters of the run.
    pub config: Config,
    /// The configuration that all hosts have or should eventually have.
    pub cluster: Cluster,
    /// The VIPs, or the `addresses` that replace them. They are the same in all config files.
    pub vips: Vec<IpAddr>,
    /// Cache of the config files generated so far, by number.
    files: BTreeMap<u8, HashedConfig>,
    /// A foreign cluster's agent on the service network, and the index of the host whose name it
    /// uses.
    foreign_agent: Option<(Agent, usize)>,
    /// Number of machines outside the cluster that respond for the VIP.
    pub foreign_owners: u32,
    /// Whether an agent has started while there was none.
    pub has_started_on_free_vip: bool,
    /// Whether anything has happened that may put a host in doubt.
    pub(crate) has_cause_for_doubt: bool,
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
    recorded_frames: Vec<Vec<Rc<[u8]>>>,
    rng: SimRng,
    /// Decides the fate of ARP frames for the VIPs.
    arp_rng: SimRng,
    queue: EventQueue,
    observer: Box<dyn Observer>,
    /// Maximum scheduling delay of a process, in microseconds.
    max_timer_delay_us: u64,
    /// Cache of the slices that each host should accept, with the members and configuration for
    /// which they were computed.
    pub(crate) expected_slices: RefCell<ExpectedSlices>,
    pub(crate) reach_cache: RefCell<ReachCache>,
}

/// The members of a view, their configuration, and the slices that each host should accept.
#[derive(Default)]
pub(crate) struct ExpectedSlices {
    pub members: BTreeMap<String, Member>,
    pub config: Option<ConfigId>,
    pub by_host: Rc<[Mask]>,
}

impl World {
    /// Creates a world with the start of every host and the planned faults scheduled.
    pub fn new(config: Config, plan: &[PlannedFault], observer: impl Observer + 'static) -> Self {
        let mut rng = SimRng::new(config.seed, stream::WORLD);
        let first_file = files::file(&config, 0);
        let cluster = core_config::cluster(&first_file.config, first_file.full_id);
        let hosts = (0..config.hosts)
            .map(|_| Host::new(&mut rng, &config))
            .collect();

        // Timers fire late on a loaded machine, but always by less than half a heartbeat.
        let max_timer_delay_us = rng.pick(&[500, 3_000, 3_000, 40_000]);
        let max_timer_delay_us =
            max_timer_delay_us.min(config.timing.heartbeat.as_micros() as u64 * 2 / 5);

        let mut world = World {
            network: Network::new(config.hosts),
            knowledge: Knowledge::new(config.hosts, PartitionThresholds::of(&config)),
            keeps_paused_connections: matches!(config.kind, RunKind::Pauses(_)),
            arp_rng: SimRng::new(config.seed, stream::ARP),
            vips: first_file.config.client_addresses(),
            config,
            files: [(0, first_file)].into(),
            foreign_agent: None,
            foreign_owners: 0,
            has_started_on_free_vip: false,
            has_cause_for_doubt: false,
            has_unmodelled_machines: false,
            router: RouterState::default(),
            neighbours: NeighbourCache::default(),
            cluster,
            now: 0,
            hosts,
            counts: Counts::default(),
            trace: None,
            plan: plan.to_vec(),
            recorded_frames: Vec::new(),
            rng,
            queue: EventQueue::default(),
            observer: Box::new(observer),
            max_timer_delay_us,
            expected_slices: RefCell::default(),
            reach_cache: RefCell::default(),
        };

        if plan
            .iter()
            .any(|it| matches!(it.fault, Fault::Replay { .. }))
        {
            world.recorded_frames = vec![Vec::new(); world.config.hosts];
        }
        if world
            .config
            .relay
            .is_some_and(|it| it.router_ignores_announcements)
        {
            world.neighbours.ignores_until = SimTime::MAX;
        }
        world.schedule_initial_events();
        world
    }

    /// Schedules the agent starts, the planned faults and the periodic checks.
    fn schedule_initial_events(&mut self) {
        // A machine that has the VIP from the beginning must already answer an agent's first request.
        let (foreign_owners, other_faults): (Vec<_>, Vec<_>) = (0..self.plan.len())
            .partition(|index| matches!(self.plan[*index].fault, Fault::ForeignOwner { .. }));
        self.schedule_faults(foreign_owners);

        let start_spread_ms = match self.rng.below(3) {
            _ if self.config.kind != RunKind::AnyFault => 100,
            0 => 1,
            1 => 100,
            _ => self.config.lease_ms() * 2,
        };
        for host in 0..self.config.hosts {
            let at = self.rng.below(start_spread_ms) * MS;
            let incarnation = Incarnation::Later;
            self.schedule(at, Event::Start { host, incarnation });
        }

        self.schedule_faults(other_faults);

        if self.config.frames_every_ms > 0 {
            self.schedule(self.config.frames_every_ms * MS, Event::Client);
        }
        self.schedule(CHECK_INTERVAL, Event::Check);
        if self.config.probes {
            self.schedule(CHECK_INTERVAL, Event::Network);
        }
    }

    fn schedule_faults(&mut self, indexes: Vec<usize>) {
        for index in indexes {
            self.schedule(self.plan[index].at, Event::Fault(index));
        }
    }

    fn schedule(&mut self, at: SimTime, event: Event) {
        self.queue.push(at, event);
    }

    /// Returns every host but this one, each with its index.
    pub fn other_hosts(&self, host: usize) -> impl Iterator<Item = (usize, &Host)> {
        let hosts = self.hosts.iter().enumerate();
        hosts.filter(move |(other, _)| *other != host)
    }

    /// Appends a line to the trace.
    pub fn log(&mut self, line: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            trace.push(format!(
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
        while let Some((at, event)) = self.queue.pop_until(end) {
            self.now = at;
            let change = self.handle_event(event);
            if change == WorldChange::Nothing && !self.observer.is_due() {
                continue;
            }

            self.with_observer(|observer, world| observer.check(world, change))?;
            if change != WorldChange::Nothing && done(self) {
                return Ok(true);
            }
        }

        self.now = self.now.max(end);
        Ok(false)
    }

    /// Handles one event.
    fn handle_event(&mut self, event: Event) -> WorldChange {
        match event {
            Event::Fault(index) => self.start_fault(index),
            Event::EndFault(index) => self.end_fault(index),
            Event::Start { host, incarnation } => self.start(host, incarnation),
            Event::Restart { host, agent } => self.restart(host, agent),

            Event::Client => self.send_client_frame(),
            Event::Network => {
                self.schedule(self.now + NETWORK_INTERVAL, Event::Network);
                self.send_switch_frames();
                self.step_foreign_cluster();
                self.resolve_vips();
            }
            Event::Reply { host, agent, from } => self.deliver_probe_reply(host, agent, from),
            Event::Arp { host, vip } => return self.receive_arp(host, vip),

            Event::Wake { host, agent } => self.wake(host, agent),
            Event::Resume { host } => self.resume(host),
            Event::RetryCheckpoint { host, agent } => self.retry_checkpoint(host, agent),
            Event::Arrive { to, datagram } => self.arrive(to, datagram),
            Event::Read { host } => self.read(host),
            Event::ScanFinished { host, agent, scan } => self.finish_scan(host, agent, scan),
            Event::Kernel { host, turn } => return self.process_kernel_request(host, turn),

            Event::Check => {
                self.schedule(self.now + CHECK_INTERVAL, Event::Check);
                self.churn_connections();
                self.sample_load();
                self.look_up_sockets();
                self.repeat_health_checks();
                self.finish_hooks();
                (0..self.hosts.len()).for_each(|host| self.announce_addresses(host));
                return WorldChange::Time;
            }
        }
        WorldChange::Nothing
    }

    /// Returns statistics on split brain that was tolerated because of a partition.
    pub fn tolerated_overlaps(&self) -> ToleratedOverlaps {
        self.observer.tolerated_overlaps()
    }
}
