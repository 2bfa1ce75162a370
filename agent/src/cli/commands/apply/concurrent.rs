//! Lets `onemac apply` cope with another change that is made at the same time.
//!
//! An agent refuses a second file while the first is being distributed ([`Contention`]). A
//! reload is not refused, so the command also watches what becomes active.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use onemac_config::ClusterConfig;
use onemac_decisions::configs::Contention;

use super::error::{ApplyError, ApplyResult, Conflict};
use crate::cli::commands::inspect;
use crate::control::config_drift;
use crate::util::error::Result;
use crate::util::runtime::runtime;

const POLL: Duration = Duration::from_millis(50);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long the other command gets to roll back.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a host gets to report a configuration that it has confirmed, in addition to the time
/// after which it would count as down.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

const SUPERSEDED: &str =
    "another `onemac apply` or a reload changed the configuration at the same time";

/// A change of the active configuration. Both ends are in their printed form.
pub(super) struct Transition<'a> {
    run_dir: &'a Path,
    from: String,
    to: String,
    activation_timeout: Duration,
}

impl<'a> Transition<'a> {
    pub fn new(run_dir: &'a Path, from: &ClusterConfig, to: &ClusterConfig) -> Self {
        Transition {
            run_dir,
            from: from.to_yaml(),
            to: to.to_yaml(),
            activation_timeout: from.timing.lease * 2 + REPORT_TIMEOUT,
        }
    }

    /// Fails if a third configuration is known to have become active.
    pub fn ensure_not_superseded(&self) -> ApplyResult {
        if active(self.run_dir).is_ok_and(|active| self.is_third(&active.to_yaml())) {
            return Err(ApplyError::superseded(SUPERSEDED));
        }
        Ok(())
    }

    /// Waits for the activation after all of `hosts` have confirmed the file. Returns the reason if
    /// it will never happen.
    pub fn find_obstacle(&self, hosts: &[&str]) -> Result<Option<ApplyError>> {
        let deadline = Instant::now() + self.activation_timeout;
        let staged = loop {
            // In this order, an activation between the two requests cannot look like a loss.
            let is_overdue = Instant::now() >= deadline;
            let staged = inspect::status(self.run_dir)?.staged;
            let active = active(self.run_dir)?.to_yaml();

            if active == self.to {
                return Ok(None);
            }
            if self.is_third(&active) {
                return Ok(Some(ApplyError::superseded(SUPERSEDED)));
            }
            if is_overdue {
                break staged;
            }
            sleep(POLL);
        };

        let Some(staged) = staged else {
            return Ok(Some(ApplyError::superseded(SUPERSEDED)));
        };
        let lacking = staged
            .waits_for
            .iter()
            .find(|host| hosts.contains(&host.as_str()));
        Ok(lacking.map(|host| {
            ApplyError::superseded(&format!(
                "{host} confirmed the file but reports a different one, probably because \
                 {SUPERSEDED}"
            ))
        }))
    }

    fn is_third(&self, config: &str) -> bool {
        config != self.from && config != self.to
    }
}

/// Returns the active configuration.
pub(super) fn active(run_dir: &Path) -> Result<ClusterConfig> {
    runtime()?.block_on(config_drift::active_config(run_dir))
}

/// Repeats a command while the host is locked by one that has to roll back.
pub(super) fn retry_while_locked(send: impl Fn() -> ApplyResult) -> ApplyResult {
    let deadline = Instant::now() + ROLLBACK_TIMEOUT;
    loop {
        let result = send();
        let conflict = result.as_ref().err().and_then(|error| error.conflict);
        let must_wait = conflict == Some(Conflict::Locked(Contention::Wait));
        if !must_wait || Instant::now() >= deadline {
            return result;
        }
        sleep(RETRY_INTERVAL);
    }
}
