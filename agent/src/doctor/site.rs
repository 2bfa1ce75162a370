//! The target of the checks, which is one configured host on this machine.

use std::net::IpAddr;
use std::path::Path;

use onemac_config::{ClusterConfig, Host};

use crate::control::messages::Status;
use crate::kernel::interfaces::internal::ExternalNetwork;
use crate::kernel::interfaces::link::ServiceInterface;

/// The configured host that this machine is meant to run as.
pub struct Site<'a> {
    pub file: &'a Path,
    pub config: &'a ClusterConfig,
    pub host: &'a Host,
    /// Status of the agent running as this host, if any.
    pub agent: Option<&'a Status>,
}

impl Site<'_> {
    /// Returns the gossip address of every host.
    pub(super) fn host_addresses(&self) -> Vec<IpAddr> {
        self.config
            .hosts
            .iter()
            .map(|host| host.gossip.ip())
            .collect()
    }

    pub(super) fn external_network(&self, service: &ServiceInterface) -> ExternalNetwork {
        ExternalNetwork {
            service: service.index,
            name: service.name.clone(),
            client_addresses: self.config.client_addresses(),
            hosts: self.host_addresses(),
        }
    }
}
