//! Remembers the connections that this host has closed while it was cut off from their clients.
//!
//! The kernel sends each reset only once, and no peer wakes these clients if the host returns.
//!
//! A host counts as cut off while it is joining, has a delivery failure, gets no reply from its
//! router, or misses all probes of an IP version without seeing clients. A planned stop does not
//! count. The wave begins when the host serves and is no longer cut off.

use std::sync::Arc;

use onemac_core::time::Time;

use super::hosts::Reach;
use super::list::{Connection, MAX_CONNECTIONS};
use super::wave::{Pass, Source, Timing, Wave, WaveId};

/// Connections that this host has closed, through `cut_connections` or at `drain_timeout`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Closed {
    /// When it began to close them.
    pub started_at: Time,
    /// The connections.
    pub connections: Vec<Connection>,
}

/// The closed connections whose clients may not have been told.
#[derive(Debug, Default)]
pub(super) struct Untold {
    batches: Vec<Arc<Vec<Connection>>>,
    last_cut_off_at: Option<Time>,
    can_tell: bool,
    wave: Option<Wave>,
    has_had_pass: bool,
}

impl Untold {
    /// Follows this host's state. A wave that is interrupted begins again.
    pub fn update(&mut self, now: Time, reach: Reach) {
        if reach == Reach::CutOff {
            self.last_cut_off_at = Some(now);
        }

        self.can_tell = reach == Reach::Serving;
        if !self.can_tell {
            self.wave = None;
        }
    }

    /// Keeps the connections if this host has been cut off since it began to close them.
    pub fn record(&mut self, closed: Closed) {
        let was_cut_off = self.last_cut_off_at >= Some(closed.started_at);
        let kept: usize = self.batches.iter().map(|batch| batch.len()).sum();

        let mut connections = closed.connections;
        connections.truncate(MAX_CONNECTIONS - kept);
        if !was_cut_off || connections.is_empty() {
            return;
        }

        connections.shrink_to_fit();
        self.batches.push(Arc::new(connections));
        self.wave = None;
        self.has_had_pass = false;
    }

    /// Returns a pass that is due, and since when.
    pub fn next_pass(&mut self, now: Time, timing: Timing) -> Option<(Time, Pass)> {
        if !self.can_tell || self.batches.is_empty() {
            return None;
        }

        let wave = self.wave.get_or_insert_with(|| Wave::begin(now, timing));
        let due_since = wave.due_since(now)?;
        let pass = Pass {
            wave: WaveId::Own,
            is_first: !self.has_had_pass,
            has_rebooted: false,
            source: Source::Batches(self.batches.clone()),
        };
        Some((due_since, pass))
    }

    pub fn is_wave_running(&self) -> bool {
        self.wave.is_some()
    }

    /// Schedules the next pass, or forgets the connections after the last one.
    pub fn finish_pass(&mut self, now: Time) {
        let Some(wave) = &mut self.wave else { return };
        wave.finish_pass(now);
        self.has_had_pass = true;

        if wave.is_over() {
            self.batches.clear();
            self.wave = None;
        }
    }
}
