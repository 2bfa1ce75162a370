//! The reason why a service or a real server is considered unhealthy.

use alloc::format;
use alloc::string::String;
use core::fmt;

use serde::{Deserialize, Serialize};

// These strings stand for the reasons in reports, recordings and JSON. Hosts compare them, so they
// cannot be reworded.
const PENDING: &str = "its check has no result yet";
const FLAPPING: &str = "it answers again, but fails often: held out for a while";
const PREEMPT_DELAY: &str = "it is well, and waits for `preempt_delay`";
const BARRED: &str = "it is barred as a second primary";
// The prefix makes a release that does not know this reason show a standby.
const WAITING: &str = "standby: it waits for the last active host";
pub(crate) const STANDBY_PREFIX: &str = "standby: ";

/// Why a service or a real server gets no clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum Unhealthy {
    /// The health check has no result yet.
    Pending,
    /// The service is healthy, but the host waits for `preempt_delay` before it takes the service
    /// back, or for its `standby` hooks after a fault.
    PreemptDelay,
    /// The check passes again, but has failed so often that the service is held down.
    Flapping,
    /// The checks pass, but the role check has passed on the active host at the same time.
    Barred,
    /// The checks pass, but the host has booted, and another one may have newer data.
    Waiting,
    /// The role check failed with this error, so the host is a standby.
    Standby(String),
    /// The check failed with this error.
    Failed(String),
}

impl Unhealthy {
    /// Returns whether the host is a standby, which is shown as healthy although it cannot serve.
    pub fn is_standby(&self) -> bool {
        matches!(self, Self::Standby(_) | Self::Waiting)
    }

    /// Returns whether this state indicates that the server does not work.
    pub fn is_fault(&self) -> bool {
        matches!(self, Self::Flapping | Self::Failed(_))
    }

    /// Decodes a reason. Any string without a special meaning is the error of a health check.
    pub fn decode(reason: &str) -> Self {
        match (reason, reason.strip_prefix(STANDBY_PREFIX)) {
            (PENDING, _) => Self::Pending,
            (PREEMPT_DELAY, _) => Self::PreemptDelay,
            (FLAPPING, _) => Self::Flapping,
            (BARRED, _) => Self::Barred,
            (WAITING, _) => Self::Waiting,
            (_, Some(error)) => Self::Standby(error.into()),
            (error, None) => Self::Failed(error.into()),
        }
    }

    /// Returns the string that stands for this reason.
    pub fn encode(self) -> String {
        match self {
            Self::Pending => PENDING.into(),
            Self::PreemptDelay => PREEMPT_DELAY.into(),
            Self::Flapping => FLAPPING.into(),
            Self::Barred => BARRED.into(),
            Self::Waiting => WAITING.into(),
            Self::Standby(error) => format!("{STANDBY_PREFIX}{error}"),
            Self::Failed(error) => error,
        }
    }
}

impl From<String> for Unhealthy {
    fn from(reason: String) -> Self {
        Self::decode(&reason)
    }
}

impl From<&str> for Unhealthy {
    fn from(reason: &str) -> Self {
        Self::decode(reason)
    }
}

impl From<Unhealthy> for String {
    fn from(reason: Unhealthy) -> Self {
        reason.encode()
    }
}

impl fmt::Display for Unhealthy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pending => "waiting for the first health check result",
            Self::PreemptDelay => "healthy, waiting for `preempt_delay` or the `standby` hooks",
            Self::Flapping => "the health check passes again but is flapping, so it is held down",
            Self::Barred => "barred as a second primary",
            Self::Waiting => "standby (waiting after a boot, because its data may be outdated)",
            Self::Failed(error) => error,
            Self::Standby(error) => return write!(f, "standby (role check: {error})"),
        })
    }
}
