//! The parameters of a run, other than its faults.

use std::time::Duration;

use onemac_core::node::{Mutation, Partition};
use onemac_core::report::PROTOCOL_VERSION;
use onemac_core::service::{Mode, Service};
use onemac_core::time::Timing;
use onemac_decisions::message::VERSION;

use crate::clock::{SimTime, nanos};
use crate::name::name;
use crate::relay::RelayMode;
use crate::rng::SimRng;

/// The class of faults injected in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunKind {
    /// Any fault on any host.
    AnyFault,
    /// Faults on this host only, which must not affect the others.
    SingleHost(usize),
    /// No faults, only operator actions.
    Operator,
    /// An admin edits files, issues commands and restarts agents in any order. There are no host or
    /// network faults other than crashes.
    Admin,
    /// A few permanent host and router faults, or a power failure after which all hosts boot.
    Persistent,
    /// This host is frozen by its hypervisor, once or repeatedly, and nothing else fails.
    Pauses(usize),
}

/// The machine outside the cluster that hosts can probe. None of the variants replies to ping,
/// which the agent does not use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Router {
    /// An ordinary router.
    Plain,
    /// A router that accepts four ARP frames per second from each source, which is the lowest
    /// default of a real product.
    LimitsEachSource,
    /// A router that replies to only one ARP request per second from the whole network. No real
    /// product is known to do that, so only safety and eventual recovery are required, in a series
    /// of its own.
    RateLimited,
    /// There is no router. The clients are neighbours, and one of them is discovered when it sends
    /// a frame.
    None,
}

impl Router {
    /// Returns whether there is a router that replies to a host's probes whenever it is reached.
    pub fn is_dependable(self) -> bool {
        matches!(self, Router::Plain | Router::LimitsEachSource)
    }
}

/// Whether the shared services have `slow_start` and `balance: load`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShareChanges {
    /// They have neither.
    None,
    /// They have both, and the servers' load is random while there are faults.
    Random,
    /// They have both, and a test supplies the load samples.
    Scripted {
        /// The value of `slow_start`.
        slow_start: Duration,
    },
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
    /// Minimum interval between reads of an agent's socket, in milliseconds. If zero, each datagram
    /// is read immediately. With hundreds of hosts, batching reads makes the simulator several
    /// times faster.
    pub reads_every_ms: u64,
    /// Whether an agent with no moving slices batches the frames that follow the first one, as the
    /// real binary does.
    pub reads_together: bool,
    /// Probability, in thousandths, that all of a host's connections have closed. It is sampled
    /// every 20 ms.
    pub connections_end: u64,
    /// Interval between client frames that reach all hosts, in milliseconds, or 0 for no client
    /// traffic.
    pub frames_every_ms: u64,
    /// Whether hosts send delivery probes. These check every pair of hosts ten times per second,
    /// which is expensive with hundreds of hosts.
    pub probes: bool,
    /// Whether the cluster has an IPv6 VIP besides the IPv4 one, and the router an IPv6 address.
    pub is_dual_stack: bool,
    /// The class of faults to inject.
    pub kind: RunKind,
    /// Duration of the fault injection phase, in milliseconds from the start of the run.
    pub fault_phase_ms: u64,
    /// Protocol rule to disable, if any.
    pub mutation: Option<Mutation>,
    /// Set if the cluster uses `link: relay`.
    pub relay: Option<RelayMode>,
    /// Whether the hosts' shares change.
    pub shares: ShareChanges,
}

/// Maximum clock drift that the protocol's safety margin covers. The margin allows two clocks to
/// diverge by a sixteenth of the lease, which is 3 % in either direction.
pub const DRIFT_MAX_PPM: u64 = 30_000;

/// Converts a duration measured by the slowest possible clock to real time.
pub fn on_slowest_clock(d: Duration) -> SimTime {
    nanos(d) * 1_000_000 / (1_000_000 - DRIFT_MAX_PPM)
}

/// Converts a duration measured by the fastest possible clock to real time.
pub fn on_fastest_clock(d: Duration) -> SimTime {
    nanos(d) * 1_000_000 / (1_000_000 + DRIFT_MAX_PPM)
}

const LAST_PROTOCOL_WITHOUT_SHARES: u8 = 11;

/// Default value of [`Config::connections_end`].
pub const CONNECTIONS_CLOSE_PERMILLE: u64 = 50;

