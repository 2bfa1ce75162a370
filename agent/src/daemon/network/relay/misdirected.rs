//! Tells the kernel which hosts relay misdirected packets, in the link modes that flood.

use std::collections::BTreeSet;

use onemac_config::{ClusterConfig, Link};
use onemac_core::node::Node;
use onemac_core::report::HostState;
use onemac_rules::MacAddr;

use crate::kernel::PathState;
use crate::kernel::netfilter::Netfilter;

/// What the kernel has been told so far.
#[derive(Default)]
pub struct Misdirected {
    peers: BTreeSet<MacAddr>,
    relaying: Option<BTreeSet<MacAddr>>,
}

impl Misdirected {
    /// Updates two sets of MAC addresses in the kernel. The set of known peers, which the delivery
    /// probes use too, only grows. The set of relaying hosts has all current members, or none if
    /// any of them runs a release that cannot relay.
    pub fn tick(
        &mut self,
        config: &ClusterConfig,
        node: &Node,
        path: &PathState,
        netfilter: &Netfilter,
    ) {
        if config.link == Link::Relay {
            return;
        }

        let peers: Vec<&str> = config
            .hosts
            .iter()
            .map(|host| host.name.as_str())
            .filter(|name| is_member(node, name))
            .collect();
        let mut macs: BTreeSet<_> = peers
            .iter()
            .filter_map(|name| node.peer_mac(name))
            .map(MacAddr)
            .collect();

        // The kernel must know a host before it hands a slice over. Its packets would otherwise be
        // sent back to it.
        if !macs.is_subset(&self.peers) {
            self.peers.extend(&macs);
            netfilter.allow_probes_from(macs.clone());
        }

        // Only a settled host knows all of its peers, and a transaction at any other time could
        // delay a failover.
        if !node.is_settled() {
            return;
        }

        macs.insert(MacAddr(path.mac));
        let are_all_heard = peers.iter().all(|name| node.is_heard(name));
        if !are_all_heard {
            macs.clear();
        }

        if self.relaying.as_ref() != Some(&macs) {
            netfilter.set_relaying_hosts(macs.clone());
            self.relaying = Some(macs);
        }
    }
}

fn is_member(node: &Node, host: &str) -> bool {
    node.live_report(host)
        .is_some_and(|report| report.state != HostState::Left)
}
