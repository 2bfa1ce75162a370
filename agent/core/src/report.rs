//! The report in which a host describes its state to its peers.
//!
//! The view and the claims are sent together, so that no host sees a new view with old claims. Each
//! report is self-contained and replaces all earlier ones, so losing a report only causes a delay.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::delivery::{Delivery, PerVersion};
use crate::generation::Generation;
use crate::grade::Grade;
use crate::load::{Loads, RetryTimes};
use crate::probe_results::{DefaultRouter, ProbeResults};
use crate::slices::SliceSet;
use crate::unhealthy::Unhealthy;
use crate::view::{ConfigId, ViewId};

/// Phase of a host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HostState {
    /// The host is listening and accepts no traffic yet.
    #[default]
    Joining,
    /// The host owns its share of the slices.
    Serving,
    /// The operator has drained all services. The host remains a member and keeps its established
    /// connections.
    Draining,
    /// The host is handing over its slices in order to leave.
    Leaving,
    /// The host has left gracefully and will claim no more slices in this incarnation.
    Left,
}

/// A host's serving role, which hosts with other protocol versions can also decode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServingRole {
    /// The host is not serving, and will not serve until its state changes.
    None,
    /// The host is about to serve.
    Candidate,
    /// The host may be accepting new flows.
    Serving,
}

/// The hosts to which a report promises not to take over.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Promised {
    /// The report makes no promise.
    #[default]
    Nobody,
    /// Every host may rely on the promise.
    Everyone,
    /// The promise is limited to the serving hosts of which it acknowledges a recent report.
    RecentPeers,
}

/// Orders the reports of one host, first by incarnation and then by sequence number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Stamp {
    /// The host's incarnation. It increases with every start, even if the clock has not advanced.
    pub incarnation: u64,
    /// Sequence number of the report within this incarnation.
    pub seq: u64,
}

/// The maximum incarnation number. No clock produces a larger value, and it leaves room to add to
/// it without overflow.
pub const INCARNATION_MAX: u64 = (1 << 62) - 1;

impl Stamp {
    /// Returns whether the incarnation does not exceed [`INCARNATION_MAX`].
    pub fn is_valid(self) -> bool {
        self.incarnation <= INCARNATION_MAX
    }
}

/// The slices that a kernel may currently be accepting, keyed by service. While a change is in
/// progress, this is a superset of the kernel's state and never a subset.
pub type Claims = BTreeMap<String, SliceSet>;

/// Returns the slices of one service, or an empty set if `claims` has none.
pub(crate) fn service_slices<'a>(claims: &'a Claims, service: &str) -> &'a SliceSet {
    static NONE: SliceSet = SliceSet::new();
    claims.get(service).unwrap_or(&NONE)
}

/// Merges `more` into `claims`, service by service.
pub(crate) fn merge_claims(claims: &mut Claims, more: &Claims) {
    for (service, slices) in more {
        claims
            .entry(service.clone())
            .or_default()
            .union_with(slices);
    }
}

/// Maximum length in bytes of a health check failure reason in a report.
pub const MAX_REASON_LEN: usize = 64;

/// Starts the remark at the end of a reason that lists further failed endpoints. A report leaves it
/// out if it does not fit.
pub const OTHER_FAILURES: &str = " (it also fails ";

