//! The reason why a service or a real server is considered unhealthy.

use alloc::string::String;
use core::fmt;

use serde::{Deserialize, Serialize};

/// Why a service or a real server gets no clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum Unhealthy {
    /// The health check has no result yet.
    Pending,
    /// The service is healthy, but the host waits for `preempt_delay` before it takes the service
    /// back.
    PreemptDelay,
    /// The check passes again, but has failed so often that the service is held down.
    Flapping,
    /// The role check failed with this error, so the host is a standby.
    Standby(String),
    /// The check failed with this error.
    Failed(String),
}

impl Unhealthy {
    /// Returns whether the host is a standby, which is shown as healthy although it cannot serve.
    pub fn is_standby(&self) -> bool {
        matches!(self, Self::Standby(_))
    }

    /// Returns whether this state indicates a problem. The other states occur in a healthy cluster.
    pub fn is_fault(&self) -> bool {
        matches!(self, Self::Flapping | Self::Failed(_))
    }
}

impl fmt::Display for Unhealthy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pending => "waiting for the first health check result",
            Self::PreemptDelay => "healthy, waiting for `preempt_delay` to expire",
            Self::Flapping => "the health check passes again but is flapping, so it is held down",
            Self::Failed(error) => error,
            Self::Standby(error) => return write!(f, "standby (role check: {error})"),
        })
    }
}
