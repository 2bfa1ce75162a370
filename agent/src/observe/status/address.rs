//! An entry of a service's `addresses`, as the status and the plan show it.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{Service, Status};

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

    /// Returns the address without its prefix length.
    pub fn ip(&self) -> Option<IpAddr> {
        self.address.split_once('/')?.0.parse().ok()
    }
}

impl Status {
    /// Returns the service whose `addresses` list this one.
    pub fn service_with_address(&self, address: IpAddr) -> Option<&Service> {
        self.services.iter().find(|service| {
            let mut entries = service.addresses.iter();
            entries.any(|entry| entry.ip() == Some(address))
        })
    }

    /// Returns [`Self::vips`] without the floating addresses.
    pub fn vips_of_every_host(&self) -> Vec<IpAddr> {
        let mut vips = self.vips.clone();
        vips.retain(|vip| self.service_with_address(*vip).is_none());
        vips
    }
}

impl fmt::Display for ServiceAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} on {}", self.address, self.interface)
    }
}
