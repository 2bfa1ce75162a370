//! Inputs and actions of the node state machine.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::{Checkpoint, ConntrackScan, Event, Staged};
use crate::delivery::Delivery;
use crate::generation::Generation;
use crate::grade::{Grade, ProbeState};
use crate::layout::{V8Fields, V9Fields};
use crate::load::ServiceLoad;
use crate::probe_results::ProbeResults;
use crate::report::{Claims, Details, ReceivedReport, Report, ServingRole, Stamp};
use crate::slice_states::SliceStates;
use crate::time::Time;
use crate::unhealthy::Unhealthy;

/// An input to the state machine. Recordings store the position of a variant, so add new ones at
/// the end.
///
/// The retired variants only keep their positions. The core ignores them, and
/// [`crate::recording`] converts those that matter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Input {
    /// Time has passed.
    Tick,
    /// Authenticated reports were received, either directly or by gossip. Pass reports that were
    /// queued together as a single input, so that one report acknowledges them all.
    ReportsReceived(Vec<ReceivedReport>),
    /// A datagram carrying our heartbeat was sent.
    Sent {
        /// The time just before the datagram was passed to the kernel.
        at: Time,
    },
    /// The kernel has finished processing a change.
    Committed {
        /// [`Change::id`] of the change.
        change: u64,
        /// Whether the kernel now holds exactly [`Change::slices`].
        ok: bool,
    },
    /// A datagram from the address of a configured host failed authentication. It is enough to
    /// report this once per [`UNAUTHENTICATED_INTERVAL`](super::UNAUTHENTICATED_INTERVAL).
    Unauthenticated {
        /// The host that has this address in the config.
        host: String,
    },
    /// A configured host is serving with a different secret. It is enough to report this once per
    /// [`UNAUTHENTICATED_INTERVAL`](super::UNAUTHENTICATED_INTERVAL).
    ServingWithOtherSecret {
        /// The host.
        host: String,
    },
    /// An authentic report was received from a configured host, but it uses a protocol version that
    /// we cannot decode.
    OtherVersion {
        /// The host.
        host: String,
        /// The report's stamp.
        stamp: Stamp,
        /// The host's serving role.
        part: ServingRole,
        /// Whether the host's version is newer than ours.
        newer: bool,
    },
    /// The path that client packets take to this host went down or came back up.
    ///
    /// The path is up while the service interface has a carrier and the rules, interfaces and
    /// addresses are in the desired state. It is assumed to be up until this input says otherwise,
    /// so a caller that does not monitor it can omit this input.
    Link {
        /// Whether the path is up.
        up: bool,
    },
    /// The operator asked this host to leave gracefully.
    Leave,
    /// The operator drained one or all services on this host.
    Drain {
        /// The service, or `None` for all services.
        service: Option<String>,
    },
    /// The operator resumed one or all services on this host. Resuming all services also cancels a
    /// leave in progress.
    Resume {
        /// The service, or `None` for all services.
        service: Option<String>,
    },
    /// Reports the health check status of a service on this host, which may be that there is no
    /// result yet. A service is considered healthy until this input is given.
    Health {
        /// The service.
        service: String,
        /// The reason why the service is unhealthy, or `None` if it is healthy.
        health_failure: Option<Unhealthy>,
    },
    /// The set of delivery probes that reach this host has changed. A caller that does not use
    /// probes can omit this input.
    Delivery(Delivery),
    /// The operator set this host's weight, in the range 0..=100.
    Weight(u8),
    /// The operator supplied a new config for this host. It takes effect once every live host has
    /// it, and replaces any config that is already staged. Staging the current config just cancels
    /// the staged one.
    Stage(Box<Staged>),
    /// A conntrack scan has finished.
    Scanned(ConntrackScan),
    /// The response to [`Action::RequestConnections`]. Another host has listed its connections in
    /// these slices, and the caller has stored the list for the kernel.
    ConnectionsListed {
        /// The host that sent the list.
        host: String,
        /// Identifies the request that the list responds to.
        round: Stamp,
        /// The slices for which the list contains all of that host's connections.
        slices: Claims,
    },
    /// The MAC address of the service interface, to which other hosts relay packets.
    Mac([u8; 6]),
    /// The service interface has received frames from other machines since this input was last
    /// given. Once per heartbeat is enough. A caller that does not monitor the interface should
    /// give this input on every heartbeat.
    Frame,
    /// The lease expiry was read back from the kernel after a renewal, so the lease is known to
    /// last until this time.
    Renewed {
        /// The expiry time, on this host's monotonic clock.
        until: Time,
    },
    #[doc(hidden)]
    RetiredV8Fields(String, V8Fields),
    /// This host's probe results for the service network have changed.
    ProbeResults(Box<ProbeResults>),
    /// Another machine started or stopped replying to probes for a VIP.
    ///
    /// A joining host waits while a machine replies and no host in its own cluster is known to be
    /// serving. A caller that does not probe the VIPs can omit this input.
    VipProbeReply {
        /// The MAC address of the replying machine, if there is one.
        by: Option<[u8; 6]>,
    },
    #[doc(hidden)]
    RetiredReachability(Option<bool>),
    #[doc(hidden)]
    RetiredInboundLoss(bool),
    #[doc(hidden)]
    RetiredV9Fields(String, V9Fields),
    /// The kernel has been set up for the config of an [`Action::ConfigApplied`].
    ConfigInstalled,
    /// A configured host is about to serve with a different secret. It is enough to report this
    /// once per [`UNAUTHENTICATED_INTERVAL`](super::UNAUTHENTICATED_INTERVAL).
    CandidateWithOtherSecret {
        /// The host.
        host: String,
    },
    /// A peer whose own reports are outdated knows this host by a later stamp.
    LaterIncarnation(Stamp),
    /// The result of this host's router probes has changed. A caller that does not probe can omit
    /// this input.
    Probes(ProbeState),
    /// A frame from a client or the router has arrived. This input is needed while
    /// [`Node::wants_outside_frames`](super::Node::wants_outside_frames) returns true.
    OutsideFrame {
        /// Whether it came from, or through, the machine that this host probes.
        is_from_target: bool,
    },
    #[doc(hidden)]
    RetiredGrade(String, Grade),
    /// Like [`Input::Frame`], for a frame that a switch also sends on a blocked port. It does not
    /// end isolation.
    SwitchFrame,
    /// A heartbeat has arrived without the rest of its report. This only shows that the sender is
    /// running.
    IncompleteReport {
        /// The sender.
        host: String,
    },
    /// The details in a peer's reports have changed. The report that carried them must follow.
    Details {
        /// The peer.
        host: String,
        /// The new details.
        details: Box<Details>,
    },
    /// The generation of this host's active config has changed.
    Generation(Option<Generation>),
    /// The load on one of this host's services, or the share that it asks for, has changed.
    Load {
        /// The service.
        service: String,
        /// Its new state.
        load: ServiceLoad,
    },
    /// The services that are to wait for [`Input::Checked`] after the next switch of configs. Give
    /// this before [`Input::Stage`].
    ExpectChecks(super::ExpectedChecks),
    /// A new service's checks have their first results, and its health has been passed in.
    Checked {
        /// The service.
        service: String,
    },
    /// A switch of configs has left this host with [holds](super::Node::has_obsolete_holds) that
    /// no longer apply.
    DropObsoleteHolds,
    /// The active/standby services whose active host is chosen by a check for the primary. Such a
    /// host keeps its service despite `preempt`.
    PrimaryServices(BTreeSet<String>),
    /// The services in which this host is barred as a second primary, or waits after a boot.
    Barred(BTreeSet<String>),
    /// Hooks for which another host may be waiting have been queued, or have ended.
    StepDown {
        /// Whether any such hooks remain. A leave does not complete until they have ended.
        is_pending: bool,
    },
    /// An agent that does not resume has begun or ceased to wait for its first role hooks. Begin
    /// before the first [`Input::Committed`].
    FirstHooks {
        /// Whether it waits. It then sends no reports, and its listening period does not begin.
        is_pending: bool,
    },
    /// The [`Details`] that the caller adds to this host's reports have changed, and the peers need
    /// them before the next heartbeat.
    DetailsChanged,
}

