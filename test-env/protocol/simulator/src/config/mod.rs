//! The parameters of a run, other than its faults.

mod random;
mod variants;

use std::ops::Range;
use std::time::Duration;

use onemac_core::node::{Mutation, Partition};
use onemac_core::report::Claims;
use onemac_core::service::Service;
use onemac_core::time::Timing;
use onemac_core::view::Cluster;
use onemac_decisions::defect::Defect;

pub use self::variants::{Releases, Variants};
use crate::clock::{SimTime, nanos};
use crate::mask::Mask;
use crate::relay::RelayMode;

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

impl ShareChanges {
    /// Returns the value of `slow_start`.
    pub fn slow_start(self) -> Option<Duration> {
        match self {
            ShareChanges::None => None,
            ShareChanges::Random => Some(Duration::from_secs(1)),
            ShareChanges::Scripted { slow_start } => Some(slow_start),
        }
    }
}

/// What a reload does to the first service, which has `mode: single` in [`Config::services`]. A reload
/// of the first file undoes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceChange {
    /// The first file lacks the service.
    Added,
    /// In the first file, all hosts share the service.
    MadeSingle,
}

/// The features by which a host's own state decides whether it serves.
#[derive(Clone, Copy, Debug, Default)]
pub struct LocalFeatures {
    /// Whether every service has a health check. Otherwise the core is told of a failure directly,
    /// at an exact time and without flap damping, which suits scripted scenarios.
    pub has_checks: bool,
    /// Whether those are DNS checks, so that the active/active services have early takeover.
    pub has_nameservers: bool,
    /// Whether the first service has `track_interfaces`.
    pub tracks_link: bool,
    /// Whether the first service has `cut_connections`. Only a series of its own sets this, because
    /// the usual checks expect connections to survive.
    pub cuts_connections: bool,
    /// Whether the active/standby services have role hooks, which take a random time.
    pub has_slow_hooks: bool,
    /// Whether those hooks have `kill: false`, so that a new agent waits for them before it joins.
    pub has_lasting_hooks: bool,
    /// Whether some of the operator's drains outlast a reboot.
    pub persists_drains: bool,
    /// The value of `timing.stop_timeout`.
    pub stop_timeout: Option<Duration>,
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
    /// Whether the agents have sockets for their probes. The delivery probes check every pair of
    /// hosts, which is expensive with hundreds of them.
    pub probes: bool,
    /// Whether the cluster has an IPv6 VIP besides the IPv4 one, and the router an IPv6 address.
    pub is_dual_stack: bool,
    /// The class of faults to inject.
    pub kind: RunKind,
    /// Duration of the fault injection phase, in milliseconds from the start of the run.
    pub fault_phase_ms: u64,
    /// Protocol rule to disable, if any.
    pub mutation: Option<Mutation>,
    /// Bug to give to the agents outside their cores, if any.
    pub defect: Option<Defect>,
    /// Set if the cluster uses `link: relay`.
    pub relay: Option<RelayMode>,
    /// Whether the hosts' shares change.
    pub shares: ShareChanges,
    /// Whether the config files differ in the ports of their services, so that a reload moves
    /// traffic from one service to another.
    pub reloads_move_ports: bool,
    /// How the config files differ in their first service.
    pub service_change: Option<ServiceChange>,
    /// Health checks, tracked links, persistent drains and the stop timeout.
    pub local: LocalFeatures,
    /// Further settings, which the seed decides unless a test sets them.
    pub variants: Variants,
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

/// The value of [`Config::frames_every_ms`] on a busy network.
pub const BUSY_CLIENT_INTERVAL_MS: u64 = 100;

/// Default value of [`Config::connections_end`].
pub const CONNECTIONS_CLOSE_PERMILLE: u64 = 50;

impl Config {
    /// Returns the lease in milliseconds.
    pub fn lease_ms(&self) -> u64 {
        self.timing.lease.as_millis() as u64
    }

    /// Returns the number of slices of all services together.
    pub fn total_slices(&self) -> u32 {
        self.slices * self.services.len() as u32
    }

    /// Returns the numbers that the slices of the service with this index have in a [`Mask`].
    pub fn slices_of(&self, service: usize) -> Range<u32> {
        let first = service as u32 * self.slices;
        first..first + self.slices
    }

    /// Returns the services that one config file has, each with its index in [`Self::services`].
    pub fn services_in<'a>(
        &'a self,
        cluster: &'a Cluster,
    ) -> impl Iterator<Item = (usize, &'a Service)> {
        let services = self.services.iter().enumerate();
        services.filter_map(|(index, service)| Some((index, cluster.service(&service.name)?)))
    }

    /// Returns whether the service with this index is subject to a [`ServiceChange`].
    pub fn is_changing(&self, service: usize) -> bool {
        service == 0 && self.service_change.is_some()
    }

    /// Returns all slices of the services that are selected by name.
    pub fn slices_where(&self, includes: impl Fn(&str) -> bool) -> Mask {
        let mut mask = Mask::default();
        for (index, service) in self.services.iter().enumerate() {
            if includes(&service.name) {
                mask.extend(self.slices_of(index));
            }
        }
        mask
    }

    /// Converts the core's slice sets into a mask.
    pub fn mask(&self, claims: &Claims) -> Mask {
        let mut mask = Mask::default();
        for (index, service) in self.services.iter().enumerate() {
            if let Some(slices) = claims.get(&service.name) {
                let first = self.slices_of(index).start;
                mask.extend(slices.iter().map(|slice| first + slice));
            }
        }
        mask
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
    /// `docs/internals/protocol.md`.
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
