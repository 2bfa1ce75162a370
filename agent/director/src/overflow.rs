//! Detects that the connection table is full, from a kernel counter of the packets whose
//! connections did not fit.
//!
//! The number of entries is not a substitute, because listing millions of them takes minutes and
//! gives an inexact count.

use std::time::Duration;

use onemac_core::time::Time;

/// How long the table counts as full after the last packet that did not fit. Once there is room, a
/// connection is stored with its next packet.
const HOLD: Duration = Duration::from_mins(1);

/// Tracks the counter of packets that did not fit.
#[derive(Debug, Default)]
pub struct Overflow {
    packets: Option<u64>,
    increased_at: Option<Time>,
}

impl Overflow {
    /// Records a reading. The first one is only a baseline, because it includes packets from before
    /// the agent started.
    pub fn record(&mut self, now: Time, packets: u64) {
        let previous = self.packets.replace(packets);
        if previous.is_some_and(|previous| packets > previous) {
            self.increased_at = Some(now);
        }
    }

    /// Returns whether some connections are probably missing from the table.
    pub fn is_full(&self, now: Time) -> bool {
        self.increased_at.is_some_and(|at| now.since(at) < HOLD)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_is_full_for_a_minute_after_the_counter_increases() {
        let mut overflow = Overflow::default();
        let readings = [(0, 7), (2, 7), (4, 9), (62, 9), (64, 9), (66, 0), (68, 1)];
        let full = readings.map(|(seconds, packets)| {
            let now = Time::default() + Duration::from_secs(seconds);
            overflow.record(now, packets);
            overflow.is_full(now)
        });
        assert_eq!(full, [false, false, true, true, false, false, true]);
    }
}
