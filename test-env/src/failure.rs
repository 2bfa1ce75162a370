//! Errors that decide whether a failed check may be repeated. Any other error is not retried by
//! [`retry_on_disturbance`](crate::measure::machine::retry_on_disturbance).

use std::cell::RefCell;
use std::fmt;

/// Packet loss or lateness, which a stall of the test machine can cause. This is the only error
/// that may be retried.
#[derive(Debug)]
pub struct LossOrDelay(pub String);

/// Like `anyhow::ensure!`, but fails with [`LossOrDelay`]. Use it for lost packets, delays and
/// expired leases only.
#[macro_export]
macro_rules! ensure_on_time {
    ($condition:expr, $($message:tt)+) => {
        let holds: bool = $condition;
        if !holds {
            return Err($crate::LossOrDelay(format!($($message)+)).into());
        }
    };
}

/// A duplicate reply or a broken connection. A stall can never explain this, so it also aborts
/// [`poll_until`](crate::poll_until) immediately.
#[derive(Clone, Debug)]
pub struct SafetyViolation(String);

thread_local! {
    /// The first violation since [`SafetyViolation::take_recorded`]. A test that returns early with
    /// [`LossOrDelay`] never reaches its final safety check, so the violation has to travel outside
    /// the test's result.
    static RECORDED: RefCell<Option<SafetyViolation>> = const { RefCell::new(None) };
}

impl SafetyViolation {
    /// Creates the error, and prevents a retry of the current attempt even if the caller discards
    /// the error.
    pub fn record(message: String) -> Self {
        let violation = Self(message);
        RECORDED.with_borrow_mut(|first| {
            first.get_or_insert_with(|| violation.clone());
        });
        violation
    }

    pub(crate) fn take_recorded() -> Option<Self> {
        RECORDED.take()
    }
}

impl fmt::Display for LossOrDelay {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

impl fmt::Display for SafetyViolation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

impl std::error::Error for LossOrDelay {}

impl std::error::Error for SafetyViolation {}
