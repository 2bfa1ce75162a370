//! The choices of an exploration, and what it may find.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::node::{Mutation, Partition};
use onemac_core::service::Service;
use onemac_core::time::Timing;
use onemac_core::view::{Cluster, DefinitionId};

use crate::step::Kind;

/// The one service.
pub const SERVICE: &str = "dns";

/// The choices of an exploration.
#[derive(Clone, Debug)]
pub struct Config {
    /// The protocol's timing.
    pub timing: Timing,
    /// Behaviour of a part of the cluster that has lost the rest.
    pub partition: Partition,
    /// Rule of the protocol that is left out.
    pub mutation: Option<Mutation>,
    /// Limit on faults.
    pub faults: u8,
    /// Kinds of faults.
    pub kinds: Vec<Kind>,
    /// Whether each kind happens once at most.
    pub once: bool,
    /// Whether the operator gives admin commands.
    pub commands: bool,
    /// Longest delay of a report or of a kernel's change, in ticks.
    pub slow: u64,
}

impl Config {
    /// The length of a tick: half a heartbeat, in nanoseconds.
    pub fn tick_ns(&self) -> u64 {
        self.timing.heartbeat.as_nanos() as u64 / 2
    }

    /// Ticks after the last fault within which every slice has its owner again: four expiries and six heartbeats
    /// (docs/protocol.md), and the ten seconds for which a host that was in trouble stays aside.
    pub fn bound(&self) -> u8 {
        let bound = self.timing.expiry() * 4 + self.timing.heartbeat * 6 + Duration::from_secs(10);
        (bound.as_nanos() as u64).div_ceil(self.tick_ns()) as u8
    }

    /// Cluster definition that both hosts share.
    pub fn cluster(&self) -> Cluster {
        Cluster {
            name: "explore".into(),
            definition: DefinitionId([7; 16]),
            slices: 1,
            hosts: BTreeMap::from([("a".into(), 1), ("b".into(), 1)]),
            services: vec![Service::shared(SERVICE)],
        }
    }
}

/// A promise that was broken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Name of the promise.
    pub promise: &'static str,
    /// Description of the violation.
    pub text: String,
}
