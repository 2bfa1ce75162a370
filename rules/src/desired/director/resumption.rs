//! Resumes connections of a failed host when the real server sends the next packet and no host
//! knows the connection.
//!
//! A reply does not show which VIP and port the client connected to. The connection can only be
//! resumed if there is a single possibility.

use std::{collections::BTreeSet, net::IpAddr};

use super::forward::{SERVERS, unmasqueraded_servers};
use super::server_replies::{endpoint_key, service_object_name};
use crate::desired::terms::ip::{IpTerms, UDP};
use crate::desired::terms::sets::fixed;
use crate::desired::{
    DesiredState, Gateway, Plan, RealServer, ServerLocation, Service, drop, is, is_in, rule,
};
use crate::model::*;

/// Maximum number of ports of a service whose connections can be resumed. Each port needs one set
/// element per server.
const MAX_PORTS: usize = 64;

/// The VIPs and ports that a service's clients connect to.
pub(crate) struct VirtualEndpoints {
    /// At most one VIP per IP version.
    vips: BTreeSet<IpAddr>,
    ports: BTreeSet<u16>,
}

/// Returns the VIPs and ports that a service's clients connect to, or `None` if a reply does not
/// identify them unambiguously.
pub(crate) fn virtual_endpoints(
    wanted: &DesiredState,
    service: &Service,
) -> Option<VirtualEndpoints> {
    let vips = service.vips_among(&wanted.vips);
    let vips: BTreeSet<IpAddr> = vips.iter().copied().collect();
    let ipv4_count = vips.iter().filter(|vip| vip.is_ipv4()).count();
    let ipv6_count = vips.len() - ipv4_count;
    if ipv4_count > 1 || ipv6_count > 1 {
        return None;
    }

    let mut ports = BTreeSet::new();
    for (_, range) in service.listed_ports() {
        ports.extend(range.ports().take(MAX_PORTS + 1));
        if ports.len() > MAX_PORTS {
            return None;
        }
    }

    let keeps_ports = wanted
        .forward_of(service)
        .is_some_and(|forward| !forward.servers.iter().any(has_own_port));
    let is_port_known = ports.len() == 1 || (keeps_ports && !ports.is_empty());
    is_port_known.then_some(VirtualEndpoints { vips, ports })
}

fn has_own_port(server: &RealServer) -> bool {
    matches!(server.at, ServerLocation::Address { port: Some(_), .. })
}

/// A service whose connections of one IP version can be resumed.
struct Resumable<'a> {
    service: &'a Service,
    version: IpTerms,
    vip: IpAddr,
    ports: BTreeSet<u16>,
}

/// Name of the set of a service's real servers of one IP version.
fn reply_source_set(service: &Service, version: &IpTerms) -> String {
    service_object_name(version.pick(["answering4", "answering6"]), service)
}

impl Plan<'_> {
    fn resumable_services(&self) -> Vec<Resumable<'_>> {
        if self.wanted.gateway.is_none() {
            return Vec::new();
        }

        let mut resumable = Vec::new();
        for service in self.nat_gateway_services() {
            let Some(VirtualEndpoints { vips, ports }) = virtual_endpoints(self.wanted, service)
            else {
                continue;
            };
            for version in self.versions() {
                if let Some(&vip) = vips.iter().find(|vip| version.includes(**vip)) {
                    resumable.push(Resumable {
                        service,
                        version,
                        vip,
                        ports: ports.clone(),
                    });
                }
            }
        }
        resumable
    }

    /// Builds the sets of the addresses and ports from which real servers reply.
    pub(crate) fn resumption_sets(&self) -> Vec<Set> {
        let mut sets = Vec::new();
        for resumable in self.resumable_services() {
            let why = "The addresses and ports from which a service's real servers reply.";
            let set = fixed(
                &reply_source_set(resumable.service, &resumable.version),
                resumable.version.endpoint_key,
                self.reply_sources(&resumable),
                "real servers",
                why,
            );
            sets.push(Set {
                size: Some(SERVERS * resumable.ports.len() as u32),
                ..set
            });
        }
        sets
    }

    fn reply_sources(&self, resumable: &Resumable<'_>) -> Vec<Key> {
        let mut keys = BTreeSet::new();
        for (address, port) in unmasqueraded_servers(self.wanted.servers_of(resumable.service)) {
            if !resumable.version.includes(address) {
                continue;
            }
            for virtual_port in &resumable.ports {
                keys.insert(endpoint_key(address, port.unwrap_or(*virtual_port)));
            }
        }
        keys.into_iter().collect()
    }

    /// Returns the rules that keep a server from resuming the UDP flows that were taken from it.
    fn vacated_server_rules(&self, gateway: &Gateway, resumable: &Resumable<'_>) -> Vec<Rule> {
        let Resumable {
            service, version, ..
        } = resumable;
        let has_udp = service
            .listed_ports()
            .any(|(protocol, _)| protocol == Protocol::Udp);
        let forward = match self.wanted.forward_of(service) {
            Some(forward) if has_udp => forward,
            _ => return Vec::new(),
        };

        let vacated: Vec<RealServer> = forward
            .vacated
            .iter()
            .filter_map(|index| forward.servers.get(usize::from(*index)).cloned())
            .collect();
        let servers =
            unmasqueraded_servers(&vacated).filter(|(address, _)| version.includes(*address));

        let mut rules = Vec::new();
        for (address, port) in servers {
            let address = match address {
                IpAddr::V4(address) => Value::Ipv4(address),
                IpAddr::V6(address) => Value::Ipv6(address),
            };
            let source = Expr::FieldPair(version.saddr, Field::ThSport);
            let is_reply = match port {
                Some(port) => is(Field::ThSport, Value::Number2(port)),
                None => is_in(source, reply_source_set(service, version)),
            };

            rules.push(rule(
                "A server that keeps sending would otherwise take its clients back.",
                "the server's UDP clients have moved",
                vec![
                    gateway.match_interface(),
                    is(version.saddr, address),
                    is_reply,
                    is(Expr::L4Proto, UDP),
                    drop(),
                ],
            ));
        }
        rules
    }

    /// Returns the outbound rules that rewrite a reply's source to the VIP that the client
    /// connected to. They match packets that arrived on the real servers' interface, and are in a
    /// NAT chain, so they only see connections that conntrack does not know yet.
    pub(crate) fn resumption_rules(&self, gateway: &Gateway) -> Vec<Rule> {
        let mut rules = Vec::new();
        for resumable in self.resumable_services() {
            rules.extend(self.vacated_server_rules(gateway, &resumable));

            let Resumable {
                service,
                version,
                vip,
                ports,
            } = resumable;
            let protocols: BTreeSet<Protocol> = service
                .listed_ports()
                .map(|(protocol, _)| protocol)
                .collect();

            // If the service has several ports, servers reply from the port that the client used,
            // so it needs no rewriting.
            let port = if ports.len() == 1 {
                ports.first().copied()
            } else {
                None
            };

            for protocol in protocols {
                let from = Expr::FieldPair(version.saddr, Field::ThSport);
                let protocol = Value::Named(protocol.number(), protocol.name());
                rules.push(rule(
                    "A reply to a failed host's client. Continue the connection with the same \
                     translation.",
                    "",
                    vec![
                        gateway.match_interface(),
                        is(Expr::L4Proto, protocol),
                        is_in(from, reply_source_set(service, &version)),
                        Statement::TranslateSource(vip, port),
                    ],
                ));
            }
        }
        rules
    }
}
