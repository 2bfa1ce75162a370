//! Services with real servers, whose accepted packets are forwarded instead of being delivered
//! locally.
//!
//! The client is hashed to one of [`FORWARD_SLOTS`] slots, and each slot maps to a server. All
//! hosts have the same slots and so send a client to the same server, which lets a connection
//! survive the failure of the host that forwarded it.
//!
//! This module has the code shared by the forwarding methods: [`direct`](super::direct) forwards
//! frames without translation, and [`nat`](super::nat) uses NAT.

use std::{net::IpAddr, time::Duration};

use super::{
    Affinity, DesiredState, Persistence, Plan, Service, VIPS4, VIPS6, drop, fields::*, goto,
    ports::verdicts, rule, sets::fixed,
};
use crate::model::*;

/// Number of slots. Maglev hashing requires a prime.
pub const FORWARD_SLOTS: u32 = 1021;

/// Maximum number of servers per service. The server sets have this fixed size, because resizing a
/// set means recreating it.
pub(super) const SERVERS: u32 = 1024;

pub(crate) const CONNECTIONS4: &str = "connections4";
pub(crate) const CONNECTIONS6: &str = "connections6";
/// Maps of other hosts' connections, maintained by the agent.
pub(crate) const INHERITED4: &str = "inherited4";
pub(crate) const INHERITED6: &str = "inherited6";
/// Overflow maps for connections that do not fit in the primary maps.
pub(crate) const MORE_CONNECTIONS4: &str = "more_connections4";
pub(crate) const MORE_CONNECTIONS6: &str = "more_connections6";
const DIRECTED_ERRORS4: &str = "directed_errors4";
const DIRECTED_ERRORS6: &str = "directed_errors6";
const MASQUERADED4: &str = "masqueraded4";
const MASQUERADED6: &str = "masqueraded6";

pub(super) const TCP: Value = Value::Named(6, "tcp");
pub(super) const UDP: Value = Value::Named(17, "udp");
/// Source and destination port.
const PORTS: RawField = RawField {
    base: Base::Transport,
    offset: 0,
    len: 4,
};
/// The client's address and the VIP. A range that covers exactly one field would be listed under
/// that field's name, and the listing could not be loaded again.
const ENDPOINTS4: RawField = RawField {
    base: Base::Network,
    offset: 12,
    len: 8,
};
/// The last 12 bytes of the client's address, because nft 1.0.6 has no room for a longer key
/// alongside a map's data. It is very unlikely that two clients use the same port and have
/// addresses that differ only in the first four bytes.
const ENDPOINTS6: RawField = RawField {
    base: Base::Network,
    offset: 12,
    len: 12,
};

/// A service that is forwarded to real servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Forward {
    /// The name of one of [`DesiredState::services`](super::DesiredState::services).
    pub service: String,
    /// Forwarding method.
    pub method: Forwarding,
    /// Which properties of a client determine its server.
    pub by: Affinity,
    /// All servers that have existing clients or receive new ones.
    pub servers: Vec<RealServer>,
    /// For each slot, the index in `servers` of the server for new IPv4 clients. If this is empty,
    /// they get no reply.
    pub slots4: Vec<u16>,
    /// Like `slots4`, for IPv6 clients.
    pub slots6: Vec<u16>,
    /// Whether clients stay with their servers when the slots change.
    pub persistence: Option<Persistence>,
}

/// How packets are forwarded to a real server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forwarding {
    /// The frame is sent to the server's MAC address and is otherwise unchanged.
    Direct,
    /// The destination address is translated (DNAT).
    Nat,
    /// Packets are delivered locally to the kernel's IPVS, which holds the list of servers.
    Ipvs {
        /// The firewall mark that identifies the service to IPVS, or `None` if it is identified by
        /// address and port.
        mark: Option<u32>,
    },
}

/// A real server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RealServer {
    /// Name used in chain names. May contain letters, digits, dots and underscores, and must be
    /// unique within the service.
    pub name: String,
    /// ID that is stored with the server's connections. Must be below 2^31 and unique within the
    /// service.
    pub id: u32,
    /// How the server is reached.
    pub at: ServerLocation,
}

