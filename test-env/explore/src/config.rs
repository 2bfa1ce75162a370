//! Parameters of an exploration, and the invariant violations that it can report.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::node::{Mutation, Partition};
use onemac_core::service::Service;
use onemac_core::time::Timing;
use onemac_core::view::{Cluster, ConfigId};

use crate::step::FaultKind;

/// Name of the only service in the model.
pub const SERVICE: &str = "dns";

/// Parameters of an exploration.
#[derive(Clone, Debug)]
pub struct Config {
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
    pub slow: u64,
}

impl Config {
    /// Returns the length of a tick, which is half a heartbeat, in nanoseconds.
    pub fn tick_ns(&self) -> u64 {
        self.timing.heartbeat.as_nanos() as u64 / 2
    }

    /// Returns the number of ticks after the last fault within which every slice must have an owner again. This is four
    /// expiry periods and six heartbeats (see docs/protocol.md), plus the ten seconds for which a host is held down
    /// after a fault.
    pub fn recovery_bound_ticks(&self) -> u8 {
        let bound = self.timing.expiry() * 4 + self.timing.heartbeat * 6 + Duration::from_secs(10);
        (bound.as_nanos() as u64).div_ceil(self.tick_ns()) as u8
    }

    /// Returns the cluster configuration that both hosts share.
    pub fn cluster(&self) -> Cluster {
        Cluster {
            name: "explore".into(),
            config: ConfigId([7; 16]),
            slices: 1,
            hosts: BTreeMap::from([("a".into(), 1), ("b".into(), 1)]),
            services: vec![Service::shared(SERVICE)],
        }
    }
}

/// A violation of an invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Name of the violated invariant.
    pub invariant: &'static str,
    /// Description of the violation.
    pub text: String,
}
