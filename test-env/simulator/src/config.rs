//! The parameters of a run, other than its faults.

use std::time::Duration;

use onemac_core::node::{Mutation, Partition};
use onemac_core::service::{Mode, Service};
use onemac_core::time::Timing;

use crate::clock::{At, nanos};
use crate::dice::Dice;
use crate::name::name;

/// The class of faults injected in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Any fault on any host.
    Wild,
    /// Faults on this host only, which must not affect the others.
    Lone(usize),
    /// No faults, only operator actions.
    Operator,
    /// An admin edits files, issues commands and restarts agents in any order. There are no host or network faults
    /// other than crashes.
    Admin,
    /// A few permanent host and router faults, or a power failure after which all hosts boot.
    Lasting,
}

/// The machine outside the cluster that hosts can probe. None of the variants replies to ping, which the agent does not
/// use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Router {
    /// An ordinary router.
    Plain,
    /// A router that replies to only one ARP request per second.
    RateLimited,
    /// There is no router. The clients are neighbours, and one of them is discovered when it sends a frame.
    None,
}

/// Parameters of one run.
#[derive(Clone, Debug)]
pub struct Config {
    /// Seed from which the run is derived.
    pub seed: u64,
    /// Number of hosts.
    pub hosts: usize,
    /// Number of slices per service.
    pub slices: u32,
    /// The cluster's services. The last one is `default`.
    pub services: Vec<Service>,
    /// Protocol timing.
    pub timing: Timing,
    /// How hosts behave when a network partition separates them from the rest of the cluster.
    pub partition: Partition,
    /// Maximum clock drift in either direction, in parts per million.
    pub drift_ppm: u64,
    /// The machine outside the cluster that hosts can probe.
    pub router: Router,
    /// Whether gossip uses a dedicated network in addition to the service network.
    pub own_network: bool,
    /// Minimum interval between reads of an agent's socket, in milliseconds. If zero, each datagram is read
    /// immediately. With hundreds of hosts, batching reads makes the simulator several times faster.
    pub reads_every_ms: u64,
    /// Whether an agent with no moving slices batches the frames that follow the first one, as the real binary does.
    pub reads_together: bool,
    /// Probability, in thousandths, that all of a host's connections have closed. It is sampled every 20 ms.
    pub connections_end: u64,
    /// Interval between client frames that reach all hosts, in milliseconds, or 0 for no client traffic.
    pub frames_every_ms: u64,
    /// Whether hosts send delivery probes. These check every pair of hosts ten times per second, which is expensive
    /// with hundreds of hosts.
    pub probes: bool,
    /// The class of faults to inject.
    pub kind: Kind,
    /// Duration of the fault injection phase, in milliseconds from the start of the run.
    pub trouble_ms: u64,
    /// Protocol rule to disable, if any.
    pub mutation: Option<Mutation>,
}

/// Maximum clock drift that the protocol's safety margin covers. The margin allows two clocks to diverge by a sixteenth
/// of the lease, which is 3 % in either direction.
pub const DRIFT_MAX_PPM: u64 = 30_000;

/// Converts a duration measured by the slowest possible clock to real time.
pub fn slowest(d: Duration) -> At {
    nanos(d) * 1_000_000 / (1_000_000 - DRIFT_MAX_PPM)
}

/// Converts a duration measured by the fastest possible clock to real time.
pub fn fastest(d: Duration) -> At {
    nanos(d) * 1_000_000 / (1_000_000 + DRIFT_MAX_PPM)
}

/// Default value of [`Config::connections_end`].
pub const CONNECTIONS_END: u64 = 50;

impl Config {
    /// Returns whether a host runs the earlier release, which adds no extensions to its reports and assumes that no
    /// other host does. Every second host runs it in one out of 50 runs.
    pub fn is_earlier_release(&self, host: usize) -> bool {
        self.kind != Kind::Admin && self.seed % 50 == 7 && host as u64 % 2 == self.seed / 50 % 2
    }

    /// Derives the parameters of a run from a seed. `hosts` and `partition` override the values that the seed would
    /// select.
    pub fn of_seed(seed: u64, hosts: Option<usize>, partition: Option<Partition>) -> Self {
        if partition.is_none() && Dice::new(seed, 12).chance(100) {
            return Self::of_admin(seed, hosts);
        }
        let config = Self::of_faults(seed, hosts, partition);
        match Dice::new(seed, 15).chance(100) {
            true => {
                Config { kind: Kind::Lasting, frames_every_ms: config.frames_every_ms.max(100), ..config }
                    .after_a_start()
            }
            false => config,
        }
    }

