//! Finds firewall rules that hide connections from conntrack, although a handover needs it to know
//! them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use onemac_rules::firewall::{Leg, Packet};
use onemac_rules::{PortRange, Protocol, Service};

use super::packets::listed_ports;
use super::search::Search;
use super::{MAX_PORTS_IN_USE, first_of_each_family};
use crate::config::setup;
use crate::observe::conditions::KernelFault;

/// Returns a fault for each service that such a rule affects.
pub(super) fn check(search: &Search<'_>) -> Vec<KernelFault> {
    let site = search.site;
    let mut faults = Vec::new();
    for service in setup::kernel_services(site.config) {
        let configured = site.config.service(&service.name);
        if configured.is_some_and(|service| !service.allows_host(&site.host.name)) {
            continue;
        }

        if service.tracked {
            faults.extend(search.first_fault(&service, Protocol::Tcp));
        }
        if service.sessions {
            faults.extend(search.first_fault(&service, Protocol::Udp));
        }
    }
    faults
}

impl Search<'_> {
    fn first_fault(&self, service: &Service, protocol: Protocol) -> Option<KernelFault> {
        for vip in first_of_each_family(service.vips_among(&self.site.config.vips)) {
            for port in self.ports(service, vip, protocol) {
                if let Some(rule) = self.notrack_rule(vip, protocol, port) {
                    return Some(KernelFault::ConnectionsUntracked {
                        service: service.name.clone(),
                        protocol,
                        port,
                        rule,
                    });
                }
            }
        }
        None
    }

    /// Returns the first ports that the service lists, and those on which a server listens.
    fn ports(&self, service: &Service, vip: IpAddr, protocol: Protocol) -> BTreeSet<u16> {
        let listed = listed_ports(service, protocol).flat_map(PortRange::ports);
        let mut ports: BTreeSet<u16> = listed.take(MAX_PORTS_IN_USE).collect();
        ports.extend(self.ports_in_use(service, vip, protocol));
        ports
    }

    /// Conntrack has to see both directions.
    fn notrack_rule(&self, vip: IpAddr, protocol: Protocol, port: u16) -> Option<String> {
        [Leg::Request, Leg::Reply].into_iter().find_map(|leg| {
            self.firewall.notrack_rule(&Packet {
                leg,
                ..self.request(vip, protocol, port)
            })
        })
    }
}
