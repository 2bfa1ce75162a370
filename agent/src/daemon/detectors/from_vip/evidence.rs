//! Decides when to scan for connections from a VIP, and when they have failed often enough for a
//! warning. A scan takes milliseconds, so a cheap counter of retransmitted SYNs triggers it.

use std::time::Duration;

use onemac_core::time::Time;

use super::scan::Attempt;

/// Interval between reads of the counter, and between scans while there is a suspicion.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Pause after a scan that has settled the question, because the counter of a public server rises
/// all the time.
const SCAN_PAUSE: Duration = Duration::from_secs(10);
/// Longest time without a scan. A program may give up before its SYN is retransmitted.
const MAX_SCAN_INTERVAL: Duration = Duration::from_mins(1);

const SIGHTINGS_FOR_WARNING: u32 = 3;
/// Time without a sighting after which the earlier ones are forgotten, and the warning ends.
const QUIET_TIME: Duration = Duration::from_mins(2);

pub(super) struct Evidence {
    due: Time,
    scanned_at: Time,
    syn_retransmits: u64,
    sightings: Option<Sightings>,
    /// Until when one sighting is enough, because the previous agent has warned.
    suspected_until: Time,
}

/// The recent scans that have found a failing attempt.
struct Sightings {
    /// The warning keeps naming this one, because each change of its text is logged.
    first: Attempt,
    count: u32,
    last_at: Time,
}

impl Evidence {
    pub(super) fn new(now: Time) -> Self {
        Evidence {
            due: now + POLL_INTERVAL,
            scanned_at: now,
            syn_retransmits: 0,
            sightings: None,
            suspected_until: now,
        }
    }

    pub(super) fn after_warning(now: Time) -> Self {
        Evidence {
            due: now,
            suspected_until: now + QUIET_TIME,
            ..Evidence::new(now)
        }
    }

    /// Returns the attempt to warn about.
    pub(super) fn confirmed(&self) -> Option<Attempt> {
        let sightings = self.sightings.as_ref()?;
        (sightings.count >= SIGHTINGS_FOR_WARNING).then_some(sightings.first)
    }

    pub(super) fn is_due(&self, now: Time) -> bool {
        now >= self.due
    }

    /// Takes the kernel's counter, and returns whether to scan now.
    pub(super) fn poll(&mut self, now: Time, syn_retransmits: u64) -> bool {
        let has_retransmitted = syn_retransmits != self.syn_retransmits;
        self.syn_retransmits = syn_retransmits;
        self.due = now + POLL_INTERVAL;

        let is_overdue = now.since(self.scanned_at) >= MAX_SCAN_INTERVAL;
        has_retransmitted || is_overdue || self.has_suspicion(now)
    }

    fn has_suspicion(&self, now: Time) -> bool {
        self.sightings.is_some() || now < self.suspected_until
    }

    pub(super) fn record_scan(&mut self, now: Time, failing: Option<Attempt>) {
        self.scanned_at = now;
        if let Some(attempt) = failing {
            self.add_sighting(now, attempt);
        }
        self.sightings
            .take_if(|sightings| now.since(sightings.last_at) >= QUIET_TIME);

        let is_settled = match failing {
            Some(_) => self.confirmed().is_some(),
            None => !self.has_suspicion(now),
        };
        if is_settled {
            self.due = now + SCAN_PAUSE;
        }
    }

    fn add_sighting(&mut self, now: Time, attempt: Attempt) {
        let sightings = self.sightings.get_or_insert(Sightings {
            first: attempt,
            count: 0,
            last_at: now,
        });
        sightings.count += if now < self.suspected_until {
            SIGHTINGS_FOR_WARNING
        } else {
            1
        };
        sightings.last_at = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Hour {
        scans: u64,
        warned_seconds: Vec<u64>,
    }

    /// Runs for an hour. The arguments give the counter and the sockets' state at each second.
    fn run(counter: fn(u64) -> u64, is_failing: fn(u64) -> bool) -> Hour {
        let attempt = Attempt {
            local: ([192, 0, 2, 80], 40_000).into(),
            remote: ([198, 51, 100, 7], 25).into(),
        };
        let mut evidence = Evidence::new(Time(0));
        let mut hour = Hour::default();

        for second in 0..3600 {
            let now = Time(0) + Duration::from_secs(second);
            if evidence.is_due(now) && evidence.poll(now, counter(second)) {
                hour.scans += 1;
                evidence.record_scan(now, is_failing(second).then_some(attempt));
            }
            if evidence.confirmed().is_some() {
                hour.warned_seconds.push(second);
            }
        }
        hour
    }

    #[test]
    fn healthy_host_scans_rarely() {
        assert_eq!(run(|_| 0, |_| false).scans, 59);
        assert_eq!(run(|second| second, |_| false).scans, 360);
    }

    #[test]
    fn rare_short_failures_raise_no_warning() {
        let hour = run(|second| second / 300, |second| second % 300 < 4);
        assert!(hour.warned_seconds.is_empty());
    }

    #[test]
    fn intermittent_failures_raise_one_warning_that_ends() {
        let hour = run(|second| second / 4, |second| second < 600 && second % 4 < 2);
        let end = 596 + QUIET_TIME.as_secs();
        let first = hour.warned_seconds[0];
        let last = *hour.warned_seconds.last().unwrap();

        assert!(first <= 12, "{first}");
        assert!((end - SCAN_PAUSE.as_secs()..=end).contains(&last), "{last}");
        assert_eq!(hour.warned_seconds, Vec::from_iter(first..=last));
    }

    #[test]
    fn failures_without_retransmissions_are_found() {
        assert_eq!(run(|_| 0, |_| true).warned_seconds[0], 64);
    }

    #[test]
    fn one_sighting_renews_the_previous_agents_warning() {
        let attempt = Attempt {
            local: ([192, 0, 2, 80], 40_000).into(),
            remote: ([198, 51, 100, 7], 25).into(),
        };
        let mut evidence = Evidence::after_warning(Time(0));
        evidence.record_scan(Time(0), None);
        assert!(evidence.confirmed().is_none());

        let now = Time(0) + POLL_INTERVAL;
        assert!(evidence.is_due(now) && evidence.poll(now, 0));
        evidence.record_scan(now, Some(attempt));
        assert!(evidence.confirmed().is_some());
    }
}
