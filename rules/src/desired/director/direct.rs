//! Direct routing: services that are forwarded without NAT by sending the frame to the real
//! server's MAC address, before routing.
//!
//! A map records the server of each TCP connection, in case the slots change during its lifetime.

use std::{
    net::{IpAddr, Ipv6Addr},
    time::Duration,
};

use super::forward::{
    Dispatch, Forward, Forwarding, RealServer, SERVERS, ServerLocation, ServerTraffic,
    inherited_map, no_server,
};
use crate::desired::slices::lookup::INGRESS_PRIORITY;
use crate::desired::slices::ports::verdicts;
use crate::desired::terms::ip::{IpTerms, TCP};
use crate::desired::terms::quick::{
    DESTINATION_MAC, has_fin_or_rst, set_destination_mac, set_macs,
};
use crate::desired::terms::quotes::Quote;
use crate::desired::terms::sets::fixed;
use crate::desired::{
    MOVING, Plan, Service, accept, chain, director_source_mac, drop, goto, hooked, is, is_in,
    is_not, join, rule,
};
use crate::model::*;

/// A TCP connection between a client and a real server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ForwardedConnection {
    /// The client's address and port. In an IPv6 address read back from the rules, the first four
    /// bytes are zero because they are not stored.
    pub client: (IpAddr, u16),
    /// The VIP and port.
    pub at: (IpAddr, u16),
    /// ID of the real server.
    pub server: u32,
}

/// Capacity of the first connection map. The size is fixed so that an agent of another release can
/// reuse the map. A second map provides the rest of
/// [`DesiredState::connections`](crate::desired::DesiredState::connections).
pub(crate) const CONNECTIONS: u32 = 131_072;
/// Time after which an idle connection is forgotten. Its packets are then forwarded according to
/// the slots.
const IDLE_TIMEOUT: Duration = Duration::from_mins(15);
/// Flag set in the stored server ID of a closing connection.
pub(crate) const CLOSING: u32 = 1 << 31;
/// Timeout for closing connections, and for those that have sent only one packet, because anyone
/// can send many such packets.
const SHORT_TIMEOUT: Duration = Duration::from_mins(1);

/// Maximum number of ICMP errors per second that are copied to the servers of a service.
const COPIED_ERRORS: u32 = 10_000;

/// Chain for packets that this host serves itself.
pub(crate) const LOCAL: &str = "here";
const DIRECTED: &str = "directed";

/// Whether a packet's server came from the connection maps.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Flow {
    New,
    Known,
}

/// Decodes an element of the connection maps. Returns the connection and whether it is closing or
/// closed.
pub(crate) fn connection(key: &[u8], number: &[u8]) -> Option<(ForwardedConnection, bool)> {
    let server = u32::from_ne_bytes(*number.first_chunk()?);
    let (addresses, ports) = key.split_last_chunk::<4>()?;
    let client_port = u16::from_be_bytes([ports[0], ports[1]]);
    let vip_port = u16::from_be_bytes([ports[2], ports[3]]);

    let (client, vip): (IpAddr, IpAddr) = match addresses.len() {
        8 => {
            let client = *addresses.first_chunk::<4>()?;
            let vip = *addresses.last_chunk::<4>()?;
            (client.into(), vip.into())
        }
        // The key holds only the last 12 bytes of the client's address, and not the VIP.
        12 => {
            let mut client = [0; 16];
            client[4..].copy_from_slice(addresses);
            (client.into(), Ipv6Addr::UNSPECIFIED.into())
        }
        _ => return None,
    };

    let connection = ForwardedConnection {
        client: (client, client_port),
        at: (vip, vip_port),
        server: server & !CLOSING,
    };
    let is_closing = server & CLOSING != 0;
    Some((connection, is_closing))
}

/// Returns the timeout that a connection's last packet has set. It is unknown in an open entry's
/// last minute, in which a long idle connection looks like one that has sent only one packet.
pub(crate) fn timeout_of(expires_in: Duration, is_closing: bool) -> Option<Duration> {
    if is_closing {
        return Some(SHORT_TIMEOUT);
    }
    (expires_in > SHORT_TIMEOUT).then_some(IDLE_TIMEOUT)
}

