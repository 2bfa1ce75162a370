//! Inputs and actions of a host's core.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::{Checkpoint, ConntrackScan, Event, Staged};
use crate::findings::Findings;
use crate::report::{Claims, Extras, Heard, More, Part, Report, Stamp};
use crate::sight::Sight;
use crate::slice_states::SliceStates;
use crate::time::Time;

/// An input of the core.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Input {
    /// Time has passed.
    Tick,
    /// Authenticated reports have come in, by gossip or directly. Give reports that waited together in one input: then one
    /// report answers them all.
    Heard(Vec<Heard>),
    /// A datagram that carries our heartbeat has left the host.
    Sent {
        /// Time read before the datagram was handed to the kernel.
        at: Time,
    },
    /// The kernel has answered the change with this number.
    Committed {
        /// [`Change::id`] of the change.
        change: u64,
        /// Whether the kernel now holds exactly [`Change::slices`].
        ok: bool,
    },
    /// A datagram from the address of this configured host failed authentication. Once in
    /// [`UNAUTHENTICATED_INTERVAL`](super::UNAUTHENTICATED_INTERVAL) is enough.
    Unauthenticated {
        /// The host with this address by the definition.
        host: String,
    },
    /// A configured host serves with another secret. Once in [`UNAUTHENTICATED_INTERVAL`](super::UNAUTHENTICATED_INTERVAL) is
    /// enough.
    ServesApart {
        /// The host.
        host: String,
    },
    /// A genuine report of a configured host has come in that only another version of the protocol can read.
    OtherVersion {
        /// The host.
        host: String,
        /// Number of the report.
        stamp: Stamp,
        /// The host's part in serving.
        part: Part,
        /// Whether the host's version is later than ours.
        newer: bool,
    },
    /// The path of clients' packets to this host is interrupted or whole again. It is whole while the service device has a
    /// carrier, and rules, devices and addresses are as wanted. It counts as whole until this input says otherwise, so a
    /// caller that does not watch it need not give any.
    Link {
        /// Whether the path is whole.
        up: bool,
    },
    /// The operator wants this host to leave in order.
    Leave,
    /// The operator drains one service on this host, or all.
    Drain {
        /// The service; `None`: all.
        service: Option<String>,
    },
    /// The operator resumes one service on this host, or all; with all, a host that leaves stays.
    Resume {
        /// The service; `None`: all.
        service: Option<String>,
    },
    /// The health check of a service on this host has a result, or none yet. A service without this input counts as healthy.
    Health {
        /// The service.
        service: String,
        /// Reason why the service is unhealthy; `None`: it is healthy.
        ill: Option<String>,
    },
    /// The delivery probes that arrive here have changed. A caller without probes need not give this input.
    Sight(Sight),
    /// The operator gives this host another weight, 0..=100.
    Weight(u8),
    /// The operator has another definition for this host. It comes into force when every living host has it. It replaces
    /// a definition that still waits; the present definition only cancels that one.
    Stage(Box<Staged>),
    /// A conntrack scan has ended.
    Scanned(ConntrackScan),
    /// An answer to [`Action::AskForConnections`]: another host has listed its connections of these slices, and the caller
    /// keeps the list for the kernel.
    Listed {
        /// The host that made the list.
        host: String,
        /// The request that the list answers.
        round: Stamp,
        /// The slices that the list covers, each with all its connections on that host.
        slices: Claims,
    },
    /// The MAC address of the service device, to which other hosts relay.
    Mac([u8; 6]),
    /// The service device has received frames of others since the last input of this kind: once a heartbeat is enough.
    /// A caller that does not watch the device gives this input at every heartbeat.
    Frame,
    /// The kernel's lease certainly runs until this instant, which was read back after a renewal.
    Renewed {
        /// The instant, on this host's monotonic clock.
        until: Time,
    },
    /// Facts that another host adds to its reports, from the next report on. Only if they have changed.
    More {
        /// The host.
        host: String,
        /// The facts.
        more: More,
    },
    /// This host's findings on the service wire, if they have changed.
    Findings(Box<Findings>),
    /// Whether a machine answers for a shared address, if that has changed. A joining host waits while one does and no host of
    /// its cluster is heard to serve. A caller that does not query the addresses need not give this input.
    Answered {
        /// The machine's MAC address.
        by: Option<[u8; 6]>,
    },
    /// Whether this host's own network path works; `None` if that is unknown. Wanted while
    /// [`Node::wants_answers`](super::Node::wants_answers).
    Reached(Option<bool>),
    /// A host's [`Extras`] have changed. They apply from its next report on.
    Extras {
        /// The host; it may be this one.
        host: String,
        /// The new values.
        extras: Extras,
    },
    // Recordings store an input's position in this list, so append new ones.
}

/// An action for the caller. Actions must be carried out in the order in which they are returned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Hand the report to gossip, and send it to `to` directly, now.
    Publish {
        /// This host's report.
        report: Box<Report>,
        /// Hosts that get the report directly.
        to: Recipients,
    },
    /// Bring the kernel into exactly this state, then answer with [`Input::Committed`].
    Apply(Change),
    /// Set the end of the kernel's lease.
    Renew {
        /// The instant, on this host's monotonic clock.
        lease_until: Time,
    },
    /// Ask a host for a list of its connections of these slices, as clients' addresses and ports. The answer is
    /// [`Input::Listed`], possibly in pieces. If none comes, the core asks again.
    AskForConnections {
        /// The host to ask.
        host: String,
        /// Number of the request ([`super::Node::list_round`]), repeated in the answer.
        round: Stamp,
        /// The slices to list.
        slices: Claims,
    },
    /// Save this for the next agent on this boot, before any further action.
    SaveCheckpoint(Option<Box<Checkpoint>>),
    /// Another definition is in force.
    DefinitionInForce(Box<Staged>),
    /// Tell the operator about an event.
    Note(Event),
    /// End the agent: everything has been handed over.
    Stop,
}

/// Direct recipients of a report. Gossip reaches the hosts that we cannot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Recipients {
    /// One host, which waits for our report.
    One(String),
    /// All configured hosts.
    All,
}

/// A wanted kernel state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// Number of the change, repeated in the answer.
    pub id: u64,
    /// The complete states of all slices, not a difference.
    pub slices: SliceStates,
    /// End of the lease; `None`: there is no lease, and the kernel accepts nothing.
    pub lease_until: Option<Time>,
}
