//! The time limit of a single check attempt.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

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

    /// Awaits a step. On timeout, returns an error message that starts with `what`, such as "no
    /// response".
    pub(crate) async fn step<T>(
        &self,
        what: &str,
        step: impl Future<Output = T>,
    ) -> Result<T, String> {
        timeout_at(self.deadline, step)
            .await
            .map_err(|_| format!("{what} within {}", self.limit()))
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

    fn limit(&self) -> String {
        let ms = self.limit.as_millis();
        if ms.is_multiple_of(1000) {
            format!("{} s", ms / 1000)
        } else {
            format!("{ms} ms")
        }
    }
}
