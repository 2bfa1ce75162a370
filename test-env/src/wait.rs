//! Polling for a condition, as an alternative to fixed sleeps.

use std::fmt;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use crate::failure::SafetyViolation;

/// Delay between checks. It is short compared with the timings under test, but long compared with a
/// single check.
const STEP: Duration = Duration::from_millis(25);
/// Maximum delay between checks. In a long wait the delay grows to a twentieth of the elapsed time,
/// because most checks spawn processes.
const STEP_MAX: Duration = Duration::from_millis(100);

/// The time within which the manual promises packet rates, and most warnings.
const SLOWEST_REPORT: Duration = Duration::from_secs(30);
/// The limit for a wait that asserts nothing about speed. It leaves a slow machine as much time
/// again as the agent may take.
pub const PATIENCE: Duration = SLOWEST_REPORT.saturating_mul(2);

/// An error indicating that a condition can never become true. [`poll_until`] returns it
/// immediately.
#[derive(Debug)]
pub struct FatalError(pub String);

impl fmt::Display for FatalError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

impl std::error::Error for FatalError {}

/// Polls until the condition holds, and returns how long that took. A check that fails is retried,
/// unless its error is [`FatalError`] or a [`SafetyViolation`].
///
/// # Errors
/// Returns either of those two errors immediately. If a check that began after `limit` fails,
/// returns a timeout error that includes the error from that check.
pub fn poll_until(
    limit: Duration,
    mut condition: impl FnMut() -> Result<bool>,
) -> Result<Duration> {
    let start = Instant::now();
    loop {
        // A slow check can end after the limit with what it has read long before.
        let is_last_check = start.elapsed() >= limit;

        match condition() {
            Ok(true) => return Ok(start.elapsed()),
            Err(error) if error.is::<FatalError>() || error.is::<SafetyViolation>() => {
                return Err(error);
            }
            _ if !is_last_check => {}
            Ok(false) => bail!("timed out after {limit:?}"),
            Err(error) => bail!("timed out after {limit:?}; the last check failed: {error:#}"),
        }
        thread::sleep((start.elapsed() / 20).clamp(STEP, STEP_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn returns_as_soon_as_the_condition_holds() {
        let mut looks = 0;
        poll_until(Duration::from_mins(1), || {
            looks += 1;
            Ok(looks == 3)
        })
        .unwrap();
        assert_eq!(looks, 3);
    }

    #[test]
    fn check_that_outlasts_the_limit_is_repeated() {
        let limit = Duration::from_millis(500);
        let start = Instant::now();

        let slow_check = || {
            let holds = start.elapsed() >= limit;
            thread::sleep((limit * 2).saturating_sub(start.elapsed()));
            Ok(holds)
        };
        poll_until(limit, slow_check).unwrap();
    }

    #[test]
    fn timeout_includes_last_error() {
        let error =
            poll_until(Duration::ZERO, || Err(anyhow::anyhow!("no such thing"))).unwrap_err();
        assert!(error.to_string().contains("no such thing"), "{error}");
    }

    #[test]
    fn fatal_error_stops_polling() {
        let mut looks = 0;
        let look = || {
            looks += 1;
            Err(FatalError("dead".to_owned()).into())
        };
        assert!(poll_until(Duration::from_mins(10), look).is_err());
        assert_eq!(looks, 1);
    }

    #[test]
    fn safety_violation_is_not_polled_again() {
        let mut results = [
            Err(SafetyViolation::record("duplicate".to_owned()).into()),
            Ok(true),
        ]
        .into_iter();
        let error = poll_until(Duration::from_mins(10), || results.next().unwrap()).unwrap_err();
        assert!(error.is::<SafetyViolation>(), "{error}");
    }
}
