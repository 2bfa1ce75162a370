//! A host's report about itself to the others, in one piece.
//!
//! View and claims travel together, so that no host sees the new view beside the old claims. A report is
//! self-contained: the newest one replaces all earlier ones, and losing any of them costs only time.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::findings::Findings;
use crate::generation::Generation;
use crate::sight::Sight;
use crate::slices::SliceSet;
use crate::view::{DefinitionId, ViewId};

/// Phase of a host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HostState {
    /// Listens, accepts nothing yet.
    #[default]
    Joining,
    /// Owns its share of the slices.
    Serving,
    /// Stays, but its operator has drained all services: it keeps its present connections.
    Draining,
    /// Hands its share over in order to leave.
    Leaving,
    /// Has left in order: claims nothing in this incarnation any more.
    Left,
}

/// A host's part in serving, readable by hosts of other versions of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Part {
    /// Does not serve, and will not until something changes on the host.
    None,
    /// About to serve.
    Candidate,
    /// May accept new flows.
    Serves,
}

/// Orders the reports of one host: a later incarnation beats an earlier one, then the later report wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Stamp {
    /// Incarnation of the host; grows with every start, even if the clock does not.
    pub incarnation: u64,
    /// Counts the reports of this incarnation.
    pub seq: u64,
}

/// Greatest number of an incarnation. No clock gives a greater one, and additions to it must not overflow.
pub const INCARNATION_MAX: u64 = (1 << 62) - 1;

impl Stamp {
    /// Whether the incarnation is within [`INCARNATION_MAX`].
    pub fn is_possible(self) -> bool {
        self.incarnation <= INCARNATION_MAX
    }
}

/// Slices that a kernel may accept right now, by service. A superset of the kernel's state while a change is on
/// its way there, never a subset.
pub type Claims = BTreeMap<String, SliceSet>;

/// The slices of one service; empty if `claims` has none.
pub(crate) fn of<'a>(claims: &'a Claims, service: &str) -> &'a SliceSet {
    static NONE: SliceSet = SliceSet::new();
    claims.get(service).unwrap_or(&NONE)
}

/// Adds more slices, by service.
pub(crate) fn add(claims: &mut Claims, more: &Claims) {
    more.iter().for_each(|(service, slices)| claims.entry(service.clone()).or_default().add(slices));
}

/// The longest reason that a report gives for a failed health check, in bytes.
pub const WHY_MAX: usize = 64;

/// A host's report about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The host's name.
    pub host: String,
    /// Number of the report.
    pub stamp: Stamp,
    /// The definition that the host runs by.
    pub definition: DefinitionId,
    /// The MAC address of its service device: the destination of packets that other hosts relay to it.
    pub mac: [u8; 6],
    /// Phase of the host.
    pub state: HostState,
    /// Its weight, 0..=100.
    pub weight: u8,
    /// Whether it has received no frame of another host in this incarnation, or none for too long and ends this
    /// incarnation: it acquires no more slices. A host that joins begins to listen with the first frame.
    pub deaf: bool,
    /// Whether it joins and only has to listen before it serves.
    pub candidate: bool,
    /// The host's view; none before its first, and none while it hears a host that may hold slices and is not in that view.
    pub view: Option<ViewId>,
    /// The services that its operator has drained.
    pub drained: BTreeSet<String>,
    /// The services whose health check fails, each with the reason in at most [`WHY_MAX`] bytes.
    pub ill: BTreeMap<String, String>,
    /// The services of `mode: single` without `preempt` that it holds.
    pub holds: BTreeSet<String>,
    /// Whether clients reach other hosts but not this one: it gives its slices up.
    pub blind: bool,
    /// Delivery probes that arrive on the host.
    pub sight: Sight,
    /// The definition that the host changes to once all hosts have it.
    pub staged: Option<DefinitionId>,
    /// Slices that its kernel may accept.
    pub claims: Claims,
    /// Slices that its kernel may relay, by the host that receives them.
    pub relayed: BTreeMap<String, Claims>,
    /// Slices that its kernel certainly accepts if they are relayed to it, and not otherwise.
    pub ready: Claims,
    /// Slices that it does not accept, but whose connections may live there.
    pub moving: Claims,
    /// Connections that it has found in the `moving` slices.
    pub left: Left,
    /// The newest report that it has heard of each host: proof of its knowledge when it sent this report.
    pub heard: BTreeMap<String, Stamp>,
}

impl Report {
    /// The host's part in serving.
    pub fn part(&self) -> Part {
        let holds = || !self.relayed.is_empty() || self.claims.values().any(|slices| !slices.is_empty());
        match self.state {
            HostState::Serving | HostState::Draining => Part::Serves,
            HostState::Leaving if holds() => Part::Serves,
            HostState::Joining if self.candidate => Part::Candidate,
            HostState::Joining | HostState::Leaving | HostState::Left => Part::None,
        }
    }

    /// A report with a host, its definition and its phase only.
    pub fn plain(host: String, stamp: Stamp, definition: DefinitionId, state: HostState) -> Self {
        Report { host, stamp, definition, state, weight: 1, ..Report::default() }
    }
}

/// The protocol of the release that added nothing to its reports.
const PLAIN: u8 = 7;

/// The protocol that this program speaks.
pub const SPEAKS: u8 = 9;

/// Facts that a host adds to its reports, unknown to hosts of protocol 7. A rule that rests on one of them holds only towards
/// hosts that speak 8 ([`crate::node::Node::speaks`]).
///
/// Recordings store this type, so it cannot grow. Later facts are in [`Extras`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct More {
    /// The latest protocol that the host speaks.
    pub speaks: u8,
    /// A short digest of each key of the definition by which it runs.
    pub keys: Vec<u32>,
    /// The host's findings on the service wire.
    pub findings: Findings,
}

impl More {
    /// Facts of a host of protocol 7, which sends none.
    pub const fn nothing() -> Self {
        More { speaks: PLAIN, keys: Vec::new(), findings: Findings::nothing() }
    }
}

impl Default for More {
    fn default() -> Self {
        More::nothing()
    }
}

/// Facts that hosts of protocol 9 send after [`More`]. Earlier hosts ignore them, and send none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extras {
    /// The generation of the config in force, if it is known.
    pub generation: Option<Generation>,
    /// Whether neither its peers nor its router reply to the host in time.
    pub self_check_failed: bool,
}

/// A report as its receiver keeps it. Most reports of a host are equal except for their numbers: then only the numbers here
/// are new, and `report` is shared with the one before.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heard {
    /// Contents of the report. Its numbers may be those of an earlier report.
    pub report: Arc<Report>,
    /// Number of the report.
    pub stamp: Stamp,
    /// The newest report of the receiver that the sender has heard; none if it never heard one.
    pub acknowledged: Option<Stamp>,
}

impl Heard {
    /// The report as `receiver` keeps it.
    pub fn by(receiver: &str, report: Arc<Report>) -> Self {
        let acknowledged = report.heard.get(receiver).copied();
        Heard { stamp: report.stamp, acknowledged, report }
    }
}

/// Connections that remain on the former owner of moved slices.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Left {
    /// Number of connections.
    pub connections: u32,
    /// The age of the oldest in seconds; 0 if it is not known.
    pub oldest_s: u32,
}

impl HostState {
    /// Whether the host owns the slices that its view gives it.
    pub fn serves(self) -> bool {
        matches!(self, HostState::Serving | HostState::Draining)
    }
}
