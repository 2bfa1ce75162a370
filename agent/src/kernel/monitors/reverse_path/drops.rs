//! Decides whether the reverse path filter is dropping clients.

use std::time::Duration;

use onemac_core::time::Time;

/// The length of a series of drops that counts. A client sends its SYN three times within 3 s.
const CLIENT_DROPS: u64 = 3;
/// A series ends after this time without a drop.
const QUIET: Duration = Duration::from_secs(10);

/// Two packet counters, neither of which is evidence on its own.
#[derive(Clone, Copy, Debug)]
pub(super) struct Counters {
    /// The packets that the filter has dropped, for any address.
    pub dropped: u64,
    /// The packets for a VIP whose source is routed through another interface. That lookup ignores
    /// firewall marks, so the filter may have accepted them.
    pub failed_for_vip: u64,
}

/// The recent drops of packets for a VIP.
#[derive(Debug, Default)]
pub(super) struct Drops {
    previous: Option<Counters>,
    series_length: u64,
    last_drop_at: Time,
}

impl Drops {
    pub fn record(&mut self, now: Time, counters: Counters) {
        let previous = self.previous.replace(counters).unwrap_or(counters);
        let dropped = counters.dropped.saturating_sub(previous.dropped);
        // This counter starts again when the rules are reinstalled.
        let failed_for_vip = counters
            .failed_for_vip
            .saturating_sub(previous.failed_for_vip);

        if now.since(self.last_drop_at) >= QUIET {
            self.series_length = 0;
        }

        let dropped_for_vip = dropped.min(failed_for_vip);
        if dropped_for_vip > 0 {
            self.series_length += dropped_for_vip;
            self.last_drop_at = now;
        }
    }

    pub fn affect_clients(&self, now: Time) -> bool {
        self.series_length >= CLIENT_DROPS && now.since(self.last_drop_at) < QUIET
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds of the first minute in which clients count as affected. `counters` gives
    /// the two counters for each second.
    fn affected_seconds(counters: impl Fn(u64) -> [u64; 2]) -> Vec<u64> {
        let mut drops = Drops::default();
        let is_affected = |second: &u64| {
            let now = Time::from_millis(second * 1000);
            let [dropped, failed_for_vip] = counters(*second);
            drops.record(
                now,
                Counters {
                    dropped,
                    failed_for_vip,
                },
            );
            drops.affect_clients(now)
        };
        (0..60).filter(is_affected).collect()
    }

    #[test]
    fn drops_count_until_they_stop() {
        let one_per_second = |second: u64| [1000 + second.min(20); 2];
        assert_eq!(affected_seconds(one_per_second), Vec::from_iter(3..30));
    }

    #[test]
    fn drops_for_other_addresses_do_not_count() {
        assert!(affected_seconds(|second| [second * 100, 0]).is_empty());
    }

    #[test]
    fn packets_that_the_filter_accepts_do_not_count() {
        assert!(affected_seconds(|second| [0, second * 100]).is_empty());
    }

    #[test]
    fn occasional_packets_do_not_count() {
        assert!(affected_seconds(|second| [second / QUIET.as_secs(); 2]).is_empty());
    }

    #[test]
    fn reset_of_a_counter_is_not_a_drop() {
        let reset = |second| [second * 100, if second < 5 { 500 } else { 0 }];
        assert!(affected_seconds(reset).is_empty());
    }
}
