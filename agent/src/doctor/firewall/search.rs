//! What the searches for particular firewall rules have in common.

use std::net::IpAddr;

use onemac_rules::firewall::{Firewall, Leg, Packet};
use onemac_rules::{Protocol, Service};

use super::{Interface, MAX_PORTS_IN_USE, client_address, config_protocol};
use crate::config::setup;
use crate::doctor::Site;
use crate::doctor::listeners::Listening;

/// A host's firewall, and the servers behind it.
pub(super) struct Search<'a> {
    pub site: &'a Site<'a>,
    pub interface: &'a Interface,
    pub firewall: &'a Firewall,
    pub listening: Listening,
}

impl Search<'_> {
    /// Returns the VIPs and floating addresses of a service.
    pub fn vips(&self, service: &Service) -> Vec<IpAddr> {
        self.site.config.client_addresses_of(&service.name)
    }

    /// Returns the first ports of a service on which a server listens.
    pub fn ports_in_use(&self, service: &Service, vip: IpAddr, protocol: Protocol) -> Vec<u16> {
        let config = self.site.config;
        let protocol = config_protocol(protocol);

        let ports = self.listening.ports(protocol, vip).into_iter();
        ports
            .filter(|port| setup::service_at(config, vip, protocol, *port) == service.name)
            .take(MAX_PORTS_IN_USE)
            .collect()
    }

    /// Returns a tracked packet from an arbitrary client.
    pub fn request(&self, vip: IpAddr, protocol: Protocol, port: u16) -> Packet {
        Packet {
            leg: Leg::Request,
            interface: self.interface.clone(),
            from: Some(client_address(vip)),
            to: vip,
            protocol,
            port,
            tracked: true,
        }
    }
}
