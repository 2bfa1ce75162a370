//! Decides how long a check waits before its next attempt.
//!
//! It waits for `interval` while results can still change the state, and for `healthy_interval`
//! once `rise` attempts in a row have passed.

use core::time::Duration;

use super::Rules;

/// The recent results of one check, as far as they decide its schedule.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    rules: Rules,
    backs_off: bool,
    passes_in_a_row: u8,
    failures_in_a_row: u8,
    delay: Duration,
}

impl Pace {
    /// Creates the pace of a check on this host, which keeps to `interval` while it fails.
    #[must_use]
    pub fn local(rules: Rules) -> Self {
        Pace {
            rules,
            backs_off: false,
            passes_in_a_row: 0,
            failures_in_a_row: 0,
            delay: rules.interval,
        }
    }

    /// Creates the pace of a check of another machine. After `fall` failures, each further one
    /// lengthens the delay by a quarter, up to `healthy_interval`.
    ///
    /// A firewall's rate limit counts rejected connections too. Without this, the attempts during
    /// one outage would trip the limit, and then keep it tripped for good.
    #[must_use]
    pub fn remote(rules: Rules) -> Self {
        Pace {
            backs_off: true,
            ..Pace::local(rules)
        }
    }

    /// Records a result, and returns the time from that attempt to the next.
    pub fn record(&mut self, has_passed: bool) -> Duration {
        if has_passed {
            self.passes_in_a_row = self.passes_in_a_row.saturating_add(1);
            self.failures_in_a_row = 0;
        } else {
            self.passes_in_a_row = 0;
            self.failures_in_a_row = self.failures_in_a_row.saturating_add(1);
        }

        let longest = self.rules.healthy_interval.unwrap_or(self.rules.interval);
        self.delay = if self.passes_in_a_row >= self.rules.rise.max(1) {
            longest
        } else if self.backs_off && self.failures_in_a_row > self.rules.fall.max(1) {
            (self.delay + self.delay / 4).min(longest)
        } else {
            self.rules.interval
        };
        self.delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULES: Rules = Rules {
        interval: Duration::from_secs(16),
        healthy_interval: Some(Duration::from_secs(30)),
        timeout: Duration::from_secs(1),
        fall: 2,
        rise: 2,
    };

    fn delays<const N: usize>(mut pace: Pace, results: [bool; N]) -> [u64; N] {
        results.map(|has_passed| pace.record(has_passed).as_secs())
    }

    #[test]
    fn healthy_interval_applies_from_rise_passes_until_a_failure() {
        let results = [true, true, true, false, true, true];
        assert_eq!(
            delays(Pace::local(RULES), results),
            [16, 30, 30, 16, 16, 30]
        );
    }

    #[test]
    fn only_a_remote_check_slows_down_after_its_retries() {
        let results = [false, false, false, false, false, true, false];
        assert_eq!(delays(Pace::local(RULES), results), [16; 7]);
        assert_eq!(
            delays(Pace::remote(RULES), results),
            [16, 16, 20, 25, 30, 16, 16]
        );
    }

    #[test]
    fn interval_always_applies_without_healthy_interval() {
        let rules = Rules {
            healthy_interval: None,
            ..RULES
        };
        let results = [true, true, false, false, false, false];
        assert_eq!(delays(Pace::remote(rules), results), [16; 6]);
    }
}
