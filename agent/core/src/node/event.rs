//! Events reported to the operator.

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::unhealthy::Unhealthy;
use crate::view::ViewId;

/// A decision or observation to be logged and recorded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Event {
    /// A new incarnation started. The kernel accepts no traffic yet.
    Started {
        /// The incarnation number.
        incarnation: u64,
    },
    /// The host is ready to take its share of the slices but is not allowed to.
    Holding {
        /// The reason.
        why: HoldReason,
    },
    /// A peer was heard from for the first time, or has come back.
    HostAlive {
        /// The host's name.
        host: String,
        /// The host's incarnation.
        incarnation: u64,
    },
    /// A host has been silent for longer than its lease can last.
    HostDown {
        /// The host's name.
        host: String,
        /// Time since its last report.
        silent_ms: u64,
    },
    /// A peer reported that it is isolated from all other hosts and holds no slices.
    HostIsolated {
        /// The host's name.
        host: String,
    },
    /// This host switched to a new view.
    ViewChanged {
        /// The view's ID.
        view: ViewId,
        /// The hosts in the view.
        hosts: Vec<String>,
    },
    /// All hosts in the view have agreed on it.
    Agreed {
        /// The view's ID.
        view: ViewId,
    },
    /// Slices were added to or removed from the kernel.
    SlicesMoved {
        /// Number of slices added.
        acquired: u32,
        /// Number of slices removed.
        released: u32,
        /// Number of slices owned after the change.
        owned: u32,
    },
    /// The kernel rejected a change, which will be retried.
    KernelRefused,
    /// The lease expired because this process was stalled.
    Stalled {
        /// Duration of the stall.
        gap_ms: u64,
    },
    /// The lease expired because the peers did not acknowledge our heartbeats in time. The kernel
    /// has stopped accepting traffic on its own.
    LeaseExpired,
    /// The peers acknowledged our heartbeats, but the lease renewals did not reach the kernel in
    /// time, so it has stopped accepting traffic.
    RenewalFailed,
    /// The service interface has received no frames from other hosts for too long. This host is
    /// rejoining.
    Isolated,
    /// This host's router probes fail, and a peer may be better off. This host is rejoining.
    Unreachable,
    /// A larger group of hosts is serving with a different config. This host is rejoining.
    Outvoted {
        /// The hosts in that group.
        hosts: Vec<String>,
    },
    /// Hosts with a newer protocol version are also serving. This host is rejoining.
    NewerVersion {
        /// Names of the hosts.
        hosts: Vec<String>,
    },
    /// A report was received with our host name and a later incarnation.
    DuplicateName {
        /// The incarnation in that report.
        incarnation: u64,
    },
    /// The agent was restarted and resumed the previous agent's incarnation.
    Resumed {
        /// The incarnation number.
        incarnation: u64,
    },
    /// An operator changed a host's weight or its set of drained services.
    AdminChange {
        /// The affected host, or `None` for this host.
        host: Option<String>,
        /// The new weight.
        weight: u8,
        /// The services that are drained.
        drained: Vec<String>,
    },
    /// A service on a host has become unhealthy or healthy.
    Health {
        /// The affected host, or `None` for this host.
        host: Option<String>,
        /// The service.
        service: String,
        /// The reason why the service is unhealthy, or `None` if it is healthy.
        health_failure: Option<Unhealthy>,
    },
    /// A host is handing over its slices in order to leave the cluster.
    Leaving {
        /// The affected host, or `None` for this host.
        host: Option<String>,
    },
    /// A host cancelled its leave.
    LeaveCancelled {
        /// The affected host, or `None` for this host.
        host: Option<String>,
    },
    /// A host left the cluster gracefully.
    Left {
        /// The affected host, or `None` for this host.
        host: Option<String>,
    },
    /// This host stopped receiving VIP traffic, or started receiving it again.
    DeliveryChanged {
        /// Whether the host receives no VIP traffic.
        no_delivery: bool,
    },
    /// All hosts have received the new config, and it is now in effect.
    ConfigChanged,
    /// This process was stalled for at least half a lease. It is reported in addition to
    /// [`Event::Stalled`].
    Paused {
        /// Duration of the stall.
        gap_ms: u64,
    },
    /// The lease expired because a peer whose own heartbeats were interrupted sent an outdated
    /// acknowledgement.
    PeerStalled {
        /// The peer's name.
        host: String,
    },
    /// This host is handing over its slices because its router probes are being lost, while those
    /// of a peer are answered.
    PacketLoss,
}

impl Event {
    /// Returns whether the event reports that this host's lease has expired.
    pub fn is_lost_lease(&self) -> bool {
        matches!(
            self,
            Event::Stalled { .. }
                | Event::PeerStalled { .. }
                | Event::LeaseExpired
                | Event::RenewalFailed
        )
    }
}

/// The reason why a host that is able to serve is not serving.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "hold", rename_all = "snake_case")]
pub enum HoldReason {
    /// Some configured hosts have not been heard from, and the expiry period has not elapsed yet.
    Listening {
        /// Hosts that are missing.
        missing: Vec<String>,
    },
    /// These hosts are alive but have not been acknowledging our reports for long enough.
    Unconfirmed {
        /// Names of the hosts.
        hosts: Vec<String>,
    },
    /// These hosts are running with a different config.
    Config {
        /// Names of the hosts.
        hosts: Vec<String>,
    },
    /// These hosts use a different protocol version and take precedence.
    Version {
        /// Names of the hosts.
        hosts: Vec<String>,
    },
    /// The only hosts that we receive messages from use a different secret.
    Secret {
        /// Names of the hosts.
        hosts: Vec<String>,
    },
    /// Too few of the configured hosts are reachable to serve without the others
    /// (`partition: majority`).
    Minority {
        /// Hosts that are missing.
        missing: Vec<String>,
    },
    /// The service interface has no carrier.
    NoLink,
    /// The service interface has received no frames from other hosts.
    Isolated,
    /// Another machine is using our host name.
    NameTaken,
    /// Another machine replies to probes for a VIP, and this host knows of no serving host in its
    /// own cluster.
    AddressTaken {
        /// The machine's MAC address.
        mac: [u8; 6],
    },
    /// This host is held down because it had connectivity problems and has not been stable for long
    /// enough.
    HeldDown,
}
