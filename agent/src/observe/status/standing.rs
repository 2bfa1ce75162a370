//! The state of one service on one host, in a form that scripts and displays can match on.

use std::fmt;

use onemac_core::load::Share;
use serde::{Deserialize, Serialize};

/// The result of a service's health checks on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CheckState {
    Passing,
    Failing,
    /// The first check has not finished.
    Pending,
    /// A role check says that the server on this host is not the primary.
    NotPrimary,
    /// The checks pass, but this host is barred as a second primary.
    Barred,
    /// The checks pass, but this host has booted, and another one may have newer data.
    Waiting,
    /// The check of a `forwarded` service fails, and this host leaves the clients to others.
    NoEndpoint,
    /// No check runs, or the state is one that only a later release knows.
    #[serde(other)]
    Unchecked,
}

/// The reason why a host gets no clients of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Exclusion {
    Off,
    NotListed,
    Drained,
    WeightZero,
    NoDelivery,
    /// The check is not passing, or the host is waiting for `preempt_delay`.
    Check,
    /// A service that must run on the same host cannot be served there.
    LinkedService,
    /// The host has had repeated network faults, and waits before it takes slices from a peer.
    HeldDown,
    Standby,
    /// The host is not a serving member of the cluster, or the reason is one that only a later
    /// release knows.
    #[serde(other)]
    Absent,
}

/// The state of a service's role hooks on a host, as of its last report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hooks {
    /// How long the hooks that have not ended may take, or 0 if there are none. It is only known
    /// while the host is active, or steps down in a planned move.
    pub pending_s: Option<u32>,
    /// The role whose hook has failed. One that is merely overdue does not count.
    pub failed_role: Option<String>,
}

/// The state of a server that has not kept up with its clients for several seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overload {
    /// The part of its requests that it has recently lost, if that is measured.
    pub loss_percent: Option<u8>,
}

impl fmt::Display for Overload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.loss_percent {
            Some(percent) => write!(f, "overloaded ({percent} % lost)"),
            None => f.write_str("overloaded"),
        }
    }
}

/// The part of its weight that a host has for a service, if that is not all of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReducedShare {
    pub percent: u8,
    pub reason: ShareReason,
}

impl ReducedShare {
    /// Returns `None` for the full share. If both reasons apply, the load is the one to act on.
    pub fn of(share: Share) -> Option<Self> {
        let reason = if share.balance < 100 {
            ShareReason::Load
        } else {
            ShareReason::SlowStart
        };
        let percent = share.percent();
        (percent < 100).then_some(ReducedShare { percent, reason })
    }
}

/// The reason why a host has a reduced share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ShareReason {
    SlowStart,
    /// The server did not keep up, or the reason is one that only a later release knows.
    #[serde(other)]
    Load,
}

impl ShareReason {
    /// Returns the name used in JSON and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::SlowStart => "slow-start",
            Self::Load => "load",
        }
    }

    /// Returns the name used in text.
    pub fn label(self) -> &'static str {
        match self {
            Self::SlowStart => "slow start",
            Self::Load => "overload",
        }
    }
}
