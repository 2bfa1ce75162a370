//! Statistics of a run, with which tests verify that it exercised what it should.

use std::collections::BTreeMap;

/// Event counters.
#[derive(Clone, Debug, Default)]
pub struct Counts {
    /// Number of injected faults, by [`Fault::kind`](crate::fault::Fault::kind).
    pub faults: BTreeMap<String, u64>,
    /// Number of runs in which the impact of a single faulty host or of operator actions was
    /// checked.
    pub impact_checked: u64,
    /// Number of datagrams sent.
    pub datagrams: u64,
    /// Number of IPv4 probes sent to the router, which count against its ARP rate limit.
    pub router_probes: u64,
    /// Number of kernel changes.
    pub commits: u64,
    /// Number of leases that expired while their agents were running or paused.
    pub lost_leases: u64,
    /// Number of times that a host acquired or released slices.
    pub moves: u64,
    /// Number of times that a host lost connections.
    pub connection_losses: u64,
    /// Number of requests for connection lists.
    pub list_requests: u64,
    /// Number of connection lists that arrived in time.
    pub lists: u64,
    /// Number of connection lists that arrived after the slice had been released.
    pub late_lists: u64,
    /// Number of times that a host became active for a service.
    pub activations: u64,
    /// Number of times that a stopping host gave up open connections.
    pub stop_timeouts: u64,
    /// Number of agents that found a persistent drain when they started.
    pub drained_starts: u64,
    /// Number of times that a host asked its kernel to answer some slices early.
    pub early_takeovers: u64,
}

impl Counts {
    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Counts) {
        for (kind, count) in &other.faults {
            *self.faults.entry(kind.clone()).or_default() += count;
        }

        self.impact_checked += other.impact_checked;
        self.datagrams += other.datagrams;
        self.router_probes += other.router_probes;
        self.commits += other.commits;
        self.lost_leases += other.lost_leases;
        self.moves += other.moves;
        self.connection_losses += other.connection_losses;
        self.list_requests += other.list_requests;
        self.lists += other.lists;
        self.late_lists += other.late_lists;
        self.activations += other.activations;
        self.stop_timeouts += other.stop_timeouts;
        self.drained_starts += other.drained_starts;
        self.early_takeovers += other.early_takeovers;
    }
}
