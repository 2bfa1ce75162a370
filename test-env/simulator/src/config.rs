//! The parameters of a run, besides its faults.

use std::time::Duration;

use onemac_core::node::{Mutation, Partition};
use onemac_core::service::{Mode, Service};
use onemac_core::time::Timing;

use crate::clock::{At, nanos};
use crate::dice::Dice;
use crate::name::name;

/// Kind of faults in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Any fault of any host.
    Wild,
    /// Only faults of this host, which the others must not notice.
    Lone(usize),
    /// No faults: an operator is at work.
    Operator,
    /// No faults of machines or wires but deaths: an admin edits files, gives commands and restarts agents in any order.
    Admin,
    /// A few faults of hosts and of the router that never heal by themselves, or a power cut after which all hosts boot.
    Lasting,
}

/// The machine outside the cluster that hosts can probe. No kind replies to ping, which the agent does not use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Router {
    /// An ordinary router.
    Plain,
    /// One that replies to one ARP request a second.
    RateLimited,
    /// There is none. The clients are neighbours, and one of them becomes known when it sends a frame.
    None,
}

/// Parameters of one run.
#[derive(Clone, Debug)]
pub struct Config {
    /// Number from which the run is derived.
    pub seed: u64,
    /// Number of hosts.
    pub hosts: usize,
    /// Slices of each service.
    pub slices: u32,
    /// Services of the cluster; the last one is `default`.
    pub services: Vec<Service>,
    /// Timing of the protocol.
    pub timing: Timing,
    /// Behaviour of a part of the cluster that is cut off.
    pub partition: Partition,
    /// Limit of a clock's deviation from true time, in millionths, to either side.
    pub drift_ppm: u64,
    /// The machine outside the cluster that hosts can probe.
    pub router: Router,
    /// Whether gossip has a network of its own, besides the service wire.
    pub own_network: bool,
    /// Least time between two readings of an agent's socket, in milliseconds; zero: it reads each datagram at once. With hundreds
    /// of hosts the simulator is several times quicker if each reads many datagrams together.
    pub reads_every_ms: u64,
    /// Whether an agent on which no slice moves reads frames together after the first one, as the program does.
    pub reads_together: bool,
    /// Chance, in thousandths, that all connections of a host have ended; the dice are thrown every 20 ms.
    pub connections_end: u64,
    /// Interval of client frames that reach all hosts, in milliseconds; 0: never.
    pub frames_every_ms: u64,
    /// Whether hosts send delivery probes. For hundreds of hosts each pair would be checked ten times a second.
    pub probes: bool,
    /// Kind of faults.
    pub kind: Kind,
    /// Time for which faults happen, in milliseconds from the beginning.
    pub trouble_ms: u64,
    /// Rule of the protocol that is left out.
    pub mutation: Option<Mutation>,
}

/// The largest drift from true time that the protocol's margin covers between two clocks: a sixteenth of the
/// lease, so 3 % to either side.
pub const DRIFT_MAX_PPM: u64 = 30_000;

/// Returns the true length of a duration that the slowest clock measures.
pub fn slowest(d: Duration) -> At {
    nanos(d) * 1_000_000 / (1_000_000 - DRIFT_MAX_PPM)
}

/// Returns the true length of a duration that the fastest clock measures.
pub fn fastest(d: Duration) -> At {
    nanos(d) * 1_000_000 / (1_000_000 + DRIFT_MAX_PPM)
}

/// Usual value of [`Config::connections_end`].
pub const CONNECTIONS_END: u64 = 50;

impl Config {
    /// Returns whether a host runs the earlier release: it adds nothing to its reports, and takes all others for such hosts. In one
    /// of 50 runs every second host does.
    pub fn is_earlier_release(&self, host: usize) -> bool {
        self.kind != Kind::Admin && self.seed % 50 == 7 && host as u64 % 2 == self.seed / 50 % 2
    }

    /// Returns the run of a seed. `hosts` and `partition` override the seed's own choice.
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

    /// Returns the admin's run of a seed. Slips need few hosts, and matter most there.
    pub fn of_admin(seed: u64, hosts: Option<usize>) -> Self {
        let mut dice = Dice::new(seed, 13);
        let mut config =
            Self::of_faults(seed, hosts.or(Some(dice.between(2, 5) as usize)), Some(Partition::Serve));
        // Its files leave hosts out. And a host that starts alone waits for a frame: without clients nobody need serve.
        config.services.iter_mut().for_each(|service| service.hosts.clear());
        (config.kind, config.frames_every_ms) = (Kind::Admin, 100);
        Config {
            trouble_ms: config.quiet_ms() + dice.between(3, 9) * config.timing.lease.as_millis() as u64,
            ..config
        }
    }

    /// Returns the run of a seed without an admin.
    pub fn of_faults(seed: u64, hosts: Option<usize>, partition: Option<Partition>) -> Self {
        let mut dice = Dice::new(seed, 1);
        let ms = Duration::from_millis;
        // The default, a fast timing that heals in less than 600 ms, and likely choices of users.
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

    /// Returns the time before the first fault, in milliseconds: the state that must not be lost must exist first.
    pub fn quiet_ms(&self) -> u64 {
        match self.kind {
            Kind::Wild => 0,
            Kind::Lone(_) | Kind::Operator | Kind::Admin | Kind::Lasting => {
                100 + (self.timing.lease * 3 / 2 + self.timing.heartbeat * 4).as_millis() as u64
            }
        }
    }

    /// Returns the time after the last fault within which every slice must have its owner; see `docs/protocol.md`.
    pub fn healing_bound(&self) -> At {
        slowest(self.timing.expiry() * 4 + self.timing.heartbeat * 6)
    }

    /// Returns the same run with a rule left out.
    pub fn broken(self, rule: Mutation) -> Self {
        Config { mutation: Some(rule), ..self }
    }
}

/// Returns services, some of them for a part of the hosts, or for one at a time.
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