/// An action for the caller. Actions must be carried out in the order in which they are returned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Pass the report to the gossip layer, and immediately send it directly to `to`.
    Publish {
        /// This host's report.
        report: Box<Report>,
        /// The hosts to send the report to directly.
        to: Recipients,
    },
    /// Put the kernel into exactly this state, then respond with [`Input::Committed`].
    Apply(Change),
    /// Set the expiry time of the kernel's lease.
    Renew {
        /// The expiry time, on this host's monotonic clock.
        lease_until: Time,
    },
    /// Request a list of a host's connections in these slices, as client addresses and ports. The
    /// response is [`Input::ConnectionsListed`], possibly in several parts. The core repeats the
    /// request if there is no response.
    RequestConnections {
        /// The host to send the request to.
        host: String,
        /// The request ID ([`super::Node::list_round`]), which is echoed in the response.
        round: Stamp,
        /// The slices to list.
        slices: Claims,
    },
    /// Save this checkpoint for the next agent during this boot, before executing any further
    /// action.
    SaveCheckpoint(Option<Box<Checkpoint>>),
    /// A new config has taken effect. Set the kernel up for it before applying any later change,
    /// and then give [`Input::ConfigInstalled`].
    ConfigApplied(Box<Staged>),
    /// Report an event to the operator.
    EmitEvent(Event),
    /// Terminate the agent, because everything has been handed over.
    Stop,
}

/// The direct recipients of a report. Hosts that we cannot reach directly receive it by gossip.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Recipients {
    /// A single host that is waiting for our report.
    One(String),
    /// All configured hosts.
    All,
}

/// A desired kernel state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The change ID, which is echoed in the response.
    pub id: u64,
    /// The complete state of all slices, rather than a delta.
    pub slices: SliceStates,
    /// When the lease expires. `None` means that there is no lease, so the kernel accepts nothing.
    pub lease_until: Option<Time>,
}
