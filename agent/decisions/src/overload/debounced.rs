//! A flag that ignores short disturbances.

use std::time::Duration;

use onemac_core::time::Time;

use super::WARNING_READINGS;

/// A flag that changes only after [`WARNING_READINGS`].
#[derive(Debug, Default)]
pub(super) struct Debounced {
    /// By how many the recent bad readings outnumber the good ones.
    pub(super) score: u8,
    pub(super) is_set: bool,
    first_bad_at: Time,
    last_reading_at: Time,
}

impl Debounced {
    pub(super) fn record(&mut self, now: Time, is_bad: bool) {
        self.last_reading_at = now;
        if self.score == 0 {
            self.first_bad_at = now;
        }

        if is_bad {
            self.score = WARNING_READINGS.min(self.score + 1);
            self.is_set |= self.score == WARNING_READINGS;
        } else {
            self.score = self.score.saturating_sub(1);
            self.is_set &= self.score > 0;
        }
    }

    /// Returns whether the flag is set, and the bad readings began at least this long ago.
    pub(super) fn has_lasted(&self, duration: Duration) -> bool {
        self.is_set && self.last_reading_at.since(self.first_bad_at) >= duration
    }
}