/// Encodes a connection as a key for the connection maps. Returns `None` if its endpoints have
/// different IP versions.
pub(crate) fn connection_key(client: (IpAddr, u16), at: (IpAddr, u16)) -> Option<Vec<u8>> {
    let addresses = match (client.0, at.0) {
        (IpAddr::V4(client), IpAddr::V4(at)) => [client.octets(), at.octets()].concat(),
        (IpAddr::V6(client), IpAddr::V6(_)) => client.octets()[4..].to_vec(),
        _ => return None,
    };
    Some([&addresses[..], &client.1.to_be_bytes(), &at.1.to_be_bytes()].concat())
}

impl Forward {
    /// Returns the traffic sent to a server, from the counters in its chains. Packets dropped
    /// because its MAC address is unknown are not counted.
    pub(crate) fn direct_traffic(
        &self,
        server: &RealServer,
        counters: &Counters,
    ) -> Option<ServerTraffic> {
        if server.at == ServerLocation::Unknown {
            return None;
        }

        // In the first chain, the last counter counts the packets forwarded from that chain, and
        // the earlier ones count segments that open connections.
        let (forwarded, syns) = counters.get(&self.server_chain(server))?.split_last()?;
        let mut packets = forwarded.packets;
        let mut bytes = forwarded.bytes;
        let mut overflowed = 0;

        let tcp_chains = [
            self.opening_chain(server),
            self.established_chain(server),
            self.closing_chain(server),
        ];
        for chain in tcp_chains.iter().filter_map(|name| counters.get(name)) {
            for counter in chain {
                packets += counter.packets;
                bytes += counter.bytes;
            }
            // Only packets that could not be stored reach the last rule of these chains.
            overflowed += chain.last().map_or(0, |counter| counter.packets);
        }

        Some(ServerTraffic {
            connections: syns.iter().map(|counter| counter.packets).sum(),
            packets: Some(packets),
            bytes: Some(bytes),
            overflowed,
        })
    }

    fn opening_chain(&self, server: &RealServer) -> String {
        format!("beginning_{}_{}", self.service, server.name)
    }

    fn established_chain(&self, server: &RealServer) -> String {
        format!("staying_{}_{}", self.service, server.name)
    }

    fn closing_chain(&self, server: &RealServer) -> String {
        format!("closing_{}_{}", self.service, server.name)
    }
}

