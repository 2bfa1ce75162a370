//! Parameters of an exploration.

use std::time::Duration;

use clap::ValueEnum;
use onemac_core::node::{Mutation, Partition};
use onemac_core::service::Service;
use onemac_core::time::Timing;
use onemac_core::view::{Cluster, ConfigId};

use crate::network::name;
use crate::step::FaultKind;

/// Name of the only service in the model.
pub const SERVICE: &str = "dns";

/// The orders in which the events of one tick are tried.
///
/// Only [`Schedule::Reports`] is complete. The others are assumptions: they leave out executions,
/// so they can miss a violation, but every violation that they find is real. In all of them, a
/// fault or a command can occur between any two steps, and a fault can last for any number of
/// steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Schedule {
    /// Every order of timers, kernel updates and individual reports.
    Reports,
    /// Every order of timers, kernel updates and reads. A read returns the latest report that each
    /// peer has sent.
    Reads,
    /// One order: kernel updates, then reads, then timers, each by host name.
    Fixed,
}

/// Parameters of an exploration.
#[derive(Clone, Debug)]
pub struct Config {
    /// Number of hosts, from 2 to [`MAX_HOSTS`](crate::network::MAX_HOSTS).
    pub hosts: u8,
    /// The orders of events to try.
    pub schedule: Schedule,
    /// Protocol timing.
    pub timing: Timing,
    /// How hosts behave when a network partition separates them from the rest of the cluster.
    pub partition: Partition,
    /// Protocol rule to disable, if any.
    pub mutation: Option<Mutation>,
    /// Maximum number of faults.
    pub faults: u8,
    /// Kinds of fault that may be injected.
    pub kinds: Vec<FaultKind>,
    /// Whether each kind of fault may occur at most once.
    pub once: bool,
    /// Whether the operator issues admin commands.
    pub commands: bool,
    /// Maximum delay of a report or a kernel update, in ticks.
    pub max_delay: u64,
}

impl Default for Config {
    /// Returns an idle pair. With this timing the safety margin is half a heartbeat, to within a
    /// thousandth, so a step that happens one tick too early is detected.
    fn default() -> Self {
        Config {
            hosts: 2,
            schedule: Schedule::Reports,
            timing: Timing {
                heartbeat: Duration::from_millis(110),
                lease: Duration::from_millis(550),
            },
            partition: Partition::Serve,
            mutation: None,
            faults: 0,
            kinds: Vec::new(),
            once: false,
            commands: false,
            max_delay: 0,
        }
    }
}

impl Config {
    /// Returns the length of a tick, which is half a heartbeat, in nanoseconds.
    pub fn tick_ns(&self) -> u64 {
        self.timing.heartbeat.as_nanos() as u64 / 2
    }

    /// Returns the number of ticks after the last fault within which every slice must have an owner
    /// again. This is four expiry periods and six heartbeats (see docs/internals/protocol.md), plus
    /// the ten seconds for which a host is held down after a fault.
    pub fn recovery_bound_ticks(&self) -> u8 {
        let bound = self.timing.expiry() * 4 + self.timing.heartbeat * 6 + Duration::from_secs(10);
        (bound.as_nanos() as u64).div_ceil(self.tick_ns()) as u8
    }

    /// Returns the cluster configuration that all hosts share.
    pub fn cluster(&self) -> Cluster {
        Cluster {
            name: "explore".into(),
            config: ConfigId([7; 16]),
            slices: 1,
            hosts: (0..self.hosts).map(|host| (name(host).into(), 1)).collect(),
            services: vec![Service::shared(SERVICE)],
        }
    }
}
