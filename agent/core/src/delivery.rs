//! Tracks which delivery probes reach a host. These are frames that the hosts send to the VIPs the
//! way a client would.

use alloc::collections::BTreeMap;
use alloc::string::String;

use serde::{Deserialize, Serialize};

/// A value for each IP version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PerVersion<T> {
    /// IPv4.
    pub v4: T,
    /// IPv6.
    pub v6: T,
}

/// An IP version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IpVersion {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl IpVersion {
    /// Both versions.
    pub const BOTH: [IpVersion; 2] = [IpVersion::V4, IpVersion::V6];
}

impl<T> PerVersion<T> {
    /// Returns the value for the given IP version.
    pub fn get(&self, version: IpVersion) -> &T {
        match version {
            IpVersion::V4 => &self.v4,
            IpVersion::V6 => &self.v6,
        }
    }

    /// Returns a mutable reference to the value for the given IP version.
    pub fn get_mut(&mut self, version: IpVersion) -> &mut T {
        match version {
            IpVersion::V4 => &mut self.v4,
            IpVersion::V6 => &mut self.v6,
        }
    }
}

/// Which probes reach a host, and the state of the path that they take.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    /// The hosts whose probes do not arrive. The flag is true for each IP version whose probes are
    /// missing.
    pub missing: BTreeMap<String, PerVersion<bool>>,
    /// The traffic observed for the cluster MAC. It is only examined when some host's probes do not
    /// arrive.
    pub arrival: Arrival,
}

impl Delivery {
    /// Returns whether probes from `host` arrive for the given IP version.
    pub fn receives_from(&self, host: &str, version: IpVersion) -> bool {
        self.missing
            .get(host)
            .is_none_or(|unseen| !unseen.get(version))
    }
}

/// The kind of traffic that arrives for the cluster MAC.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Arrival {
    /// The traffic was not examined.
    #[default]
    Unknown,
    /// The service interface receives no such traffic.
    Nothing,
    /// Client frames arrive.
    Clients,
    /// Probes arrive, but this host drops them before they reach the firewall's input rules.
    Dropped,
    /// The firewall's input rules drop the probes. The rule may match only the probe port and still
    /// let clients through.
    Filtered,
}
