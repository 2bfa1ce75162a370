//! Services of real servers: accepted packets are not delivered here, but forwarded.
//!
//! A hash of the client leads to one of [`FORWARD_SLOTS`] slots, and the slot to a server. The slots are the same on every
//! host, so any of them sends a client to the same server: a connection outlives the host that forwarded it.
//!
//! Common parts of the methods: [`direct`](super::direct) sends frames on without translation, [`nat`](super::nat)
//! translates.

use std::{net::IpAddr, time::Duration};

use super::{
    Affinity, Persistence, Plan, Service, VIPS4, VIPS6, Wanted, drop, fields::*, goto, ports::verdicts, rule,
    sets::fixed,
};
use crate::model::*;

/// Number of slots: a prime, as Maglev hashing needs it.
pub const FORWARD_SLOTS: u32 = 1021;

/// Maximum number of servers of a service, and size of their sets. A set of another size would have to be made anew.
pub(super) const SERVERS: u32 = 1024;

pub(crate) const CONNECTIONS4: &str = "connections4";
pub(crate) const CONNECTIONS6: &str = "connections6";
/// Maps of connections that other hosts have, kept by the agent.
pub(crate) const INHERITED4: &str = "inherited4";
pub(crate) const INHERITED6: &str = "inherited6";
/// Maps of connections that find no room in the first two.
pub(crate) const MORE_CONNECTIONS4: &str = "more_connections4";
pub(crate) const MORE_CONNECTIONS6: &str = "more_connections6";
const DIRECTED_ERRORS4: &str = "directed_errors4";
const DIRECTED_ERRORS6: &str = "directed_errors6";
const MASQUERADED4: &str = "masqueraded4";
const MASQUERADED6: &str = "masqueraded6";

pub(super) const TCP: Value = Value::Named(6, "tcp");
pub(super) const UDP: Value = Value::Named(17, "udp");
/// Source and destination port.
const PORTS: RawField = RawField { base: Base::Transport, offset: 0, len: 4 };
/// The client's address and the shared one. Bytes that begin and end with one field would be listed by its name, and
/// not load again.
const ENDS4: RawField = RawField { base: Base::Network, offset: 12, len: 8 };
/// The last three quarters of the client's address: nft 1.0.6 has no room for more beside the data of a map. Two networks
/// that differ in the first quarter alone are hardly ever clients with the same rest of the address and the same port.
const ENDS6: RawField = RawField { base: Base::Network, offset: 12, len: 12 };

/// A service that is forwarded to real servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Forward {
    /// The name of one of [`Wanted::services`](super::Wanted::services).
    pub service: String,
    /// Method of forwarding.
    pub method: Forwarding,
    /// Properties of a client that decide about its server.
    pub by: Affinity,
    /// All servers that have clients or get new ones.
    pub servers: Vec<RealServer>,
    /// For each slot the server of new IPv4 clients, by its place in `servers`. Empty: they get no answer.
    pub slots4: Vec<u16>,
    /// The same for IPv6 clients.
    pub slots6: Vec<u16>,
    /// Whether clients stay with their servers when the slots change.
    pub persistence: Option<Persistence>,
}

/// Method by which packets get to a real server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forwarding {
    /// The frame goes to its MAC address, otherwise unchanged.
    Direct,
    /// The destination is translated.
    Nat,
    /// The kernel's IPVS takes packets that are delivered here, and has the servers.
    Ipvs {
        /// The firewall mark by which IPVS knows the service; `None`: by address and port.
        mark: Option<u32>,
    },
}

/// A real server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RealServer {
    /// Its name in the names of chains: letters, digits, dots and underscores; unique in the service.
    pub name: String,
    /// Number by which connections remember it: below 2^31, and unique in the service.
    pub id: u32,
    /// Its place.
    pub at: ServerPlace,
}

