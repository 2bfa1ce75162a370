//! Classifies replies from the real servers behind the shared gateway. The source address and port of a reply determine
//! its service, and therefore its host.

use std::{collections::BTreeMap, net::IpAddr};

use super::{
    Forwarding, Plan, ServerPlace, Service, Wanted, chain,
    forward::{SERVERS, Version},
    goto,
    ports::verdicts,
    rule,
};
use crate::model::*;

pub(super) const ANSWERS: &str = "answers";
/// Chain and maps for reply ports that are shared by the real servers of several services.
const BY_SERVER: &str = "answers_by_server";
const ANSWERING4: &str = "answering4";
const ANSWERING6: &str = "answering6";

/// Builds the key for the address and port from which a real server replies.
pub(super) fn end(address: IpAddr, port: u16) -> Key {
    match address {
        IpAddr::V4(address) => Key::Ipv4Port(address, port),
        IpAddr::V6(address) => Key::Ipv6Port(address, port),
    }
}

pub(super) fn own(what: &str, service: &Service) -> String {
    format!("{what}_{}", service.name)
}

pub(super) fn method(wanted: &Wanted, service: &Service) -> Option<Forwarding> {
    wanted.forward_of(service).map(|forward| forward.method)
}

pub(super) fn answers_by_gateway(wanted: &Wanted, service: &Service) -> bool {
    wanted.forward_of(service).is_some_and(|forward| match forward.method {
        Forwarding::Nat => true,
        Forwarding::Ipvs { .. } => !forward.servers.is_empty(),
        Forwarding::Direct => false,
    })
}

impl Plan<'_> {
    /// Returns the services whose real servers reply through the gateway. Replies for `default` are classified by
    /// destination alone.
    pub(super) fn answering(&self) -> impl Iterator<Item = &Service> {
        self.by_port().filter(|service| answers_by_gateway(self.wanted, service))
    }

    /// Returns the endpoints from which real servers reply, each with the chain of its service.
    fn answering_ends(&self) -> impl Iterator<Item = (IpAddr, Protocol, u16, Verdict)> {
        self.answering().flat_map(|service| {
            let to = Verdict::Goto(own(ANSWERS, service));
            let servers = self.wanted.forward_of(service).into_iter().flat_map(|forward| &forward.servers);
            // Masqueraded servers reply to this host's own address.
            let seen = servers.filter_map(|server| match server.at {
                ServerPlace::Address { address, port, masquerade: false } => Some((address, port)),
                _ => None,
            });
            seen.flat_map(move |(address, port)| {
                let (to, asked) = (to.clone(), service.ports.iter().flatten());
                asked.map(move |(protocol, asked)| (address, *protocol, port.unwrap_or(*asked), to.clone()))
            })
        })
    }

    /// Maps each real server port to the chain of its service. If several services share a port, the server's address
    /// decides.
    pub(super) fn answering_ports(&self) -> BTreeMap<(Protocol, u16), Verdict> {
        let mut ports: BTreeMap<(Protocol, u16), Verdict> = BTreeMap::new();
        for (_, protocol, port, to) in self.answering_ends() {
            let place = ports.entry((protocol, port)).or_insert_with(|| to.clone());
            if *place != to {
                *place = Verdict::Goto(BY_SERVER.into());
            }
        }
        ports
    }

    /// Whether the real servers of several services reply from the same port.
    fn shares_ports(&self) -> bool {
        self.answering_ports().values().any(|to| *to == Verdict::Goto(BY_SERVER.into()))
    }

    /// Builds the maps from each real server to the chain of its service. If a server replies for several services,
    /// conntrack alone decides.
    pub(super) fn answering_servers(&self) -> Vec<Set> {
        if !self.shares_ports() {
            return Vec::new();
        }
        let mut servers: BTreeMap<Key, Verdict> = BTreeMap::new();
        for (address, _, port, to) in self.answering_ends() {
            let place = servers.entry(end(address, port)).or_insert_with(|| to.clone());
            if *place != to {
                *place = Verdict::Goto(self.if_known().into());
            }
        }
        let one = |of: Version| {
            let (name, key) = match of.is_v4 {
                true => (ANSWERING4, KeyType::Ipv4Port),
                false => (ANSWERING6, KeyType::Ipv6Port),
            };
            let is_this = |key: &Key| matches!(key, Key::Ipv4Port(..)) == of.is_v4;
            let elements: Vec<_> = servers
                .iter()
                .filter(|(key, _)| is_this(key))
                .map(|(key, to)| (key.clone(), to.clone()))
                .collect();
            let about = (
                "services by their servers",
                "Services by real server address, for ports that several services use.",
            );
            let size = SERVERS.max((elements.len() as u32).next_power_of_two());
            Set { size: Some(size), ..verdicts(name, key, about, elements) }
        };
        self.versions().map(one).collect()
    }

    /// Builds the chain for replies from a port that is shared by the real servers of several services.
    pub(super) fn by_server(&self) -> Option<Chain> {
        let one = |of: Version| {
            let (saddr, map) =
                if of.is_v4 { (Field::IpSaddr, ANSWERING4) } else { (Field::Ip6Saddr, ANSWERING6) };
            rule(
                "Look up the service by the real server's address.",
                "",
                vec![Statement::Vmap(Expr::FieldPair(saddr, Field::ThSport), map.into())],
            )
        };
        let last =
            rule("Only the host that knows the connection accepts it.", "", vec![goto(self.if_known())]);
        let rules = self.versions().map(one).chain([last]).collect();
        let why = "Replies from a port that the real servers of several services use.";
        self.shares_ports().then(|| chain(BY_SERVER, "answers, by the server", why, rules))
    }
}