/// The state that a host publishes to its peers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The host's name.
    pub host: String,
    /// The report's incarnation and sequence number.
    pub stamp: Stamp,
    /// The config that the host is running with.
    pub config: ConfigId,
    /// The MAC address of the host's service interface, to which other hosts relay packets.
    pub mac: [u8; 6],
    /// Phase of the host.
    pub state: HostState,
    /// The host's weight, in the range 0..=100.
    pub weight: u8,
    /// The peers that the host promises not to declare down without notice, so that their leases
    /// need not wait for its acknowledgements.
    ///
    /// A joining host that promises is out of the view, and has yet to start its listening period.
    /// A serving host keeps its slices.
    pub has_promised: Promised,
    /// Whether the host is joining and only has to finish listening before it serves, or may soon
    /// take over without a majority.
    pub candidate: bool,
    /// The host's view. This is `None` before its first view, and while it hears from a host
    /// outside the view that may hold slices.
    pub view: Option<ViewId>,
    /// The services that the operator has drained on the host.
    pub drained: BTreeSet<String>,
    /// The services whose health check is failing, each with a reason of at most [`MAX_REASON_LEN`]
    /// bytes.
    pub health_failures: BTreeMap<String, Unhealthy>,
    /// The `mode: single` services without `preempt` that the host holds.
    pub holds: BTreeSet<String>,
    /// Whether client traffic reaches other hosts but not this one, in which case it releases its
    /// slices.
    pub no_delivery: bool,
    /// The delivery probes that reach the host.
    pub delivery: Delivery,
    /// The config that the host will switch to once all hosts have it.
    pub staged: Option<ConfigId>,
    /// Slices that the host's kernel may be accepting.
    pub claims: Claims,
    /// Slices that the host's kernel may be relaying, keyed by the receiving host.
    pub relayed: BTreeMap<String, Claims>,
    /// Slices that the host's kernel is known to accept when they are relayed to it, but not
    /// otherwise.
    pub ready: Claims,
    /// Slices that the host does not accept but in which it may still have connections.
    pub moving: Claims,
    /// The connections that the host has found in the `moving` slices.
    pub left: RemainingConnections,
    /// The latest report received from each host. This proves what the sender knew when it sent
    /// this report.
    pub heard: BTreeMap<String, Stamp>,
}

impl Report {
    /// Returns whether the host is out of the view, holds no slices and has yet to start listening.
    pub(crate) fn is_out_of_view(&self) -> bool {
        self.has_promised == Promised::Everyone && self.state == HostState::Joining
    }

    /// Returns the host's serving role.
    pub fn serving_role(&self) -> ServingRole {
        match self.state {
            HostState::Serving | HostState::Draining => ServingRole::Serving,
            HostState::Leaving if self.holds_slices() => ServingRole::Serving,
            HostState::Joining if self.candidate => ServingRole::Candidate,
            HostState::Joining | HostState::Leaving | HostState::Left => ServingRole::None,
        }
    }

    fn holds_slices(&self) -> bool {
        !self.relayed.is_empty() || self.claims.values().any(|slices| !slices.is_empty())
    }

    /// Returns the sets of slices in which the host may have connections.
    pub fn connection_slices(&self) -> impl Iterator<Item = &Claims> {
        [&self.claims, &self.moving]
            .into_iter()
            .chain(self.relayed.values())
    }

    /// Creates a minimal report that contains only a host, its config and its phase.
    pub fn minimal(host: String, stamp: Stamp, config: ConfigId, state: HostState) -> Self {
        Report {
            host,
            stamp,
            config,
            state,
            weight: 1,
            ..Report::default()
        }
    }
}

/// The protocol version that this binary implements.
pub const PROTOCOL_VERSION: u8 = 17;

/// The protocol version of the previous release. A peer with an older one is treated like a host
/// with an older wire format, so the core never gets its reports.
pub const PREVIOUS_PROTOCOL: u8 = 16;

// All changes between two releases share one version.
const _: () = assert!(PREVIOUS_PROTOCOL + 1 >= PROTOCOL_VERSION);

/// A fault that affects clients. Only operators see it, so the core does not decode it. Each is
/// encoded separately, so that one from a later release does not hide the others.
pub type EncodedFault = Vec<u8>;