impl Plan<'_> {
    /// Builds the netdev table's sets and maps for direct routing.
    pub(crate) fn direct_sets(&self) -> Vec<Set> {
        if !self.uses(Forwarding::Direct) {
            return Vec::new();
        }

        let mut sets = vec![self.ports_map(DIRECTED, &packet_dispatch())];
        sets.extend(self.ports_sets(&packet_dispatch()));
        for version in self.versions() {
            sets.extend(self.quoted_port_sets(&version));
            sets.push(self.direct_errors_map(&version));
            sets.extend(self.connection_sets(&version));
        }
        sets.extend(self.versions().map(inherited_map));

        for forward in self.forwards(Forwarding::Direct) {
            sets.extend(self.versions().map(|version| forward.slots(&version)));
            sets.extend(self.persistent_sets(forward));
            sets.push(servers_map(forward));
        }
        sets
    }

    /// Builds the sets of quoted ports for the services that use only some of the VIPs.
    fn quoted_port_sets(&self, version: &IpTerms) -> Vec<Set> {
        let mut sets = Vec::new();
        for (service, _) in self.vip_specific_verdicts(&error_dispatch()) {
            let key = version.quoted_port.key_type();
            let why = "The same, for the packets that ICMP errors quote.";
            sets.push(fixed(
                &quoted_set(service, version),
                key,
                self.port_keys(key, service.listed_ports()),
                "quoted ports of a service",
                why,
            ));
        }
        sets
    }

    /// Builds the map from quoted ports to chains for the services that use all VIPs.
    fn direct_errors_map(&self, version: &IpTerms) -> Set {
        let key = version.quoted_port.key_type();
        let elements = self.port_entries(key, self.port_verdicts(&error_dispatch()));

        let why = "The same for packets that ICMP errors quote: protocol and source port as \
                   raw bytes.";
        verdicts(
            version.errors,
            key,
            (
                "services by the protocol and port that an ICMP error quotes",
                why,
            ),
            elements,
        )
    }

    fn connection_sets(&self, version: &IpTerms) -> [Set; 2] {
        let [primary, overflow] = version.connections;
        let remaining = self.wanted.connections.saturating_sub(CONNECTIONS);
        [
            connection_map(version, primary, CONNECTIONS),
            connection_map(version, overflow, remaining.max(CONNECTIONS)),
        ]
    }

    /// Returns the destination address that tags accepted frames for [`Self::dispatch_chain`].
    /// Every path from there overwrites it.
    fn dispatch_tag(&self) -> MacAddr {
        let [_, _, c, d, e, f] = self.wanted.cluster_mac.0;
        MacAddr([0x0e, 0xbf, c, d, e, f])
    }

    /// Returns the rule that passes an accepted frame on to [`Self::dispatch_chain`].
    pub(crate) fn pass_to_dispatch(&self) -> Rule {
        let tag = set_destination_mac(self.dispatch_tag());
        rule(
            "Tag the frame for the next base chain.",
            "continue in chain dispatch",
            vec![tag, accept()],
        )
    }

    /// Builds the chain that sends accepted frames to a directly routed service or delivers them
    /// locally.
    ///
    /// It is a base chain so that no slice state leads to the slot maps. Linux 6.1 would validate
    /// them once for each path through the slice lookups and the states, and outlast the lease.
    ///
    /// A packet mark instead of the tag would save this chain, but a mark that another program has
    /// set could then bypass the lease.
    pub(crate) fn dispatch_chain(&self) -> Chain {
        let is_untagged = is_not(DESTINATION_MAC, Value::Raw(self.dispatch_tag().0.to_vec()));
        let untagged = rule(
            "Only frames that a slice has accepted continue.",
            "",
            vec![is_untagged, accept()],
        );

        hooked(
            "dispatch",
            HookPoint::Ingress(self.wanted.interface.clone()).with_priority(INGRESS_PRIORITY + 1),
            "accepted frames: to a real server, or to this host",
            "Runs directly after the ingress chain.",
            [vec![untagged], self.dispatch_rules()].concat(),
        )
    }

    /// Returns the rules that send a packet to the chain of its service.
    pub(super) fn dispatch_by_port(&self) -> Vec<Rule> {
        self.dispatch(&packet_dispatch(), DIRECTED, |version| {
            self.match_service_packet(version)
        })
    }

    fn dispatch_rules(&self) -> Vec<Rule> {
        let mut rules = self.dispatch_by_port();

        for version in self.versions() {
            for quote in version.quotes() {
                rules.extend(self.dispatch_errors(&version, quote));
            }
        }

        rules.push(rule("Everything else.", "", vec![goto(LOCAL)]));
        rules
    }

    /// Returns the rules that find the service of an ICMP error by the port that it quotes.
    fn dispatch_errors(&self, version: &IpTerms, quote: Quote) -> Vec<Rule> {
        let is_error = join(self.match_service_error(version), quote.matching);
        let port = quote.port.expr();

        let mut rules = self.by_address(&error_dispatch(), version, &is_error, |service| {
            is_in(port, quoted_set(service, version))
        });
        rules.push(rule(
            "An ICMP error about a real server's packet. The server needs it for path MTU \
             discovery.",
            "ICMP error: select the service by the quoted port",
            join(is_error, [Statement::Vmap(port, version.errors.into())]),
        ));
        rules
    }

    fn match_service_packet(&self, version: &IpTerms) -> Vec<Statement> {
        join(version.match_with_ports(), self.exclude_transit(version))
    }

    fn match_service_error(&self, version: &IpTerms) -> Vec<Statement> {
        join(self.exclude_transit(version), [version.match_icmp_error()])
    }

    /// In router mode, packets that clients send to other addresses do not belong to any service.
    fn exclude_transit(&self, version: &IpTerms) -> Option<Statement> {
        self.wanted.router.then(|| version.match_vip())
    }

    /// Builds the chains for direct routing, and the chain for local delivery from the rules in
    /// `local_delivery`.
    pub(crate) fn direct_chains(&self, local_delivery: Vec<Rule>) -> Vec<Chain> {
        let why = "Packets that this host serves itself.";
        let mut chains = vec![chain(LOCAL, "served here", why, local_delivery)];

        for forward in self.forwards(Forwarding::Direct) {
            chains.push(self.choose_server_chain(forward));
            chains.extend(self.persistent(forward));
            chains.extend(self.persistent_in_shared_slice(forward));
            chains.extend(self.direct_error_chains(forward));
            for server in &forward.servers {
                chains.extend(self.direct_server(forward, server));
            }
        }
        chains.extend(self.admission_netdev_chains());
        chains
    }

    fn direct_error_chains(&self, forward: &Forward) -> Vec<Chain> {
        let mut chains = Vec::new();
        let mut rules = Vec::new();
        if let Some(to_all) = self.errors_to_all(forward) {
            let limit = Statement::limit((COPIED_ERRORS / forward.servers.len() as u32).max(1));
            let why = "The rate limit prevents amplification. Errors above it are sent to one \
                       server only.";
            rules.push(rule(why, "", vec![limit, goto(&to_all.name)]));
            chains.push(to_all);
        }

        for version in self.versions() {
            for quote in version.hashed_quotes(forward.by) {
                let mut statements = join([version.match_protocol()], quote.matching);
                statements.push(self.by_slot(forward, &version, quote.client));
                rules.push(rule("Hash the client's address.", "", statements));
            }
        }
        rules.push(no_server());

        let why = "ICMP errors about packets from this service's real servers.";
        chains.push(chain(
            &forward.object_name("direct_errors"),
            "forwards ICMP errors to the real servers",
            why,
            rules,
        ));
        chains
    }

    /// Builds the chain that chooses a packet's real server: by its connection, then by client
    /// persistence, then by its slot. The inherited maps hold other hosts' connections, and the
    /// mark carries the server's ID from one lookup to the next.
    fn choose_server_chain(&self, forward: &Forward) -> Chain {
        let mut rules = Vec::new();
        for (version, map) in self.connection_maps() {
            rules.push(existing_connection(forward, &version, map));
        }
        for version in self.versions() {
            rules.extend(self.local_connection_of_peer(forward, &version));
            rules.push(existing_connection(forward, &version, version.inherited));
        }

        rules.extend(self.check_before_choice(forward));
        rules.extend(forward.remembered_client());
        rules.extend(self.remembered_in_shared_slice(forward));
        for version in self.versions() {
            let to = self.by_slot(forward, &version, version.source);
            rules.push(rule(
                "Choose the server for all other packets by hashing the client.",
                "new client",
                vec![version.match_protocol(), to],
            ));
        }
        rules.push(no_server());

        let why = "A service with direct routing: its real servers reply to clients directly.";
        chain(
            &forward.object_name("direct"),
            "to the real servers",
            why,
            rules,
        )
    }

    /// Returns the rule for a connection that ends on the slice's previous owner. Any real server
    /// would reset it, and so would this host unless the packet keeps its mark.
    fn local_connection_of_peer(&self, forward: &Forward, version: &IpTerms) -> Option<Rule> {
        if !self.tracked {
            return None;
        }
        let mut servers = forward.servers.iter();
        let local = servers.find(|server| server.at == ServerLocation::Local)?;

        let check_mark = self.conntrack_check_mark();
        let inherited = version.inherited;
        Some(rule(
            "The previous owner serves this connection itself. Its entry must not expire meanwhile.",
            "the local server of another director",
            vec![
                is(Expr::Mark, Value::Number(check_mark)),
                version.match_header(),
                Statement::SetMarkFromMap(version.endpoints(), inherited.into()),
                is(Expr::Mark, Value::Number(local.id)),
                Statement::UpdateMap(inherited.into(), version.endpoints(), local.id, None),
                Statement::SetMark(check_mark),
                goto(LOCAL),
            ],
        ))
    }

    /// Builds the chain that copies an ICMP error to every server. The error quotes a packet from
    /// the server, so its endpoints are reversed and cannot be looked up in the connection map.
    /// Servers that do not have the connection drop the error.
    ///
    /// Returns `None` if there are fewer than two servers to send it to.
    fn errors_to_all(&self, forward: &Forward) -> Option<Chain> {
        let own_mac = self.wanted.interface_mac;
        let mut rules = Vec::new();
        for server in &forward.servers {
            let (to, from) = match server.at {
                ServerLocation::Mac(mac) => (mac, own_mac),
                ServerLocation::Director(mac) => (mac, director_source_mac(own_mac)),
                _ => continue,
            };
            let statements = vec![
                Statement::SetMac(Field::EtherDaddr, to),
                Statement::SetMac(Field::EtherSaddr, from),
                Statement::DuplicateToIngress,
            ];
            rules.push(rule(
                "The connection may be on this server.",
                "",
                statements,
            ));
        }

        let has_local_server = forward
            .servers
            .iter()
            .any(|server| server.at == ServerLocation::Local);
        let recipients = rules.len() + usize::from(has_local_server);
        if recipients < 2 {
            return None;
        }

        // The remote servers have their copies, so only a local server needs the original.
        let verdict = if has_local_server {
            goto(LOCAL)
        } else {
            drop()
        };
        rules.push(rule("It may also be on this host.", "", vec![verdict]));

        let why = "Copy ICMP errors to every server, because a connection may be older than the \
                   current slots.";
        Some(chain(
            &forward.object_name("errors_to_all"),
            "copies ICMP errors to every real server",
            why,
            rules,
        ))
    }

    /// Returns the rules for a slice that is moving to another director. They keep the TCP
    /// connections that this host serves itself on this host.
    pub(crate) fn local_connection_rules(&self, service: &Service) -> Vec<Rule> {
        let mut rules = Vec::new();
        for (version, map) in self.connection_maps() {
            let load_server_id = Statement::SetMarkFromMap(version.endpoints(), map.into());
            rules.push(rule(
                "Look up the server of a known connection.",
                "",
                vec![
                    version.match_protocol(),
                    Statement::TcpNotSyn,
                    load_server_id,
                ],
            ));
        }

        let servers = self.wanted.servers_of(service).iter();
        for server in servers.filter(|server| server.at == ServerLocation::Local) {
            for id in [server.id, server.id | CLOSING] {
                let is_local_server = is(Expr::Mark, Value::Number(id));
                let why = "Connections on this host stay here.";
                rules.push(rule(
                    why,
                    "the local server",
                    vec![is_local_server, goto(&service.object_name(MOVING))],
                ));
            }
        }
        rules
    }

    /// Returns all connection maps, with the primary maps of both IP versions before the overflow
    /// maps.
    fn connection_maps(&self) -> Vec<(IpTerms, &'static str)> {
        let mut primary_maps = Vec::new();
        let mut overflow_maps = Vec::new();
        for version in self.versions() {
            let [primary, overflow] = version.connections;
            primary_maps.push((version.clone(), primary));
            overflow_maps.push((version, overflow));
        }
        [primary_maps, overflow_maps].concat()
    }

    /// Builds a real server's four chains: for new clients, for the first packets of TCP
    /// connections, for established connections, and for closing connections. Most packets traverse
    /// only the third.
    fn direct_server(&self, forward: &Forward, server: &RealServer) -> [Chain; 4] {
        [
            chain(
                &forward.server_chain(server),
                "a real server",
                "One real server.",
                self.new_client_rules(forward, server),
            ),
            chain(
                &forward.opening_chain(server),
                "new connections of a real server",
                "The same, for TCP connections that are stored when their next packet arrives.",
                self.store_and_forward(server, server.id, Some(SHORT_TIMEOUT), Flow::New),
            ),
            chain(
                &forward.established_chain(server),
                "established connections of a real server",
                "The same, for its existing TCP connections.",
                self.established_rules(forward, server),
            ),
            chain(
                &forward.closing_chain(server),
                "closing connections of a real server",
                "The same, for closing connections.",
                self.closing_rules(server),
            ),
        ]
    }

    /// Returns the rules for a packet that its slot or client persistence sends to `server`. They
    /// record that choice for TCP connections and persistent clients, and forward the packet.
    fn new_client_rules(&self, forward: &Forward, server: &RealServer) -> Vec<Rule> {
        let mut rules = Vec::from_iter(self.check_after_choice(forward, server));
        if server.at == ServerLocation::Local && self.tracked {
            rules.push(rule(
                "The slice came from another director, so conntrack must confirm that the \
                 connection is on this host.",
                "conntrack must know the connection",
                vec![
                    is(Expr::Mark, Value::Number(self.conntrack_check_mark())),
                    goto(LOCAL),
                ],
            ));
        }

        for version in self.versions() {
            let [forget_primary, forget_overflow] = version
                .connections
                .map(|map| Statement::DeleteFromMap(map.into(), version.endpoints(), server.id));
            rules.push(rule(
                "A new connection may reuse the addresses and ports of an old one that had \
                 another server.",
                "",
                vec![
                    version.match_protocol(),
                    Statement::TcpSyn,
                    Statement::Counter,
                    forget_primary,
                    forget_overflow,
                ],
            ));
        }

        rules.extend(forward.remember_client(server, self));
        rules.push(rule(
            "Store the connection's server.",
            "",
            vec![is(Expr::L4Proto, TCP), goto(&forward.opening_chain(server))],
        ));
        rules.push(self.forwarding_rule(server, Flow::New));
        rules
    }

    fn established_rules(&self, forward: &Forward, server: &RealServer) -> Vec<Rule> {
        let mut rules = vec![rule(
            "A closing connection gets a shorter timeout.",
            "",
            vec![has_fin_or_rst(), goto(&forward.closing_chain(server))],
        )];
        rules.extend(forward.remember_client(server, self));
        rules.extend(self.store_and_forward(server, server.id, None, Flow::Known));
        rules
    }

    fn closing_rules(&self, server: &RealServer) -> Vec<Rule> {
        let closing_id = server.id | CLOSING;
        let mut rules = Vec::from_iter(self.refuse_closing_syn());
        for (version, map) in self.connection_maps() {
            let was_open = is_not(Expr::Mark, Value::Number(closing_id));
            let forget = Statement::DeleteFromMap(map.into(), version.endpoints(), server.id);
            rules.push(rule(
                "Map entries cannot be updated in place. A half-closed connection can last long, \
                 so its entry stays.",
                "",
                vec![version.match_protocol(), was_open, forget],
            ));
        }

        rules.extend(self.store_and_forward(server, closing_id, Some(SHORT_TIMEOUT), Flow::Known));
        rules
    }

    /// Returns the rules that store `id` for a TCP connection and send its packet to the server.
    fn store_and_forward(
        &self,
        server: &RealServer,
        id: u32,
        timeout: Option<Duration>,
        flow: Flow,
    ) -> Vec<Rule> {
        let forwarding = match server.at {
            // The local TCP stack does not know these connections, so it replies with a reset.
            ServerLocation::Down(_) => rule(
                "The server has been removed, so its clients must get a reset.",
                "reset by this host",
                vec![Statement::Counter, Statement::SetMark(0), goto(LOCAL)],
            ),
            _ => self.forwarding_rule(server, flow),
        };

        // Store the connection and forward the packet in the same rule, so that most packets
        // hit no other rule.
        let mut rules = Vec::new();
        for (version, map) in self.connection_maps() {
            let store =
                |timeout| Statement::UpdateMap(map.into(), version.endpoints(), id, timeout);
            let mut statements = vec![version.match_header()];
            // An entry keeps the timeout with which it was created. If later packets gave it more
            // time than that, the kernel would refuse it in a saved ruleset.
            if flow == Flow::New {
                statements.push(store(None));
            }
            statements.push(store(timeout));
            statements.extend(forwarding.statements.clone());

            rules.push(rule(
                "The connection stays with this server.",
                "",
                statements,
            ));
        }

        rules.push(Rule {
            why: "If the maps are full, the slots choose the server.".into(),
            ..forwarding
        });
        rules
    }

    /// Returns the rule that counts a packet and sends it to the server.
    fn forwarding_rule(&self, server: &RealServer, flow: Flow) -> Rule {
        // After the input rules, the packet arrives on lo.
        let out = if flow == Flow::New && self.checks_new_flows(Forwarding::Direct) {
            Statement::ForwardTo(self.wanted.indexes.interface)
        } else {
            Statement::ForwardToIngress
        };

        match server.at {
            ServerLocation::Local => rule(
                "The real server is this host.",
                "",
                vec![Statement::Counter, Statement::SetMark(0), goto(LOCAL)],
            ),
            ServerLocation::Mac(mac) | ServerLocation::Down(mac) => {
                let why = "Send it from this host's MAC address to the server's.";
                send(why, mac, self.wanted.interface_mac, out)
            }
            ServerLocation::Director(mac) => {
                let why = "Send it to another director. The source MAC address tells it to serve \
                           the packet itself.";
                send(
                    why,
                    mac,
                    director_source_mac(self.wanted.interface_mac),
                    out,
                )
            }
            ServerLocation::Unknown
            | ServerLocation::LocalPort(_)
            | ServerLocation::Address { .. } => rule(
                "The server's MAC address has not been resolved.",
                "MAC address unknown",
                vec![Statement::Counter, drop()],
            ),
        }
    }
}

