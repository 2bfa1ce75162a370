//! Direct routing: services that are forwarded without NAT by sending the frame to the real
//! server's MAC address, before routing.
//!
//! A map records the server of each TCP connection, in case the slots change during its lifetime.

use std::{
    net::{IpAddr, Ipv6Addr},
    time::Duration,
};

use super::{
    ICMP_ERRORS, MOVING, Plan, Service, accept, chain, director_source_mac, drop,
    forward::{
        Forward, Forwarding, IpVersion, RealServer, SERVERS, ServerLocation, ServerTraffic, TCP,
        inherited_map, no_server,
    },
    goto, hooked,
    lookup::INGRESS_PRIORITY,
    ports::verdicts,
    rule,
    sets::fixed,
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
/// [`DesiredState::connections`](super::DesiredState::connections).
const CONNECTIONS: u32 = 131_072;
/// Time after which an idle connection is forgotten. Its packets are then forwarded according to
/// the slots.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Flag set in the stored server ID of a closing connection.
const CLOSING: u32 = 1 << 31;
/// Timeout for closing connections, and for those that have sent only one packet, because anyone
/// can send many such packets.
const SHORT_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of ICMP errors per second that are copied to the servers of a service.
const COPIED_ERRORS: u32 = 10_000;

/// Chain for packets that this host serves itself.
pub(super) const LOCAL: &str = "here";
const DIRECTED: &str = "directed";

/// Decodes an element of the connection maps. Returns the connection and whether it is closing or
/// closed.
pub(crate) fn connection(key: &[u8], number: &[u8]) -> Option<(ForwardedConnection, bool)> {
    let server = u32::from_ne_bytes(*number.first_chunk()?);
    let (ends, [a, b, c, d]) = key.split_last_chunk()?;
    let (client, vip): (IpAddr, IpAddr) = match ends.len() {
        8 => (
            <[u8; 4]>::try_from(&ends[..4]).ok()?.into(),
            <[u8; 4]>::try_from(&ends[4..]).ok()?.into(),
        ),
        // The key holds only the last 12 bytes of the client's address, and not the VIP.
        12 => {
            let mut client = [0; 16];
            client[4..].copy_from_slice(ends);
            (client.into(), Ipv6Addr::UNSPECIFIED.into())
        }
        _ => return None,
    };
    let (client, at) = (
        (client, u16::from_be_bytes([*a, *b])),
        (vip, u16::from_be_bytes([*c, *d])),
    );
    Some((
        ForwardedConnection {
            client,
            at,
            server: server & !CLOSING,
        },
        server & CLOSING != 0,
    ))
}

/// Encodes a connection as a key for the connection maps. Returns `None` if its endpoints have
/// different IP versions.
pub(crate) fn connection_key(client: (IpAddr, u16), at: (IpAddr, u16)) -> Option<Vec<u8>> {
    let ends = match (client.0, at.0) {
        (IpAddr::V4(client), IpAddr::V4(at)) => [client.octets(), at.octets()].concat(),
        (IpAddr::V6(client), IpAddr::V6(_)) => client.octets()[4..].to_vec(),
        _ => return None,
    };
    Some([&ends[..], &client.1.to_be_bytes(), &at.1.to_be_bytes()].concat())
}

impl Forward {
    /// Returns the traffic sent to a server, from the counters in its chains. Packets dropped
    /// because its MAC address is unknown are not counted.
    pub(super) fn direct_traffic(
        &self,
        server: &RealServer,
        counters: &Counters,
    ) -> Option<ServerTraffic> {
        (server.at != ServerLocation::Unknown).then_some(())?;
        let of = |chain: String| counters.get(&chain).map_or(&[][..], Vec::as_slice);
        // In the first chain, the last counter counts the packets forwarded from that chain, and
        // the earlier ones count segments that open connections.
        let (last, opening) = of(self.server_chain(server)).split_last()?;
        let others = [
            self.opening_chain(server),
            self.established_chain(server),
            self.closing_chain(server),
        ];
        let others = others.map(of);
        let all = || others.iter().copied().flatten().chain([last]);
        Some(ServerTraffic {
            connections: opening.iter().map(|counter| counter.packets).sum(),
            packets: Some(all().map(|counter| counter.packets).sum()),
            bytes: Some(all().map(|counter| counter.bytes).sum()),
            // Only packets that could not be stored reach the last rule of these chains.
            overflowed: others
                .iter()
                .filter_map(|chain| chain.last())
                .map(|counter| counter.packets)
                .sum(),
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
    pub(super) fn direct_sets(&self) -> Vec<Set> {
        let mut sets = Vec::new();
        if self.forwards(Forwarding::Direct).next().is_none() {
            return sets;
        }
        sets.push(self.ports_map(
            DIRECTED,
            Forwarding::Direct,
            "direct",
            &Verdict::Goto(LOCAL.into()),
        ));
        sets.extend(self.ports_sets(Forwarding::Direct));
        for version in self.versions() {
            let ports = self.port_verdicts(
                Forwarding::Direct,
                "direct_errors",
                &Verdict::Goto(LOCAL.into()),
            );
            let element = |(protocol, port, to): (Protocol, u16, Verdict)| {
                (
                    Key::RawPair(vec![protocol.number()], port.to_be_bytes().to_vec()),
                    to,
                )
            };
            let key = KeyType::RawPair(version.quoted_port.protocol, version.quoted_port.port);
            for (service, _) in self.service_verdicts(Forwarding::Direct, "", &Verdict::Accept) {
                let ports = service.ports.iter().flatten().map(|(protocol, port)| {
                    Key::RawPair(vec![protocol.number()], port.to_be_bytes().to_vec())
                });
                let why = "The same, for the packets that ICMP errors quote.";
                let set = fixed(
                    &quoted_set(service, &version),
                    key,
                    ports.collect(),
                    "quoted ports of a service",
                    why,
                );
                sets.extend((!service.vips.is_empty()).then_some(set));
            }
            let why = "The same for packets that ICMP errors quote: protocol and source port as \
                       raw bytes.";
            let elements = ports.into_iter().map(element).collect();
            sets.push(verdicts(
                version.errors,
                key,
                ("the same for quoted packets, as raw bytes", why),
                elements,
            ));
            let more = self
                .wanted
                .connections
                .saturating_sub(CONNECTIONS)
                .max(CONNECTIONS);
            sets.extend(
                version
                    .connections
                    .into_iter()
                    .zip([CONNECTIONS, more])
                    .map(|(map, size)| Set {
                        name: map.into(),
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
                    }),
            );
        }
        sets.extend(self.versions().map(inherited_map));
        for forward in self.forwards(Forwarding::Direct) {
            sets.extend(self.versions().map(|version| forward.slots(&version)));
            sets.extend(self.persistent_sets(forward));
            let elements = |server: &RealServer| {
                [
                    (
                        Key::Mark(server.id),
                        Verdict::Goto(forward.established_chain(server)),
                    ),
                    (
                        Key::Mark(server.id | CLOSING),
                        Verdict::Goto(forward.closing_chain(server)),
                    ),
                ]
            };
            let elements = forward.servers.iter().flat_map(elements).collect();
            let why = "Real servers, by the numbers that are stored for connections.";
            let set = verdicts(
                &forward.object_name("servers"),
                KeyType::Mark,
                ("real servers by number", why),
                elements,
            );
            sets.push(Set {
                size: Some(SERVERS),
                ..set
            });
        }
        sets
    }

    /// Returns the destination address that tags accepted frames for [`Self::dispatch_chain`].
    /// Every path from there overwrites it.
    fn dispatch_tag(&self) -> MacAddr {
        let [_, _, c, d, e, f] = self.wanted.cluster_mac.0;
        MacAddr([0x0e, 0xbf, c, d, e, f])
    }

    /// Returns the rule that passes an accepted frame on to [`Self::dispatch_chain`].
    pub(super) fn pass_to_dispatch(&self) -> Rule {
        let tag = Statement::SetMac(Field::EtherDaddr, self.dispatch_tag());
        rule(
            "Tag the frame for the next base chain.",
            "continue in chain dispatch",
            vec![tag, accept()],
        )
    }

    /// Builds the chain that sends accepted frames to a directly routed service or delivers them
    /// locally.
    ///
    /// It is a base chain so that no slice leads to the slot maps. Linux 6.1 validates everything
    /// that a map element can reach once for each element, so taking over the slices would outlast
    /// the lease.
    pub(super) fn dispatch_chain(&self) -> Chain {
        let is_untagged = Statement::Compare(
            Expr::Field(Field::EtherDaddr),
            Op::Ne,
            Value::Mac(self.dispatch_tag()),
        );
        let untagged = rule(
            "Only frames that a slice has accepted continue.",
            "",
            vec![is_untagged, accept()],
        );
        hooked(
            "dispatch",
            Hook {
                place: HookPoint::Ingress(self.wanted.interface.clone()),
                priority: INGRESS_PRIORITY + 1,
            },
            "accepted frames: to a real server, or to this host",
            "Runs directly after the ingress chain.",
            [vec![untagged], self.dispatch_rules()].concat(),
        )
    }

    fn dispatch_rules(&self) -> Vec<Rule> {
        // In router mode, packets that clients send to other addresses do not belong to any
        // service.
        let to_vip = |of: &IpVersion| self.wanted.router.then(|| of.match_vip());
        let first = |of: &IpVersion| {
            [of.match_protocol()]
                .into_iter()
                .chain(to_vip(of))
                .chain([of.first.clone()])
                .collect()
        };
        let here = Verdict::Goto(LOCAL.into());
        let mut rules = self.dispatch(Forwarding::Direct, DIRECTED, ("direct", &here), first);
        let error = |version: &IpVersion| {
            let error = match version.is_v4 {
                true => Statement::In(Expr::Field(Field::IcmpType), ICMP_ERRORS.into()),
                false => Statement::Compare(
                    Expr::Field(Field::Icmpv6Type),
                    Op::Lt,
                    super::FIRST_ICMPV6_INFORMATIONAL,
                ),
            };
            to_vip(version)
                .into_iter()
                .chain([error])
                .collect::<Vec<_>>()
        };
        let quoted = |of: &IpVersion| Expr::RawPair(of.quoted_port.protocol, of.quoted_port.port);
        let chosen = (Forwarding::Direct, "direct_errors", &here);
        rules.extend(self.by_address(chosen, error, quoted, quoted_set));
        for version in self.versions() {
            rules.push(rule(
                "An ICMP error about a real server's packet. The server needs it for path MTU \
                 discovery.",
                "ICMP error: select the service by the quoted port",
                error(&version)
                    .into_iter()
                    .chain([Statement::Vmap(quoted(&version), version.errors.into())])
                    .collect(),
            ));
        }
        rules.push(rule("Everything else.", "", vec![goto(LOCAL)]));
        rules
    }

    /// Builds the chains for direct routing, and the chain for local delivery from the rules in
    /// `as_own`.
    pub(super) fn direct_chains(&self, as_own: Vec<Rule>) -> Vec<Chain> {
        let why = "Packets that this host serves itself.";
        let mut chains = vec![chain(LOCAL, "served here", why, as_own)];
        for forward in self.forwards(Forwarding::Direct) {
            chains.push(self.direct(forward));
            chains.extend(self.persistent(forward));
            let to_all = self.errors_to_all(forward);
            let mut errors: Vec<Rule> = Vec::new();
            if let Some(to_all) = &to_all {
                let limit = Statement::Limit((COPIED_ERRORS / forward.servers.len() as u32).max(1));
                let why = "The rate limit prevents amplification. Errors above it are sent to one \
                           server only.";
                errors.push(rule(why, "", vec![limit, goto(&to_all.name)]));
            }
            chains.extend(to_all);
            for version in self.versions() {
                let to = self.by_slot(forward, &version, version.quoted);
                errors.push(rule(
                    "Hash the client's address.",
                    "",
                    vec![version.match_protocol(), to],
                ));
            }
            errors.push(no_server());
            let why = "ICMP errors about packets from this service's real servers.";
            chains.push(chain(
                &forward.object_name("direct_errors"),
                "errors, to the real servers",
                why,
                errors,
            ));
            chains.extend(
                forward
                    .servers
                    .iter()
                    .flat_map(|server| self.direct_server(forward, server)),
            );
        }
        chains
    }

    fn direct(&self, forward: &Forward) -> Chain {
        let mut rules = Vec::new();
        let inherited = self.versions().map(|of| {
            let map = of.inherited;
            (of, map)
        });
        for (version, map) in self.connection_maps().chain(inherited) {
            rules.push(rule(
                "A connection stays with its server, even if the slots have changed since it \
                 began.",
                "existing connection",
                vec![
                    version.match_protocol(),
                    Statement::TcpNotSyn,
                    Statement::SetMarkFromMap(version.endpoints(), map.into()),
                    Statement::Vmap(Expr::Mark, forward.object_name("servers")),
                ],
            ));
        }
        rules.extend(forward.remembered_client());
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

    /// Builds the chain that copies an ICMP error to every server. The error quotes a packet from
    /// the server, so its endpoints are reversed and cannot be looked up in the connection map.
    /// Servers that do not have the connection drop the error.
    fn errors_to_all(&self, forward: &Forward) -> Option<Chain> {
        let way = |server: &RealServer| match server.at {
            ServerLocation::Mac(mac) => Some((mac, self.wanted.interface_mac)),
            ServerLocation::Director(mac) => {
                Some((mac, director_source_mac(self.wanted.interface_mac)))
            }
            _ => None,
        };
        let copy = |(to, from)| {
            let statements = vec![
                Statement::SetMac(Field::EtherDaddr, to),
                Statement::SetMac(Field::EtherSaddr, from),
                Statement::DuplicateToIngress,
            ];
            rule("The connection may be on this server.", "", statements)
        };
        let mut rules: Vec<Rule> = forward.servers.iter().filter_map(way).map(copy).collect();
        let here = forward
            .servers
            .iter()
            .any(|server| server.at == ServerLocation::Local);
        if rules.is_empty() || rules.len() == 1 && !here {
            return None;
        }
        rules.push(rule(
            "It may also be on this host.",
            "",
            vec![if here { goto(LOCAL) } else { drop() }],
        ));
        let why = "Copy ICMP errors to every server, because a connection may be older than the \
                   current slots.";
        Some(chain(
            &forward.object_name("errors_to_all"),
            "errors, to every real server",
            why,
            rules,
        ))
    }

    /// Returns the rules for a slice that is moving to another director. They keep the TCP
    /// connections that this host serves itself on this host.
    pub(super) fn local_connection_rules(&self, service: &Service) -> Vec<Rule> {
        let why = "Look up the server of a known connection.";
        let mut rules: Vec<Rule> = self
            .connection_maps()
            .map(|(of, map)| {
                let known = Statement::SetMarkFromMap(of.endpoints(), map.into());
                rule(
                    why,
                    "",
                    vec![of.match_protocol(), Statement::TcpNotSyn, known],
                )
            })
            .collect();
        let servers = self
            .wanted
            .forward_of(service)
            .into_iter()
            .flat_map(|forward| &forward.servers);
        for server in servers.filter(|server| server.at == ServerLocation::Local) {
            for id in [server.id, server.id | CLOSING] {
                let is_it = Statement::Compare(Expr::Mark, Op::Eq, Value::Number(id));
                let why = "Connections on this host stay here.";
                rules.push(rule(
                    why,
                    "the local server",
                    vec![is_it, goto(&service.object_name(MOVING))],
                ));
            }
        }
        rules
    }

    /// Returns all connection maps, with the primary maps of both IP versions before the overflow
    /// maps.
    fn connection_maps(&self) -> impl Iterator<Item = (IpVersion, &'static str)> {
        [0, 1]
            .into_iter()
            .flat_map(|n| self.versions().map(move |of| (of, n)))
            .map(|(of, n)| {
                let map = of.connections[n];
                (of, map)
            })
    }

    /// Builds a real server's four chains: for new clients, for the first packets of TCP
    /// connections, for established connections, and for closing connections. Most packets traverse
    /// only the third.
    fn direct_server(&self, forward: &Forward, server: &RealServer) -> [Chain; 4] {
        let (staying, closing) = (
            forward.established_chain(server),
            forward.closing_chain(server),
        );
        let beginning = forward.opening_chain(server);
        let (mut new, mut begins, mut ends) = (Vec::new(), Vec::new(), Vec::new());
        if server.at == ServerLocation::Local && self.tracked {
            new.push(rule(
                "The slice came from another director, so conntrack must confirm that the \
                 connection is on this host.",
                "conntrack must know the connection",
                vec![
                    Statement::Compare(
                        Expr::Mark,
                        Op::Eq,
                        Value::Number(self.conntrack_check_mark()),
                    ),
                    goto(LOCAL),
                ],
            ));
        }
        for version in self.versions() {
            let [first, second] = version
                .connections
                .map(|map| Statement::DeleteFromMap(map.into(), version.endpoints(), server.id));
            new.push(rule(
                "A new connection may reuse the addresses and ports of an old one that had \
                 another server.",
                "",
                vec![
                    version.match_protocol(),
                    Statement::TcpSyn,
                    Statement::Counter,
                    first,
                    second,
                ],
            ));
        }
        let mut stays = vec![rule(
            "A closing connection gets a shorter timeout.",
            "",
            vec![Statement::TcpFinOrRst, goto(&closing)],
        )];
        for (version, map) in self.connection_maps() {
            let is_new = Statement::Compare(Expr::Mark, Op::Ne, Value::Number(server.id | CLOSING));
            let anew = Statement::DeleteFromMap(map.into(), version.endpoints(), server.id);
            ends.push(rule(
                "Map entries cannot be updated in place. A half-closed connection can last long, \
                 so its entry stays.",
                "",
                vec![version.match_protocol(), is_new, anew],
            ));
        }
        new.extend(forward.remember_client(server, self));
        stays.extend(forward.remember_client(server, self));
        let is_tcp = Statement::Compare(Expr::L4Proto, Op::Eq, TCP);
        new.push(rule(
            "Store the connection's server.",
            "",
            vec![is_tcp, goto(&beginning)],
        ));
        let last = match server.at {
            ServerLocation::Local => rule(
                "The real server is this host.",
                "",
                vec![Statement::Counter, Statement::SetMark(0), goto(LOCAL)],
            ),
            ServerLocation::Mac(mac) | ServerLocation::Down(mac) => {
                let why = "Send it from this host's MAC address to the server's.";
                send(why, mac, self.wanted.interface_mac)
            }
            ServerLocation::Director(mac) => {
                let why = "Send it to another director. The source MAC address tells it to serve \
                           the packet itself.";
                send(why, mac, director_source_mac(self.wanted.interface_mac))
            }
            ServerLocation::Unknown
            | ServerLocation::LocalPort(_)
            | ServerLocation::Address { .. } => rule(
                "The server's MAC address has not been resolved.",
                "MAC address unknown",
                vec![Statement::Counter, drop()],
            ),
        };
        new.push(last.clone());
        let remember = |rules: &mut Vec<Rule>, last: &Rule, id: u32, time: Option<Duration>| {
            // Store the connection and forward the packet in the same rule, so that most packets
            // hit no other rule.
            for (version, map) in self.connection_maps() {
                let keep = Statement::UpdateMap(map.into(), version.endpoints(), id, time);
                let statements = [version.match_protocol(), keep]
                    .into_iter()
                    .chain(last.statements.clone());
                rules.push(rule(
                    "The connection stays with this server.",
                    "",
                    statements.collect(),
                ));
            }
            rules.push(Rule {
                why: "If the maps are full, the slots choose the server.".into(),
                ..last.clone()
            });
        };
        let last = match server.at {
            // The local TCP stack does not know these connections, so it replies with a reset.
            ServerLocation::Down(_) => rule(
                "The server has been removed, so its clients must get a reset.",
                "reset by this host",
                vec![Statement::Counter, Statement::SetMark(0), goto(LOCAL)],
            ),
            _ => last,
        };
        remember(&mut begins, &last, server.id, Some(SHORT_TIMEOUT));
        remember(&mut stays, &last, server.id, None);
        remember(&mut ends, &last, server.id | CLOSING, Some(SHORT_TIMEOUT));
        [
            chain(
                &forward.server_chain(server),
                "a real server",
                "One real server.",
                new,
            ),
            chain(
                &beginning,
                "a real server, first packets of connections",
                "The same, for TCP connections that are stored when their next packet arrives.",
                begins,
            ),
            chain(
                &staying,
                "a real server, connections that go on",
                "The same, for its existing TCP connections.",
                stays,
            ),
            chain(
                &closing,
                "a real server, connections that end",
                "The same, for closing connections.",
                ends,
            ),
        ]
    }
}

fn send(why: &str, to: MacAddr, from: MacAddr) -> Rule {
    rule(
        why,
        "forward",
        vec![
            Statement::Counter,
            Statement::SetMark(0),
            Statement::SetMac(Field::EtherDaddr, to),
            Statement::SetMac(Field::EtherSaddr, from),
            Statement::ForwardToIngress,
        ],
    )
}

/// Returns the name of the set that holds a service's ports as quoted in ICMP errors of one IP
/// version.
fn quoted_set(service: &Service, of: &IpVersion) -> String {
    format!(
        "{}_{}",
        if of.is_v4 { "quoted4" } else { "quoted6" },
        service.name
    )
}
