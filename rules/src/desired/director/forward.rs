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

use crate::desired::ranges::overlay;
use crate::desired::slices::ports::verdicts;
use crate::desired::terms::fields::*;
use crate::desired::terms::ip::{IpTerms, TCP, UDP};
use crate::desired::terms::sets::fixed;
use crate::desired::{
    Affinity, DesiredState, Persistence, Plan, Service, drop, goto, is, is_in, join, rule,
};
use crate::model::*;

/// Number of slots. Maglev hashing requires a prime.
pub const FORWARD_SLOTS: u32 = 1021;

/// Maximum number of servers per service. The server sets have this fixed size, because resizing a
/// set means recreating it.
pub(crate) const SERVERS: u32 = 1024;

/// A service that is forwarded to real servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Forward {
    /// The name of one of [`DesiredState::services`](crate::desired::DesiredState::services).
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
    /// Indexes in `servers` of the servers whose UDP clients are to move to other servers.
    pub vacated: Vec<u16>,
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
    pub(crate) fn forward_of(&self, service: &Service) -> Option<&Forward> {
        self.forwards
            .iter()
            .find(|forward| forward.service == service.name)
    }

    /// Returns the real servers of a service. It has none unless it is forwarded.
    pub(crate) fn servers_of(&self, service: &Service) -> &[RealServer] {
        match self.forward_of(service) {
            Some(forward) => &forward.servers,
            None => &[],
        }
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

    pub(crate) fn object_name(&self, kind: &str) -> String {
        format!("{kind}_{}", self.service)
    }

    pub(crate) fn server_chain(&self, server: &RealServer) -> String {
        format!("to_{}_{}", self.service, server.name)
    }

    /// Returns the entry of a verdict map that leads from a server's ID to its chain.
    pub(crate) fn server_entry(&self, server: &RealServer) -> (Key, Verdict) {
        (
            Key::Mark(server.id),
            Verdict::Goto(self.server_chain(server)),
        )
    }

    pub(crate) fn slots(&self, version: &IpTerms) -> Set {
        let slots = if version.is_v4 {
            &self.slots4
        } else {
            &self.slots6
        };
        let mut elements = Vec::new();
        for (slot, index) in (0..).zip(slots) {
            if let Some(server) = self.servers.get(usize::from(*index)) {
                let verdict = Verdict::Goto(self.server_chain(server));
                elements.push(Element::with_verdict(Key::Slice(slot), verdict));
            }
        }

        Set {
            name: self.object_name(version.slots),
            key: KeyType::Slice { of: FORWARD_SLOTS },
            size: Some(FORWARD_SLOTS),
            timeout: Timeout::Never,
            data: Some(DataType::Verdict),
            filled: ElementSource::ByCommits,
            comment: "real server for the new clients in each slot".into(),
            why: "The real server for a new client. All hosts have the same map.".into(),
            elements,
        }
    }
}

/// Returns the addresses and ports of the servers that see the client's address.
pub(crate) fn unmasqueraded_servers(
    servers: &[RealServer],
) -> impl Iterator<Item = (IpAddr, Option<u16>)> {
    servers.iter().filter_map(|server| match server.at {
        ServerLocation::Address {
            address,
            port,
            masquerade: false,
        } => Some((address, port)),
        _ => None,
    })
}

/// Returns the ports of a real server to which these ports of its service are forwarded.
pub(crate) fn server_ports(own_port: Option<u16>, virtual_ports: PortRange) -> PortRange {
    own_port.map_or(virtual_ports, PortRange::from)
}

/// Where to send the packets of each service, for one forwarding method.
pub(crate) struct Dispatch {
    pub method: Forwarding,
    /// Name prefix of the chains of the services that are forwarded by this method.
    pub chain_prefix: &'static str,
    /// Verdict for all other services.
    pub otherwise: Verdict,
}

