//! Answers of real servers to clients whose host has died: no host knows these connections, and the server speaks next.
//!
//! The answer does not tell at which shared address and port the client has asked. Where only one pair is possible, the
//! connection goes on.

use std::{collections::BTreeSet, net::IpAddr};

use super::{
    Forwarding, Plan, RealServer, ServerPlace, Service, Wanted,
    answering::{end, method, own},
    forward::{SERVERS, Version},
    rule,
    sets::fixed,
};
use crate::model::*;

/// Maximum number of ports of a service whose answers are taken up: each is an element for each server.
const PORTS: usize = 64;

/// Place where the clients of a service ask.
pub(super) struct Asked {
    /// At most one shared address of each IP version.
    vips: BTreeSet<IpAddr>,
    ports: BTreeSet<u16>,
}

/// Place where all clients of a service ask, if an answer tells it; `None` if there are several.
pub(super) fn asked(wanted: &Wanted, service: &Service) -> Option<Asked> {
    let vips = if service.vips.is_empty() { &wanted.vips } else { &service.vips };
    let vips: BTreeSet<IpAddr> = vips.iter().copied().collect();
    let of_v4 = vips.iter().filter(|vip| vip.is_ipv4()).count();
    let ports: BTreeSet<u16> = service.ports.iter().flatten().map(|(_, port)| *port).collect();
    let is_kept = |server: &RealServer| !matches!(server.at, ServerPlace::Address { port: Some(_), .. });
    let are_kept = wanted.forward_of(service).is_some_and(|forward| forward.servers.iter().all(is_kept));
    let is_told = ports.len() == 1 || are_kept && (1..=PORTS).contains(&ports.len());
    (of_v4 <= 1 && vips.len() - of_v4 <= 1 && is_told).then_some(Asked { vips, ports })
}

/// Name of the set of a service's real servers of one IP version.
fn answering_set(service: &Service, of: &Version) -> String {
    own(if of.is_v4 { "answering4" } else { "answering6" }, service)
}

impl Plan<'_> {
    fn taken_up(&self) -> Vec<(&Service, Version, IpAddr, BTreeSet<u16>)> {
        let mut all = Vec::new();
        let by_nft = |service: &&Service| method(self.wanted, service) == Some(Forwarding::Nat);
        for service in self.answering().filter(by_nft).filter(|_| self.wanted.gateway.is_some()) {
            let Some(Asked { vips, ports }) = asked(self.wanted, service) else { continue };
            for of in self.versions() {
                let vip = vips.iter().find(|vip| vip.is_ipv4() == of.is_v4);
                all.extend(vip.map(|vip| (service, of, *vip, ports.clone())));
            }
        }
        all
    }

    /// Real servers by the address and port from which they answer.
    pub(super) fn taken_up_sets(&self) -> Vec<Set> {
        let mut sets = Vec::new();
        for (service, of, _, ports) in self.taken_up() {
            let servers = self.wanted.forward_of(service).into_iter().flat_map(|forward| &forward.servers);
            let ends = |server: &RealServer| match server.at {
                ServerPlace::Address { address, port, masquerade: false }
                    if address.is_ipv4() == of.is_v4 =>
                {
                    ports.iter().map(|asked| end(address, port.unwrap_or(*asked))).collect()
                }
                _ => Vec::new(),
            };
            let keys: BTreeSet<Key> = servers.flat_map(ends).collect();
            let kind = if of.is_v4 { KeyType::Ipv4Port } else { KeyType::Ipv6Port };
            let why = "The addresses and ports from which a service's real servers reply.";
            let set =
                fixed(&answering_set(service, &of), kind, keys.into_iter().collect(), "real servers", why);
            sets.push(Set { size: Some(SERVERS * ports.len() as u32), ..set });
        }
        sets
    }

    /// Rules on the way out that give an answer the address at which its client has asked.
    pub(super) fn taken_up_rules(&self, by_device: Statement) -> Vec<Rule> {
        let mut rules = Vec::new();
        for (service, of, vip, ports) in self.taken_up() {
            let protocols: BTreeSet<Protocol> =
                service.ports.iter().flatten().map(|(protocol, _)| *protocol).collect();
            // With several ports the servers answer from the one that was asked.
            let port = ports.first().copied().filter(|_| ports.len() == 1);
            for protocol in protocols {
                let saddr = if of.is_v4 { Field::IpSaddr } else { Field::Ip6Saddr };
                let from = Expr::FieldPair(saddr, Field::ThSport);
                let is_this = Value::Named(protocol.number(), protocol.name());
                rules.push(rule(
                    "A reply to a failed host's client. Continue the connection with the same translation.",
                    "",
                    vec![
                        by_device.clone(),
                        Statement::Compare(Expr::L4Proto, Op::Eq, is_this),
                        Statement::In(from, answering_set(service, &of)),
                        Statement::TranslateSource(vip, port),
                    ],
                ));
            }
        }
        rules
    }
}
