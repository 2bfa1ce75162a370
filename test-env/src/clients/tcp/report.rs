//! Summarises a pool of long-lived connections by state.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::connection::{CloseReason, ConnectionStats};

/// A snapshot of a connection pool's state.
#[derive(Clone, Debug)]
pub struct Report {
    /// Number of open connections, including stalled ones.
    pub alive: usize,
    /// Number of open connections that have waited for an echo for longer than the stall timeout.
    pub stalled: usize,
    /// Number of connections that the client closed gracefully.
    pub closed: usize,
    /// Number of connections that the peer reset.
    pub reset: usize,
    /// Number of connections that the peer closed.
    pub eof: usize,
    /// Number of connections on which a byte was lost, duplicated or corrupted.
    pub garbled: usize,
    /// Number of connections that failed with any other error, including those that were never
    /// established.
    pub error: usize,
    /// Longest wait for an echo on any connection.
    pub longest_gap: Duration,
    /// Number of open connections, keyed by host number.
    pub by_host: BTreeMap<u8, usize>,
    /// Number of bytes sent.
    pub sent: u64,
    /// Number of bytes echoed.
    pub answered: u64,
    /// Number of segments that the clients' kernel retransmitted.
    pub retransmitted: u64,
    /// Descriptions of the first few broken connections.
    pub broken: Vec<String>,
}

/// Maximum number of broken connections that a report describes.
const EXAMPLES: usize = 5;

impl Report {
    pub(super) fn new(all: &[ConnectionStats], patience: Duration) -> Self {
        let ended = |wanted: fn(CloseReason) -> bool| {
            all.iter()
                .filter(|seen| {
                    seen.ended
                        .as_ref()
                        .is_some_and(|ended| wanted(ended.reason))
                })
                .count()
        };
        let living = || all.iter().filter(|seen| seen.ended.is_none());
        let mut by_host = BTreeMap::new();
        for host in living().filter_map(|seen| seen.host) {
            *by_host.entry(host).or_default() += 1;
        }
        let is_broken = |seen: &&ConnectionStats| {
            seen.current_wait > patience
                || seen
                    .ended
                    .as_ref()
                    .is_some_and(|ended| ended.reason != CloseReason::Closed)
        };
        Self {
            alive: living().count(),
            stalled: living().filter(|seen| seen.current_wait > patience).count(),
            closed: ended(|how| how == CloseReason::Closed),
            reset: ended(|how| how == CloseReason::Reset),
            eof: ended(|how| how == CloseReason::Eof),
            garbled: ended(|how| how == CloseReason::Garbled),
            error: ended(|how| matches!(how, CloseReason::Error(_))),
            longest_gap: all
                .iter()
                .map(|seen| seen.longest_gap)
                .max()
                .unwrap_or_default(),
            by_host,
            sent: all.iter().map(|seen| seen.sent).sum(),
            answered: all.iter().map(|seen| seen.answered).sum(),
            retransmitted: all.iter().map(|seen| u64::from(seen.retransmitted)).sum(),
            broken: all
                .iter()
                .filter(is_broken)
                .take(EXAMPLES)
                .map(ConnectionStats::to_string)
                .collect(),
        }
    }

    /// Returns the number of connections that terminated abnormally.
    #[must_use]
    pub fn lost(&self) -> usize {
        self.reset + self.eof + self.garbled + self.error
    }

    /// Checks that no connection is broken or stalled.
    ///
    /// # Errors
    /// Returns an error that includes the report.
    pub fn ensure_unbroken(&self, when: &str) -> Result<()> {
        ensure!(
            self.lost() == 0 && self.stalled == 0,
            "{when}: connections were broken: {self}"
        );
        Ok(())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            alive,
            stalled,
            closed,
            reset,
            eof,
            garbled,
            error,
            ..
        } = self;
        let gap = self.longest_gap.as_secs_f64();
        write!(
            out,
            "{alive} alive ({stalled} stalled), {closed} closed, {reset} reset, {eof} ended by \
             the server, "
        )?;
        write!(
            out,
            "{garbled} garbled, {error} other errors; longest gap {gap:.3} s; "
        )?;
        write!(out, "{} of {} bytes answered, ", self.answered, self.sent)?;
        write!(
            out,
            "{} segments retransmitted; by host:",
            self.retransmitted
        )?;
        for (host, count) in &self.by_host {
            write!(out, " h{host} {count}")?;
        }
        self.broken
            .iter()
            .try_for_each(|broken| write!(out, "\n  {broken}"))
    }
}
