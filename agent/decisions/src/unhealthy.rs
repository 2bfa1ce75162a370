//! The reason why a service or a real server is considered unhealthy.
//!
//! The reason is sent between hosts as a string. Three fixed strings are part of the protocol, because release 0.2.0
//! compares them. Any other string is a health check error. This module decodes the fixed strings so that their display
//! text can change freely.

use std::fmt;

use crate::health::{AWAITING_PREEMPT_DELAY, HELD_DOWN, NOT_YET_CHECKED, ROLE_STANDBY};

/// Why a service or a real server gets no clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unhealthy<'a> {
    /// The health check has no result yet.
    Pending,
    /// The service is healthy, but the host waits for `preempt_delay` before it takes the service back.
    PreemptDelay,
    /// The check passes again, but has failed so often that the service is held down.
    Flapping,
    /// The role check failed with this error, so the host is a standby.
    Standby(&'a str),
    /// The check failed with this error.
    Failed(&'a str),
}

impl<'a> Unhealthy<'a> {
    /// Decodes a reason from a message or from JSON.
    pub fn decode(reason: &'a str) -> Self {
        match reason {
            NOT_YET_CHECKED => Self::Pending,
            AWAITING_PREEMPT_DELAY => Self::PreemptDelay,
            HELD_DOWN => Self::Flapping,
            error => error.strip_prefix(ROLE_STANDBY).map_or(Self::Failed(error), Self::Standby),
        }
    }

    /// Returns the string that represents this reason in messages between hosts and in JSON.
    pub fn encode(self) -> String {
        match self {
            Self::Pending => NOT_YET_CHECKED.into(),
            Self::PreemptDelay => AWAITING_PREEMPT_DELAY.into(),
            Self::Flapping => HELD_DOWN.into(),
            Self::Standby(error) => format!("{ROLE_STANDBY}{error}"),
            Self::Failed(error) => error.into(),
        }
    }

    /// Returns whether the host is a standby, which is shown as healthy although it cannot serve.
    pub fn is_standby(self) -> bool {
        matches!(self, Self::Standby(_))
    }

    /// Returns whether this state indicates a problem. The other states occur in a healthy cluster.
    pub fn is_fault(self) -> bool {
        matches!(self, Self::Flapping | Self::Failed(_))
    }
}

impl fmt::Display for Unhealthy<'_> {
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
