//! A service's address on another interface, as the status and the plan show it.

use std::fmt;

use serde::{Deserialize, Serialize};

/// An entry of a service's `addresses`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceAddress {
    /// The address with its prefix length.
    pub address: String,
    pub interface: String,
}

impl ServiceAddress {
    pub fn list(service: &onemac_config::Service) -> Vec<Self> {
        let entries = service.addresses.iter().map(|entry| ServiceAddress {
            address: format!("{}/{}", entry.address, entry.prefix_length),
            interface: entry.interface.clone(),
        });
        entries.collect()
    }
}

impl fmt::Display for ServiceAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} on {}", self.address, self.interface)
    }
}
