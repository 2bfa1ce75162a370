//! The state of one service on one host, in a form that scripts and displays can match on.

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
