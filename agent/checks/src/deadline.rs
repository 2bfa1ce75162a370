//! The time limit of a single check attempt.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::failure::{Cause, Step};

/// A deadline shared by all steps of an attempt.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deadline {
    deadline: Instant,
    limit: Duration,
}

impl Deadline {
    pub(crate) fn start(limit: Duration) -> Self {
        Deadline {
            deadline: Instant::now() + limit,
            limit,
        }
    }

    /// Awaits a step, unless the time runs out first.
    pub(crate) async fn step<T>(
        &self,
        step: Step,
        future: impl Future<Output = T>,
    ) -> Result<T, Cause> {
        timeout_at(self.deadline, future)
            .await
            .map_err(|_| Cause::TimedOut {
                step,
                limit: self.limit,
            })
    }

    /// Returns the instant at which the given fraction of the time limit has elapsed, where 1 is
    /// the deadline.
    pub(crate) fn at_fraction(&self, part: f64) -> Instant {
        self.deadline - self.limit.mul_f64(1.0 - part)
    }

    /// Returns whether this fraction of the time limit has elapsed.
    pub(crate) fn has_reached(&self, part: f64) -> bool {
        Instant::now() >= self.at_fraction(part)
    }
}
