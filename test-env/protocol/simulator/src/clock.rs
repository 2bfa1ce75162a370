//! Simulated real time and the hosts' local clocks.

use std::time::Duration;

use onemac_core::time::Time;

/// Real time in nanoseconds since the start of the simulation, valid for up to four hours. Hosts
/// cannot read it.
pub type SimTime = u64;

/// One millisecond of real time.
pub const MS: SimTime = 1_000_000;

/// Converts a duration to nanoseconds of real time.
pub fn nanos(d: Duration) -> SimTime {
    d.as_nanos() as SimTime
}

/// A host's clock, which has an arbitrary offset and may run fast or slow.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clock {
    /// The clock's reading at the start of the simulation.
    pub origin: u64,
    /// Drift from real time in parts per million. Positive if the clock runs fast.
    pub fast_ppm: i64,
    /// Total real time for which the clock has been stopped. Readings are only valid for times
    /// after the latest stop.
    pub stopped: SimTime,
}

impl Clock {
    /// Returns the clock's reading at real time `at`.
    pub fn read(&self, at: SimTime) -> Time {
        let running_time = at.saturating_sub(self.stopped);
        Time(self.origin + running_time * self.rate_ppm() / 1_000_000)
    }

    /// Converts a duration measured by this clock to real time.
    pub fn to_real_duration(&self, d: Duration) -> SimTime {
        self.to_real_time(Time(self.origin + nanos(d))) - self.stopped
    }

    /// Returns the earliest real time at which the clock reads at least `time`.
    pub fn to_real_time(&self, time: Time) -> SimTime {
        let passed = time.0.saturating_sub(self.origin);
        self.stopped + passed.saturating_mul(1_000_000).div_ceil(self.rate_ppm())
    }

    fn rate_ppm(&self) -> u64 {
        (1_000_000 + self.fast_ppm).unsigned_abs()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadline_conversion_matches_clock_reading() {
        for fast_ppm in [-30_000, -1, 0, 17, 30_000] {
            let clock = Clock {
                origin: 12_345,
                fast_ppm,
                stopped: 0,
            };
            for at in [0, 1, MS, 3_333_333_333, 77 * MS + 1] {
                let shown = clock.read(at);
                let when = clock.to_real_time(shown);
                assert!(when <= at && clock.read(when) >= shown);
                assert!(when == 0 || clock.read(when - 1) < shown);
            }
        }
    }
}
