//! Waiting for a condition instead of for a time.

use std::fmt;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use crate::failure::SafetyViolation;

/// Pause between two checks. Short beside every timing under test, long beside one check.
const STEP: Duration = Duration::from_millis(25);
/// In a long wait the pause grows to a twentieth of the time waited, up to this: most checks start programs.
const STEP_MAX: Duration = Duration::from_millis(100);

/// An error after which a condition can never come true; [`poll_until`] gives up at once.
#[derive(Debug)]
pub struct Hopeless(pub String);

impl fmt::Display for Hopeless {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

impl std::error::Error for Hopeless {}

/// Polls until the condition holds, and returns how long that took. A check that fails counts as "not yet", unless its error is
/// [`Hopeless`] or a [`SafetyViolation`].
///
/// # Errors
/// One of those two errors, or a timeout after `limit`, which includes the error of the last check.
pub fn poll_until(limit: Duration, mut condition: impl FnMut() -> Result<bool>) -> Result<Duration> {
    let start = Instant::now();
    loop {
        match condition() {
            Ok(true) => return Ok(start.elapsed()),
            Err(error) if error.is::<Hopeless>() || error.is::<SafetyViolation>() => return Err(error),
            _ if start.elapsed() <= limit => {}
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
        poll_until(Duration::from_secs(60), || {
            looks += 1;
            Ok(looks == 3)
        })
        .unwrap();
        assert_eq!(looks, 3);
    }

    #[test]
    fn gives_up_and_says_how_the_last_look_failed() {
        let error = poll_until(Duration::ZERO, || Err(anyhow::anyhow!("no such thing"))).unwrap_err();
        assert!(error.to_string().contains("no such thing"), "{error}");
    }

    #[test]
    fn does_not_wait_for_what_can_never_come() {
        let mut looks = 0;
        let look = || {
            looks += 1;
            Err(Hopeless("dead".to_owned()).into())
        };
        assert!(poll_until(Duration::from_secs(600), look).is_err());
        assert_eq!(looks, 1);
    }

    #[test]
    fn safety_violation_is_not_polled_again() {
        let mut results = [Err(SafetyViolation::record("duplicate".to_owned()).into()), Ok(true)].into_iter();
        let error = poll_until(Duration::from_secs(600), || results.next().unwrap()).unwrap_err();
        assert!(error.is::<SafetyViolation>(), "{error}");
    }
}
