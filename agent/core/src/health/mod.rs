//! Tracks the health of one service on this host, based on its health check results.
//!
//! A service becomes healthy after `rise` consecutive successes and unhealthy after `fall`
//! consecutive failures. At startup the first success is enough, so that a starting cluster does
//! not distribute its slices twice.
//!
//! Every state change moves slices, so a service that fails again soon after recovering is held
//! down for a while. The hold-down time doubles with each such failure and shrinks again once the
//! service has stayed healthy. A service whose checks stop reporting results is considered
//! unhealthy.

mod pace;

use core::time::Duration;

pub use self::pace::Pace;
use crate::time::Time;

/// Maximum hold-down time. This bounds how long an operator has to wait after repairing a flapping
/// service.
pub const MAX_HOLD_DOWN: Duration = Duration::from_mins(5);

/// A failure within this time of a recovery counts as flapping, unless the current hold-down time
/// implies a longer window. A cluster can sustain one move per minute indefinitely.
const FLAP_WINDOW: Duration = Duration::from_mins(1);

/// How long a check may be overdue before the missing result counts as a failure. A machine that
/// starves its checks for this long is starving its services too.
const CHECK_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Health check thresholds for a service, taken from the config.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// Time between two checks.
    pub interval: Duration,
    /// Time between two checks while they pass, if that has its own setting. See [`Pace`].
    pub healthy_interval: Option<Duration>,
    /// Time limit of one check. A check that outlasts the interval delays the next one.
    pub timeout: Duration,
    /// Number of consecutive failures that make the service unhealthy. 0 is treated as 1.
    pub fall: u8,
    /// Number of consecutive successes that make the service healthy. 0 is treated as 1.
    pub rise: u8,
}

impl Rules {
    /// Returns the time between two results when every check times out.
    fn slowest_interval(self) -> Duration {
        self.interval.max(self.timeout)
    }

    /// Returns how much later a failure may be noticed because of `healthy_interval`.
    fn healthy_pause(self) -> Duration {
        self.healthy_interval.unwrap_or_default()
    }
}

/// Health state of a service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum State {
    /// No success and fewer than `fall` failures have been seen yet. Counts as unhealthy.
    #[default]
    Unknown,
    /// The service is healthy, so this host may serve it.
    Healthy,
    /// The service is unhealthy.
    Unhealthy,
}

/// A transition between health states.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The service has become healthy.
    BecameHealthy,
    /// The service has become unhealthy.
    BecameUnhealthy,
}

/// The health of one service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    rules: Rules,
    state: State,
    /// When the current state was entered.
    since: Time,
    /// Time of the last check result, or the start time if there has been none.
    last: Time,
    /// Whether the last check succeeded.
    last_ok: bool,
    /// Number of consecutive checks with the same result as the last one.
    run: u8,
    /// Flap counter. It is incremented by each failure soon after a recovery and decremented for
    /// each long healthy period.
    strikes: u8,
    /// End of the hold-down period. The service cannot become healthy before this time.
    held_until: Option<Time>,
}

impl Health {
    /// Creates the state for a service that has not been checked yet.
    #[must_use]
    pub fn new(rules: Rules, now: Time) -> Self {
        Health {
            rules,
            since: now,
            last: now,
            ..Health::default()
        }
    }

    /// Creates the state for a service whose health is known from the previous agent.
    #[must_use]
    pub fn with_state(rules: Rules, is_healthy: bool, now: Time) -> Self {
        Health {
            state: if is_healthy {
                State::Healthy
            } else {
                State::Unhealthy
            },
            ..Health::new(rules, now)
        }
    }

    /// Applies new rules after an agent restart or a reload. Earlier results do not count towards
    /// the next transition, because the check may have changed.
    #[must_use]
    pub fn resume_with(self, rules: Rules, now: Time) -> Self {
        Health {
            rules,
            last: now,
            run: 0,
            ..self
        }
    }

    /// Returns the current state.
    #[must_use]
    pub fn state(&self) -> State {
        self.state
    }

