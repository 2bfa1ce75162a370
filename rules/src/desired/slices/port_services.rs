//! Maps ports to services. A port has one service per protocol, or several if they use different
//! VIPs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::desired::ranges::overlay;
use crate::desired::terms::ip::{IpTerms, is_address};
use crate::desired::terms::sets::fixed;
use crate::desired::{Plan, Service, goto, is_in, rule};
use crate::model::*;

/// The services that share a port, in configuration order.
#[derive(Clone, Default)]
pub(crate) struct PortServices<'a> {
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
        let udp = self.udp.iter().map(|service| (Protocol::Udp, *service));
        let tcp = self.tcp.iter().map(|service| (Protocol::Tcp, *service));
        udp.chain(tcp).collect()
    }

    /// Adds a service, unless an earlier one has this port and protocol on one of its VIPs.
    fn add(&mut self, protocol: Protocol, service: &'a Service) {
        let services = match protocol {
            Protocol::Udp => &mut self.udp,
            Protocol::Tcp => &mut self.tcp,
        };
        if !services.iter().any(|other| other.shares_address(service)) {
            services.push(service);
        }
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
        [&self.udp, &self.tcp]
            .map(|list| list.iter().map(|service| service.name.as_str()).collect())
    }
}

impl Plan<'_> {
    /// Returns the services of each range of ports, in ascending order. If two services list the
    /// same port on the same VIP, the first one wins.
    pub(crate) fn port_services(&self) -> Vec<(PortRange, PortServices<'_>)> {
        let mut listed = Vec::new();
        for service in self.services_with_ports() {
            for (protocol, ports) in service.listed_ports() {
                listed.push((PortScope::Any, ports, (protocol, service)));
            }
        }

        let mut ranges = Vec::new();
        let mut lowest_ports = BTreeMap::new();
        for (_, ports, candidates) in overlay(listed) {
            let mut services = PortServices::default();
            for (protocol, service) in candidates {
                services.add(protocol, service);
            }
            services.first = *lowest_ports.entry(services.names()).or_insert(ports.first);
            ranges.push((ports, services));
        }
        ranges
    }

    /// Matches packets of the given IP version that are addressed to one of the service's VIPs.
    /// Returns `None` if it has no VIP of that version. A service that lists no VIPs uses all of
    /// them.
    pub(crate) fn match_service_vip(
        &self,
        service: &Service,
        version: &IpTerms,
    ) -> Option<Statement> {
        self.match_service_vip_in(version.daddr, service, version)
    }

    /// Like [`Self::match_service_vip`], for either the source or the destination address.
    pub(crate) fn match_service_vip_in(
        &self,
        address: Field,
        service: &Service,
        version: &IpTerms,
    ) -> Option<Statement> {
        let vips = self.vips_of(service, version);
        let first = vips.first()?;

        if service.vips.is_empty() {
            return Some(is_in(address, version.vips));
        }
        if vips.len() > 1 {
            return Some(is_in(address, service.vips_set(version)));
        }
        Some(is_address(address, *first))
    }

    /// Returns [`Self::match_service_vip`] for each IP version in which the service has a VIP.
    pub(crate) fn service_vip_matches(&self, service: &Service) -> Vec<Statement> {
        self.versions()
            .filter_map(|version| self.match_service_vip(service, &version))
            .collect()
    }

    /// Returns the service's VIPs of one IP version.
    pub(crate) fn vips_of(&self, service: &Service, version: &IpTerms) -> BTreeSet<IpAddr> {
        let all = self
            .wanted
            .vips
            .iter()
            .filter(|vip| version.includes(**vip));
        all.filter(|vip| service.uses_vip(**vip)).copied().collect()
    }

    /// Builds the VIP sets of services that list their own VIPs and have more than one of an IP
    /// version.
    pub(crate) fn service_vip_sets(&self) -> Vec<Set> {
        let mut sets = Vec::new();
        for service in self
            .services_with_ports()
            .filter(|service| !service.vips.is_empty())
        {
            for version in self.versions() {
                let vips = self.vips_of(service, &version);
                if vips.len() > 1 {
                    let why = "The VIPs of this service.";
                    sets.push(fixed(
                        &service.vips_set(&version),
                        version.address_key,
                        version.address_keys(&vips),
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
    pub(crate) fn errors_by_address(
        &self,
        services: &PortServices<'_>,
        protocol: Protocol,
    ) -> Vec<Rule> {
        let mut rules = Vec::new();
        for service in services.for_protocol(protocol) {
            for version in self.versions() {
                if let Some(to_vip) = self.match_service_vip(service, &version) {
                    let statements =
                        vec![to_vip, version.unfragmented, goto(&service.errors_chain())];
                    rules.push(rule("Find the service by the VIP.", "", statements));
                }
            }
        }
        rules
    }
}