impl Config {
    /// Returns whether a host runs the earlier release, which adds no extensions to its reports and
    /// assumes that no other host does. Every second host runs it in one out of 50 runs.
    pub fn is_earlier_release(&self, host: usize) -> bool {
        self.kind != RunKind::Admin
            && self.relay.is_none()
            && self.seed % 50 == 7
            && host as u64 % 2 == self.seed / 50 % 2
    }

    /// Returns the protocol version whose report fields a host exchanges. In one out of 25 runs,
    /// every second host has that of one of the three previous releases. With random shares, the
    /// first host also lacks support for them in one out of seven runs.
    pub fn protocol(&self, host: usize) -> u8 {
        if self.is_earlier_release(host) {
            VERSION
        } else if self.relay.is_none()
            && self.seed % 25 == 13
            && host as u64 % 2 == self.seed / 25 % 2
        {
            PROTOCOL_VERSION - 3 + (self.seed / 50 % 3) as u8
        } else if self.shares == ShareChanges::Random && self.seed % 7 == 2 && host == 0 {
            LAST_PROTOCOL_WITHOUT_SHARES
        } else {
            PROTOCOL_VERSION
        }
    }

    /// Returns `timing.reset_after`. It has its default in runs with pauses and in every fourth
    /// other run, and is zero in the rest, which keeps them short.
    pub fn reset_after(&self) -> Duration {
        let waits = matches!(self.kind, RunKind::Pauses(_)) || self.seed % 8 >= 6;
        if waits {
            onemac_config::Timing::default().reset_after
        } else {
            Duration::ZERO
        }
    }

    /// Returns whether any host runs release 0.1. That is not supported, so it only has to be safe.
    pub fn has_unsupported_release(&self) -> bool {
        (0..self.hosts).any(|host| self.is_earlier_release(host))
    }

    /// Derives the parameters of a run from a seed. `hosts` and `partition` override the values
    /// that the seed would select.
    pub fn from_seed(seed: u64, hosts: Option<usize>, partition: Option<Partition>) -> Self {
        if partition.is_none() && SimRng::new(seed, 12).chance(100) {
            return Self::admin_from_seed(seed, hosts);
        }
        if partition.is_none() && SimRng::new(seed, 17).chance(60) {
            return Self::pauses_from_seed(seed, hosts);
        }
        match SimRng::new(seed, 15).chance(150) {
            true => Self::persistent_from_seed(seed, hosts, partition),
            false => Self::faults_from_seed(seed, hosts, partition),
        }
    }

    /// Derives a run in which one host is frozen from a seed.
    pub fn pauses_from_seed(seed: u64, hosts: Option<usize>) -> Self {
        let config = Self::faults_from_seed(seed, hosts, Some(Partition::Serve));
        let kind = RunKind::Pauses(SimRng::new(seed, 18).below(config.hosts as u64) as usize);
        // Without a router or clients, nothing shows a lone host that its link works.
        let frames_every_ms = if config.router == Router::None {
            100
        } else {
            config.frames_every_ms
        };
        Config {
            kind,
            frames_every_ms,
            connections_end: 0,
            fault_phase_ms: 18_000,
            ..config
        }
        .with_warmup()
    }

    /// Derives a run whose faults never heal from a seed.
    pub fn persistent_from_seed(
        seed: u64,
        hosts: Option<usize>,
        partition: Option<Partition>,
    ) -> Self {
        let config = Self::faults_from_seed(seed, hosts, partition);
        Config {
            kind: RunKind::Persistent,
            frames_every_ms: config.frames_every_ms.max(100),
            ..config
        }
        .with_warmup()
    }

    /// Derives an admin run from a seed. It uses few hosts, because admin mistakes need no more and
    /// do the most harm in small clusters.
    pub fn admin_from_seed(seed: u64, hosts: Option<usize>) -> Self {
        let mut rng = SimRng::new(seed, 13);
        let mut config = Self::faults_from_seed(
            seed,
            hosts.or(Some(rng.between(2, 5) as usize)),
            Some(Partition::Serve),
        );
        // The admin's config files omit hosts, so services must not list any. Client traffic is
        // required because a host that starts alone waits for a frame before it serves.
        config
            .services
            .iter_mut()
            .for_each(|service| service.hosts.clear());
        (config.kind, config.frames_every_ms) = (RunKind::Admin, 100);
        Config {
            fault_phase_ms: config.quiet_ms()
                + rng.between(3, 9) * config.timing.lease.as_millis() as u64,
            ..config
        }
    }

