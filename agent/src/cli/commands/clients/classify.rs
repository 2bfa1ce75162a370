//! Finds the service and the host of a captured packet, as the rules do.

use std::collections::BTreeSet;
use std::net::IpAddr;

use nix::libc;
use onemac_config::{ClusterConfig, Link, Protocol};

use super::capture::Headers;
use crate::config::setup;
use crate::control::messages::Slices;
use crate::util::addresses;

pub struct ClientPacket<'a> {
    pub client: IpAddr,
    pub service: &'a str,
    /// `None` if no host serves the packet's slice.
    pub host: Option<&'a str>,
}

pub struct Classifier<'a> {
    config: &'a ClusterConfig,
    slices: &'a Slices,
    seed: u32,
    own_addresses: BTreeSet<IpAddr>,
}

impl<'a> Classifier<'a> {
    pub fn new(config: &'a ClusterConfig, slices: &'a Slices, seed: u32) -> Self {
        Classifier {
            config,
            slices,
            seed,
            own_addresses: addresses::list(None).collect(),
        }
    }

    /// Returns `None` if the packet is not a client's.
    pub fn classify(&self, headers: &Headers) -> Option<ClientPacket<'a>> {
        if !self.is_for_cluster(headers) {
            return None;
        }

        let (service, client_port) = match (transport(headers), headers.ports) {
            (Some(protocol), Some([from, to])) => {
                let service = setup::service_at(self.config, headers.destination, protocol, to);
                (service, (service != setup::DEFAULT_SERVICE).then_some(from))
            }
            _ => (self.service_without_ports(headers), None),
        };

        let affinity = setup::affinity(self.config, service);
        let number = affinity.slice_of(headers.source, client_port, self.config.slices, self.seed);
        let slice = self.slices.get(service)?.get(number as usize)?;
        let host = slice.claimed_by.first().or(slice.owner.as_ref());

        Some(ClientPacket {
            client: headers.source,
            service,
            host: host.map(String::as_str),
        })
    }

    fn is_for_cluster(&self, headers: &Headers) -> bool {
        if self.config.is_client_address(headers.destination) {
            return true;
        }

        let is_routed = if self.config.link == Link::Relay {
            let is_unicast = headers.destination_mac[0] & 1 == 0;
            is_unicast && !self.own_addresses.contains(&headers.destination)
        } else {
            headers.destination_mac == self.config.mac.octets()
        };
        self.config.router && is_routed
    }

    fn service_without_ports(&self, headers: &Headers) -> &'a str {
        if let Some(owner) = self.config.floating_owner(headers.destination) {
            return &owner.name;
        }

        let service = self.config.services.iter().find(|service| {
            let vips = self.config.vips_of(service);
            let has_protocol = service
                .portless
                .iter()
                .any(|protocol| protocol.number() == headers.protocol);
            vips.contains(&headers.destination) && (has_protocol || service.matches_all_traffic())
        });
        service.map_or(setup::DEFAULT_SERVICE, |service| &service.name)
    }
}

fn transport(headers: &Headers) -> Option<Protocol> {
    match headers.protocol.into() {
        libc::IPPROTO_TCP => Some(Protocol::Tcp),
        libc::IPPROTO_UDP => Some(Protocol::Udp),
        _ => None,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::control::messages::Slice;

    pub fn config(more: &str) -> ClusterConfig {
        let text = format!(
            "cluster: c\nsecret_file: s\nvips: [192.0.2.53, 192.0.2.54]\n\
             hosts: [{{ name: a, gossip: '192.0.2.1:7946', interface: eth0 }}]\n{more}"
        );
        onemac_config::parse("cluster.yaml", &text).unwrap()
    }

    fn service_of(config: &ClusterConfig, host: u8, protocol: i32, port: u16) -> Option<String> {
        let slice = Slice {
            slice: 0,
            owner: None,
            claimed_by: Vec::new(),
        };
        let slices = setup::services(config)
            .into_iter()
            .map(|name| (name, vec![slice.clone(); config.slices as usize]))
            .collect();
        let headers = Headers {
            destination_mac: config.mac.octets(),
            source: [198, 51, 100, 7].into(),
            destination: [192, 0, 2, host].into(),
            protocol: protocol as u8,
            ports: Some([4000, port]),
        };

        let packet = Classifier::new(config, &slices, 1).classify(&headers)?;
        Some(packet.service.into())
    }

    #[test]
    fn service_depends_on_vip_protocol_and_port() {
        let config = config(
            "services: [{ name: vpn, ports: [500], protocols: [udp, esp], vips: [192.0.2.53] }]",
        );
        for (host, protocol, port, service) in [
            (53, libc::IPPROTO_UDP, 500, Some("vpn")),
            (53, libc::IPPROTO_ESP, 1, Some("vpn")),
            (53, libc::IPPROTO_TCP, 500, Some("default")),
            (54, libc::IPPROTO_ESP, 1, Some("default")),
            (99, libc::IPPROTO_UDP, 500, None),
        ] {
            assert_eq!(
                service_of(&config, host, protocol, port).as_deref(),
                service
            );
        }
    }

    #[test]
    fn floating_address_has_clients_of_its_service() {
        let config = config(
            "link: relay\nservices: [{ name: web, ports: [80], mode: single, \
             addresses: [{ address: 192.0.2.80, interface: eth0 }] }]",
        );
        for protocol in [libc::IPPROTO_TCP, libc::IPPROTO_ESP] {
            assert_eq!(service_of(&config, 80, protocol, 22).unwrap(), "web");
        }
    }

    #[test]
    fn router_has_clients_for_any_destination() {
        let config = ClusterConfig {
            router: true,
            ..config("")
        };
        assert_eq!(
            service_of(&config, 99, libc::IPPROTO_TCP, 80).unwrap(),
            "default"
        );
    }
}
