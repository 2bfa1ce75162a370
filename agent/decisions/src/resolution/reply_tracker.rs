//! Tracks requests to one machine and decides when missing replies mean that it is unresponsive.

use std::time::Duration;

use onemac_core::time::Time;

/// Retry interval for an unanswered request, and the maximum number of fast retries. Later retries
/// use the normal interval.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const MAX_FAST_RETRIES: u32 = 8;
/// Request interval while any of the last 32 requests is unanswered, to find out quickly whether
/// the loss was a one-off.
const LOSSY_INTERVAL: Duration = Duration::from_millis(500);
/// Number of consecutive unanswered requests after which the machine is considered unresponsive.
const SILENT: u32 = 4;
/// Thresholds for lost replies among the last 32 requests. Above the first, a machine becomes
/// unresponsive. Above the second, it remains unresponsive.
const LOST: u32 = 8;
const LOST_RECOVERY_THRESHOLD: u32 = 3;

/// Request schedule and reply history for one machine.
#[derive(Clone, Copy, Debug)]
pub struct ReplyTracker {
    last_request: Option<Time>,
    /// Whether the last request is still waiting for a reply.
    open: bool,
    /// Number of consecutive unanswered requests.
    misses: u32,
    /// Bitmap of which of the last 32 requests got a reply.
    history: u32,
    silent: bool,
}

impl Default for ReplyTracker {
    fn default() -> Self {
        ReplyTracker {
            last_request: None,
            open: false,
            misses: 0,
            history: u32::MAX,
            silent: false,
        }
    }
}

impl ReplyTracker {
    /// Returns whether the next request is due and, if so, records it as sent. All received replies
    /// must be recorded before calling this.
    pub fn poll_request(&mut self, now: Time, interval: Duration) -> bool {
        let delay = self.shortened_interval().unwrap_or(interval).min(interval);
        if self.last_request.is_some_and(|at| now.since(at) < delay) {
            return false;
        }

        if self.open {
            self.misses += 1;
            self.history <<= 1;
            self.update_verdict();
        }

        self.last_request = Some(now);
        self.open = true;
        true
    }

    /// Returns the interval until the next request, if recent losses call for a shorter one.
    fn shortened_interval(&self) -> Option<Duration> {
        if self.open {
            (self.misses < MAX_FAST_RETRIES).then_some(RETRY_INTERVAL)
        } else if self.silent {
            // Probe more often once a machine starts responding again, to confirm its recovery
            // quickly.
            Some(RETRY_INTERVAL)
        } else if self.is_loss_free() {
            None
        } else {
            Some(LOSSY_INTERVAL)
        }
    }

    /// Returns when the last request was sent.
    pub fn last_request(&self) -> Option<Time> {
        self.last_request
    }

    /// Records a reply.
    pub fn record_reply(&mut self) {
        if self.open {
            self.open = false;
            self.misses = 0;
            self.history = self.history << 1 | 1;
            self.update_verdict();
        }
    }

    /// Discards the outstanding request. A reply that is missed while this host is stalled or has
    /// no link does not count as lost.
    pub fn discard_pending(&mut self) {
        self.open = false;
        self.misses = 0;
    }

    /// Returns whether all of the last 32 requests got a reply.
    pub fn is_loss_free(&self) -> bool {
        self.history == u32::MAX
    }

    /// Returns whether the machine has stopped replying or is losing too many replies.
    pub fn is_unresponsive(&self) -> bool {
        self.silent
    }

    fn update_verdict(&mut self) {
        let tolerated = if self.silent {
            LOST_RECOVERY_THRESHOLD
        } else {
            LOST
        };
        self.silent = self.misses >= SILENT || self.history.count_zeros() > tolerated;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(1);

    /// Runs the prober over the time range `ms`, with `answers` deciding which requests get a
    /// reply. Returns when the machine first became unresponsive, and whether it is unresponsive at
    /// the end.
    fn run(
        tracker: &mut ReplyTracker,
        ms: std::ops::Range<u64>,
        answers: impl Fn(u32) -> bool,
    ) -> (Option<u64>, bool) {
        let (mut first, mut requests) = (None, 0);
        for now in ms.step_by(50) {
            if tracker.poll_request(Time::from_millis(now), INTERVAL) {
                requests += 1;
                if answers(requests) {
                    tracker.record_reply();
                }
            }
            if tracker.is_unresponsive() {
                first = first.or(Some(now));
            }
        }
        (first, tracker.is_unresponsive())
    }

    #[test]
    fn detects_silence_within_two_seconds_and_recovers() {
        let mut tracker = ReplyTracker::default();
        assert_eq!(run(&mut tracker, 0..60_000, |_| true), (None, false));
        let (first, silent) = run(&mut tracker, 60_000..90_000, |_| false);
        assert!(silent && first.is_some_and(|at| at <= 62_000), "{first:?}");
        assert!(!run(&mut tracker, 90_000..100_000, |_| true).1);
    }

    #[test]
    fn tolerates_10_percent_loss_but_not_30_percent() {
        let mut tracker = ReplyTracker::default();
        assert_eq!(run(&mut tracker, 0..600_000, |n| n % 10 > 0), (None, false));
        let (first, _) = run(&mut tracker, 600_000..640_000, |n| n % 10 > 2);
        assert!(first.is_some_and(|at| at <= 620_000), "{first:?}");
    }

    #[test]
    fn limits_requests_to_unresponsive_machine() {
        let mut tracker = ReplyTracker::default();
        let requests = (0..60_000)
            .step_by(50)
            .filter(|ms| tracker.poll_request(Time::from_millis(*ms), INTERVAL));
        assert!(requests.count() < 70);
    }
}
