//! Tells which clients' slices another director has taken over, according to the installed rules.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use onemac_config::ClusterConfig;
use onemac_director::replication::Endpoint;
use onemac_rules::SliceState;

use crate::config::setup;
use crate::kernel::netfilter::with_kept_socket;

/// The slices of each service. They are read on first use, which most configurations never reach.
/// If that fails, no slice counts as moved.
pub struct MovedSlices<'a> {
    config: &'a ClusterConfig,
    seed: u32,
    services: OnceCell<BTreeMap<String, ServiceSlices>>,
}

#[derive(Default)]
struct ServiceSlices {
    /// Slices that this director owns, or that are in a handover to or from it.
    served: BTreeSet<u32>,
    /// Slices of other directors in which this one still has connections.
    moving: BTreeSet<u32>,
}

impl<'a> MovedSlices<'a> {
    pub fn new(config: &'a ClusterConfig, seed: u32) -> Self {
        MovedSlices {
            config,
            seed,
            services: OnceCell::new(),
        }
    }

    /// Returns whether only another director accepts a client's new flows.
    pub fn is_elsewhere(&self, service: &str, (client, port): Endpoint) -> bool {
        let affinity = setup::affinity(self.config, service);
        let slice = affinity.slice_of(client, Some(port), self.config.slices, self.seed);
        self.of(service)
            .is_some_and(|slices| !slices.served.contains(&slice))
    }

    /// Returns whether this director still has connections in slices of other directors.
    pub fn has_connections_left(&self, service: &str) -> bool {
        self.of(service)
            .is_some_and(|slices| !slices.moving.is_empty())
    }

    fn of(&self, service: &str) -> Option<&ServiceSlices> {
        self.services
            .get_or_init(|| read().unwrap_or_default())
            .get(service)
    }
}

fn read() -> Option<BTreeMap<String, ServiceSlices>> {
    let installed = with_kept_socket(|rules| rules.read_back())
        .inspect_err(|error| tracing::debug!("cannot read the states of the slices: {error}"))
        .ok()??;

    let mut services = BTreeMap::new();
    for (name, states) in installed.services {
        let mut slices = ServiceSlices::default();
        // Foreign slices are not listed.
        for (slice, state) in states {
            if state == SliceState::Moving {
                slices.moving.insert(slice);
            } else {
                slices.served.insert(slice);
            }
        }
        services.insert(name, slices);
    }
    Some(services)
}
