//! The message that each host sends to its peers after a round. These types are part of the
//! protocol, so their fields must not change.

use std::collections::BTreeMap;

use onemac_core::view::ViewId;
use serde::{Deserialize, Serialize};

use super::ports::Port;

/// A host's counts for its own slices, and the findings that it knows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    /// The view in which the slices were counted, or `None` if there are no counts.
    pub view: Option<ViewId>,
    /// The number of [windows](super::WINDOWS_S) for which the host has been counting.
    pub windows: u8,
    /// The ports on which it has served a client, or that it watches.
    pub ports: BTreeMap<Port, PortTally>,
    /// Its own findings, and those that it has adopted.
    pub findings: Vec<SharedFinding>,
}

/// Numbers of slices, one for each window.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortTally {
    /// Those in which a client was served.
    pub served: Vec<u16>,
    /// The same with a [margin](super::MARGIN) at both ends of the window.
    pub served_with_margin: Vec<u16>,
    /// Those in which a client has tried, only for the windows in which the port was watched.
    pub tried: Vec<u16>,
}

impl PortTally {
    pub(super) fn is_empty(&self) -> bool {
        self.tried.is_empty() && self.served_with_margin.iter().all(|count| *count == 0)
    }
}

/// A host that fails its clients on one port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The failing host.
    pub host: String,
    /// The port on which it fails.
    pub port: Port,
    /// The counts that first showed it.
    pub evidence: Evidence,
}

/// A finding as it is sent to peers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedFinding {
    /// The finding.
    pub finding: Finding,
    /// The time since the counts last supported it.
    pub age_s: u16,
}

/// The counts of a host and of its peers in one window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evidence {
    /// The length of the window.
    pub seconds: u16,
    /// The slices that the host owns.
    pub slices: u32,
    /// Those in which a client has tried.
    pub tried: u32,
    /// Those in which a client was served.
    pub served: u32,
    /// The slices of the peers that took part.
    pub peer_slices: u32,
    /// Those in which a client has tried.
    pub peer_tried: u32,
    /// Those in which a client was served.
    pub peer_served: u32,
}
