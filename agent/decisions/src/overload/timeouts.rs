//! Decides whether overload explains the timeouts of one health check.
//!
//! The server must have replied to clients while the check was waiting, which a hung one does not.
//! That is not enough, because a resolver without its upstream still replies from its cache. So it
//! must also have a backlog at its socket, or have several clients and pass a patient retry.
//!
//! A server that is short of CPU time, such as Knot or nginx, has the backlog. The retry is for
//! dnsdist with a rate cap, and for a web server that queues requests itself. It starts after the
//! first timeout, and the host drops out if it has not passed after `fall` timeouts.
//!
//! After a wrong answer or a refused connection, no timeout is excused until the check has passed
//! again, or until the comparison of retries has brought the host back.
//!
//! If a queue without a limit grows until clients get no replies or the retry takes too long, the
//! excuses end. The hosts then drop out within seconds of each other, and the last one gets all
//! clients until it fails too.

use std::time::Duration;

use onemac_config::Check;
use onemac_core::attempt::{Activity, Attempt, Ending, SEVERAL, TcpRetry};
use onemac_core::health::MAX_HOLD_DOWN;
use onemac_core::time::Time;

use super::{AFTERMATH, READING_INTERVAL};

/// How long evidence stays valid, in addition to the time between two attempts.
const MEMORY: Duration = Duration::from_secs(5);

/// While a queue grows, a retry may take this many times as long as the one before.
const RETRY_GROWTH: u32 = 4;

/// A server that breaks down twice within this time is flapping, rather than being restarted.
const RELAPSE_WINDOW: Duration = MAX_HOLD_DOWN.saturating_mul(2);

/// The kinds of failure, ordered by how unlikely it is that load has caused them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum FailureKind {
    #[default]
    Timeout,
    Rejection,
    Hard,
}

/// The recent attempts of one check.
#[derive(Debug, Default)]
pub(super) struct CheckHistory {
    pub(super) last_ending: Option<Ending>,
    /// Whether the latest attempt is a timeout that overload explains.
    pub(super) is_excusable: bool,
    pub(super) failures_in_a_row: u8,
    /// How long the latest retry over TCP took, or the running one if it has already taken longer.
    pub(super) retry_time: Option<Duration>,
    /// The worst of the latest series of failures.
    worst_failure: FailureKind,
    /// Whether the latest series with a hard failure began soon after the one before.
    is_relapse: bool,
    relapse_window_end: Time,
    /// The time of the latest excusable timeout, unless the server has failed otherwise since.
    last_busy_at: Option<Time>,
    /// Until when a retry that passed vouches for the server.
    vouched_until: Time,
    /// Until when another sign of overload confirms the previous one.
    suspected_until: Time,
    overloaded_until: Time,
}

impl CheckHistory {
    /// Records an attempt that was made while the service was healthy, or was not.
    pub(super) fn record(&mut self, at: Time, check: &Check, attempt: Attempt, is_healthy: bool) {
        self.record_ending(at, attempt.ending);
        self.record_retry_time(attempt);
        self.is_excusable = self.record_evidence(at, check, attempt);

        match attempt.ending {
            Ending::Passed | Ending::Retransmitted => {}
            Ending::TimedOut if self.is_excusable => self.last_busy_at = Some(at),
            // A server that has lost its clients cannot reply to any.
            Ending::TimedOut if !is_healthy => {}
            _ => self.last_busy_at = None,
        }
    }

    /// Returns whether the latest series of failures includes one that load does not explain.
    pub(super) fn has_hard_failure(&self) -> bool {
        self.worst_failure == FailureKind::Hard
    }

    /// Returns whether there is such a failure, and an earlier series has recently had one too.
    pub(super) fn has_repeated_hard_failures(&self) -> bool {
        self.has_hard_failure() && self.is_relapse
    }

    /// Lets timeouts be excused again after refusals or wrong answers.
    pub(super) fn forget_errors(&mut self) {
        self.worst_failure = FailureKind::Timeout;
    }

    /// Returns whether rejections have only just made the check fail. One more may have been under
    /// way while the clients moved.
    pub(super) fn has_just_failed_by_rejections(&self, check: &Check) -> bool {
        let further_failures = self.failures_in_a_row.checked_sub(check.fall);
        self.worst_failure == FailureKind::Rejection && matches!(further_failures, Some(0 | 1))
    }

    /// Returns whether the server was too busy for the check, and still shows signs of life.
    pub(super) fn is_merely_slow(&self, now: Time) -> bool {
        let Some(last_busy_at) = self.last_busy_at else {
            return false;
        };
        self.failures_in_a_row == 0
            || now < self.vouched_until
            || now.since(last_busy_at) < AFTERMATH
    }

    /// Returns whether the attempt is a timeout that overload explains.
    fn record_evidence(&mut self, at: Time, check: &Check, attempt: Attempt) -> bool {
        let period = check.interval.max(check.timeout);
        let memory = MEMORY + period;
        if let Some(duration) = attempt.retry_passed_after {
            self.vouched_until = at + memory + duration * RETRY_GROWTH;
        }

        let activity = attempt.activity;
        let is_busy = match attempt.ending {
            Ending::Retransmitted => has_several_clients(activity),
            Ending::TimedOut
                if self.worst_failure == FailureKind::Timeout && activity.replies > 0 =>
            {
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

    fn record_retry_time(&mut self, attempt: Attempt) {
        self.retry_time = match (attempt.ending, attempt.tcp_retry) {
            (Ending::TimedOut, Some(TcpRetry::Running(elapsed))) => {
                self.retry_time.max(Some(elapsed))
            }
            (Ending::TimedOut, Some(TcpRetry::Ended(duration))) => Some(duration),
            _ => None,
        };
    }

    fn record_ending(&mut self, at: Time, ending: Ending) {
        self.last_ending = Some(ending);
        let kind = match ending {
            Ending::TimedOut => FailureKind::Timeout,
            Ending::Rejected => FailureKind::Rejection,
            Ending::Refused | Ending::Failed => FailureKind::Hard,
            Ending::Passed | Ending::Retransmitted => {
                self.failures_in_a_row = 0;
                return;
            }
        };

        if self.failures_in_a_row == 0 || kind > self.worst_failure {
            self.worst_failure = kind;
            if kind == FailureKind::Hard {
                self.is_relapse = at < self.relapse_window_end;
                self.relapse_window_end = at + RELAPSE_WINDOW;
            }
        }
        self.failures_in_a_row = self.failures_in_a_row.saturating_add(1);
    }
}

fn has_several_clients(activity: Activity) -> bool {
    activity.connections.unwrap_or(activity.replies) >= SEVERAL
}
