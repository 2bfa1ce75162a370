//! Connects replication to the cluster's membership and messages.

use std::collections::BTreeMap;

use onemac_config::{ClusterConfig, Method, Service};
use onemac_core::node::Node;
use onemac_core::report::{Claims, HostState};
use onemac_core::unhealthy::Unhealthy;
use onemac_director::replication::briefing::Standing;
use onemac_director::replication::{Actions, Message, Peer};

use super::RealServers;
use crate::director::replication::Input;
use crate::gossip::peer_message::PeerMessage;
use crate::util::clock;

impl RealServers {
    /// Follows the membership. Returns whether a wait for a briefing has begun or ended.
    pub fn follow_cluster(&mut self, config: &ClusterConfig, node: &Node) -> bool {
        if self.worker.is_none() {
            return false;
        }

        let has_met_peer = self.update_peers(live_peers(config, node));
        let own_claims = node.own_claims();
        let now = clock::now();

        let mut has_changed = false;
        let mut needs_request = false;
        for service in config
            .services
            .iter()
            .filter(|service| service.backends.is_some())
        {
            let name = &service.name;
            let standing = Standing {
                is_ready: node.state() != HostState::Joining
                    && self.failures.get(name) == Some(&None),
                has_met_peer,
                has_slices: has_slices(&own_claims, name),
                // With `nat`, connections stay on their director in a handover.
                peer_serves: !is_nat(service) && self.peer_serves(node, name),
            };

            let was_waiting = self.briefing.is_waiting(name);
            needs_request |= self.briefing.update(now, name, standing);
            has_changed |= self.briefing.is_waiting(name) != was_waiting;
        }

        if needs_request {
            self.replicate(Input::RequestBriefing { id: now });
        }
        has_changed
    }

    /// Returns each service along with the reason, if any, why this host cannot forward it.
    pub fn forwarding_failures(&self) -> BTreeMap<String, Option<String>> {
        let mut failures = self.failures.clone();
        for (name, failure) in &mut failures {
            if self.briefing.is_waiting(name) {
                failure.get_or_insert_with(|| Unhealthy::Pending.encode());
            }
        }
        failures
    }

    pub fn record_replication(&self, from: String, message: Message) {
        self.replicate(Input::Message { from, message });
    }

    /// Takes the queued messages for single directors.
    pub fn take_unicasts(&mut self) -> Vec<(String, PeerMessage)> {
        std::mem::take(&mut self.unicasts)
    }

    pub(super) fn handle_replication(&mut self, actions: Actions) {
        if let Some(id) = actions.briefed {
            self.briefing.record_completion(id);
        }

        for (host, message) in actions.messages {
            if matches!(message, Message::Complete { .. }) {
                self.queue_changes(&host);
            }
            self.unicasts
                .push((host, PeerMessage::Replication(message)));
        }
    }

    /// Sends the runtime changes to the peers that have appeared or changed their state. Returns
    /// whether one that has appeared is serving.
    fn update_peers(&mut self, peers: BTreeMap<String, Peer>) -> bool {
        if peers == self.peers {
            return false;
        }

        let mut has_met_peer = false;
        for (name, peer) in &peers {
            let known = self.peers.get(name).copied();
            has_met_peer |= known.is_none() && peer.state.is_serving();
            if known != Some(*peer) {
                self.queue_changes(name);
            }
        }

        self.replicate(Input::Peers(peers.clone()));
        self.peers = peers;
        has_met_peer
    }

    fn peer_serves(&self, node: &Node, service: &str) -> bool {
        let mut reports = self.peers.keys().filter_map(|name| node.live_report(name));
        node.peer_can_serve(service) && reports.any(|report| has_slices(&report.claims, service))
    }

    fn queue_changes(&mut self, host: &str) {
        for message in self.change_messages() {
            self.unicasts.push((host.to_owned(), message));
        }
    }

    fn replicate(&self, input: Input) {
        if let Some(worker) = &self.worker {
            worker.replication.send(input);
        }
    }
}

fn live_peers(config: &ClusterConfig, node: &Node) -> BTreeMap<String, Peer> {
    let mut peers = BTreeMap::new();
    for host in &config.hosts {
        if let Some(report) = node.live_report(&host.name) {
            let peer = Peer {
                incarnation: report.stamp.incarnation,
                state: report.state,
                replicates: !node.awaits_first_report(&host.name),
            };
            peers.insert(host.name.clone(), peer);
        }
    }
    peers
}

fn has_slices(claims: &Claims, service: &str) -> bool {
    claims.get(service).is_some_and(|slices| !slices.is_empty())
}

fn is_nat(service: &Service) -> bool {
    service
        .backends
        .iter()
        .any(|backends| backends.method == Method::Nat)
}