fn existing_connection(forward: &Forward, version: &IpTerms, map: &str) -> Rule {
    let to_its_server = [
        Statement::SetMarkFromMap(version.endpoints(), map.into()),
        Statement::Vmap(Expr::Mark, forward.object_name("servers")),
    ];
    rule(
        "A connection stays with its server, even if the slots have changed since it began.",
        "existing connection",
        join(version.match_not_syn(), to_its_server),
    )
}

fn packet_dispatch() -> Dispatch {
    Dispatch {
        method: Forwarding::Direct,
        chain_prefix: "direct",
        otherwise: Verdict::Goto(LOCAL.into()),
    }
}

fn error_dispatch() -> Dispatch {
    Dispatch {
        chain_prefix: "direct_errors",
        ..packet_dispatch()
    }
}

fn connection_map(version: &IpTerms, name: &str, size: u32) -> Set {
    Set {
        name: name.into(),
        key: KeyType::RawPair(version.ends.0, version.ends.1),
        size: Some(size),
        timeout: Timeout::All(IDLE_TIMEOUT),
        data: Some(DataType::Mark),
        filled: ElementSource::ByPackets,
        comment: "TCP connections and their real servers".into(),
        why: "TCP connections, by address and ports, and the numbers of their \
              real servers."
            .into(),
        elements: Vec::new(),
    }
}

/// Builds the map from the ID that is stored for a connection to the chain for its next packet.
fn servers_map(forward: &Forward) -> Set {
    let mut elements = Vec::new();
    for server in &forward.servers {
        let established = Verdict::Goto(forward.established_chain(server));
        let closing = Verdict::Goto(forward.closing_chain(server));
        elements.push((Key::Mark(server.id), established));
        elements.push((Key::Mark(server.id | CLOSING), closing));
    }

    let why = "Real servers, by the numbers that are stored for connections.";
    let set = verdicts(
        &forward.object_name("servers"),
        KeyType::Mark,
        ("real servers by number", why),
        elements,
    );
    Set {
        size: Some(SERVERS),
        ..set
    }
}

fn send(why: &str, to: MacAddr, from: MacAddr, out: Statement) -> Rule {
    rule(
        why,
        "forward",
        vec![
            Statement::Counter,
            Statement::SetMark(0),
            set_macs(to, from),
            out,
        ],
    )
}

/// Returns the name of the set that holds a service's ports as quoted in ICMP errors of one IP
/// version.
fn quoted_set(service: &Service, version: &IpTerms) -> String {
    format!("{}_{}", version.quoted_port.map, service.name)
}
