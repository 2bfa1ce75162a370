//! Counts the agents that were killed just after their start, as by a memory limit.
//!
//! Such an agent sends a heartbeat, but acknowledges none. If the next one follows at once, the
//! peers take the series for a host that cannot hear them, and their own leases expire.
//!
//! A killed agent can record nothing, so each run counts itself until it has lasted or has exited.

use std::fs;
use std::path::Path;
use std::time::Duration;

use onemac_core::time::Time;
use serde::{Deserialize, Serialize};

use crate::util::files;

const FILE: &str = "short-runs.json";

/// An agent that has run its event loop for this long no longer counts.
pub const SHORT_RUN: Duration = Duration::from_secs(3);
/// The wait before a start that follows two short runs. It never grows.
const DELAY: Duration = Duration::from_secs(5);
/// So long after the last start, the peers have taken over, even if that start was slow.
const SERIES_GAP: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize)]
struct Series {
    boot: String,
    last_started_at: Time,
    runs: u32,
}

/// Counts this run as a short one until it is dropped, or until [`clear`] is called.
pub struct Guard<'a>(&'a Path);

impl<'a> Guard<'a> {
    pub fn begin(run_dir: &'a Path, now: Time) -> Self {
        let earlier_runs = load(run_dir).map_or(0, |series| series.runs);
        let series = Series {
            boot: files::boot_id(),
            last_started_at: now,
            runs: earlier_runs.saturating_add(1),
        };

        // Without the file, the next agent merely starts at once.
        let _ = files::write(&run_dir.join(FILE), &series);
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
    let _ = fs::remove_file(run_dir.join(FILE));
}

/// Returns how long a new agent must wait before it starts, if it has peers.
pub fn delay(run_dir: &Path, now: Time) -> Duration {
    match load(run_dir) {
        Some(series) if series.runs >= 2 && now.since(series.last_started_at) < SERIES_GAP => DELAY,
        _ => Duration::ZERO,
    }
}

fn load(run_dir: &Path) -> Option<Series> {
    let series: Series = files::read(&run_dir.join(FILE))?;
    (series.boot == files::boot_id()).then_some(series)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts an agent that is killed at once, and returns the wait for the next one.
    fn kill_at_start(run_dir: &Path, now: Time) -> Duration {
        std::mem::forget(Guard::begin(run_dir, now));
        delay(run_dir, now)
    }

    #[test]
    fn wait_follows_the_second_short_run_and_never_grows() {
        let dir = tempfile::tempdir().unwrap();
        let starts = [0, 1, 7, 13].map(|second| Time::from_millis(second * 1000));

        let delays = starts.map(|now| kill_at_start(dir.path(), now));
        assert_eq!(delays, [Duration::ZERO, DELAY, DELAY, DELAY]);

        let much_later = starts[3] + SERIES_GAP;
        assert_eq!(delay(dir.path(), much_later), Duration::ZERO);
    }

    #[test]
    fn run_that_ends_by_itself_ends_the_series() {
        let dir = tempfile::tempdir().unwrap();
        let now = Time::default();

        kill_at_start(dir.path(), now);
        drop(Guard::begin(dir.path(), now));
        assert_eq!(kill_at_start(dir.path(), now), Duration::ZERO);
    }
}