    /// Returns whether the service is healthy enough to be served on this host.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.state == State::Healthy
    }

    /// Returns when the current state was entered.
    #[must_use]
    pub fn since(&self) -> Time {
        self.since
    }

    /// Returns the end of a flapping service's hold-down period, or `None` if it is not held down.
    #[must_use]
    pub fn held_down_until(&self) -> Option<Time> {
        self.held_until
    }

    /// Returns whether the service is unhealthy only because it is held down.
    #[must_use]
    pub fn is_held_down(&self, now: Time) -> bool {
        self.state == State::Unhealthy
            && self.is_passing()
            && self.held_until.is_some_and(|end| now < end)
    }

    /// Ends the hold-down early if nothing else keeps the service unhealthy. Earlier failures still
    /// count towards the next hold-down time.
    pub fn end_hold_down(&mut self, now: Time) {
        if self.is_held_down(now) {
            self.held_until = Some(now);
        }
    }

    /// Makes the service healthy without a check result. Earlier failures still count towards the
    /// next hold-down time.
    pub fn assume_healthy(&mut self, now: Time) {
        *self = Health {
            strikes: self.strikes,
            ..Health::with_state(self.rules, true, now)
        };
    }

    /// Starts the hold-down afresh, and applies one even if the service has not been flapping.
    pub fn restart_hold_down(&mut self, now: Time) {
        self.strikes = self.strikes.max(1);
        self.held_until = Some(now + self.hold_down_time());
    }

    /// Returns whether enough consecutive checks have failed to make the service unhealthy.
    #[must_use]
    pub fn is_failing(&self) -> bool {
        !self.last_ok && self.run >= self.rules.fall.max(1)
    }

    /// Returns when [`Self::tick`] must be called if no check result arrives first.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        match self.state {
            State::Healthy => Some(self.last + self.result_timeout()),
            // The deadline only applies if the checks will not have timed out by then.
            State::Unknown | State::Unhealthy if self.is_passing() => self
                .held_until
                .filter(|end| *end < self.last + self.result_timeout()),
            State::Unknown | State::Unhealthy => None,
        }
    }

    /// Records a check result. Results must be passed in chronological order.
    pub fn record_check(&mut self, now: Time, ok: bool) -> Option<Change> {
        let timed_out = self.check_timeout(now);

        self.run = if self.last_ok == ok {
            self.run.saturating_add(1)
        } else {
            1
        };
        self.last = now;
        self.last_ok = ok;

        if self.state != State::Unhealthy && self.is_failing() {
            return Some(self.fall(now));
        }

        // Report one transition at a time. If a timeout has just made the service unhealthy, it can
        // only recover on a later result.
        timed_out.or_else(|| self.rise_if_due(now))
    }

    /// Applies time-based transitions. Call this at [`Self::next_deadline`].
    pub fn tick(&mut self, now: Time) -> Option<Change> {
        self.check_timeout(now).or_else(|| self.rise_if_due(now))
    }

    /// Discards earlier results and fails the service if the checks have stopped reporting.
    fn check_timeout(&mut self, now: Time) -> Option<Change> {
        if now < self.last + self.result_timeout() {
            return None;
        }

        self.run = 0;
        if self.is_healthy() {
            Some(self.fall(now))
        } else {
            None
        }
    }

    fn rise_if_due(&mut self, now: Time) -> Option<Change> {
        let held = self.held_until.is_some_and(|end| now < end);
        if self.state == State::Healthy || held || !self.is_passing() {
            return None;
        }

        self.state = State::Healthy;
        self.since = now;
        self.held_until = None;
        Some(Change::BecameHealthy)
    }

    fn fall(&mut self, now: Time) -> Change {
        if self.state == State::Healthy {
            self.count_strike(now.since(self.since));
            let hold_down = self.hold_down_time();
            self.held_until = (!hold_down.is_zero()).then(|| now + hold_down);
        }

        self.state = State::Unhealthy;
        self.since = now;
        Change::BecameUnhealthy
    }

    /// Adds a strike after a short healthy period, or removes strikes after a longer one.
    fn count_strike(&mut self, healthy_for: Duration) {
        if healthy_for < self.flap_window() {
            if self.hold_down_time() < MAX_HOLD_DOWN {
                self.strikes += 1;
            }
            return;
        }

        let mut left = healthy_for;
        while self.strikes > 0 && left >= self.flap_window() {
            left -= self.flap_window();
            self.strikes -= 1;
        }
    }

    /// Returns the hold-down time for the current number of strikes. It is zero without strikes,
    /// twice the service's recovery time for the first strike, and doubles with each further
    /// strike.
    fn hold_down_time(&self) -> Duration {
        let Some(doublings) = self.strikes.checked_sub(1) else {
            return Duration::ZERO;
        };

        let rise = u32::from(self.rules.rise.max(1));
        let first = self.rules.interval.saturating_mul(2 * rise);
        let factor = 1_u32.checked_shl(doublings.into()).unwrap_or(u32::MAX);
        first.saturating_mul(factor).min(MAX_HOLD_DOWN)
    }

    /// Returns the window after a recovery in which a failure counts as a strike.
    ///
    /// It includes the check intervals that are needed to detect a failure. A service that
    /// was held down for a long time must also stay healthy for longer.
    fn flap_window(&self) -> Duration {
        let fall = u32::from(self.rules.fall.max(1));
        let detection_time = self.rules.slowest_interval().saturating_mul(fall);
        let window = FLAP_WINDOW.max(self.hold_down_time() * 2);
        window
            .saturating_add(self.rules.healthy_pause())
            .saturating_add(detection_time)
    }

    /// Returns how long the checks may produce no results before they are considered broken.
    fn result_timeout(&self) -> Duration {
        self.rules
            .slowest_interval()
            .saturating_mul(u32::from(self.rules.fall.max(1)) + 1)
            .saturating_add(self.rules.healthy_pause().saturating_mul(2))
            .saturating_add(CHECK_GRACE_PERIOD)
    }

    /// Returns whether enough consecutive checks have passed to make the service healthy.
    fn is_passing(&self) -> bool {
        let required = match self.state {
            State::Unknown => 1,
            State::Healthy | State::Unhealthy => self.rules.rise.max(1),
        };
        self.last_ok && self.run >= required
    }
}

#[cfg(test)]
mod tests;
