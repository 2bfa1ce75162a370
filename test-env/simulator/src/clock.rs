//! True time, and the clocks of the hosts.

use std::time::Duration;

use onemac_core::time::Time;

/// True time in nanoseconds since the world began, for up to four hours. No host can read it.
pub type At = u64;

/// A millisecond of true time.
pub const MS: At = 1_000_000;

/// Converts a duration into true time.
pub fn nanos(d: Duration) -> At {
    d.as_nanos() as At
}

/// Clock of a host: it starts at some value, and runs fast or slow.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clock {
    /// Reading at the beginning of the world.
    pub origin: u64,
    /// Deviation from true time, in millionths; positive if the clock is fast.
    pub fast_ppm: i64,
}

impl Clock {
    /// Returns the clock's reading.
    pub fn read(&self, at: At) -> Time {
        Time(self.origin + at * (1_000_000 + self.fast_ppm).unsigned_abs() / 1_000_000)
    }

    /// Returns the true length of a duration that this clock measures.
    pub fn lasts(&self, d: Duration) -> At {
        self.when(Time(self.origin + nanos(d)))
    }

    /// Returns the first moment at which the clock shows `time` or more.
    pub fn when(&self, time: Time) -> At {
        let passed = time.0.saturating_sub(self.origin);
        passed.saturating_mul(1_000_000).div_ceil((1_000_000 + self.fast_ppm).unsigned_abs())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_shows_a_time_when_it_says_it_will_and_not_before() {
        for fast_ppm in [-30_000, -1, 0, 17, 30_000] {
            let clock = Clock { origin: 12_345, fast_ppm };
            for at in [0, 1, MS, 3_333_333_333, 77 * MS + 1] {
                let shown = clock.read(at);
                let when = clock.when(shown);
                assert!(when <= at && clock.read(when) >= shown);
                assert!(when == 0 || clock.read(when - 1) < shown);
            }
        }
    }
}
