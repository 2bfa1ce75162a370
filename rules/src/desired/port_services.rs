//! Maps ports to services. A port has one service per protocol, or several if they use different
//! VIPs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::{
    Plan, Service, VIPS4, VIPS6,
    fields::{IP4_DADDR, UNFRAGMENTED4, UNFRAGMENTED6},
    sets::fixed,
};
use crate::model::*;

/// The services that share a port, in configuration order.
#[derive(Clone, Default)]
pub(super) struct PortServices<'a> {
    udp: Vec<&'a Service>,
    tcp: Vec<&'a Service>,
    /// The lowest port that has exactly these services.
    first: u16,
}

impl<'a> PortServices<'a> {
    pub fn for_protocol(&self, protocol: Protocol) -> &[&'a Service] {
        match protocol {
            Protocol::Udp => &self.udp,
            Protocol::Tcp => &self.tcp,
        }
    }

    /// Returns all services with their protocols.
    pub fn all_services(&self) -> Vec<(Protocol, &'a Service)> {
        let all =
            [Protocol::Udp, Protocol::Tcp].map(|protocol| (protocol, self.for_protocol(protocol)));
        all.iter()
            .flat_map(|(protocol, of)| of.iter().map(|service| (*protocol, *service)))
            .collect()
    }

    /// Returns the name of the chain shared by all ports that have these services.
    pub fn chain(&self) -> String {
        match (&self.udp[..], &self.tcp[..]) {
            ([udp], [tcp]) if udp.name == tcp.name => format!("udp_tcp_{}", udp.name),
            ([udp], [tcp]) => format!("udp_{}_tcp_{}", udp.name, tcp.name),
            ([], [tcp]) => format!("tcp_{}", tcp.name),
            ([udp], []) => format!("udp_{}", udp.name),
            // The combined service names could be too long for a chain name.
            _ => format!("port_{}", self.first),
        }
    }

    /// Returns the name of the chain for ICMP errors about packets from these ports, used when the
    /// service depends on the VIP.
    pub fn errors_chain(&self, protocol: Protocol) -> String {
        format!("errors_{}_{}", protocol.name(), self.chain())
    }

    /// Returns the protocol's service if there is only one and it uses all VIPs.
    pub fn sole_service(&self, protocol: Protocol) -> Option<&'a Service> {
        match self.for_protocol(protocol) {
            [service] if service.vips.is_empty() => Some(service),
            _ => None,
        }
    }

    fn names(&self) -> [Vec<&'a str>; 2] {
        [&self.udp, &self.tcp].map(|of| of.iter().map(|service| service.name.as_str()).collect())
    }
}

impl Plan<'_> {
    /// Returns the services of each port. If two services list the same port on the same VIP, the
    /// first one wins.
    pub(super) fn port_services(&self) -> BTreeMap<u16, PortServices<'_>> {
        let mut having: BTreeMap<u16, PortServices<'_>> = BTreeMap::new();
        for service in self.by_port() {
            for (protocol, port) in service.ports.iter().flatten() {
                let of = having.entry(*port).or_default();
                let of = if *protocol == Protocol::Udp {
                    &mut of.udp
                } else {
                    &mut of.tcp
                };
                if !of.iter().any(|other| other.shares_address(service)) {
                    of.push(service);
                }
            }
        }
        let mut first = BTreeMap::new();
        for (port, having) in &mut having {
            having.first = *first.entry(having.names()).or_insert(*port);
        }
        having
    }

    /// Matches packets of the given IP version that are addressed to one of the service's VIPs.
    /// Returns `None` if it has no VIP of that version. A service that lists no VIPs uses all of
    /// them.
    pub(super) fn match_service_vip(&self, service: &Service, is_ip4: bool) -> Option<Statement> {
        let mine = self.addresses(service, is_ip4);
        let (field, vips) = if is_ip4 {
            (Field::IpDaddr, VIPS4)
        } else {
            (Field::Ip6Daddr, VIPS6)
        };
        Some(match mine.first()? {
            _ if service.vips.is_empty() => Statement::In(Expr::Field(field), vips.into()),
            IpAddr::V4(vip) if mine.len() == 1 => Statement::Compare(
                Expr::Raw(IP4_DADDR),
                Op::Eq,
                Value::Raw(vip.octets().to_vec()),
            ),
            IpAddr::V6(vip) if mine.len() == 1 => {
                Statement::Compare(Expr::Field(field), Op::Eq, Value::Ipv6(*vip))
            }
            _ => Statement::In(Expr::Field(field), service.vips_set(is_ip4)),
        })
    }

    fn addresses(&self, service: &Service, is_ip4: bool) -> BTreeSet<IpAddr> {
        let all = self
            .wanted
            .vips
            .iter()
            .filter(|vip| vip.is_ipv4() == is_ip4);
        all.filter(|vip| service.vips.is_empty() || service.vips.contains(vip))
            .copied()
            .collect()
    }

    /// Builds the VIP sets of services that list their own VIPs and have more than one of an IP
    /// version.
    pub(super) fn service_vip_sets(&self) -> Vec<Set> {
        let mut sets = Vec::new();
        for service in self.by_port().filter(|service| !service.vips.is_empty()) {
            for (is_ip4, key) in [(true, KeyType::Ipv4), (false, KeyType::Ipv6)] {
                let mine = self.addresses(service, is_ip4);
                if mine.len() > 1 {
                    let keys = mine.into_iter().map(|vip| match vip {
                        IpAddr::V4(vip) => Key::Ipv4(vip),
                        IpAddr::V6(vip) => Key::Ipv6(vip),
                    });
                    let name = service.vips_set(is_ip4);
                    let why = "The VIPs of this service.";
                    sets.push(fixed(
                        &name,
                        key,
                        keys.collect(),
                        "addresses of a service",
                        why,
                    ));
                }
            }
        }
        sets
    }

    /// Returns the rules that dispatch ICMP errors about packets from a port to the service whose
    /// VIP the error is addressed to.
    pub(super) fn errors_by_address(
        &self,
        having: &PortServices<'_>,
        protocol: Protocol,
    ) -> Vec<Rule> {
        let mut rules = Vec::new();
        for service in having.for_protocol(protocol) {
            for (is_ip4, whole) in [(true, UNFRAGMENTED4), (false, UNFRAGMENTED6)] {
                let goto = super::goto(&service.errors_chain());
                let is_mine = self
                    .match_service_vip(service, is_ip4)
                    .map(|is_for| vec![is_for, whole, goto]);
                rules.extend(
                    is_mine.map(|statements| {
                        super::rule("Find the service by the VIP.", "", statements)
                    }),
                );
            }
        }
        rules
    }
}
