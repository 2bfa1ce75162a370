//! A configured service, and the reasons why a host may be ineligible to serve it.

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

/// How a service is distributed across its hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// Every host that serves the service owns slices in proportion to its weight.
    #[default]
    Shared,
    /// The most preferred host that can serve the service owns all slices.
    Single {
        /// Whether a more preferred host takes the service back from the current holder when it
        /// returns.
        preempt: bool,
    },
    /// No host owns a slice.
    Off,
    /// Distributed in the same way as the named service, so that a client reaches the same host for
    /// both.
    Follows(String),
}

/// A configured service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// Name of the service.
    pub name: String,
    /// The hosts that may serve the service, most preferred first, each with its weight for this
    /// service. A weight of `None` means the host's own weight. An empty list means all configured
    /// hosts, ordered by name.
    pub hosts: Vec<(String, Option<u8>)>,
    /// How the service is distributed across its hosts.
    pub mode: Mode,
    /// Whether unhealthy hosts serve the service when no host is healthy.
    pub serve_when_all_unhealthy: bool,
}

impl Service {
    /// Creates a service that is shared by all hosts.
    pub fn shared(name: impl Into<String>) -> Self {
        Service {
            name: name.into(),
            serve_when_all_unhealthy: true,
            ..Service::default()
        }
    }

    /// Returns whether the service is enabled and the config allows the configured host `host` to
    /// serve it.
    pub(crate) fn is_assigned_to(&self, host: &str) -> bool {
        self.mode != Mode::Off
            && (self.hosts.is_empty() || self.hosts.iter().any(|(name, _)| name == host))
    }
}

/// The reason why a host owns no slices of a service. If several apply, the first in this order is
/// reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ineligible {
    /// The service is disabled (`mode: off`).
    Off,
    /// The config does not list the host for this service.
    NotListed,
    /// The host is not in the view, because it is down or is running with a different config.
    Absent,
    /// The host is joining or leaving.
    NotServing,
    /// The operator has drained the service on the host.
    Drained,
    /// The host's weight is 0.
    NoWeight,
    /// Client traffic reaches another host but not this one.
    NoDelivery,
    /// The service's health check is failing on the host.
    Unhealthy,
    /// The host could serve, but another one holds the service (`mode: single`).
    Standby,
    /// The host could serve, but a linked service that runs on the same hosts is unhealthy or
    /// drained on it.
    LinkedService,
    /// The host has had repeated faults, and another one can serve.
    HeldDown,
}