    /// Derives an admin run from a seed. It uses few hosts, because admin mistakes need no more and do the most harm in
    /// small clusters.
    pub fn of_admin(seed: u64, hosts: Option<usize>) -> Self {
        let mut dice = Dice::new(seed, 13);
        let mut config =
            Self::of_faults(seed, hosts.or(Some(dice.between(2, 5) as usize)), Some(Partition::Serve));
        // The admin's config files omit hosts, so services must not list any. Client traffic is required because a host
        // that starts alone waits for a frame before it serves.
        config.services.iter_mut().for_each(|service| service.hosts.clear());
        (config.kind, config.frames_every_ms) = (Kind::Admin, 100);
        Config {
            trouble_ms: config.quiet_ms() + dice.between(3, 9) * config.timing.lease.as_millis() as u64,
            ..config
        }
    }

    /// Derives a run without an admin from a seed.
    pub fn of_faults(seed: u64, hosts: Option<usize>, partition: Option<Partition>) -> Self {
        let mut dice = Dice::new(seed, 1);
        let ms = Duration::from_millis;
        // The default timing, a fast one that fails over in under 600 ms, and values that users are likely to choose.
        let (heartbeat, lease) = dice.pick(&[(100, 800), (100, 800), (50, 250), (100, 500), (200, 3000)]);
        // Most real clusters are pairs.
        let mut site = Dice::new(seed, 14);
        let (is_pair, router) = (
            site.chance(400),
            site.pick(&[Router::Plain, Router::Plain, Router::Plain, Router::RateLimited]),
        );
        let hosts = hosts.unwrap_or(if is_pair { 2 } else { 3 + dice.roll(7) as usize });
        let mut other = Dice::new(seed, 6);
        let kind = match other.roll(20) {
            0..10 => Kind::Wild,
            10..17 => Kind::Lone(other.roll(hosts as u64) as usize),
            _ => Kind::Operator,
        };
        let by_seed = if seed % 4 == 3 { Partition::Majority } else { Partition::Serve };
        Config {
            seed,
            hosts,
            slices: 16,
            services: services(seed, dice.between(1, 2), hosts),
            timing: Timing { heartbeat: ms(heartbeat), lease: ms(lease) },
            partition: partition.unwrap_or(by_seed),
            drift_ppm: dice.pick(&[0, 500, DRIFT_MAX_PPM]),
            router: if other.chance(800) { router } else { Router::None },
            own_network: dice.chance(300),
            reads_every_ms: 0,
            reads_together: !seed.is_multiple_of(5),
            connections_end: Dice::new(seed, 5).pick(&[CONNECTIONS_END, CONNECTIONS_END, 5, 0]),
            frames_every_ms: other.pick(&[100, 100, 2000, 0]),
            probes: true,
            kind,
            trouble_ms: dice.between(3, 9) * lease,
            mutation: None,
        }
        .after_a_start()
    }

    fn after_a_start(self) -> Self {
        // Runs with fewer kinds of faults need less time.
        let trouble_ms = if self.kind == Kind::Wild { self.trouble_ms } else { self.trouble_ms * 2 / 3 };
        Config { trouble_ms: trouble_ms + self.quiet_ms(), ..self }
    }

    /// Returns the time before the first fault, in milliseconds. It lets the cluster build up the state that it must
    /// not lose.
    pub fn quiet_ms(&self) -> u64 {
        match self.kind {
            Kind::Wild => 0,
            Kind::Lone(_) | Kind::Operator | Kind::Admin | Kind::Lasting => {
                100 + (self.timing.lease * 3 / 2 + self.timing.heartbeat * 4).as_millis() as u64
            }
        }
    }

    /// Returns the time after the last fault within which every slice must have an owner again. See `docs/protocol.md`.
    pub fn healing_bound(&self) -> At {
        slowest(self.timing.expiry() * 4 + self.timing.heartbeat * 6)
    }

    /// Returns the same run with a protocol rule disabled.
    pub fn broken(self, rule: Mutation) -> Self {
        Config { mutation: Some(rule), ..self }
    }
}

/// Generates services. Some are restricted to a subset of the hosts, or are served by one host at a time.
fn services(seed: u64, count: u64, hosts: usize) -> Vec<Service> {
    let mut dice = Dice::new(seed, 7);
    let service = |i| {
        let shared = Service::shared(if i + 1 == count { "default".into() } else { format!("service{i}") });
        if dice.chance(600) {
            return shared;
        }
        let mode = dice.pick(&[
            Mode::Shared,
            Mode::Single { preempt: false },
            Mode::Single { preempt: false },
            Mode::Single { preempt: true },
        ]);
        let mut preferred: Vec<usize> = (0..hosts).collect();
        let first = dice.roll(hosts as u64) as usize;
        preferred.rotate_left(first);
        preferred.truncate(dice.between(2, hosts as u64) as usize);
        let weight = |dice: &mut Dice| dice.pick(&[None, None, Some(3)]);
        let hosts = preferred.into_iter().map(|host| (name(host), weight(&mut dice))).collect();
        Service { hosts, mode, ill_serve: dice.chance(700), ..shared }
    };
    (0..count).map(service).collect()
}
