//! Results of the probes that a host sends on the service network, acting as a client. They are
//! shared with the other hosts.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::delivery::PerVersion;

/// The probe results of one host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeResults {
    /// A foreign host that replies to probes for a VIP, if one was detected.
    pub foreign_host: Option<ForeignHost>,
    /// Hosts whose ARP or neighbour discovery replies do not reach this host. The flag is true for
    /// each IP version with no replies.
    pub cannot_send: BTreeMap<String, PerVersion<bool>>,
    /// Whether each next hop on the service network replies to this host, keyed by address.
    /// Includes only next hops that have replied at least once.
    pub routers: BTreeMap<String, bool>,
    /// Always empty. It keeps its place on the wire, and old recordings have the text of faults here.
    pub retired: Vec<[String; 2]>,
}

/// A machine outside the cluster that replies to probes for a VIP.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForeignHost {
    /// The affected VIP.
    pub address: String,
    /// The machine's MAC address.
    pub mac: [u8; 6],
}

impl ProbeResults {
    /// Returns an empty set of results.
    pub const fn empty() -> Self {
        ProbeResults {
            foreign_host: None,
            cannot_send: BTreeMap::new(),
            routers: BTreeMap::new(),
            retired: Vec::new(),
        }
    }
}

/// What a host knows about its default router of one IP version. It is shown to operators, and never
/// changes who serves. It is sent to peers, which would refuse a report with a new variant.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DefaultRouter {
    /// There is nothing to report.
    #[default]
    Unknown,
    /// It replies to the host's probes.
    Answers,
    /// The host needs one, but has no default route.
    Missing,
    /// The host needs one, but the router with this address has never replied.
    NeverAnswered(String),
}

impl DefaultRouter {
    /// Returns whether the host cannot reply to clients behind the router.
    pub fn is_fault(&self) -> bool {
        matches!(self, Self::Missing | Self::NeverAnswered(_))
    }
}
