//! A wave: the passes in which the same clients are tickled, at growing intervals.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use onemac_config::ClusterConfig;
use onemac_core::time::Time;

use super::list::{BootId, Connection, Page};

/// The shortest wait for a failed host, which outlasts the usual pause of a virtual machine.
const MIN_WAIT: Duration = Duration::from_secs(20);
/// The pause after the first pass. Each later one is twice as long as the one before.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
/// Leaves time for a takeover and for lost segments, however short `drain_timeout` is.
const MIN_REPEAT_TIME: Duration = Duration::from_secs(10);

/// How long to wait for a failed host, and for how long to tickle its clients.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// The wait before a connection is given up, unless its service has `cut_connections`.
    pub wait: Duration,
    /// The owner of a slice may withhold its resets for this long.
    pub repeat_for: Duration,
}

impl Timing {
    /// Returns the timing that follows from a config.
    pub fn of(config: &ClusterConfig) -> Self {
        let timing = &config.timing;
        Timing {
            wait: MIN_WAIT.max(timing.reset_after * 2 + timing.lease),
            repeat_for: MIN_REPEAT_TIME.max(timing.drain_timeout),
        }
    }
}

/// Identifies a wave.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WaveId {
    /// The wave for those connections of a peer's list that have the same wait.
    Peer {
        /// The host that had the connections.
        host: String,
        /// The boot in which it had them.
        boot: BootId,
        /// Whether their service has `cut_connections`.
        is_cut: bool,
    },
    /// The wave for the connections that this host has closed while it was cut off.
    Own,
}

/// A request to tickle some connections once.
#[derive(Clone, Debug)]
pub struct Pass {
    /// The wave that this pass belongs to.
    pub wave: WaveId,
    /// Whether these connections have not been tickled before.
    pub is_first: bool,
    /// Whether the host is known to have rebooted.
    pub has_rebooted: bool,
    pub(super) source: Source,
}

/// Where the connections of a pass are.
#[derive(Clone, Debug)]
pub(super) enum Source {
    Pages { pages: Vec<Arc<Page>>, is_cut: bool },
    Batches(Vec<Arc<Vec<Connection>>>),
}

impl Pass {
    /// Returns the connections. This takes too long for the event loop.
    pub fn connections(&self) -> BTreeSet<Connection> {
        match &self.source {
            Source::Pages { pages, is_cut } => listed_connections(pages, *is_cut),
            Source::Batches(batches) => batches.iter().flat_map(|it| it.iter().copied()).collect(),
        }
    }
}

fn listed_connections(pages: &[Arc<Page>], is_cut: bool) -> BTreeSet<Connection> {
    let groups = pages.iter().flat_map(|page| &page.groups);

    let mut connections = BTreeSet::new();
    for group in groups.filter(|group| group.is_cut == is_cut) {
        let server = group.server;
        let clients = group.clients.iter();
        connections.extend(clients.map(|&client| Connection { server, client }));
    }
    connections
}

/// The schedule of a wave that has begun.
#[derive(Debug)]
pub(super) struct Wave {
    ends_at: Time,
    /// `None` once the wave is over.
    next_pass_at: Option<Time>,
    passes: u32,
}

impl Wave {
    /// Returns a wave whose first pass is due.
    pub fn begin(now: Time, timing: Timing) -> Self {
        Wave {
            ends_at: now + timing.repeat_for,
            next_pass_at: Some(now),
            passes: 0,
        }
    }

    /// Returns a wave that is over without a pass.
    pub fn skipped(now: Time) -> Self {
        Wave {
            ends_at: now,
            next_pass_at: None,
            passes: 0,
        }
    }

    /// Returns since when a pass is due, if one is.
    pub fn due_since(&self, now: Time) -> Option<Time> {
        self.next_pass_at.filter(|&at| at <= now)
    }

    /// Schedules the pass after one that has ended.
    pub fn finish_pass(&mut self, now: Time) {
        let pause = FIRST_PAUSE * 2_u32.saturating_pow(self.passes);
        self.passes += 1;
        self.next_pass_at = (now < self.ends_at).then(|| self.ends_at.min(now + pause));
    }

    pub fn is_over(&self) -> bool {
        self.next_pass_at.is_none()
    }
}
