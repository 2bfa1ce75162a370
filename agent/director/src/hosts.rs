//! Tells the hosts of the cluster apart from other real servers.

use std::collections::BTreeSet;
use std::net::IpAddr;

use onemac_config::{ClusterConfig, Host};

/// Addresses of the cluster hosts, which may also be used as real servers.
#[derive(Clone, Debug, Default)]
pub struct Hosts {
    /// This host's own address.
    pub own: Option<IpAddr>,
    all: BTreeSet<IpAddr>,
}

impl Hosts {
    /// Collects the addresses from the configuration, as seen by the host `this`.
    pub fn new(config: &ClusterConfig, this: &Host) -> Self {
        let all = config.hosts.iter().map(|host| host.gossip.ip()).collect();
        Hosts {
            own: Some(this.gossip.ip()),
            all,
        }
    }

    /// Returns whether the address belongs to this host.
    pub fn is_local(&self, address: IpAddr) -> bool {
        self.own == Some(address)
    }

    /// Returns whether the address belongs to another cluster host.
    pub fn is_peer(&self, address: IpAddr) -> bool {
        self.all.contains(&address) && !self.is_local(address)
    }
}
