//! Counts the agents that were killed just after their start, as by a memory limit.
//!
//! Such an agent sends a heartbeat, but acknowledges none. If the next one follows at once, the
//! peers take the series for a host that cannot hear them, and their own leases expire.
//!
//! A killed agent can record nothing, so each run counts itself until it has lasted or has exited.

use std::path::Path;
use std::time::Duration;

use onemac_core::time::{Time, Timing};
use serde::{Deserialize, Serialize};

use super::boot_file::BootFile;
use super::catalog::SHORT_RUNS;

/// An agent that has run its event loop for this long no longer counts.
pub const SHORT_RUN: Duration = Duration::from_secs(3);
/// This outlasts the longest lease, and leaves room within the 90 s that systemd allows for a start.
const MAX_DELAY: Duration = Duration::from_secs(75);
/// So long after the last start, the peers have taken over, even if that start was slow.
const SERIES_GAP: Duration = Duration::from_mins(1);

#[derive(Serialize, Deserialize)]
struct Series {
    last_started_at: Time,
    runs: u32,
}

/// Counts this run as a short one until it is dropped, or until [`clear`] is called.
pub struct Guard<'a>(&'a Path);

impl<'a> Guard<'a> {
    pub fn begin(run_dir: &'a Path, now: Time) -> Self {
        let earlier_runs = load(run_dir).map_or(0, |series| series.runs);
        let series = Series {
            last_started_at: now,
            runs: earlier_runs.saturating_add(1),
        };

        // Without the file, the next agent merely starts at once.
        let _ = BootFile::new(run_dir, &SHORT_RUNS, series).write();
        Guard(run_dir)
    }
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        clear(self.0);
    }
}

/// Ends the series, because this agent has lasted or is exiting by itself.
pub fn clear(run_dir: &Path) {
    SHORT_RUNS.remove(run_dir);
}

/// Returns whether a new agent must wait before it starts, if it has peers.
pub fn must_wait(run_dir: &Path, now: Time) -> bool {
    load(run_dir)
        .is_some_and(|series| series.runs >= 2 && now.since(series.last_started_at) < SERIES_GAP)
}

/// Returns the length of that wait, which does not grow with the series.
///
/// The peers must have time to declare this host down and to agree on a view without it. If
/// possible, it is also back well before they reset its connections.
///
/// That is impossible unless `reset_after` is well above the lease, and the wait can then cost the
/// host its connections.
pub fn delay(timing: Timing, reset_after: Duration) -> Duration {
    let needed = timing.expiry() + timing.heartbeat * 3;
    let ample = timing.expiry() * 3;

    (reset_after / 2).min(ample).max(needed).min(MAX_DELAY)
}

fn load(run_dir: &Path) -> Option<Series> {
    BootFile::open(run_dir, &SHORT_RUNS).value
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts an agent that is killed at once, and returns whether the next one must wait.
    fn kill_at_start(run_dir: &Path, now: Time) -> bool {
        std::mem::forget(Guard::begin(run_dir, now));
        must_wait(run_dir, now)
    }

    #[test]
    fn wait_follows_the_second_short_run() {
        let dir = tempfile::tempdir().unwrap();
        let starts = [0, 1, 7, 13].map(|second| Time::from_millis(second * 1000));

        let waits = starts.map(|now| kill_at_start(dir.path(), now));
        assert_eq!(waits, [false, true, true, true]);

        let much_later = starts[3] + SERIES_GAP;
        assert!(!must_wait(dir.path(), much_later));
    }

    fn delay_ms(lease_ms: u64, reset_after_ms: u64) -> u128 {
        let timing = Timing {
            heartbeat: Duration::from_millis(100),
            lease: Duration::from_millis(lease_ms),
        };
        delay(timing, Duration::from_millis(reset_after_ms)).as_millis()
    }

    #[test]
    fn wait_ends_before_connections_are_reset() {
        assert_eq!(delay_ms(800, 5000), 2500);
        assert_eq!(delay_ms(3000, 5000), 3507);
        assert_eq!(delay_ms(800, 600_000), 2610);
    }

    #[test]
    fn wait_outlasts_the_lease_whatever_reset_after_is() {
        assert_eq!(delay_ms(800, 0), 1170);
        assert_eq!(delay_ms(8000, 5000), 8820);
        assert_eq!(delay_ms(60_000, 600_000), 75_000);
    }

    #[test]
    fn run_that_ends_by_itself_ends_the_series() {
        let dir = tempfile::tempdir().unwrap();
        let now = Time::default();

        kill_at_start(dir.path(), now);
        drop(Guard::begin(dir.path(), now));
        assert!(!kill_at_start(dir.path(), now));
    }
}