/// Place of a real server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerPlace {
    /// On this host.
    Here,
    /// On this host, at another port than the client's. With [`Forwarding::Nat`].
    HereAt(u16),
    /// Behind that MAC address, on the service device's segment. With [`Forwarding::Direct`].
    Mac(MacAddr),
    /// Another host of the cluster, behind that MAC address. With [`Forwarding::Direct`].
    Director(MacAddr),
    /// Behind that MAC address until it fell silent: it loses its connections, whose clients get a reset when they go on.
    /// With [`Forwarding::Direct`].
    Gone(MacAddr),
    /// Unusable real server or director: its MAC address is unknown, or its connections are over.
    Unknown,
    /// At that address. With [`Forwarding::Nat`].
    Address {
        /// The address.
        address: IpAddr,
        /// Its port, if that is not the client's.
        port: Option<u16>,
        /// Whether it sees this host's address instead of the client's.
        masquerade: bool,
    },
}

/// Traffic to a real server since its rules were installed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sent {
    /// Connections that have begun, those of UDP among them with [`Forwarding::Nat`].
    pub connections: u64,
    /// All packets, with [`Forwarding::Direct`].
    pub packets: Option<u64>,
    /// The bytes in them, without the frames' headers.
    pub bytes: Option<u64>,
}

impl Wanted {
    /// Forwarding of a service, if it is forwarded.
    pub(super) fn forward_of(&self, service: &Service) -> Option<&Forward> {
        self.forwards.iter().find(|forward| forward.service == service.name)
    }
}

impl Forward {
    /// Family of the table that counts its servers' traffic.
    pub(crate) fn family(&self) -> Option<Family> {
        match self.method {
            Forwarding::Direct => Some(Family::Netdev),
            Forwarding::Nat => Some(Family::Inet),
            Forwarding::Ipvs { .. } => None,
        }
    }

    /// Traffic to one of its servers, by the counters of that table.
    pub(crate) fn sent_to(&self, server: &RealServer, counters: &Counters) -> Option<Sent> {
        match self.method {
            Forwarding::Direct => self.sent_directly(server, counters),
            Forwarding::Nat => self.sent_by_nat(server, counters),
            Forwarding::Ipvs { .. } => None,
        }
    }

    pub(super) fn own(&self, what: &str) -> String {
        format!("{what}_{}", self.service)
    }

    pub(super) fn server_chain(&self, server: &RealServer) -> String {
        format!("to_{}_{}", self.service, server.name)
    }

    pub(super) fn slots(&self, of: &Version) -> Set {
        let slots = if of.is_v4 { &self.slots4 } else { &self.slots6 };
        let element = |(slot, server): (u32, &u16)| {
            let server = self.servers.get(usize::from(*server))?;
            let data = Some(Data::Verdict(Verdict::Goto(self.server_chain(server))));
            Some(Element { key: Key::Slice(slot), timeout: None, data })
        };
        Set {
            name: self.own(of.slots),
            key: KeyType::Slice { of: FORWARD_SLOTS },
            size: Some(FORWARD_SLOTS),
            timeout: Timeout::Never,
            data: Some(DataType::Verdict),
            filled: Filled::ByCommits,
            comment: "slots of the client space: the real server of new clients".into(),
            why: "The real server for a new client. All hosts have the same map.".into(),
            elements: (0..).zip(slots).filter_map(element).collect(),
        }
    }
}

