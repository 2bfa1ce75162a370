//! Builds the packets for which the firewall is evaluated.

use std::net::IpAddr;

use onemac_config::{ClusterConfig, Engine, Method, Mode};
use onemac_rules::firewall::{Firewall, Leg, Outcome, Packet, PortBoundaries};
use onemac_rules::{Forwarding, HostFirewall, PortRange, Protocol, Service};

use super::tracking::{all_tracked, is_tracked};
use super::{Interface, MAX_PORTS_IN_USE, Ports, config_protocol, first_of_each_family};
use crate::config::setup;
use crate::doctor::Site;
use crate::doctor::listeners::{self, Listening};
use crate::observe::conditions::Traffic;

/// A service with more ports than this stands for "everything else", and a firewall is expected to
/// close most of them.
const CATCH_ALL_PORTS: usize = 60_000;

/// The kernel gives `lo` this index in every network namespace.
pub(super) const LOOPBACK_INDEX: u32 = 1;

/// A packet to evaluate against the firewall rules, and the traffic that it represents.
pub(super) struct TestPacket {
    pub traffic: Traffic,
    pub path: ClientPath,
    pub packet: Packet,
    /// The packet's port, and those after it that the rules treat alike.
    pub ports: PortRange,
}

/// How a service's clients meet this host's firewall.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientPath {
    /// Requests pass the input rules, and replies the output rules. That includes IPVS.
    Local,
    /// The nft engine forwards a flow once its first packet has passed the input rules.
    Director(Method),
    /// The packets are routed, or this host does not serve them.
    NoInput,
}

impl ClientPath {
    pub fn of(config: &ClusterConfig, name: &str, host: &str) -> Self {
        let Some(service) = config.service(name) else {
            return Self::Local;
        };
        if service.mode == Mode::Off || !service.allows_host(host) || service.forwarded {
            return Self::NoInput;
        }

        match &service.backends {
            Some(backends) if backends.effective_engine() == Engine::Nft => {
                Self::Director(backends.method)
            }
            _ => Self::Local,
        }
    }

    /// Whether the input rules find a conntrack entry for the first packet of a flow.
    pub fn is_tracked(self, config: &ClusterConfig, service: &str, protocol: Protocol) -> bool {
        matches!(self, Self::Director(_)) || is_tracked(config, service, protocol)
    }
}

/// Returns a heartbeat from each other host of the same address family.
pub(super) fn gossip(site: &Site<'_>, interface: &Interface) -> Vec<TestPacket> {
    let to = site.host.gossip;
    let mut tests = Vec::new();
    for host in &site.config.hosts {
        if host.name == site.host.name || host.gossip.is_ipv4() != to.is_ipv4() {
            continue;
        }

        tests.push(TestPacket {
            traffic: Traffic::Gossip {
                host: host.name.clone(),
                from: host.gossip.ip(),
            },
            path: ClientPath::Local,
            packet: Packet {
                leg: Leg::Request,
                interface: interface.clone(),
                from: Some(host.gossip.ip()),
                to: to.ip(),
                protocol: Protocol::Udp,
                port: to.port(),
                tracked: all_tracked(site.config),
            },
            ports: to.port().into(),
        });
    }
    tests
}

/// Builds the requests of clients.
pub(super) struct Requests<'a> {
    site: &'a Site<'a>,
    interface: &'a Interface,
    ports: Ports,
    boundaries: PortBoundaries,
    listening: Listening,
}

impl<'a> Requests<'a> {
    pub fn new(
        site: &'a Site<'a>,
        interface: &'a Interface,
        firewall: &Firewall,
        ports: Ports,
    ) -> Self {
        Self {
            site,
            interface,
            ports,
            boundaries: firewall.port_boundaries(),
            listening: Listening::read(),
        }
    }

    /// Returns the test packets for each service, protocol, VIP and port, in this order.
    pub fn build(&self) -> Vec<TestPacket> {
        let config = self.site.config;

        let mut tests = Vec::new();
        for service in setup::kernel_services(config) {
            let path = ClientPath::of(config, &service.name, &self.site.host.name);
            for protocol in [Protocol::Udp, Protocol::Tcp] {
                let has_list = listed_ports(&service, protocol).next().is_some();
                if path != ClientPath::NoInput && has_list && !lists_nearly_all(&service, protocol)
                {
                    tests.extend(self.of_service(&service, path, protocol));
                }
            }
        }
        tests
    }

