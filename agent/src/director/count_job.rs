//! Reads the kernel's connections on a thread of its own, as often as the cost allows.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use onemac_config::{ClusterConfig, Service};
use onemac_core::time::Time;
use onemac_rules::Forward;

use super::connections::{self, ConnectionCounts};
use super::ipvs::Table;
use super::moved_slices::MovedSlices;
use super::nat_flows::{self, SharedFates};
use super::pool::{Key, Server};
use super::replication::slots::Slots;
use super::virtual_services::VirtualService;
use super::{forwards, ipvs_clients};
use crate::util::clock;

/// Minimum interval between regular connection counts.
const COUNT_INTERVAL: Duration = Duration::from_secs(2);
/// Pause after counting connections, as a multiple of the CPU time that it took. The second value
/// applies if servers have changed since the last count.
const COUNT_PAUSE: u32 = 20;
const COUNT_PAUSE_URGENT: u32 = 2;

/// Spaces the connection counts according to their cost.
#[derive(Default)]
pub struct CountSchedule {
    is_running: bool,
    /// Whether servers or slots have changed since the last count started.
    pub is_urgent: bool,
    /// When the last count finished, and how much CPU time it took.
    finished_at: Time,
    cpu_time: Duration,
}

impl CountSchedule {
    pub fn is_due(&self, now: Time) -> bool {
        !self.is_running && now >= self.finished_at + self.pause()
    }

    fn pause(&self) -> Duration {
        let regular_pause = self.cpu_time * COUNT_PAUSE;
        if !self.is_urgent {
            regular_pause.max(COUNT_INTERVAL)
        } else if regular_pause <= COUNT_INTERVAL {
            // Skip the pause if counting is cheap, because even a short pause would last until the
            // next tick.
            Duration::ZERO
        } else {
            self.cpu_time * COUNT_PAUSE_URGENT
        }
    }

    pub fn start(&mut self) {
        self.is_running = true;
        self.is_urgent = false;
    }

    pub fn finish(&mut self, now: Time, cpu_time: Duration) {
        self.is_running = false;
        self.finished_at = now;
        self.cpu_time = cpu_time;
    }
}

/// A copy of the worker's state, for counting connections on another thread.
pub struct CountJob {
    pub config: Arc<ClusterConfig>,
    pub services: Vec<Service>,
    pub servers: Vec<(Service, Vec<Server>)>,
    pub fates: SharedFates,
    pub table: Table,
    pub virtual_services: Vec<VirtualService>,
    pub forwarded: Vec<Forward>,
    pub seed: u32,
    pub slots_changed: BTreeMap<String, Time>,
    /// Servers whose connections cannot be counted keep their previous counts.
    pub previous_counts: BTreeMap<Key, u32>,
}

pub struct CountResult {
    pub counts: ConnectionCounts,
    pub started_at: Time,
    pub cpu_time: Duration,
}

impl CountJob {
    /// Moves the flows that are on the wrong server, and then counts the connections.
    pub fn run(&self) -> CountResult {
        let started_at = clock::now();
        let cpu_time_before = clock::thread_cpu_time();

        let mut counts = self.count_nftables();
        self.add_ipvs_counts(&mut counts);

        CountResult {
            counts,
            started_at,
            cpu_time: clock::thread_cpu_time().saturating_sub(cpu_time_before),
        }
    }

    fn count_nftables(&self) -> ConnectionCounts {
        let projected: Vec<Forward> = self
            .servers
            .iter()
            .filter_map(|(service, servers)| forwards::projected(&self.services, service, servers))
            .collect();
        let slots = Slots {
            seed: self.seed,
            forwards: &self.forwarded,
            coming: &projected,
            changed_at: &self.slots_changed,
        };

        let moved = MovedSlices::new(&self.config, self.seed);
        let mut counts = nat_flows::sweep(&self.config, &self.fates, &moved)
            .and_then(|tracked| {
                connections::count(&self.config, &self.servers, &tracked, &slots, &moved)
            })
            .inspect_err(log_count_error)
            .unwrap_or_else(|_| ConnectionCounts {
                live: self.previous_counts.clone(),
                ..ConnectionCounts::default()
            });

        counts.traffic = connections::forwarded_traffic(&self.servers, &self.forwarded)
            .inspect_err(log_count_error)
            .unwrap_or_default();
        counts
    }

    fn add_ipvs_counts(&self, counts: &mut ConnectionCounts) {
        if let Err(error) =
            ipvs_clients::find_remaining(counts, &self.servers, &self.virtual_services, &self.table)
        {
            log_count_error(&error);
            counts.remaining.clear();
        }

        match self.table.connections(&self.virtual_services) {
            Ok(usages) => connections::add_ipvs_usage(counts, &self.servers, &usages),
            Err(error) => {
                log_count_error(&error);
                for (server, &previous) in &self.previous_counts {
                    let count = counts.live.entry(server.clone()).or_default();
                    *count = previous.max(*count);
                }
            }
        }
    }
}

fn log_count_error(error: &impl Display) {
    tracing::debug!("cannot count the connections to real servers: {error}");
}
