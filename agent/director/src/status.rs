//! The state of real servers as it is reported to operators. The serialised types are part of
//! `onemac status --json`, so keys may be added but never renamed.

use onemac_core::unhealthy::Unhealthy;
use serde::{Deserialize, Serialize};

use crate::open_connections::OpenConnections;
use crate::pool::{self, Server};
use crate::remaining::RemainingClients;

/// The real servers of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Servers {
    /// The servers, excluding removed ones.
    pub listed: Vec<Backend>,
    /// Descriptions of the runtime changes that override the configuration.
    pub deviations: Vec<String>,
    /// Description of the servers that get new clients while too few are healthy.
    pub last_resort: Option<String>,
    /// Whether some of the service's connections do not fit in this director's connection table.
    pub table_full: bool,
    /// Traffic to and from all of the servers.
    pub traffic: Traffic,
    /// Recent per-second rates of that traffic.
    pub per_second: Traffic,
}

impl Servers {
    /// Returns whether a server's health check is known to be failing on this host.
    pub fn is_unhealthy(&self, server: &Server, service_port: Option<u16>) -> bool {
        let address = pool::format_server(server.address, None);
        let port = server.port.or(service_port);

        self.listed
            .iter()
            .filter(|backend| backend.address == address && backend.port == port)
            .filter_map(|backend| backend.why.as_deref())
            .any(|why| Unhealthy::decode(why).is_fault())
    }
}

/// Real servers of one service that became healthy or unhealthy at the same time.
pub struct HealthChange {
    /// Name of the service.
    pub service: String,
    /// Whether the servers became unhealthy, as opposed to healthy.
    pub unhealthy: bool,
    /// The servers.
    pub servers: Vec<ChangedServer>,
}

/// A real server whose health has changed.
pub struct ChangedServer {
    /// The server's address, with its port if that differs from the service's.
    pub address: String,
    /// The server's name, if it has one.
    pub name: Option<String>,
    /// Reason why the server is unhealthy.
    pub why: Option<String>,
}

/// A real server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backend {
    /// The server's name in the configuration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// IP address, or `local` for the director itself.
    pub address: String,
    /// Service port on the server, or `None` if the service covers all ports.
    pub port: Option<u16>,
    /// Relative share of new clients. At 0, the server gets no new clients but keeps its
    /// connections.
    pub weight: u16,
    /// Whether the server may receive clients. Always true if it has no health check.
    pub healthy: bool,
    /// Reason why the server is unhealthy.
    pub why: Option<String>,
    /// Number of TCP connections through this host, or `None` until they have been counted.
    pub connections: Option<u32>,
    /// Percentage of its weight that the server requests, if its health check uses `feedback`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wants_percent: Option<u8>,
    /// Traffic to and from the server through this host.
    #[serde(default, skip_serializing_if = "Traffic::is_empty")]
    pub traffic: Traffic,
    /// Recent per-second rates of that traffic.
    #[serde(default, skip_serializing_if = "Traffic::is_empty")]
    pub per_second: Traffic,
    /// The server's connections and traffic, summed over all hosts.
    #[serde(default)]
    pub cluster: ClusterShare,
    /// The UDP and persistent clients of a drained server, once they have been counted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remaining_clients: Option<RemainingClients>,
    /// The most recently used TCP connections of a drained server.
    #[serde(default, skip_serializing_if = "OpenConnections::is_empty")]
    pub open_connections: OpenConnections,
    /// The other directors that may still send new clients to a drained server.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drain_unconfirmed_by: Vec<String>,
}

/// Connections and traffic of a real server, summed over all hosts in the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterShare {
    /// Number of TCP connections, or `None` until they have been counted.
    pub connections: Option<u32>,
    /// Traffic to and from the server.
    #[serde(default, skip_serializing_if = "Traffic::is_empty")]
    pub traffic: Traffic,
    /// Recent per-second rates of that traffic.
    #[serde(default, skip_serializing_if = "Traffic::is_empty")]
    pub per_second: Traffic,
}

/// Traffic through a director. A field is `None` if the engine does not count it or it has not been
/// read yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// Number of new connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connections: Option<u64>,
    /// Number of packets from clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub packets_in: Option<u64>,
    /// Size of the packets from clients, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_in: Option<u64>,
    /// Number of reply packets, if replies pass through the director.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub packets_out: Option<u64>,
    /// Size of the reply packets, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_out: Option<u64>,
}

impl Traffic {
    /// Returns whether all fields are `None`.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Traffic::default()
    }

    /// Adds two sets of counters. A counter that is present in only one of them is kept.
    #[must_use]
    pub fn plus(self, other: Traffic) -> Traffic {
        self.zip(other, |a, b| {
            a.into_iter().chain(b).reduce(u64::saturating_add)
        })
    }

    /// Applies `combine` to each counter present in `self` and its counterpart in `other`. Counters
    /// missing from `other` are treated as 0.
    pub fn combine_with(self, other: Traffic, combine: impl Fn(u64, u64) -> u64) -> Traffic {
        self.zip(other, |a, b| a.map(|a| combine(a, b.unwrap_or(0))))
    }

    fn zip(
        self,
        other: Traffic,
        combine: impl Fn(Option<u64>, Option<u64>) -> Option<u64>,
    ) -> Traffic {
        Traffic {
            connections: combine(self.connections, other.connections),
            packets_in: combine(self.packets_in, other.packets_in),
            bytes_in: combine(self.bytes_in, other.bytes_in),
            packets_out: combine(self.packets_out, other.packets_out),
            bytes_out: combine(self.bytes_out, other.bytes_out),
        }
    }
}