/// Names, fields and tests that depend on the IP version.
pub(super) struct Version {
    pub is_v4: bool,
    pub protocol: Value,
    pub source: Client,
    pub quoted: Client,
    pub quoted_port: QuotedPort,
    pub slots: &'static str,
    /// The maps of its connections, the second for those that find no room in the first.
    pub connections: [&'static str; 2],
    pub inherited: &'static str,
    /// Fields that tell connections apart.
    pub ends: (RawField, RawField),
    /// Test that excludes fragments without ports.
    pub first: Statement,
    pub errors: &'static str,
    pub vips: (Field, &'static str),
    pub masqueraded: &'static str,
}

pub(super) const V4: Version = Version {
    is_v4: true,
    protocol: IP,
    source: SOURCE4,
    quoted: QUOTED4_CLIENT,
    quoted_port: QUOTED_PORT4,
    slots: "slots4",
    connections: [CONNECTIONS4, MORE_CONNECTIONS4],
    inherited: INHERITED4,
    ends: (ENDS4, PORTS),
    first: Statement::Compare(Expr::Ip4FragmentOffset, Op::Eq, Value::Zero),
    errors: DIRECTED_ERRORS4,
    vips: (Field::IpDaddr, VIPS4),
    masqueraded: MASQUERADED4,
};

pub(super) const V6: Version = Version {
    is_v4: false,
    protocol: IP6,
    source: SOURCE6,
    quoted: QUOTED6_CLIENT,
    quoted_port: QUOTED_PORT6,
    slots: "slots6",
    connections: [CONNECTIONS6, MORE_CONNECTIONS6],
    inherited: INHERITED6,
    ends: (ENDS6, PORTS),
    first: WHOLE6,
    errors: DIRECTED_ERRORS6,
    vips: (Field::Ip6Daddr, VIPS6),
    masqueraded: MASQUERADED6,
};

impl Version {
    pub fn is_this(&self) -> Statement {
        Statement::Compare(Expr::Protocol, Op::Eq, self.protocol.clone())
    }

    /// Test that a packet is for a shared address.
    pub fn for_vip(&self) -> Statement {
        let (daddr, vips) = self.vips;
        Statement::In(Expr::Field(daddr), vips.into())
    }

    pub fn ends(&self) -> Expr {
        Expr::RawPair(self.ends.0, self.ends.1)
    }
}

impl Plan<'_> {
    pub(super) fn versions(&self) -> impl Iterator<Item = Version> {
        let there = [(!self.vips4.is_empty(), V4), (!self.vips6.is_empty(), V6)];
        there.into_iter().filter_map(|(there, version)| there.then_some(version))
    }

    pub(super) fn forwards(&self, method: Forwarding) -> impl Iterator<Item = &Forward> {
        self.wanted.forwards.iter().filter(move |forward| forward.method == method)
    }

    /// Statement that leads from a client by its slot to its server.
    pub(super) fn by_slot(&self, forward: &Forward, of: &Version, client: Client) -> Statement {
        let by_port = self.by_port().any(|service| service.name == forward.service);
        let client = if by_port { client.with_port(forward.by) } else { client.by_address(forward.by) };
        // Another seed than that of the slices, or the clients of one slice would all have one server.
        let slot = Expr::Jhash { of: client, modulus: FORWARD_SLOTS, seed: !self.wanted.seed };
        Statement::Vmap(slot, forward.own(of.slots))
    }

    /// The chain of each service that is forwarded by this method. Services that are served here lead to `here` where
    /// the rest is forwarded.
    pub(super) fn leads(&self, method: Forwarding, what: &str, here: &Verdict) -> Vec<(&Service, Verdict)> {
        let rest = self.forwards(method).any(|forward| forward.service == self.rest.name);
        let to = |service: &Service| match self.forwards(method).find(|f| f.service == service.name) {
            Some(forward) => Some(Verdict::Goto(forward.own(what))),
            None => rest.then(|| here.clone()),
        };
        self.by_port().filter_map(|service| Some((service, to(service)?))).collect()
    }

    /// The same by protocol and port, for services that are for all shared addresses.
    pub(super) fn ports_to(
        &self,
        method: Forwarding,
        what: &str,
        here: &Verdict,
    ) -> Vec<(Protocol, u16, Verdict)> {
        let mut ports = Vec::new();
        for (service, to) in self.leads(method, what, here).into_iter().filter(|(s, _)| s.vips.is_empty()) {
            ports.extend(
                service.ports.iter().flatten().map(|(protocol, port)| (*protocol, *port, to.clone())),
            );
        }
        ports.sort_by_key(|(protocol, port, _)| (*protocol, *port));
        ports.dedup_by_key(|(protocol, port, _)| (*protocol, *port));
        ports
    }

    /// The ports of services that are for some of the shared addresses.
    pub(super) fn ports_sets(&self, method: Forwarding) -> Vec<Set> {
        let chosen = self.leads(method, "", &Verdict::Accept).into_iter().filter(|(s, _)| !s.vips.is_empty());
        let set = |(service, _): (&Service, Verdict)| {
            let keys = service.port_keys().collect();
            let why = "The ports of a service that uses only some of the VIPs.";
            fixed(&ports_set(service), KeyType::ProtocolPort, keys, "ports of a service", why)
        };
        chosen.map(set).collect()
    }

    /// Rules that send a packet to the chain of its service, if that is for some of the shared addresses.
    pub(super) fn by_address(
        &self,
        (method, what, here): (Forwarding, &str, &Verdict),
        before: impl Fn(&Version) -> Vec<Statement>,
        port: impl Fn(&Version) -> Expr,
        set: impl Fn(&Service, &Version) -> String,
    ) -> Vec<Rule> {
        let mut rules = Vec::new();
        for (service, to) in self.leads(method, what, here).into_iter().filter(|(s, _)| !s.vips.is_empty()) {
            for of in self.versions() {
                let Some(is_for) = self.is_for(service, of.is_v4) else { continue };
                let last =
                    [is_for, Statement::In(port(&of), set(service, &of)), Statement::Verdict(to.clone())];
                let why = "A service that uses only some of the VIPs.";
                rules.push(rule(why, "", before(&of).into_iter().chain(last).collect()));
            }
        }
        rules
    }

    pub(super) fn ports_map(&self, name: &str, method: Forwarding, what: &str, here: &Verdict) -> Set {
        let ports = self.ports_to(method, what, here);
        let elements = ports.into_iter().map(|(protocol, port, to)| (Key::ProtocolPort(protocol, port), to));
        let why = "Services with real servers, by protocol and port.";
        verdicts(name, KeyType::ProtocolPort, ("services with real servers", why), elements.collect())
    }

    /// Rules that send a packet to the chain of its service.
    pub(super) fn dispatch(
        &self,
        method: Forwarding,
        map: &str,
        (what, here): (&str, &Verdict),
        before: impl Fn(&Version) -> Vec<Statement>,
    ) -> Vec<Rule> {
        let port = |_: &Version| Expr::ProtocolPort;
        let mut rules = self.by_address((method, what, here), &before, port, |service, _| ports_set(service));
        let rest = self.forwards(method).find(|forward| forward.service == self.rest.name);
        for version in self.versions() {
            let mut add = |why, last: Vec<Statement>| {
                rules.push(rule(why, "", before(&version).into_iter().chain(last).collect()));
            };
            add("A service with real servers.", vec![Statement::Vmap(Expr::ProtocolPort, map.into())]);
            for protocol in [TCP, UDP].into_iter().filter(|_| rest.is_some()) {
                let last = rest.map(|forward| goto(&forward.own(what)));
                let is_this = Statement::Compare(Expr::L4Proto, Op::Eq, protocol);
                add("All other ports.", [is_this].into_iter().chain(last).collect());
            }
        }
        rules
    }
}

/// Name of the set of the ports of a service that is for some of the shared addresses.
pub(super) fn ports_set(service: &Service) -> String {
    format!("ports_{}", service.name)
}

/// Maximum number of other hosts' connections that are remembered for each IP version, and the time from their last
/// report for which they are.
const INHERITED: u32 = 65_536;
const INHERITED_FOR: Duration = Duration::from_secs(15 * 60);

/// Map of connections that another host has, and that this one takes over with their slices.
pub(super) fn inherited_map(of: Version) -> Set {
    Set {
        name: of.inherited.into(),
        key: KeyType::RawPair(of.ends.0, of.ends.1),
        size: Some(INHERITED),
        timeout: Timeout::All(INHERITED_FOR),
        data: Some(DataType::Mark),
        filled: Filled::ByPackets,
        comment: "TCP connections that other hosts have".into(),
        why: "Other hosts' TCP connections for which the slots would choose the wrong server. The agent \
             fills it."
            .into(),
        elements: Vec::new(),
    }
}

pub(super) fn no_server() -> Rule {
    rule("No real server is available.", "no real server", vec![Statement::Counter, drop()])
}
