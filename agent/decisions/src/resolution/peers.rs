//! Works out which hosts are expected to answer an ARP request or neighbour solicitation for a VIP.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use onemac_config::{ClusterConfig, Link};
use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::report::HostState;
use onemac_core::time::Time;

use crate::agent::Agent;
use crate::core_config::DEFAULT_SERVICE;
use crate::delivery::ProbeHistory;

/// The state of this host that the probes depend on.
pub struct LocalState<'a> {
    /// The current time.
    pub now: Time,
    /// This host's agent.
    pub agent: &'a Agent,
    /// This host's own addresses on the service interface.
    pub addresses: PerVersion<Option<IpAddr>>,
    /// The delivery probes that have arrived.
    pub probes: &'a ProbeHistory,
    /// Returns the slice of the default service that a client belongs to.
    pub slice_of: &'a dyn Fn(IpAddr) -> u32,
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
    pub(super) fn config(&self) -> &'a ClusterConfig {
        self.agent.configs.active()
    }

    pub(super) fn name(&self) -> &'a str {
        &self.agent.configs.me.name
    }

    pub(super) fn is_joining(&self) -> bool {
        self.agent.state() == HostState::Joining
    }

    /// Whether a single host answers for each VIP. The others must then send no proofs and no proxy
    /// replies.
    pub(super) fn is_relay_mode(&self) -> bool {
        self.config().link == Link::Relay
    }

    /// Returns the hosts that are serving and receiving client traffic, including this one.
    pub(super) fn serving_hosts(&self) -> Vec<&'a str> {
        let serves = |host: &&str| match *host == self.name() {
            true => self.agent.state().is_serving() && !self.agent.has_delivery_failure(),
            false => self
                .agent
                .live_report(host)
                .is_some_and(|it| it.state.is_serving() && !it.no_delivery),
        };
        self.config()
            .hosts
            .iter()
            .map(|host| host.name.as_str())
            .filter(serves)
            .collect()
    }

    /// Returns the host responsible for replying to requests from this address.
    pub(super) fn owner(&self, client: IpAddr) -> Option<&'a str> {
        self.agent
            .table(DEFAULT_SERVICE)?
            .owner((self.slice_of)(client))
    }

    /// Returns a source address for a request and the host expected to reply, preferring a peer.
    /// The host is `None` while slices are moving.
    pub(super) fn request_source(&self, version: IpVersion) -> Option<(IpAddr, Option<String>)> {
        // The unspecified address is only used for IPv4, because over IPv6 the reply would be
        // multicast to all nodes.
        let unspecified = Some(Ipv4Addr::UNSPECIFIED.into()).filter(|_| version == IpVersion::V4);
        let mut sources = self
            .addresses
            .get(version)
            .iter()
            .copied()
            .chain(unspecified);
        let peer = |source| {
            self.owner(source)
                .filter(|owner| *owner != self.name())
                .map(str::to_owned)
        };
        let answered = sources
            .clone()
            .find_map(|source| Some((source, Some(peer(source)?))));
        answered
            .filter(|_| self.agent.is_settled() && !self.is_relay_mode())
            .or_else(|| sources.next().map(|source| (source, None)))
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
