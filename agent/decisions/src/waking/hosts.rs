//! Derives each host's part in the waking from what this host knows about the cluster.

use onemac_config::ClusterConfig;
use onemac_core::delivery::{Arrival, Delivery, IpVersion};
use onemac_core::node::Node;
use onemac_core::report::HostState;

use super::sharing::Peer;

/// What this host knows about itself and its peers.
#[derive(Clone, Debug)]
pub struct Hosts<'a> {
    /// This host's phase.
    pub state: HostState,
    /// Whether this host has concluded that it gets no client traffic, or no reply from its router.
    pub has_network_fault: bool,
    /// The delivery probes that reach this host.
    pub probes: &'a Delivery,
    /// The other hosts in the config, beginning with the one that follows this host.
    pub others: Vec<Other<'a>>,
}

/// Another host in the config.
#[derive(Clone, Copy, Debug)]
pub struct Other<'a> {
    /// The host's name.
    pub name: &'a str,
    /// Whether it is a member of the cluster.
    pub is_alive: bool,
    /// Whether this agent has had a report from it. Until then, what is sent to it may be lost.
    pub is_heard: bool,
    /// The phase in its last report, however old that is.
    pub last_state: Option<HostState>,
}

/// What has become of a peer.
///
/// A host that fails while it is stopping has already left, so its clients are not woken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    /// It is a member of the cluster.
    Live,
    /// It has dropped out without leaving.
    Failed,
    /// It has left in good order, or is no longer in the config.
    Gone,
}

/// Whether this host reaches its clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reach {
    /// It serves, if only as a standby, and its probes pass.
    Serving,
    /// It is stopping as planned.
    Leaving,
    /// What it sends may be lost.
    CutOff,
}

impl<'a> Hosts<'a> {
    /// Collects the facts on the host named `me`.
    pub fn new(config: &'a ClusterConfig, me: &str, node: &Node, probes: &'a Delivery) -> Self {
        let hosts = &config.hosts;
        let own_position = hosts.iter().position(|host| host.name == me);
        let following = hosts.iter().cycle().skip(own_position.unwrap_or(0) + 1);

        let others = following
            .take(hosts.len())
            .filter(|host| host.name != me)
            .map(|host| Other {
                name: &host.name,
                is_alive: node.is_peer_alive(&host.name),
                is_heard: !node.awaits_first_report(&host.name),
                last_state: node.last_state_of(&host.name),
            });

        Hosts {
            state: node.state(),
            has_network_fault: node.has_delivery_failure() || node.own_grade().has_failed(),
            probes,
            others: others.collect(),
        }
    }

    /// Returns the peers that can keep this host's list.
    pub fn peers(&self) -> Vec<Peer<'a>> {
        let others = self.others.iter();
        others
            .filter(|other| other.is_alive && other.is_heard)
            .map(|other| Peer {
                name: other.name,
                is_serving: other.last_state.is_some_and(HostState::is_serving),
            })
            .collect()
    }

    pub(super) fn presence(&self, host: &str) -> Presence {
        let Some(other) = self.others.iter().find(|other| other.name == host) else {
            return Presence::Gone;
        };

        if other.is_alive {
            return Presence::Live;
        }

        // A host that closes its last connections at `stop_timeout` sends no final report.
        match other.last_state {
            Some(HostState::Leaving | HostState::Left) => Presence::Gone,
            _ => Presence::Failed,
        }
    }

    pub(super) fn reach(&self) -> Reach {
        if self.has_network_fault || self.are_probes_failing() {
            return Reach::CutOff;
        }

        match self.state {
            HostState::Joining => Reach::CutOff,
            HostState::Serving | HostState::Draining => Reach::Serving,
            HostState::Leaving | HostState::Left => Reach::Leaving,
        }
    }

    /// If no host gets probes, none concludes that it has a fault, but all may be cut off.
    fn are_probes_failing(&self) -> bool {
        let senders = || self.others.iter().filter(|other| other.is_alive);
        let do_clients_arrive = matches!(self.probes.arrival, Arrival::Clients | Arrival::Filtered);
        if do_clients_arrive || senders().next().is_none() {
            return false;
        }

        IpVersion::BOTH
            .into_iter()
            .any(|version| senders().all(|sender| !self.probes.receives_from(sender.name, version)))
    }
}
