//! Detects a slow test machine, and its stalls and packet drops, and retries the tests that those
//! disturbed.
//!
//! `retry_on_disturbance` makes up to four attempts. It retries only if all of these are true:
//!
//! - The attempt failed with `LossOrDelay`. `Log::ensure_answered_once` returns that for lost
//!   queries, and `ensure_on_time!` for other checks.
//! - During the attempt, a CPU stalled for more than 400 ms or the kernel's backlog queue dropped
//!   frames.
//! - No client saw a duplicate reply or a broken connection, even one that the test had not checked
//!   for yet.

use std::fs::{self, File};
use std::io::Write;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::failure::{LossOrDelay, SafetyViolation};
use crate::measure::watch::StallMonitor;

const MAX_ATTEMPTS: usize = 4;
/// A CPU counts as stalled if a thread of the highest priority had to wait this long for it.
const STALL: Duration = Duration::from_millis(400);
/// Environment variable that names a file to which each retry adds a line. `test-env/test` prints
/// it in its summary.
pub const RETRY_LOG: &str = "ONEMAC_RETRY_LOG";

/// Returns whether this is User Mode Linux, which has one CPU and slow system calls.
///
/// # Errors
/// Returns an error if `/proc` is not mounted.
pub fn is_user_mode_linux() -> Result<bool> {
    Ok(fs::read_to_string("/proc/cpuinfo")?.contains("User Mode Linux"))
}

/// Runs `attempt`, and repeats it if it failed with [`LossOrDelay`] while the machine stalled or
/// dropped frames.
///
/// No other error is retried, and neither is an attempt that saw a [`SafetyViolation`].
///
/// # Errors
/// Returns the error of the last attempt.
pub fn retry_on_disturbance<T>(attempt: impl Fn() -> Result<T>) -> Result<T> {
    for _ in 1..MAX_ATTEMPTS {
        SafetyViolation::take_recorded();
        let watch = Disturbance::watch()?;
        let (result, disturbance) = (attempt(), watch.finish()?);
        let error = match result {
            Err(error) if error.is::<LossOrDelay>() => error,
            result => return result,
        };
        if let Some(violation) = SafetyViolation::take_recorded() {
            return Err(anyhow::Error::new(violation).context(format!("{error:#}")));
        }
        let Some(disturbance) = disturbance else {
            return Err(error);
        };
        log_retry(&disturbance, &format!("{error:#}"))?;
    }
    attempt()
}

/// Reports a retry on standard error and in [`RETRY_LOG`].
pub(crate) fn log_retry(disturbance: &str, failure: &str) -> Result<()> {
    eprintln!("Retrying because {disturbance}: {failure}");
    let Some(path) = std::env::var_os(RETRY_LOG) else {
        return Ok(());
    };
    // The test harness names each test's thread after the test.
    let line = format!(
        "{}: {disturbance}\n",
        std::thread::current().name().unwrap_or("unnamed thread")
    );
    let file = File::options().create(true).append(true).open(&path);
    file.and_then(|mut file| file.write_all(line.as_bytes()))
        .with_context(|| format!("could not append to {}", path.display()))
}

/// Watches the machine for stalls and packet drops, which affect every lab on it.
#[derive(Debug)]
pub(crate) struct Disturbance {
    stills: StallMonitor,
    dropped: u64,
}

impl Disturbance {
    pub fn watch() -> Result<Self> {
        // Many tests watch at once, and a finer resolution would itself load the machine.
        Ok(Self {
            stills: StallMonitor::with_resolution(STALL / 20)?,
            dropped: backlog_drops()?,
        })
    }

    /// Stops watching, and describes the disturbance if there was one.
    pub fn finish(self) -> Result<Option<String>> {
        let (stall, dropped) = (self.stills.longest()?, backlog_drops()? - self.dropped);
        let disturbed = dropped > 0 || stall > STALL;
        Ok(disturbed.then(|| {
            format!(
                "the machine stalled for {} ms and dropped {dropped} frames",
                stall.as_millis()
            )
        }))
    }
}

/// Returns the number of frames that all CPUs have dropped since boot because their backlog queue
/// (`netdev_max_backlog`) was full. This is the second hexadecimal column of
/// `/proc/net/softnet_stat`, which has one line per CPU.
///
/// # Errors
/// Returns an error if the kernel does not report this counter.
pub fn backlog_drops() -> Result<u64> {
    let stat = fs::read_to_string("/proc/net/softnet_stat")?;
    let second = |line: &str| {
        line.split_whitespace()
            .nth(1)
            .and_then(|n| u64::from_str_radix(n, 16).ok())
    };
    stat.lines()
        .map(|line| second(line).with_context(|| format!("softnet_stat says {line:?}")))
        .sum()
}