/// The part of a report that describes the host itself, rather than its slices. It rarely changes,
/// and is passed in only when it does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Details {
    /// The host's protocol version.
    pub protocol: u8,
    /// A short digest of each key in the host's active config.
    pub config_keys: Vec<u32>,
    /// The generation of that config, if known.
    pub generation: Option<Generation>,
    /// The host's probe results for the service network.
    pub probe_results: ProbeResults,
    /// How well the host is connected.
    pub grade: Grade,
    /// The faults that affect the host's clients.
    pub faults: Vec<EncodedFault>,
    /// The load on the host's services, and the shares that it asks for.
    #[serde(default, deserialize_with = "crate::recording::appended")]
    pub loads: Loads,
    /// How slow the host's overloaded servers are.
    #[serde(default, deserialize_with = "crate::recording::appended")]
    pub retry_times: RetryTimes,
    /// Whether the host has a working default router.
    #[serde(default, deserialize_with = "crate::recording::appended")]
    pub default_routers: PerVersion<DefaultRouter>,
    /// For each service with `cut_connections` that the host does not claim, its first report since
    /// it last did, or since its agent started.
    #[serde(default, deserialize_with = "crate::recording::appended")]
    pub unclaimed_since: BTreeMap<String, Stamp>,
    /// The services in which the host stays active despite a drain or `preempt`.
    #[serde(default, deserialize_with = "crate::recording::appended")]
    pub staying: BTreeSet<String>,
    /// The services in which the host is barred as a second primary, or waits after a boot.
    #[serde(default, deserialize_with = "crate::recording::appended")]
    pub barred: BTreeSet<String>,
    /// The services whose next host must not start its `active` hooks yet, each with the seconds
    /// that this host's hooks may take. That is 0 while this host is active and runs none.
    #[serde(default, deserialize_with = "crate::recording::appended")]
    pub pending_hooks: BTreeMap<String, u32>,
    /// The host's record of the last active host, for each service that waits after a boot.
    #[serde(default, deserialize_with = "crate::recording::appended")]
    pub last_active: BTreeMap<String, LastActive>,
    /// The services that are in `barred` only because the host has booted, each with the hosts that
    /// it waits for.
    #[serde(default, deserialize_with = "crate::recording::appended")]
    pub awaited_hosts: BTreeMap<String, Vec<String>>,
    /// The state of the host's server in services with early takeover. A service is omitted while
    /// neither state applies.
    #[serde(default, deserialize_with = "crate::recording::appended")]
    pub nameservers: BTreeMap<String, NameserverState>,
}

impl Details {
    /// What is assumed of a host that has not been heard yet.
    pub const UNKNOWN: Details = Details {
        protocol: 0,
        config_keys: Vec::new(),
        generation: None,
        probe_results: ProbeResults::empty(),
        grade: Grade {
            probes: PerVersion { v4: None, v6: None },
            is_held_down: false,
            serves_some_clients: false,
        },
        faults: Vec::new(),
        loads: Loads::new(),
        retry_times: RetryTimes::new(),
        default_routers: PerVersion {
            v4: DefaultRouter::Unknown,
            v6: DefaultRouter::Unknown,
        },
        unclaimed_since: BTreeMap::new(),
        staying: BTreeSet::new(),
        barred: BTreeSet::new(),
        pending_hooks: BTreeMap::new(),
        last_active: BTreeMap::new(),
        awaited_hosts: BTreeMap::new(),
        nameservers: BTreeMap::new(),
    };
}

/// What a host's peers need to know about its DNS server for early takeover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NameserverState {
    /// The host would answer the queries of a peer in doubt.
    Ready,
    /// The server has closed its port since it last passed a check. This moves no slice, unlike
    /// [`ServiceLoad::is_port_closed`](crate::load::ServiceLoad::is_port_closed).
    PortClosed,
}

/// A record of the host that was last active for a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastActive {
    /// Orders the records of the service. A higher number is a later record.
    pub number: u64,
    /// The host's name.
    pub host: String,
}

/// A report as stored by its receiver.
///
/// Most reports from a host differ only in their stamps. In that case only the stamps here are new,
/// and `report` is shared with the previous one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReceivedReport {
    /// The contents of the report. Its stamps may be those of an earlier report.
    pub report: Arc<Report>,
    /// The report's incarnation and sequence number.
    pub stamp: Stamp,
    /// The receiver's latest report that the sender has seen, or `None` if it has seen none.
    pub acknowledged: Option<Stamp>,
}

impl ReceivedReport {
    /// Converts a report into the form in which `receiver` stores it.
    pub fn for_receiver(receiver: &str, report: Arc<Report>) -> Self {
        let acknowledged = report.heard.get(receiver).copied();
        ReceivedReport {
            stamp: report.stamp,
            acknowledged,
            report,
        }
    }
}

/// Connections that remain on the previous owner of moved slices.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemainingConnections {
    /// Number of connections.
    pub connections: u32,
    /// Age of the oldest connection in seconds, or 0 if unknown.
    pub oldest_s: u32,
}

impl HostState {
    /// Returns whether the host owns the slices that its view assigns to it.
    pub fn is_serving(self) -> bool {
        matches!(self, HostState::Serving | HostState::Draining)
    }

    /// Returns whether the host's claims mean that it has clients. A joining host claims its old
    /// slices until its kernel has dropped them, and a host that has left keeps the claims that it
    /// could not hand over.
    pub fn is_member(self) -> bool {
        !matches!(self, HostState::Joining | HostState::Left)
    }
}
