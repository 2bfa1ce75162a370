//! Resumes connections of a failed host when the real server sends the next packet and no host
//! knows the connection.
//!
//! A reply does not show which VIP and port the client connected to. The connection can only be
//! resumed if there is a single possibility.

use std::{collections::BTreeSet, net::IpAddr};

use super::{
    DesiredState, Forwarding, Plan, RealServer, ServerLocation, Service,
    forward::{IpVersion, SERVERS},
    rule,
    server_replies::{endpoint_key, method, service_object_name},
    sets::fixed,
};
use crate::model::*;

/// Maximum number of ports of a service whose connections can be resumed. Each port needs one set
/// element per server.
const PORTS: usize = 64;

/// The VIPs and ports that a service's clients connect to.
pub(super) struct VirtualEndpoints {
    /// At most one VIP per IP version.
    vips: BTreeSet<IpAddr>,
    ports: BTreeSet<u16>,
}

/// Returns the VIPs and ports that a service's clients connect to, or `None` if a reply does not
/// identify them unambiguously.
pub(super) fn virtual_endpoints(
    wanted: &DesiredState,
    service: &Service,
) -> Option<VirtualEndpoints> {
    let vips = if service.vips.is_empty() {
        &wanted.vips
    } else {
        &service.vips
    };
    let vips: BTreeSet<IpAddr> = vips.iter().copied().collect();
    let of_v4 = vips.iter().filter(|vip| vip.is_ipv4()).count();
    let ports: BTreeSet<u16> = service
        .ports
        .iter()
        .flatten()
        .map(|(_, port)| *port)
        .collect();
    let is_kept =
        |server: &RealServer| !matches!(server.at, ServerLocation::Address { port: Some(_), .. });
    let are_kept = wanted
        .forward_of(service)
        .is_some_and(|forward| forward.servers.iter().all(is_kept));
    let is_port_known = ports.len() == 1 || are_kept && (1..=PORTS).contains(&ports.len());
    (of_v4 <= 1 && vips.len() - of_v4 <= 1 && is_port_known)
        .then_some(VirtualEndpoints { vips, ports })
}

/// Name of the set of a service's real servers of one IP version.
fn reply_source_set(service: &Service, of: &IpVersion) -> String {
    service_object_name(if of.is_v4 { "answering4" } else { "answering6" }, service)
}

impl Plan<'_> {
    fn resumable_services(&self) -> Vec<(&Service, IpVersion, IpAddr, BTreeSet<u16>)> {
        let mut all = Vec::new();
        let by_nft = |service: &&Service| method(self.wanted, service) == Some(Forwarding::Nat);
        for service in self
            .gateway_services()
            .filter(by_nft)
            .filter(|_| self.wanted.gateway.is_some())
        {
            let Some(VirtualEndpoints { vips, ports }) = virtual_endpoints(self.wanted, service)
            else {
                continue;
            };
            for of in self.versions() {
                let vip = vips.iter().find(|vip| vip.is_ipv4() == of.is_v4);
                all.extend(vip.map(|vip| (service, of, *vip, ports.clone())));
            }
        }
        all
    }

    /// Builds the sets of the addresses and ports from which real servers reply.
    pub(super) fn resumption_sets(&self) -> Vec<Set> {
        let mut sets = Vec::new();
        for (service, of, _, ports) in self.resumable_services() {
            let servers = self
                .wanted
                .forward_of(service)
                .into_iter()
                .flat_map(|forward| &forward.servers);
            let ends = |server: &RealServer| match server.at {
                ServerLocation::Address {
                    address,
                    port,
                    masquerade: false,
                } if address.is_ipv4() == of.is_v4 => ports
                    .iter()
                    .map(|virtual_port| endpoint_key(address, port.unwrap_or(*virtual_port)))
                    .collect(),
                _ => Vec::new(),
            };
            let keys: BTreeSet<Key> = servers.flat_map(ends).collect();
            let kind = if of.is_v4 {
                KeyType::Ipv4Port
            } else {
                KeyType::Ipv6Port
            };
            let why = "The addresses and ports from which a service's real servers reply.";
            let set = fixed(
                &reply_source_set(service, &of),
                kind,
                keys.into_iter().collect(),
                "real servers",
                why,
            );
            sets.push(Set {
                size: Some(SERVERS * ports.len() as u32),
                ..set
            });
        }
        sets
    }

    /// Returns the outbound rules that rewrite a reply's source to the VIP that the client
    /// connected to.
    pub(super) fn resumption_rules(&self, by_device: Statement) -> Vec<Rule> {
        let mut rules = Vec::new();
        for (service, of, vip, ports) in self.resumable_services() {
            let protocols: BTreeSet<Protocol> = service
                .ports
                .iter()
                .flatten()
                .map(|(protocol, _)| *protocol)
                .collect();
            // If the service has several ports, servers reply from the port that the client used,
            // so it needs no rewriting.
            let port = ports.first().copied().filter(|_| ports.len() == 1);
            for protocol in protocols {
                let saddr = if of.is_v4 {
                    Field::IpSaddr
                } else {
                    Field::Ip6Saddr
                };
                let from = Expr::FieldPair(saddr, Field::ThSport);
                let is_this = Value::Named(protocol.number(), protocol.name());
                rules.push(rule(
                    "A reply to a failed host's client. Continue the connection with the same \
                     translation.",
                    "",
                    vec![
                        by_device.clone(),
                        Statement::Compare(Expr::L4Proto, Op::Eq, is_this),
                        Statement::In(from, reply_source_set(service, &of)),
                        Statement::TranslateSource(vip, port),
                    ],
                ));
            }
        }
        rules
    }
}
