//! Connects the router probes to the core.

use std::time::Duration;

use onemac_config::{ClusterConfig, Service};
use onemac_core::delivery::IpVersion;
use onemac_core::grade::ProbeState;
use onemac_core::node::Input;
use onemac_core::time::Time;

use super::{Agent, Output};
use crate::delivery::client_versions;
use crate::reachability::{ClientFrame, Peers};
use crate::sensors::Sensors;

/// Minimum interval between two readings of the routers.
const ROUTERS_INTERVAL: Duration = Duration::from_millis(100);

impl Agent {
    /// Handles a client's frame. This is only needed while [`Self::wants_client_frames`].
    pub fn handle_client_frame(&mut self, frame: ClientFrame) {
        self.reachability.handle_client_frame(frame);
    }

    /// Returns whether client frames should be passed to [`Self::handle_client_frame`]. Capturing them
    /// costs CPU time, so this is rarely true.
    pub fn wants_client_frames(&self, now: Time) -> bool {
        self.configs.active().hosts.len() > 1
            && (self.reachability.wants_client_frames() || self.wants_outside_frames(now))
    }

    /// Follows the host's routers, and probes them if that is due.
    pub(super) fn check_reachability(&mut self, now: Time, sensors: &mut impl Sensors) {
        if now >= self.routers_due {
            self.routers_due = now + ROUTERS_INTERVAL;
            self.follow_routers(now, sensors);
        }

        self.search_neighbours(now, sensors);
        if self.is_probing_due(now) {
            self.read_neighbour_replies(now, sensors);
            self.probe(now);
        }
    }

    /// Looks for a [neighbour](crate::reachability::neighbours) for as long as this host needs
    /// evidence that its link works.
    fn search_neighbours(&mut self, now: Time, sensors: &mut impl Sensors) {
        let needs_evidence =
            self.reachability.suspects_own_link() || self.wants_outside_frames(now);
        if !needs_evidence || !self.trusts_neighbours() {
            if self.reachability.end_search() {
                sensors.stop_watching_neighbours();
            }
            return;
        }

        let hosts = self.configs.active().hosts.iter();
        let peers = Vec::from_iter(hosts.filter_map(|host| self.peer_mac(&host.name)));
        let mut neighbourhood = sensors.watch_neighbours(now, &peers);
        neighbourhood
            .heard
            .retain(|it| !peers.contains(&it.neighbour.mac));
        neighbourhood.known.retain(|it| !peers.contains(&it.mac));

        let mut budget = sensors.arp_budget();
        let requests = self
            .reachability
            .search_neighbours(now, neighbourhood, &mut budget);
        self.early_outputs
            .extend(requests.into_iter().map(Output::RouterProbe));
    }

    /// Returns whether any neighbour counts like a client. A standby that is cut off together with
    /// one then takes over, which must have no effect beyond the service network.
    fn trusts_neighbours(&self) -> bool {
        let config = self.configs.active();
        let mut services = config.services.iter();
        self.is_relay_mode()
            && config.hosts.len() > 1
            && !services.any(|service| acts_beyond_service_network(config, service))
    }

    fn follow_routers(&mut self, now: Time, sensors: &mut impl Sensors) {
        let routers = sensors.routers();
        self.reachability
            .set_routers(&routers.addresses, routers.can_probe);

        for version in IpVersion::BOTH {
            let routes = routers.default_routes.get(version).as_ref();
            self.check_default_router(now, version, routes);
        }
    }

    fn is_probing_due(&self, now: Time) -> bool {
        self.reachability.is_due(now, self.peers(now))
            || self.wants_client_frames(now)
            || self.current_probe_state() != self.probe_state
    }

    /// Queues the probes to send now, and passes the results so far to the core.
    fn probe(&mut self, now: Time) {
        if let Some(is_from_target) = self.reachability.take_contact()
            && self.own_grade().has_failed()
        {
            self.handle(now, Input::OutsideFrame { is_from_target });
        }

        let probes = self.reachability.poll(now, self.peers(now));
        self.early_outputs
            .extend(probes.into_iter().map(Output::RouterProbe));

        let state = self.current_probe_state();
        if state != self.probe_state {
            self.probe_state = state;
            self.handle(now, Input::Probes(state));
        }
    }

    fn current_probe_state(&self) -> ProbeState {
        ProbeState {
            answered: self.reachability.results(),
            is_improving: self.reachability.is_improving(),
            is_dual_stack: client_versions(self.configs.active()).len() > 1,
        }
    }

    fn peers(&self, now: Time) -> Peers {
        let are_steady = self.reaches_all_peers(now);

        // Steady peers all respond, so this step need not count them again. After a pause, a burst
        // of probes could exhaust the router's rate limit.
        let unresponsive = if are_steady || self.has_just_resumed(now) {
            0
        } else {
            self.unresponsive_peers(now)
        };

        Peers {
            unresponsive,
            miss_frames: self.exchange.peers_miss_frames(),
            miss_probes: self.peer_misses_our_probes(),
            are_steady,
            is_held_down: self.own_grade().is_held_down,
            is_unacknowledged: self.is_isolated() && !self.is_acknowledged(now),
        }
    }
}

/// Returns whether a host that becomes active runs hooks, which may promote a database, or adds
/// addresses or a gateway on another interface, which may still work.
fn acts_beyond_service_network(config: &ClusterConfig, service: &Service) -> bool {
    let has_other_addresses = service.addresses.iter().any(|it| !config.is_floating(it));
    let backends = service.backends.as_ref();
    let has_gateway = backends.is_some_and(|backends| backends.gateway.is_some());

    !service.role_hooks.is_empty() || has_other_addresses || has_gateway
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_of_a_director_is_beyond_the_service_network() {
        let gateway = "gateway: { address: 10.0.0.1, interface: eth1 }";
        for (return_path, expected) in [(gateway, true), ("snat: true", false)] {
            let text = format!(
                "{{ cluster: c, secret_file: s, link: relay, vips: [192.0.2.1],
                    hosts: [{{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }}],
                    services: [{{ name: web, ports: [80], backends: {{
                        method: nat, {return_path}, servers: [{{ address: 10.0.0.21 }}] }} }}] }}"
            );
            let config = onemac_config::parse("", &text).unwrap();

            let found = acts_beyond_service_network(&config, &config.services[0]);
            assert_eq!(found, expected, "{return_path}");
        }
    }
}
