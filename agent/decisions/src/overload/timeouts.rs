//! Decides whether overload explains the timeouts of one health check.
//!
//! The server must have replied to clients while the check was waiting, which a hung one does not.
//! That is not enough, because a resolver without its upstream still replies from its cache. So it
//! must also have a backlog at its socket, or have several clients and pass a patient retry.

use std::time::Duration;

use onemac_config::Check;
use onemac_core::attempt::{Activity, Attempt, Ending, SEVERAL};
use onemac_core::time::Time;

use super::READING_INTERVAL;

/// How long evidence stays valid, in addition to the time between two attempts.
const MEMORY: Duration = Duration::from_secs(5);

/// While a queue grows, a retry may take this many times as long as the one before.
const RETRY_GROWTH: u32 = 4;

/// The recent attempts of one check.
#[derive(Debug, Default)]
pub(super) struct CheckHistory {
    pub(super) last_ending: Option<Ending>,
    /// Whether the latest series of failures includes anything but timeouts.
    pub(super) has_hard_failure: bool,
    is_failing: bool,
    /// Until when a retry that passed vouches for the server.
    vouched_until: Time,
    /// Until when another sign of overload confirms the previous one.
    suspected_until: Time,
    overloaded_until: Time,
}

impl CheckHistory {
    /// Records an attempt, and returns whether it is a timeout that overload explains.
    pub(super) fn record(&mut self, at: Time, check: &Check, attempt: Attempt) -> bool {
        let period = check.interval.max(check.timeout);
        let memory = MEMORY + period;
        self.record_ending(attempt.ending);
        if let Some(duration) = attempt.retry_passed_after {
            self.vouched_until = at + memory + duration * RETRY_GROWTH;
        }

        let activity = attempt.activity;
        let is_busy = match attempt.ending {
            Ending::Retransmitted => has_several_clients(activity),
            Ending::TimedOut if !self.has_hard_failure && activity.replies > 0 => {
                activity.has_backlog || (at < self.vouched_until && has_several_clients(activity))
            }
            _ => false,
        };
        if !is_busy {
            return false;
        }

        // A server that drops part of its requests affects only the odd attempt. A queue that is
        // too long affects every one, so a timeout need only count until the next.
        let counts_for = match attempt.ending {
            Ending::TimedOut => READING_INTERVAL + period,
            _ => memory,
        };

        // One slow attempt may be due to a stall.
        if at < self.suspected_until {
            self.overloaded_until = self.overloaded_until.max(at + counts_for);
        }
        self.suspected_until = at + memory * 2;
        attempt.ending == Ending::TimedOut
    }

    /// Returns whether the server has recently been too busy for the check more than once.
    pub(super) fn shows_overload(&self, now: Time) -> bool {
        now < self.overloaded_until
    }

    pub(super) fn forget_overload(&mut self) {
        self.suspected_until = Time::default();
        self.overloaded_until = Time::default();
    }

    fn record_ending(&mut self, ending: Ending) {
        match ending {
            Ending::Refused | Ending::Failed => self.has_hard_failure = true,
            Ending::TimedOut if !self.is_failing => self.has_hard_failure = false,
            _ => {}
        }

        self.is_failing = !matches!(ending, Ending::Passed | Ending::Retransmitted);
        self.last_ending = Some(ending);
    }
}

fn has_several_clients(activity: Activity) -> bool {
    activity.connections.unwrap_or(activity.replies) >= SEVERAL
}
