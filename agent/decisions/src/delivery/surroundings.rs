//! What the delivery probes read from the rest of the agent.

use onemac_config::{ClusterConfig, Link};
use onemac_core::node::Node;
use onemac_core::report::HostState;
use onemac_core::time::Time;

use crate::configs::Configs;
use crate::defect::Defect;
use crate::exchange::Exchange;

#[derive(Clone, Copy)]
pub(crate) struct Surroundings<'a> {
    pub node: &'a Node,
    pub config: &'a ClusterConfig,
    pub me: &'a str,
    pub exchange: &'a Exchange,
    defect: Option<Defect>,
}

impl<'a> Surroundings<'a> {
    pub fn new(
        node: &'a Node,
        configs: &'a Configs,
        exchange: &'a Exchange,
        defect: Option<Defect>,
    ) -> Self {
        Surroundings {
            node,
            config: configs.active(),
            me: &configs.me.name,
            exchange,
            defect,
        }
    }

    pub fn has_defect(self, defect: Defect) -> bool {
        defect.is(self.defect)
    }

    /// Returns the names of the other hosts in the config.
    pub fn peers(self) -> impl Iterator<Item = &'a str> {
        let hosts = self.config.hosts.iter().map(|host| host.name.as_str());
        hosts.filter(move |host| *host != self.me)
    }

    pub fn is_relay_mode(self) -> bool {
        self.config.link == Link::Relay
    }

    /// Returns whether this host has been removed from the config, or is waiting to join while a peer
    /// still has another one.
    pub fn may_be_unlisted_by(self, now: Time, peer: &str) -> bool {
        let is_removed = self.config.host(self.me).is_none();

        let report = self.node.probing_peer(now, peer);
        let has_other_config = report.is_some_and(|report| report.config != self.node.config());
        is_removed || (self.node.state() == HostState::Joining && has_other_config)
    }

    /// Returns whether a peer's router probes fail while this host's are answered.
    pub fn has_worse_link(self, peer: &str) -> bool {
        self.node
            .grade_of(peer)
            .is_worse_than(&self.node.own_grade())
    }

    /// Returns the names and MAC addresses of the peers that exchange probes with this host.
    pub fn probed_peers(self, now: Time) -> impl Iterator<Item = (&'a str, [u8; 6])> {
        let hosts = self.config.hosts.iter().map(|host| host.name.as_str());
        hosts
            .filter(move |host| self.node.probing_peer(now, host).is_some())
            .filter_map(move |host| Some((host, self.node.peer_mac(host)?)))
    }
}