impl Plan<'_> {
    /// Whether any service is forwarded by this method.
    pub(crate) fn uses(&self, method: Forwarding) -> bool {
        self.forwards(method).next().is_some()
    }

    pub(crate) fn forward_by(&self, method: Forwarding, service: &Service) -> Option<&Forward> {
        self.forwards(method)
            .find(|forward| forward.service == service.name)
    }

    /// Returns the service that is forwarded, unless it is the catch-all service.
    pub(crate) fn port_service_of(&self, forward: &Forward) -> Option<&Service> {
        self.services_with_ports()
            .find(|service| service.name == forward.service)
    }

    pub(crate) fn forwards(&self, method: Forwarding) -> impl Iterator<Item = &Forward> {
        self.wanted
            .forwards
            .iter()
            .filter(move |forward| forward.method == method)
    }

    /// Builds the statement that hashes a client to a slot and jumps to that slot's server.
    pub(crate) fn by_slot(
        &self,
        forward: &Forward,
        version: &IpTerms,
        client: Client,
    ) -> Statement {
        let client = if self.port_service_of(forward).is_some() {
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
            offset: 0,
        };
        Statement::Vmap(slot, forward.object_name(version.slots))
    }

    /// Returns the verdict for each service that is forwarded by the method. The other services
    /// are only included if the catch-all service is forwarded, because it would get their packets.
    fn service_verdicts(&self, dispatch: &Dispatch) -> Vec<(&Service, Verdict)> {
        let forwards_catch_all = self.forward_by(dispatch.method, &self.catch_all).is_some();

        let mut verdicts = Vec::new();
        for service in self.services_with_ports() {
            if let Some(forward) = self.forward_by(dispatch.method, service) {
                let chain = forward.object_name(dispatch.chain_prefix);
                verdicts.push((service, Verdict::Goto(chain)));
            } else if forwards_catch_all {
                verdicts.push((service, dispatch.otherwise.clone()));
            }
        }
        verdicts
    }

    /// Like [`Self::service_verdicts`], but only for services that use some of the VIPs.
    pub(crate) fn vip_specific_verdicts(&self, dispatch: &Dispatch) -> Vec<(&Service, Verdict)> {
        let mut verdicts = self.service_verdicts(dispatch);
        verdicts.retain(|(service, _)| !service.vips.is_empty());
        verdicts
    }

    /// Like [`Self::service_verdicts`], but by protocol and port, and only for services that use
    /// all VIPs.
    pub(crate) fn port_verdicts(&self, dispatch: &Dispatch) -> Vec<(Protocol, PortRange, Verdict)> {
        let mut listed = Vec::new();
        for (service, verdict) in self.service_verdicts(dispatch) {
            if !service.vips.is_empty() {
                continue;
            }
            for (protocol, ports) in service.listed_ports() {
                listed.push((protocol, ports, verdict.clone()));
            }
        }

        // The first service that lists a port wins.
        overlay(listed)
            .into_iter()
            .map(|(protocol, ports, mut verdicts)| (protocol, ports, verdicts.swap_remove(0)))
            .collect()
    }

    /// Builds the port sets of services that use only some of the VIPs.
    pub(crate) fn ports_sets(&self, dispatch: &Dispatch) -> Vec<Set> {
        let mut sets = Vec::new();
        for (service, _) in self.vip_specific_verdicts(dispatch) {
            let keys = self.service_port_keys(service);
            let why = "The ports of a service that uses only some of the VIPs.";
            sets.push(fixed(
                &ports_set(service),
                KeyType::ProtocolPort,
                keys,
                "ports of a service",
                why,
            ));
        }
        sets
    }

    /// Returns the rules that dispatch packets to the chains of services that use only some of the
    /// VIPs.
    ///
    /// Each rule starts with the matches in `before`.
    pub(crate) fn by_address(
        &self,
        dispatch: &Dispatch,
        version: &IpTerms,
        before: &[Statement],
        match_port: impl Fn(&Service) -> Statement,
    ) -> Vec<Rule> {
        let mut rules = Vec::new();
        for (service, verdict) in self.vip_specific_verdicts(dispatch) {
            let Some(to_vip) = self.match_service_vip(service, version) else {
                continue;
            };

            let select = [to_vip, match_port(service), Statement::Verdict(verdict)];
            let why = "A service that uses only some of the VIPs.";
            rules.push(rule(why, "", join(before.to_vec(), select)));
        }
        rules
    }

    pub(crate) fn ports_map(&self, name: &str, dispatch: &Dispatch) -> Set {
        let elements = self.port_entries(KeyType::ProtocolPort, self.port_verdicts(dispatch));

        let why = "Services with real servers, by protocol and port.";
        verdicts(
            name,
            KeyType::ProtocolPort,
            ("services with real servers", why),
            elements,
        )
    }

    /// Returns the rules that dispatch a packet to the chain of its service.
    pub(crate) fn dispatch(
        &self,
        dispatch: &Dispatch,
        map: &str,
        before: impl Fn(&IpTerms) -> Vec<Statement>,
    ) -> Vec<Rule> {
        let catch_all = self.forward_by(dispatch.method, &self.catch_all);

        let mut rules = Vec::new();
        for version in self.versions() {
            let by_address = self.by_address(dispatch, &version, &before(&version), |service| {
                is_in(Expr::ProtocolPort, ports_set(service))
            });
            rules.extend(by_address);

            let by_port = Statement::Vmap(Expr::ProtocolPort, map.into());
            let statements = join(before(&version), [by_port]);
            rules.push(rule("A service with real servers.", "", statements));

            if let Some(forward) = catch_all {
                let chain = forward.object_name(dispatch.chain_prefix);
                for protocol in [TCP, UDP] {
                    let statements = join(
                        before(&version),
                        [is(Expr::L4Proto, protocol), goto(&chain)],
                    );
                    rules.push(rule("All other ports.", "", statements));
                }
            }
        }
        rules
    }
}

/// Returns the name of the port set of a service that uses only some of the VIPs.
pub(crate) fn ports_set(service: &Service) -> String {
    format!("ports_{}", service.name)
}

/// Maximum number of other hosts' connections stored per IP version, and how long each is kept
/// after it was last reported.
const INHERITED: u32 = 65_536;
const INHERITED_FOR: Duration = Duration::from_mins(15);

/// Builds the map of other hosts' connections, which this host takes over together with their
/// slices.
pub(crate) fn inherited_map(version: IpTerms) -> Set {
    Set {
        name: version.inherited.into(),
        key: KeyType::RawPair(version.ends.0, version.ends.1),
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

pub(crate) fn no_server() -> Rule {
    rule(
        "No real server is available.",
        "no real server",
        vec![Statement::Counter, drop()],
    )
}