    fn of_service(
        &self,
        service: &Service,
        path: ClientPath,
        protocol: Protocol,
    ) -> Vec<TestPacket> {
        let config = self.site.config;
        let tracked = path.is_tracked(config, &service.name, protocol);

        let mut tests = Vec::new();
        for vip in self.select_vips(service) {
            let tested = self.select_ports(service, protocol, vip);
            tests.extend(tested.into_iter().map(|ports| TestPacket {
                traffic: Traffic::Requests {
                    service: service.name.clone(),
                },
                path,
                packet: Packet {
                    leg: Leg::Request,
                    interface: self.interface.clone(),
                    from: None,
                    to: vip,
                    protocol,
                    port: ports.first,
                    tracked,
                },
                ports,
            }));
        }
        tests
    }

    /// A director has no sockets that would tell which ports are in use, whatever its engine.
    fn is_director(&self, service: &Service) -> bool {
        let configured = self.site.config.service(&service.name);
        configured.is_some_and(|service| service.backends.is_some())
    }

    /// A local server may be meant for only some of its service's VIPs.
    fn select_vips(&self, service: &Service) -> Vec<IpAddr> {
        let vips = self.site.config.client_addresses_of(&service.name);
        if self.is_director(service) {
            vips
        } else {
            first_of_each_family(&vips).collect()
        }
    }

    /// Returns the ranges of a service that need one test packet each.
    fn select_ports(&self, service: &Service, protocol: Protocol, vip: IpAddr) -> Vec<PortRange> {
        let listed: Vec<PortRange> = listed_ports(service, protocol).collect();
        let pieces = listed
            .iter()
            .flat_map(|ports| self.boundaries.split(*ports));
        if self.ports == Ports::All {
            return pieces.collect();
        }

        if self.is_director(service) {
            return pieces.take(MAX_PORTS_IN_USE).collect();
        }

        let mut in_use = self.listening.ports(config_protocol(protocol), vip);
        in_use.extend(listed.first().map(|ports| ports.first));
        listed
            .iter()
            .flat_map(|ports| in_use.range(ports.first..=ports.last))
            .take(MAX_PORTS_IN_USE)
            .map(|port| PortRange::from(*port))
            .collect()
    }
}

pub(super) fn listed_ports(
    service: &Service,
    protocol: Protocol,
) -> impl Iterator<Item = PortRange> {
    service
        .listed_ports()
        .filter(move |(listed_protocol, _)| *listed_protocol == protocol)
        .map(|(_, ports)| ports)
}

pub(super) fn lists_nearly_all(service: &Service, protocol: Protocol) -> bool {
    let count: usize = listed_ports(service, protocol).map(PortRange::count).sum();
    count > CATCH_ALL_PORTS
}

/// Returns the copies of these requests that a director sends through `lo`.
pub(super) fn copies(summary: HostFirewall, requests: &[TestPacket]) -> Vec<TestPacket> {
    let is_copied = |test: &&TestPacket| match test.path {
        ClientPath::Director(Method::Nat) => summary.is_bypassed_by(Forwarding::Nat),
        ClientPath::Director(_) => summary.is_bypassed_by(Forwarding::Direct),
        _ => false,
    };

    requests
        .iter()
        .filter(is_copied)
        .map(|test| TestPacket {
            traffic: test.traffic.clone(),
            packet: Packet {
                leg: Leg::Copy,
                interface: (LOOPBACK_INDEX, "lo".into()),
                tracked: false,
                ..test.packet.clone()
            },
            ..*test
        })
        .collect()
}

/// Returns the replies to the test packets that the firewall accepts, plus replies from servers
/// whose ports do not belong to any configured service.
pub(super) fn replies(
    site: &Site<'_>,
    interface: &Interface,
    firewall: &Firewall,
    tests: &[TestPacket],
) -> Vec<TestPacket> {
    let mut packets: Vec<(Packet, PortRange)> = tests
        .iter()
        .filter(|test| test.path == ClientPath::Local)
        .map(|test| (test.packet.clone(), test.ports))
        .collect();

    let agent = site.agent.map(|agent| agent.process.pid);
    for vip in first_of_each_family(&site.config.client_addresses()) {
        let protocol = Protocol::Udp;
        let tracked = is_tracked(site.config, setup::DEFAULT_SERVICE, protocol);
        for port in listeners::udp_server_ports(site.config, site.host, agent, vip) {
            let packet = Packet {
                leg: Leg::Request,
                interface: interface.clone(),
                from: None,
                to: vip,
                protocol,
                port,
                tracked,
            };
            packets.push((packet, port.into()));
        }
    }

    packets.retain(|(packet, _)| !matches!(firewall.evaluate(packet), Outcome::Dropped { .. }));
    packets
        .into_iter()
        .map(|(packet, ports)| TestPacket {
            traffic: Traffic::Replies,
            path: ClientPath::Local,
            packet: Packet {
                leg: Leg::Reply,
                ..packet
            },
            ports,
        })
        .collect()
}
