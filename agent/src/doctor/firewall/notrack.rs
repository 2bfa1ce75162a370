//! Finds firewall rules that hide connections from conntrack, although a handover needs it to know
//! them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use onemac_rules::firewall::{Firewall, Packet};
use onemac_rules::{Protocol, Service};

use super::{
    Interface, MAX_PORTS_IN_USE, client_address, config_protocol, first_of_each_family,
    listed_ports,
};
use crate::config::setup;
use crate::doctor::Site;
use crate::doctor::listeners::Listening;
use crate::observe::conditions::KernelFault;

/// Returns a fault for each service that such a rule affects.
pub(super) fn check(
    site: &Site<'_>,
    interface: &Interface,
    firewall: &Firewall,
) -> Vec<KernelFault> {
    let search = Search {
        site,
        interface,
        firewall,
        listening: Listening::read(),
    };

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

struct Search<'a> {
    site: &'a Site<'a>,
    interface: &'a Interface,
    firewall: &'a Firewall,
    listening: Listening,
}

impl Search<'_> {
    fn first_fault(&self, service: &Service, protocol: Protocol) -> Option<KernelFault> {
        let vips = if service.vips.is_empty() {
            &self.site.config.vips
        } else {
            &service.vips
        };

        for vip in first_of_each_family(vips) {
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
        let listed = listed_ports(service, protocol);
        let mut ports: BTreeSet<u16> = listed.into_iter().take(MAX_PORTS_IN_USE).collect();

        let protocol = config_protocol(protocol);
        let mut in_use = self.listening.ports(protocol, vip);
        in_use.retain(|port| {
            setup::service_at(self.site.config, vip, protocol, *port) == service.name
        });
        ports.extend(in_use.into_iter().take(MAX_PORTS_IN_USE));
        ports
    }

    /// Conntrack has to see both directions.
    fn notrack_rule(&self, vip: IpAddr, protocol: Protocol, port: u16) -> Option<String> {
        [false, true].into_iter().find_map(|is_reply| {
            self.firewall.notrack_rule(&Packet {
                is_reply,
                interface: self.interface.clone(),
                from: Some(client_address(vip)),
                to: vip,
                protocol,
                port,
                tracked: true,
            })
        })
    }
}
