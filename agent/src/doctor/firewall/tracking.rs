//! Tells which packets onemac's own rules exempt from conntrack.

use onemac_config::{Backends, ClusterConfig, Engine, Method};
use onemac_rules::{HostFirewall, Protocol};

use crate::config::setup;

/// Returns whether conntrack, if enabled, sees all packets. When connections are followed or real
/// servers reply through IPVS, the ruleset exempts packets that do not need tracking.
pub(super) fn all_tracked(config: &ClusterConfig) -> bool {
    let mut backends = config
        .services
        .iter()
        .filter_map(|service| service.backends.as_ref());
    setup::connection_tracking(config).services.is_empty() && !backends.any(replies_through_ipvs)
}

fn replies_through_ipvs(backends: &Backends) -> bool {
    let by_gateway = backends.method == Method::Nat && backends.gateway.is_some();
    by_gateway && backends.effective_engine() == Engine::Ipvs
}

/// Returns whether our rules let conntrack see a service's packets. That matters only to a firewall
/// that uses conntrack.
pub(super) fn is_tracked(config: &ClusterConfig, name: &str, protocol: Protocol) -> bool {
    // Only packets for a VIP are ever exempt.
    if all_tracked(config) || config.vips.is_empty() {
        return true;
    }

    let services = setup::kernel_services(config);
    let Some(service) = services.iter().find(|service| service.name == name) else {
        return true;
    };

    let firewall = HostFirewall::STATEFUL;
    // Exemptions are by port, and a service for all traffic has no list of ports.
    let has_ports = service.listed_ports().next().is_some();
    let tracks_unlisted_ports = services.iter().any(|service| service.datagrams_tracked);
    match protocol {
        Protocol::Tcp => !has_ports || service.tracks_segments(firewall),
        Protocol::Udp => {
            service.tracks_datagrams(firewall) || (!has_ports && tracks_unlisted_ports)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a config with a service `web` that has these further keys, and the other services.
    fn config(web: &str, others: &str) -> ClusterConfig {
        let text = format!(
            "cluster: a\nsecret_file: s\nvips: [192.0.2.25]\nhosts: [{{ name: a, gossip: \"192.0.2.11:7946\", \
             interface: eth0 }}]\nservices: [{{ name: web, ports: [80], {web} }}, {others}]\n"
        );
        onemac_config::parse("a", &text).unwrap()
    }

    #[test]
    fn ipvs_is_tracked_behind_a_stateful_firewall() {
        let ipvs = "backends: { method: direct, engine: ipvs, servers: [{ address: 192.0.2.21 }] }";
        let config = config(ipvs, "{ name: default }");
        assert!(is_tracked(&config, "web", Protocol::Tcp));
    }

    #[test]
    fn detects_when_some_packets_bypass_conntrack() {
        let all_tracked = |keys: &str| super::all_tracked(&config(keys, ""));
        let servers = "engine: ipvs, servers: [{ address: 10.0.0.1 }]";
        let gateway = "method: nat, gateway: { address: 10.0.0.254, interface: eth1 }";
        assert!(all_tracked("protocols: [udp]"));
        assert!(!all_tracked("protocols: [tcp]"));
        assert!(all_tracked(&format!(
            "backends: {{ method: direct, {servers} }}"
        )));
        assert!(!all_tracked(&format!(
            "backends: {{ {gateway}, {servers} }}"
        )));
    }
}
