//! Works out which hosts are expected to answer an ARP request or neighbour solicitation for a VIP.

use std::collections::BTreeSet;
use std::net::IpAddr;

use onemac_config::{ClusterConfig, Link};
use onemac_core::delivery::IpVersion;
use onemac_core::node::Node;
use onemac_core::report::HostState;
use onemac_core::time::Time;

use super::Interface;
use crate::core_config::DEFAULT_SERVICE;
use crate::defect::Defect;
use crate::delivery::ProbeHistory;
use crate::reachability::Reachability;

/// The state of this host that the probes depend on.
pub(crate) struct LocalState<'a> {
    pub now: Time,
    pub node: &'a Node,
    pub config: &'a ClusterConfig,
    pub name: &'a str,
    pub delivery_probes: &'a ProbeHistory,
    pub reachability: &'a Reachability,
    pub defect: Option<Defect>,
}

/// Returns the host responsible for replying to the clients in a slice of the default service.
pub(super) fn owner_of(node: &Node, slice: u32) -> Option<&str> {
    node.table(DEFAULT_SERVICE)?.owner(slice)
}

/// Selects the proxy: the first serving host, in name order, whose replies are not blocked.
pub fn select_proxy<'a>(serving: &[&'a str], blocked: &BTreeSet<&str>) -> Option<&'a str> {
    serving
        .iter()
        .copied()
        .filter(|host| !blocked.contains(*host))
        .min()
}

impl<'a> LocalState<'a> {
    pub(super) fn is_joining(&self) -> bool {
        self.node.state() == HostState::Joining
    }

    /// Whether a single host answers for each VIP. The others must then send no proofs and no proxy
    /// replies.
    pub(super) fn is_relay_mode(&self) -> bool {
        self.config.link == Link::Relay
    }

    /// Returns the hosts that are serving and receiving client traffic, including this one.
    pub(super) fn serving_hosts(&self) -> Vec<&'a str> {
        self.hosts().filter(|host| self.is_serving(host)).collect()
    }

    fn is_serving(&self, host: &str) -> bool {
        if host == self.name {
            return self.node.state().is_serving() && !self.node.has_delivery_failure();
        }
        self.node
            .live_report(host)
            .is_some_and(|report| report.state.is_serving() && !report.no_delivery)
    }

    fn hosts(&self) -> impl Iterator<Item = &'a str> {
        self.config.hosts.iter().map(|host| host.name.as_str())
    }

    fn peers(&self) -> impl Iterator<Item = &'a str> {
        self.hosts().filter(|host| *host != self.name)
    }

    pub(super) fn peer_with_mac(&self, mac: [u8; 6]) -> Option<&'a str> {
        self.peers()
            .find(|peer| self.node.peer_mac(peer) == Some(mac))
    }

    pub(super) fn is_live_peer(&self, mac: [u8; 6]) -> bool {
        match self.peer_with_mac(mac) {
            Some(peer) => self.node.is_peer_alive(peer),
            None => self.node.is_unlisted_host_mac(mac),
        }
    }

    pub(super) fn knows_all_peer_macs(&self) -> bool {
        self.peers().all(|peer| self.node.peer_mac(peer).is_some())
    }

    /// Returns when a host's last delivery probe of either IP version arrived.
    pub(super) fn last_probe_from(&self, host: &str) -> Option<Time> {
        let ages = IpVersion::BOTH
            .into_iter()
            .filter_map(|version| self.delivery_probes.age(self.now, host, version));
        ages.min().map(|age| self.now - age)
    }

    /// Returns a source address for a request and the host expected to reply, preferring a peer.
    /// The host is `None` while slices are moving.
    pub(super) fn request_source(
        &self,
        interface: &Interface,
        version: IpVersion,
    ) -> Option<(IpAddr, Option<String>)> {
        if self.node.is_settled() && !self.is_relay_mode() {
            for (source, slice) in interface.sources(version) {
                if let Some(owner) = owner_of(self.node, slice)
                    && owner != self.name
                {
                    return Some((source, Some(owner.to_owned())));
                }
            }
        }

        let (source, _) = interface.sources(version).next()?;
        Some((source, None))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_first_unblocked_host_as_proxy() {
        let serving = ["h3", "h1", "h2"];
        assert_eq!(select_proxy(&serving, &["h1"].into()), Some("h2"));
        assert_eq!(select_proxy(&serving, &["h1", "h2", "h3"].into()), None);
    }
}
