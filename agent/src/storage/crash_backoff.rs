//! Counts the agents that a panic has ended, so that a host which keeps crashing does not keep
//! taking clients and roles from its peers.

use std::path::Path;
use std::time::Duration;

use onemac_core::time::Time;
use serde::{Deserialize, Serialize};

use super::boot_file::BootFile;
use super::catalog::CRASHES;

/// The delay after each crash of a series. systemd allows 90 s for a start.
const DELAYS_S: [u64; 6] = [0, 5, 10, 20, 40, 60];
/// A crash begins a new series if the previous one is this old.
const SERIES_GAP: Duration = Duration::from_mins(10);

#[derive(Serialize, Deserialize)]
struct LastCrash {
    at: Time,
    earlier_crashes: usize,
}

/// Records that this agent is ending because of a panic.
pub fn record(run_dir: &Path, now: Time) {
    let earlier_crashes = match load(run_dir) {
        Some(last) if now.since(last.at) < SERIES_GAP => last.earlier_crashes.saturating_add(1),
        _ => 0,
    };

    let crash = LastCrash {
        at: now,
        earlier_crashes,
    };
    // Without the file, the next agent merely starts at once.
    let _ = BootFile::new(run_dir, &CRASHES, crash).write();
}

/// Returns how long a new agent must wait before it starts.
pub fn remaining_delay(run_dir: &Path, now: Time) -> Duration {
    let Some(last) = load(run_dir) else {
        return Duration::ZERO;
    };

    let delay_s = DELAYS_S[last.earlier_crashes.min(DELAYS_S.len() - 1)];
    Duration::from_secs(delay_s).saturating_sub(now.since(last.at))
}

fn load(run_dir: &Path) -> Option<LastCrash> {
    BootFile::open(run_dir, &CRASHES).value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_grows_within_a_series_of_crashes() {
        let dir = tempfile::tempdir().unwrap();
        let delays_s = [0, 1, 10, 30, 60, 120, 200, 900].map(|second| {
            let now = Time::from_millis(second * 1000);
            record(dir.path(), now);
            remaining_delay(dir.path(), now).as_secs()
        });
        assert_eq!(delays_s, [0, 5, 10, 20, 40, 60, 60, 0]);
    }
}
