//! Chooses the ports on which hosts are compared.

use std::fmt;

use onemac_config::{ClusterConfig, Mode, Protocol, Service};
use serde::{Deserialize, Serialize};

use crate::core_config::{connection_tracking, uses_nft_nat};

/// Larger ranges are for passive FTP or media streams, and have too few clients on each port.
const MAX_RANGE: usize = 16;
/// Limits the ports times the hosts, because every host sends its counts to every other. Each
/// protocol and IP version counts as a port.
const MAX_COUNTS: usize = 2048;

/// A port of a service, for one protocol and one IP version.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Port {
    /// The name of the service.
    pub service: String,
    /// The port number.
    pub number: u16,
    /// Whether it is a UDP port, as opposed to a TCP port.
    pub is_udp: bool,
    /// Whether its clients use IPv6, as opposed to IPv4.
    pub is_ipv6: bool,
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let protocol = if self.is_udp { "udp" } else { "tcp" };
        let version = if self.is_ipv6 { " over IPv6" } else { "" };
        write!(f, "{}/{protocol}{version}", self.number)
    }
}

/// Returns the ports of the services that several hosts serve at once, in the order of the config.
pub fn compared_ports(config: &ClusterConfig) -> Vec<Port> {
    if config.hosts.len() < 2 {
        return Vec::new();
    }
    let tracked = connection_tracking(config).services;

    let mut ports = Vec::new();
    for service in &config.services {
        if !is_active_active(config, service) || !replies_pass_the_owner(service) {
            continue;
        }

        // Only conntrack tells a new TCP connection from an old one.
        let protocols = service.protocols.iter();
        let visible = protocols
            .filter(|protocol| **protocol == Protocol::Udp || tracked.contains(&service.name));
        for protocol in visible {
            ports.extend(ports_of(config, service, *protocol));
        }
    }

    ports.truncate(MAX_COUNTS / config.hosts.len());
    ports
}

fn is_active_active(config: &ClusterConfig, service: &Service) -> bool {
    config.leader_of(service).mode == Mode::Shared
}

/// With direct routing, IPVS or another program's forwarding, some hosts may see the replies while
/// others do not.
fn replies_pass_the_owner(service: &Service) -> bool {
    !service.forwarded && (service.backends.is_none() || uses_nft_nat(service))
}

fn ports_of(config: &ClusterConfig, service: &Service, protocol: Protocol) -> Vec<Port> {
    let vips = config.vips_of(service);
    let has_vip = |is_ipv6: &bool| vips.iter().any(|vip| vip.is_ipv6() == *is_ipv6);

    let ranges = service.ports.iter().map(|range| range.first..=range.last);
    let numbers = ranges.filter(|range| range.len() <= MAX_RANGE).flatten();

    let mut ports = Vec::new();
    for number in numbers {
        for is_ipv6 in [false, true].into_iter().filter(has_vip) {
            ports.push(Port {
                service: service.name.clone(),
                number,
                is_udp: protocol == Protocol::Udp,
                is_ipv6,
            });
        }
    }
    ports
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compared(services: &str) -> Vec<String> {
        let text = format!(
            "cluster: c\nsecret_file: s\nvips: [192.0.2.53, '2001:db8::53']\nhosts:\n\
             - {{ name: a, gossip: '192.0.2.11:7953', interface: eth0 }}\n\
             - {{ name: b, gossip: '192.0.2.12:7953', interface: eth0 }}\n\
             services: [{services}]"
        );
        let config = onemac_config::parse("c.yaml", &text).unwrap();
        let ports = compared_ports(&config);
        ports.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn each_protocol_and_ip_version_is_compared() {
        assert_eq!(
            compared("{ name: dns, ports: [53], protocols: [udp, tcp] }"),
            ["53/tcp", "53/tcp over IPv6", "53/udp", "53/udp over IPv6"]
        );
    }

    #[test]
    fn large_ranges_and_untracked_tcp_are_left_out() {
        let keys = "name: sip, vips: [192.0.2.53], protocols: [udp, tcp], track: never";
        assert_eq!(
            compared(&format!("{{ {keys}, ports: [5060-5061, 10000-20000] }}")),
            ["5060/udp", "5061/udp"]
        );
    }

    #[test]
    fn services_that_cannot_be_compared_are_left_out() {
        let backends = |keys| {
            format!(
                "{{ name: web, ports: [80], vips: [192.0.2.53], backends: \
                 {{ {keys}, servers: [{{ address: 192.0.2.21 }}] }} }}"
            )
        };
        assert_eq!(compared(&backends("method: nat, snat: true")), ["80/tcp"]);

        for services in [
            "{ name: db, ports: [5432], mode: single }, { name: ui, ports: [80], follows: db }",
            "{ name: web, ports: [80], forwarded: true }",
            &backends("method: direct"),
            &backends("engine: ipvs, method: direct"),
        ] {
            assert_eq!(compared(services), [""; 0], "{services}");
        }
    }
}