/// Location of a real server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerLocation {
    /// On this host.
    Local,
    /// On this host, but on a different port than the client connected to. Used with
    /// [`Forwarding::Nat`].
    LocalPort(u16),
    /// At this MAC address on the service network. Used with [`Forwarding::Direct`].
    Mac(MacAddr),
    /// Another host of the cluster, at this MAC address. Used with [`Forwarding::Direct`].
    Director(MacAddr),
    /// The server was at this MAC address but has stopped responding. Its connections are lost, and
    /// their clients get a reset when they next send. Used with [`Forwarding::Direct`].
    Down(MacAddr),
    /// An unusable real server or director. Either its MAC address is unknown or its connections
    /// have ended.
    Unknown,
    /// At this IP address. Used with [`Forwarding::Nat`].
    Address {
        /// Address of the server.
        address: IpAddr,
        /// Port of the server, if it differs from the port that the client connected to.
        port: Option<u16>,
        /// Whether the server sees this host's address instead of the client's.
        masquerade: bool,
    },
}

/// Traffic to a real server since its rules were installed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerTraffic {
    /// Number of connections opened. With [`Forwarding::Nat`] this includes UDP sessions.
    pub connections: u64,
    /// Total number of packets. Only available with [`Forwarding::Direct`].
    pub packets: Option<u64>,
    /// Total size of those packets in bytes, excluding link-layer headers.
    pub bytes: Option<u64>,
    /// Number of TCP packets whose connection did not fit in the connection maps. Always 0 with
    /// [`Forwarding::Nat`].
    pub overflowed: u64,
}

impl DesiredState {
    /// Returns the forwarding settings of a service, or `None` if it is not forwarded.
    pub(super) fn forward_of(&self, service: &Service) -> Option<&Forward> {
        self.forwards
            .iter()
            .find(|forward| forward.service == service.name)
    }
}

impl Forward {
    /// Returns the family of the table that counts traffic to this service's servers.
    pub(crate) fn family(&self) -> Option<Family> {
        match self.method {
            Forwarding::Direct => Some(Family::Netdev),
            Forwarding::Nat => Some(Family::Inet),
            Forwarding::Ipvs { .. } => None,
        }
    }

    /// Returns the traffic sent to one of the servers, given the counters of that table.
    pub(crate) fn traffic_to(
        &self,
        server: &RealServer,
        counters: &Counters,
    ) -> Option<ServerTraffic> {
        match self.method {
            Forwarding::Direct => self.direct_traffic(server, counters),
            Forwarding::Nat => self.nat_traffic(server, counters),
            Forwarding::Ipvs { .. } => None,
        }
    }

    pub(super) fn object_name(&self, what: &str) -> String {
        format!("{what}_{}", self.service)
    }

    pub(super) fn server_chain(&self, server: &RealServer) -> String {
        format!("to_{}_{}", self.service, server.name)
    }

    pub(super) fn slots(&self, of: &IpVersion) -> Set {
        let slots = if of.is_v4 { &self.slots4 } else { &self.slots6 };
        let element = |(slot, server): (u32, &u16)| {
            let server = self.servers.get(usize::from(*server))?;
            let data = Some(Data::Verdict(Verdict::Goto(self.server_chain(server))));
            Some(Element {
                key: Key::Slice(slot),
                timeout: None,
                data,
            })
        };
        Set {
            name: self.object_name(of.slots),
            key: KeyType::Slice { of: FORWARD_SLOTS },
            size: Some(FORWARD_SLOTS),
            timeout: Timeout::Never,
            data: Some(DataType::Verdict),
            filled: ElementSource::ByCommits,
            comment: "slots of the client space: the real server of new clients".into(),
            why: "The real server for a new client. All hosts have the same map.".into(),
            elements: (0..).zip(slots).filter_map(element).collect(),
        }
    }
}

