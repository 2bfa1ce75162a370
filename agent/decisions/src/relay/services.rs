//! Works out which services have clients on a VIP, and so decide where its traffic should enter.

use std::net::IpAddr;

use onemac_config::{ClusterConfig, Mode, PortRange, Protocol};

use crate::core_config::DEFAULT_SERVICE;

/// The services whose hosts are preferred as the receiver of a VIP.
pub(super) struct DecidingServices {
    /// Those with `mode: single`.
    pub single: Vec<String>,
    /// Those of any mode.
    pub all: Vec<String>,
}

impl DecidingServices {
    /// Selects the services that have TCP or UDP ports on the VIP.
    pub(super) fn of_vip(config: &ClusterConfig, vip: IpAddr) -> Self {
        let mut all: Vec<String> = config
            .services
            .iter()
            .filter(|service| service.name != DEFAULT_SERVICE && service.uses_vip(vip))
            .map(|service| service.name.clone())
            .collect();
        let mut single = single_services(config, vip);

        if default_has_clients(config, vip) {
            all.push(DEFAULT_SERVICE.into());
        } else {
            single.retain(|name| name != DEFAULT_SERVICE);
        }

        DecidingServices { single, all }
    }
}

fn single_services(config: &ClusterConfig, vip: IpAddr) -> Vec<String> {
    config
        .services
        .iter()
        .filter(|service| service.mode == Mode::Single && service.uses_vip(vip))
        .map(|service| service.name.clone())
        .collect()
}

/// Returns whether some TCP or UDP port of a VIP belongs to `default`. A router's `default` also has
/// the packets for which the VIP is only the next hop.
pub(super) fn default_has_clients(config: &ClusterConfig, vip: IpAddr) -> bool {
    let has_free_port = |protocol| has_gap(listed_ports(config, vip, protocol));
    config.router || has_free_port(Protocol::Tcp) || has_free_port(Protocol::Udp)
}

fn listed_ports(config: &ClusterConfig, vip: IpAddr, protocol: Protocol) -> Vec<PortRange> {
    config
        .services
        .iter()
        .filter(|service| service.uses_vip(vip) && service.protocols.contains(&protocol))
        .flat_map(|service| service.ports.iter().copied())
        .collect()
}

/// Returns whether some port is in none of the ranges.
fn has_gap(mut ranges: Vec<PortRange>) -> bool {
    ranges.sort_unstable();

    let mut covered_up_to = 0;
    for range in ranges {
        if range.first - 1 > covered_up_to {
            return true;
        }
        covered_up_to = covered_up_to.max(range.last);
    }
    covered_up_to < u16::MAX
}
