//! Classifies replies from the real servers behind the shared gateway. The source address and port
//! of a reply determine its service, and therefore its host.

use std::{collections::BTreeMap, net::IpAddr};

use super::{
    DesiredState, Forwarding, Plan, ServerLocation, Service, chain,
    forward::{IpVersion, SERVERS},
    goto,
    ports::verdicts,
    rule,
};
use crate::model::*;

pub(super) const REPLIES: &str = "answers";
/// Chain and maps for reply ports that are shared by the real servers of several services.
const BY_SERVER: &str = "answers_by_server";
const REPLY_SOURCES4: &str = "answering4";
const REPLY_SOURCES6: &str = "answering6";

/// Builds the key for the address and port from which a real server replies.
pub(super) fn endpoint_key(address: IpAddr, port: u16) -> Key {
    match address {
        IpAddr::V4(address) => Key::Ipv4Port(address, port),
        IpAddr::V6(address) => Key::Ipv6Port(address, port),
    }
}

pub(super) fn service_object_name(what: &str, service: &Service) -> String {
    format!("{what}_{}", service.name)
}

pub(super) fn method(wanted: &DesiredState, service: &Service) -> Option<Forwarding> {
    wanted.forward_of(service).map(|forward| forward.method)
}

pub(super) fn replies_via_gateway(wanted: &DesiredState, service: &Service) -> bool {
    wanted
        .forward_of(service)
        .is_some_and(|forward| match forward.method {
            Forwarding::Nat => true,
            Forwarding::Ipvs { .. } => !forward.servers.is_empty(),
            Forwarding::Direct => false,
        })
}

impl Plan<'_> {
    /// Returns the services whose real servers reply through the gateway. Replies for `default` are
    /// classified by destination alone.
    pub(super) fn gateway_services(&self) -> impl Iterator<Item = &Service> {
        self.by_port()
            .filter(|service| replies_via_gateway(self.wanted, service))
    }

    /// Returns the endpoints from which real servers reply, each with the chain of its service.
    fn reply_endpoints(&self) -> impl Iterator<Item = (IpAddr, Protocol, u16, Verdict)> {
        self.gateway_services().flat_map(|service| {
            let to = Verdict::Goto(service_object_name(REPLIES, service));
            let servers = self
                .wanted
                .forward_of(service)
                .into_iter()
                .flat_map(|forward| &forward.servers);
            // Masqueraded servers reply to this host's own address.
            let seen = servers.filter_map(|server| match server.at {
                ServerLocation::Address {
                    address,
                    port,
                    masquerade: false,
                } => Some((address, port)),
                _ => None,
            });
            seen.flat_map(move |(address, port)| {
                let (to, virtual_ports) = (to.clone(), service.ports.iter().flatten());
                virtual_ports.map(move |(protocol, virtual_ports)| {
                    (
                        address,
                        *protocol,
                        port.unwrap_or(*virtual_ports),
                        to.clone(),
                    )
                })
            })
        })
    }

    /// Maps each real server port to the chain of its service. If several services share a port,
    /// the server's address decides.
    pub(super) fn reply_ports(&self) -> BTreeMap<(Protocol, u16), Verdict> {
        let mut ports: BTreeMap<(Protocol, u16), Verdict> = BTreeMap::new();
        for (_, protocol, port, to) in self.reply_endpoints() {
            let place = ports.entry((protocol, port)).or_insert_with(|| to.clone());
            if *place != to {
                *place = Verdict::Goto(BY_SERVER.into());
            }
        }
        ports
    }

    /// Whether the real servers of several services reply from the same port.
    fn shares_ports(&self) -> bool {
        self.reply_ports()
            .values()
            .any(|to| *to == Verdict::Goto(BY_SERVER.into()))
    }

    /// Builds the maps from each real server to the chain of its service. If a server replies for
    /// several services, conntrack alone decides.
    pub(super) fn reply_server_maps(&self) -> Vec<Set> {
        if !self.shares_ports() {
            return Vec::new();
        }
        let mut servers: BTreeMap<Key, Verdict> = BTreeMap::new();
        for (address, _, port, to) in self.reply_endpoints() {
            let place = servers
                .entry(endpoint_key(address, port))
                .or_insert_with(|| to.clone());
            if *place != to {
                *place = Verdict::Goto(self.unknown_owner_chain().into());
            }
        }
        let one = |of: IpVersion| {
            let (name, key) = match of.is_v4 {
                true => (REPLY_SOURCES4, KeyType::Ipv4Port),
                false => (REPLY_SOURCES6, KeyType::Ipv6Port),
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
            Set {
                size: Some(size),
                ..verdicts(name, key, about, elements)
            }
        };
        self.versions().map(one).collect()
    }

    /// Builds the chain for replies from a port that is shared by the real servers of several
    /// services.
    pub(super) fn by_server_chain(&self) -> Option<Chain> {
        let one = |of: IpVersion| {
            let (saddr, map) = if of.is_v4 {
                (Field::IpSaddr, REPLY_SOURCES4)
            } else {
                (Field::Ip6Saddr, REPLY_SOURCES6)
            };
            rule(
                "Look up the service by the real server's address.",
                "",
                vec![Statement::Vmap(
                    Expr::FieldPair(saddr, Field::ThSport),
                    map.into(),
                )],
            )
        };
        let last = rule(
            "Only the host that knows the connection accepts it.",
            "",
            vec![goto(self.unknown_owner_chain())],
        );
        let rules = self.versions().map(one).chain([last]).collect();
        let why = "Replies from a port that the real servers of several services use.";
        self.shares_ports()
            .then(|| chain(BY_SERVER, "answers, by the server", why, rules))
    }
}