/// Names, fields and matches that depend on the IP version.
pub(super) struct IpVersion {
    pub is_v4: bool,
    pub protocol: Value,
    pub source: Client,
    pub quoted: Client,
    pub quoted_port: QuotedPort,
    pub slots: &'static str,
    /// Names of the primary and overflow connection maps.
    pub connections: [&'static str; 2],
    pub inherited: &'static str,
    /// Fields that identify a connection.
    pub ends: (RawField, RawField),
    /// Match that excludes fragments without ports.
    pub first: Statement,
    pub errors: &'static str,
    pub vips: (Field, &'static str),
    pub masqueraded: &'static str,
}

pub(super) const V4: IpVersion = IpVersion {
    is_v4: true,
    protocol: IP,
    source: SOURCE4,
    quoted: QUOTED4_CLIENT,
    quoted_port: QUOTED_PORT4,
    slots: "slots4",
    connections: [CONNECTIONS4, MORE_CONNECTIONS4],
    inherited: INHERITED4,
    ends: (ENDPOINTS4, PORTS),
    first: Statement::Compare(Expr::Ip4FragmentOffset, Op::Eq, Value::Zero),
    errors: DIRECTED_ERRORS4,
    vips: (Field::IpDaddr, VIPS4),
    masqueraded: MASQUERADED4,
};

pub(super) const V6: IpVersion = IpVersion {
    is_v4: false,
    protocol: IP6,
    source: SOURCE6,
    quoted: QUOTED6_CLIENT,
    quoted_port: QUOTED_PORT6,
    slots: "slots6",
    connections: [CONNECTIONS6, MORE_CONNECTIONS6],
    inherited: INHERITED6,
    ends: (ENDPOINTS6, PORTS),
    first: UNFRAGMENTED6,
    errors: DIRECTED_ERRORS6,
    vips: (Field::Ip6Daddr, VIPS6),
    masqueraded: MASQUERADED6,
};

impl IpVersion {
    pub fn match_protocol(&self) -> Statement {
        Statement::Compare(Expr::Protocol, Op::Eq, self.protocol.clone())
    }

    /// Matches packets addressed to a VIP.
    pub fn match_vip(&self) -> Statement {
        let (daddr, vips) = self.vips;
        Statement::In(Expr::Field(daddr), vips.into())
    }

    pub fn endpoints(&self) -> Expr {
        Expr::RawPair(self.ends.0, self.ends.1)
    }
}

impl Plan<'_> {
    pub(super) fn versions(&self) -> impl Iterator<Item = IpVersion> {
        let there = [(!self.vips4.is_empty(), V4), (!self.vips6.is_empty(), V6)];
        there
            .into_iter()
            .filter_map(|(there, version)| there.then_some(version))
    }

    pub(super) fn forwards(&self, method: Forwarding) -> impl Iterator<Item = &Forward> {
        self.wanted
            .forwards
            .iter()
            .filter(move |forward| forward.method == method)
    }

    /// Builds the statement that hashes a client to a slot and jumps to that slot's server.
    pub(super) fn by_slot(&self, forward: &Forward, of: &IpVersion, client: Client) -> Statement {
        let by_port = self
            .by_port()
            .any(|service| service.name == forward.service);
        let client = if by_port {
            client.with_port(forward.by)
        } else {
            client.by_address(forward.by)
        };
        // Use a different seed than for the slices. Otherwise all clients in a slice would get the
        // same server.
        let slot = Expr::Jhash {
            of: client,
            modulus: FORWARD_SLOTS,
            seed: !self.wanted.seed,
        };
        Statement::Vmap(slot, forward.object_name(of.slots))
    }

    /// Returns the target chain of each service that is forwarded by `method`. If the catch-all
    /// service is forwarded, locally served services are included with the verdict `here`.
    pub(super) fn service_verdicts(
        &self,
        method: Forwarding,
        what: &str,
        here: &Verdict,
    ) -> Vec<(&Service, Verdict)> {
        let rest = self
            .forwards(method)
            .any(|forward| forward.service == self.rest.name);
        let to = |service: &Service| match self.forwards(method).find(|f| f.service == service.name)
        {
            Some(forward) => Some(Verdict::Goto(forward.object_name(what))),
            None => rest.then(|| here.clone()),
        };
        self.by_port()
            .filter_map(|service| Some((service, to(service)?)))
            .collect()
    }

    /// Like `leads`, but by protocol and port, and only for services that use all VIPs.
    pub(super) fn port_verdicts(
        &self,
        method: Forwarding,
        what: &str,
        here: &Verdict,
    ) -> Vec<(Protocol, u16, Verdict)> {
        let mut ports = Vec::new();
        for (service, to) in self
            .service_verdicts(method, what, here)
            .into_iter()
            .filter(|(s, _)| s.vips.is_empty())
        {
            ports.extend(
                service
                    .ports
                    .iter()
                    .flatten()
                    .map(|(protocol, port)| (*protocol, *port, to.clone())),
            );
        }
        ports.sort_by_key(|(protocol, port, _)| (*protocol, *port));
        ports.dedup_by_key(|(protocol, port, _)| (*protocol, *port));
        ports
    }

    /// Builds the port sets of services that use only some of the VIPs.
    pub(super) fn ports_sets(&self, method: Forwarding) -> Vec<Set> {
        let chosen = self
            .service_verdicts(method, "", &Verdict::Accept)
            .into_iter()
            .filter(|(s, _)| !s.vips.is_empty());
        let set = |(service, _): (&Service, Verdict)| {
            let keys = service.port_keys().collect();
            let why = "The ports of a service that uses only some of the VIPs.";
            fixed(
                &ports_set(service),
                KeyType::ProtocolPort,
                keys,
                "ports of a service",
                why,
            )
        };
        chosen.map(set).collect()
    }

    /// Returns the rules that dispatch packets to the chains of services that use only some of the
    /// VIPs.
    pub(super) fn by_address(
        &self,
        (method, what, here): (Forwarding, &str, &Verdict),
        before: impl Fn(&IpVersion) -> Vec<Statement>,
        port: impl Fn(&IpVersion) -> Expr,
        set: impl Fn(&Service, &IpVersion) -> String,
    ) -> Vec<Rule> {
        let mut rules = Vec::new();
        for (service, to) in self
            .service_verdicts(method, what, here)
            .into_iter()
            .filter(|(s, _)| !s.vips.is_empty())
        {
            for of in self.versions() {
                let Some(is_for) = self.match_service_vip(service, of.is_v4) else {
                    continue;
                };
                let last = [
                    is_for,
                    Statement::In(port(&of), set(service, &of)),
                    Statement::Verdict(to.clone()),
                ];
                let why = "A service that uses only some of the VIPs.";
                rules.push(rule(why, "", before(&of).into_iter().chain(last).collect()));
            }
        }
        rules
    }

    pub(super) fn ports_map(
        &self,
        name: &str,
        method: Forwarding,
        what: &str,
        here: &Verdict,
    ) -> Set {
        let ports = self.port_verdicts(method, what, here);
        let elements = ports
            .into_iter()
            .map(|(protocol, port, to)| (Key::ProtocolPort(protocol, port), to));
        let why = "Services with real servers, by protocol and port.";
        verdicts(
            name,
            KeyType::ProtocolPort,
            ("services with real servers", why),
            elements.collect(),
        )
    }

    /// Returns the rules that dispatch a packet to the chain of its service.
    pub(super) fn dispatch(
        &self,
        method: Forwarding,
        map: &str,
        (what, here): (&str, &Verdict),
        before: impl Fn(&IpVersion) -> Vec<Statement>,
    ) -> Vec<Rule> {
        let port = |_: &IpVersion| Expr::ProtocolPort;
        let mut rules = self.by_address((method, what, here), &before, port, |service, _| {
            ports_set(service)
        });
        let rest = self
            .forwards(method)
            .find(|forward| forward.service == self.rest.name);
        for version in self.versions() {
            let mut add = |why, last: Vec<Statement>| {
                rules.push(rule(
                    why,
                    "",
                    before(&version).into_iter().chain(last).collect(),
                ));
            };
            add(
                "A service with real servers.",
                vec![Statement::Vmap(Expr::ProtocolPort, map.into())],
            );
            for protocol in [TCP, UDP].into_iter().filter(|_| rest.is_some()) {
                let last = rest.map(|forward| goto(&forward.object_name(what)));
                let is_this = Statement::Compare(Expr::L4Proto, Op::Eq, protocol);
                add(
                    "All other ports.",
                    [is_this].into_iter().chain(last).collect(),
                );
            }
        }
        rules
    }
}

/// Returns the name of the port set of a service that uses only some of the VIPs.
pub(super) fn ports_set(service: &Service) -> String {
    format!("ports_{}", service.name)
}

/// Maximum number of other hosts' connections stored per IP version, and how long each is kept
/// after it was last reported.
const INHERITED: u32 = 65_536;
const INHERITED_FOR: Duration = Duration::from_secs(15 * 60);

/// Builds the map of other hosts' connections, which this host takes over together with their
/// slices.
pub(super) fn inherited_map(of: IpVersion) -> Set {
    Set {
        name: of.inherited.into(),
        key: KeyType::RawPair(of.ends.0, of.ends.1),
        size: Some(INHERITED),
        timeout: Timeout::All(INHERITED_FOR),
        data: Some(DataType::Mark),
        filled: ElementSource::ByPackets,
        comment: "TCP connections that other hosts have".into(),
        why: "Other hosts' TCP connections for which the slots would choose the wrong server. The \
              agent fills it."
            .into(),
        elements: Vec::new(),
    }
}

pub(super) fn no_server() -> Rule {
    rule(
        "No real server is available.",
        "no real server",
        vec![Statement::Counter, drop()],
    )
}