    /// Derives a run without an admin from a seed.
    pub fn faults_from_seed(seed: u64, hosts: Option<usize>, partition: Option<Partition>) -> Self {
        let mut rng = SimRng::new(seed, 1);
        let ms = Duration::from_millis;
        // The default timing, a fast one that fails over in under 600 ms, and values that users are
        // likely to choose.
        let (heartbeat, lease) =
            rng.pick(&[(100, 800), (100, 800), (50, 250), (100, 500), (200, 3000)]);
        // Most real clusters are pairs.
        let mut site = SimRng::new(seed, 14);
        let (is_pair, router) = (
            site.chance(400),
            site.pick(&[
                Router::Plain,
                Router::Plain,
                Router::LimitsEachSource,
                Router::Plain,
            ]),
        );
        let hosts = hosts.unwrap_or(if is_pair {
            2
        } else {
            3 + rng.below(7) as usize
        });
        let mut other = SimRng::new(seed, 6);
        let kind = match other.below(20) {
            0..10 => RunKind::AnyFault,
            10..17 => RunKind::SingleHost(other.below(hosts as u64) as usize),
            _ => RunKind::Operator,
        };
        let by_seed = if seed % 4 == 3 {
            Partition::Majority
        } else {
            Partition::Serve
        };
        Config {
            seed,
            hosts,
            slices: 16,
            services: services(seed, rng.between(1, 2), hosts),
            timing: Timing {
                heartbeat: ms(heartbeat),
                lease: ms(lease),
            },
            partition: partition.unwrap_or(by_seed),
            drift_ppm: rng.pick(&[0, 500, DRIFT_MAX_PPM]),
            router: if other.chance(800) {
                router
            } else {
                Router::None
            },
            own_network: rng.chance(300),
            reads_every_ms: 0,
            reads_together: !seed.is_multiple_of(5),
            connections_end: SimRng::new(seed, 5).pick(&[
                CONNECTIONS_CLOSE_PERMILLE,
                CONNECTIONS_CLOSE_PERMILLE,
                5,
                0,
            ]),
            frames_every_ms: other.pick(&[100, 100, 2000, 0]),
            probes: true,
            is_dual_stack: site.chance(500),
            kind,
            fault_phase_ms: rng.between(3, 9) * lease,
            mutation: None,
            relay: None,
            shares: ShareChanges::None,
        }
        .with_warmup()
    }

    fn with_warmup(self) -> Self {
        // Runs with fewer kinds of faults need less time.
        let trouble_ms = if self.kind == RunKind::AnyFault {
            self.fault_phase_ms
        } else {
            self.fault_phase_ms * 2 / 3
        };
        Config {
            fault_phase_ms: trouble_ms + self.quiet_ms(),
            ..self
        }
    }

    /// Returns the time before the first fault, in milliseconds. It lets the cluster build up the
    /// state that it must not lose.
    pub fn quiet_ms(&self) -> u64 {
        match self.kind {
            RunKind::AnyFault => 0,
            _ => 100 + (self.timing.lease * 3 / 2 + self.timing.heartbeat * 4).as_millis() as u64,
        }
    }

    /// Returns the time after the last fault within which every slice must have an owner again. See
    /// `docs/internals/serving.md`.
    pub fn recovery_bound(&self) -> SimTime {
        on_slowest_clock(self.timing.expiry() * 4 + self.timing.heartbeat * 6)
    }

    /// Returns the same run with a protocol rule disabled.
    pub fn with_mutation(self, rule: Mutation) -> Self {
        Config {
            mutation: Some(rule),
            ..self
        }
    }
}

/// Generates services. Some are restricted to a subset of the hosts, or are served by one host at a
/// time.
fn services(seed: u64, count: u64, hosts: usize) -> Vec<Service> {
    let mut rng = SimRng::new(seed, 7);
    let service = |i| {
        let shared = Service::shared(if i + 1 == count {
            "default".into()
        } else {
            format!("service{i}")
        });
        if rng.chance(600) {
            return shared;
        }
        let mode = rng.pick(&[
            Mode::Shared,
            Mode::Single { preempt: false },
            Mode::Single { preempt: false },
            Mode::Single { preempt: true },
        ]);
        let mut preferred: Vec<usize> = (0..hosts).collect();
        let first = rng.below(hosts as u64) as usize;
        preferred.rotate_left(first);
        preferred.truncate(rng.between(2, hosts as u64) as usize);
        let weight = |rng: &mut SimRng| rng.pick(&[None, None, Some(3)]);
        let hosts = preferred
            .into_iter()
            .map(|host| (name(host), weight(&mut rng)))
            .collect();
        Service {
            hosts,
            mode,
            serve_when_all_unhealthy: rng.chance(700),
            ..shared
        }
    };
    (0..count).map(service).collect()
}
