//! Services that are forwarded without translation: the frame is sent to the real server's MAC address, before routing.
//!
//! A map keeps the server of each TCP connection, in case the slots change while it lasts.

use std::{
    net::{IpAddr, Ipv6Addr},
    time::Duration,
};

use super::{
    ICMP_ERRORS, MOVING, Plan, Service, chain, directing_mac, drop,
    forward::{
        Forward, Forwarding, RealServer, SERVERS, Sent, ServerPlace, TCP, Version, inherited_map, no_server,
    },
    goto,
    ports::verdicts,
    rule,
    sets::fixed,
};
use crate::model::*;

/// A TCP connection of a client with a real server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeptConnection {
    /// The client's address and port. Of an IPv6 address that was read from the rules the first four bytes are missing: zero.
    pub client: (IpAddr, u16),
    /// The shared address and port.
    pub at: (IpAddr, u16),
    /// The number of the real server.
    pub server: u32,
}

/// Number of TCP connections in the first map. The size is fixed, so that the agent of another release can go on with
/// the map; a second map has the rest of [`Wanted::connections`](super::Wanted::connections).
const CONNECTIONS: u32 = 131_072;
/// Time after which a silent connection is forgotten, and goes by the slots.
const SILENT: Duration = Duration::from_secs(15 * 60);
/// Flag in the server number of a connection that ends.
const CLOSING: u32 = 1 << 31;
/// The same for connections that end, and for those of which only one packet has come: anybody can send many such packets.
const BRIEF: Duration = Duration::from_secs(60);

/// Maximum number of copied ICMP errors per second to the servers of a service.
const COPIED_ERRORS: u32 = 10_000;

/// Chain for packets that this host serves itself.
pub(super) const HERE: &str = "here";
const DIRECTED: &str = "directed";

/// The connection of an element of the maps of connections, and whether it ends or has ended.
pub(crate) fn connection(key: &[u8], number: &[u8]) -> Option<(KeptConnection, bool)> {
    let server = u32::from_ne_bytes(*number.first_chunk()?);
    let (ends, [a, b, c, d]) = key.split_last_chunk()?;
    let (client, vip): (IpAddr, IpAddr) = match ends.len() {
        8 => (<[u8; 4]>::try_from(&ends[..4]).ok()?.into(), <[u8; 4]>::try_from(&ends[4..]).ok()?.into()),
        // The end of the client's address; the shared one is not in the key.
        12 => {
            let mut client = [0; 16];
            client[4..].copy_from_slice(ends);
            (client.into(), Ipv6Addr::UNSPECIFIED.into())
        }
        _ => return None,
    };
    let (client, at) = ((client, u16::from_be_bytes([*a, *b])), (vip, u16::from_be_bytes([*c, *d])));
    Some((KeptConnection { client, at, server: server & !CLOSING }, server & CLOSING != 0))
}

/// The key of a connection in these maps; `None` if its ends are of two IP versions.
pub(crate) fn connection_key(client: (IpAddr, u16), at: (IpAddr, u16)) -> Option<Vec<u8>> {
    let ends = match (client.0, at.0) {
        (IpAddr::V4(client), IpAddr::V4(at)) => [client.octets(), at.octets()].concat(),
        (IpAddr::V6(client), IpAddr::V6(_)) => client.octets()[4..].to_vec(),
        _ => return None,
    };
    Some([&ends[..], &client.1.to_be_bytes(), &at.1.to_be_bytes()].concat())
}

impl Forward {
    /// Traffic to a server, by the counters of its chains. Packets that are dropped for want of a MAC address do not count.
    pub(super) fn sent_directly(&self, server: &RealServer, counters: &Counters) -> Option<Sent> {
        (server.at != ServerPlace::Unknown).then_some(())?;
        let of = |chain: String| counters.get(&chain).map_or(&[][..], Vec::as_slice);
        // The last counter has the packets that go on from there; those before it, in the first chain, have segments
        // that open connections.
        let (last, opening) = of(self.server_chain(server)).split_last()?;
        let others = [self.beginning_chain(server), self.staying_chain(server), self.closing_chain(server)];
        let others = others.map(of);
        let all = || others.iter().copied().flatten().chain([last]);
        Some(Sent {
            connections: opening.iter().map(|counter| counter.packets).sum(),
            packets: Some(all().map(|counter| counter.packets).sum()),
            bytes: Some(all().map(|counter| counter.bytes).sum()),
        })
    }

    fn beginning_chain(&self, server: &RealServer) -> String {
        format!("beginning_{}_{}", self.service, server.name)
    }

    fn staying_chain(&self, server: &RealServer) -> String {
        format!("staying_{}_{}", self.service, server.name)
    }

    fn closing_chain(&self, server: &RealServer) -> String {
        format!("closing_{}_{}", self.service, server.name)
    }
}

impl Plan<'_> {
    /// Sets and maps for `direct` in the netdev table.
    pub(super) fn direct_sets(&self) -> Vec<Set> {
        let mut sets = Vec::new();
        if self.forwards(Forwarding::Direct).next().is_none() {
            return sets;
        }
        sets.push(self.ports_map(DIRECTED, Forwarding::Direct, "direct", &Verdict::Goto(HERE.into())));
        sets.extend(self.ports_sets(Forwarding::Direct));
        for version in self.versions() {
            let ports = self.ports_to(Forwarding::Direct, "direct_errors", &Verdict::Goto(HERE.into()));
            let element = |(protocol, port, to): (Protocol, u16, Verdict)| {
                (Key::RawPair(vec![protocol.number()], port.to_be_bytes().to_vec()), to)
            };
            let key = KeyType::RawPair(version.quoted_port.protocol, version.quoted_port.port);
            for (service, _) in self.leads(Forwarding::Direct, "", &Verdict::Accept) {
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
            let why = "The same for packets that ICMP errors quote: protocol and source port as raw bytes.";
            let elements = ports.into_iter().map(element).collect();
            sets.push(verdicts(
                version.errors,
                key,
                ("the same for quoted packets, as raw bytes", why),
                elements,
            ));
            let more = self.wanted.connections.saturating_sub(CONNECTIONS).max(CONNECTIONS);
            sets.extend(version.connections.into_iter().zip([CONNECTIONS, more]).map(|(map, size)| Set {
                name: map.into(),
                key: KeyType::RawPair(version.ends.0, version.ends.1),
                size: Some(size),
                timeout: Timeout::All(SILENT),
                data: Some(DataType::Mark),
                filled: Filled::ByPackets,
                comment: "TCP connections and their real servers".into(),
                why: "TCP connections, by address and ports, and the numbers of their real servers.".into(),
                elements: Vec::new(),
            }));
        }
        sets.extend(self.versions().map(inherited_map));
        for forward in self.forwards(Forwarding::Direct) {
            sets.extend(self.versions().map(|version| forward.slots(&version)));
            sets.extend(self.persistent_sets(forward));
            let elements = |server: &RealServer| {
                [
                    (Key::Mark(server.id), Verdict::Goto(forward.staying_chain(server))),
                    (Key::Mark(server.id | CLOSING), Verdict::Goto(forward.closing_chain(server))),
                ]
            };
            let elements = forward.servers.iter().flat_map(elements).collect();
            let why = "Real servers, by the numbers that are stored for connections.";
            let set =
                verdicts(&forward.own("servers"), KeyType::Mark, ("real servers by number", why), elements);
            sets.push(Set { size: Some(SERVERS), ..set });
        }
        sets
    }

    /// Rules before delivery, for the services that are forwarded from here. `None` if there are none.
    pub(super) fn direct_first(&self) -> Option<Vec<Rule>> {
        self.forwards(Forwarding::Direct).next()?;
        // Packets that clients send by their router, for other addresses, belong to no service here.
        let to_vip = |of: &Version| self.wanted.router.then(|| of.for_vip());
        let first =
            |of: &Version| [of.is_this()].into_iter().chain(to_vip(of)).chain([of.first.clone()]).collect();
        let here = Verdict::Goto(HERE.into());
        let mut rules = self.dispatch(Forwarding::Direct, DIRECTED, ("direct", &here), first);
        let error = |version: &Version| {
            let error = match version.is_v4 {
                true => Statement::In(Expr::Field(Field::IcmpType), ICMP_ERRORS.into()),
                false => Statement::Compare(
                    Expr::Field(Field::Icmpv6Type),
                    Op::Lt,
                    super::FIRST_ICMPV6_INFORMATIONAL,
                ),
            };
            to_vip(version).into_iter().chain([error]).collect::<Vec<_>>()
        };
        let quoted = |of: &Version| Expr::RawPair(of.quoted_port.protocol, of.quoted_port.port);
        let chosen = (Forwarding::Direct, "direct_errors", &here);
        rules.extend(self.by_address(chosen, error, quoted, quoted_set));
        for version in self.versions() {
            rules.push(rule(
                "An ICMP error about a real server's packet. The server needs it for path MTU discovery.",
                "the quoted port says which service",
                error(&version)
                    .into_iter()
                    .chain([Statement::Vmap(quoted(&version), version.errors.into())])
                    .collect(),
            ));
        }
        rules.push(rule("Everything else.", "", vec![goto(HERE)]));
        Some(rules)
    }

    /// The chains for `direct`, and `as_own`, the rules by which packets are delivered here.
    pub(super) fn direct_chains(&self, as_own: Vec<Rule>) -> Vec<Chain> {
        let why = "Packets that this host serves itself.";
        let mut chains = vec![chain(HERE, "served here", why, as_own)];
        for forward in self.forwards(Forwarding::Direct) {
            chains.push(self.direct(forward));
            chains.extend(self.persistent(forward));
            let to_all = self.errors_to_all(forward);
            let mut errors: Vec<Rule> = Vec::new();
            if let Some(to_all) = &to_all {
                let limit = Statement::Limit((COPIED_ERRORS / forward.servers.len() as u32).max(1));
                let why =
                    "The rate limit prevents amplification. Errors above it are sent to one server only.";
                errors.push(rule(why, "", vec![limit, goto(&to_all.name)]));
            }
            chains.extend(to_all);
            for version in self.versions() {
                let to = self.by_slot(forward, &version, version.quoted);
                errors.push(rule("Hash the client's address.", "", vec![version.is_this(), to]));
            }
            errors.push(no_server());
            let why = "ICMP errors about packets from this service's real servers.";
            chains.push(chain(&forward.own("direct_errors"), "errors, to the real servers", why, errors));
            chains.extend(forward.servers.iter().flat_map(|server| self.direct_server(forward, server)));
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
                "A connection stays with its server, even if the slots have changed since it began.",
                "a known connection",
                vec![
                    version.is_this(),
                    Statement::NoTcpOpening,
                    Statement::SetMarkBy(version.ends(), map.into()),
                    Statement::Vmap(Expr::Mark, forward.own("servers")),
                ],
            ));
        }
        rules.extend(forward.remembered_client());
        for version in self.versions() {
            let to = self.by_slot(forward, &version, version.source);
            rules.push(rule(
                "Choose the server for all other packets by hashing the client.",
                "a new client",
                vec![version.is_this(), to],
            ));
        }
        rules.push(no_server());
        let why = "A service with direct routing: its real servers reply to clients directly.";
        chain(&forward.own("direct"), "to the real servers", why, rules)
    }

    /// An ICMP error quotes a packet of the server, with the ends of the connection the other way round than the map
    /// has them. So every server gets the error, and those without the connection drop it.
    fn errors_to_all(&self, forward: &Forward) -> Option<Chain> {
        let way = |server: &RealServer| match server.at {
            ServerPlace::Mac(mac) => Some((mac, self.wanted.device_mac)),
            ServerPlace::Director(mac) => Some((mac, directing_mac(self.wanted.device_mac))),
            _ => None,
        };
        let copy = |(to, from)| {
            let statements = vec![
                Statement::SetMac(Field::EtherDaddr, to),
                Statement::SetMac(Field::EtherSaddr, from),
                Statement::CopyBack,
            ];
            rule("The connection may be on this server.", "", statements)
        };
        let mut rules: Vec<Rule> = forward.servers.iter().filter_map(way).map(copy).collect();
        let here = forward.servers.iter().any(|server| server.at == ServerPlace::Here);
        if rules.is_empty() || rules.len() == 1 && !here {
            return None;
        }
        rules.push(rule("It may also be on this host.", "", vec![if here { goto(HERE) } else { drop() }]));
        let why =
            "Copy ICMP errors to every server, because a connection may be older than the current slots.";
        Some(chain(&forward.own("errors_to_all"), "errors, to every real server", why, rules))
    }

    /// Rules for a slice that goes to another director: TCP connections that this host serves itself stay here.
    pub(super) fn connections_here(&self, service: &Service) -> Vec<Rule> {
        let why = "Look up the server of a known connection.";
        let mut rules: Vec<Rule> = self
            .connection_maps()
            .map(|(of, map)| {
                let known = Statement::SetMarkBy(of.ends(), map.into());
                rule(why, "", vec![of.is_this(), Statement::NoTcpOpening, known])
            })
            .collect();
        let servers = self.wanted.forward_of(service).into_iter().flat_map(|forward| &forward.servers);
        for server in servers.filter(|server| server.at == ServerPlace::Here) {
            for id in [server.id, server.id | CLOSING] {
                let is_it = Statement::Compare(Expr::Mark, Op::Eq, Value::Number(id));
                let why = "Connections on this host stay here.";
                rules.push(rule(why, "this host itself", vec![is_it, goto(&service.own(MOVING))]));
            }
        }
        rules
    }

    /// All maps of connections, the first of each IP version before the second.
    fn connection_maps(&self) -> impl Iterator<Item = (Version, &'static str)> {
        [0, 1].into_iter().flat_map(|n| self.versions().map(move |of| (of, n))).map(|(of, n)| {
            let map = of.connections[n];
            (of, map)
        })
    }

    /// Four chains: for new clients, for the first packets of TCP connections, for connections that go on, and for those
    /// that end. Most packets meet the third alone.
    fn direct_server(&self, forward: &Forward, server: &RealServer) -> [Chain; 4] {
        let (staying, closing) = (forward.staying_chain(server), forward.closing_chain(server));
        let beginning = forward.beginning_chain(server);
        let (mut new, mut begins, mut ends) = (Vec::new(), Vec::new(), Vec::new());
        if server.at == ServerPlace::Here && self.tracked {
            new.push(rule(
                "The slice came from another director, so conntrack must confirm that the connection is on \
                 this host.",
                "must be known here",
                vec![Statement::Compare(Expr::Mark, Op::Eq, Value::Number(self.must_be_known())), goto(HERE)],
            ));
        }
        for version in self.versions() {
            let [first, second] =
                version.connections.map(|map| Statement::Forget(map.into(), version.ends(), server.id));
            new.push(rule(
                "A new connection may reuse the addresses and ports of an old one that had another server.",
                "",
                vec![version.is_this(), Statement::TcpOpening, Statement::Counter, first, second],
            ));
        }
        let mut stays = vec![rule(
            "A closing connection gets a shorter timeout.",
            "",
            vec![Statement::TcpClosing, goto(&closing)],
        )];
        for (version, map) in self.connection_maps() {
            let is_new = Statement::Compare(Expr::Mark, Op::Ne, Value::Number(server.id | CLOSING));
            let anew = Statement::Forget(map.into(), version.ends(), server.id);
            ends.push(rule(
                "Map entries cannot be updated in place. A half-closed connection can last long, so its \
                 entry stays.",
                "",
                vec![version.is_this(), is_new, anew],
            ));
        }
        new.extend(forward.remember_client(server, self));
        stays.extend(forward.remember_client(server, self));
        let is_tcp = Statement::Compare(Expr::L4Proto, Op::Eq, TCP);
        new.push(rule("Store the connection's server.", "", vec![is_tcp, goto(&beginning)]));
        let last = match server.at {
            ServerPlace::Here => rule(
                "The real server is this host.",
                "",
                vec![Statement::Counter, Statement::SetMark(0), goto(HERE)],
            ),
            ServerPlace::Mac(mac) | ServerPlace::Gone(mac) => {
                let why = "Send it from this host's MAC address to the server's.";
                send(why, mac, self.wanted.device_mac)
            }
            ServerPlace::Director(mac) => {
                let why = "Send it to another director. The source MAC address tells it to serve the packet \
                     itself.";
                send(why, mac, directing_mac(self.wanted.device_mac))
            }
            ServerPlace::Unknown | ServerPlace::HereAt(_) | ServerPlace::Address { .. } => rule(
                "The server's MAC address has not been resolved.",
                "MAC address unknown",
                vec![Statement::Counter, drop()],
            ),
        };
        new.push(last.clone());
        let remember = |rules: &mut Vec<Rule>, last: &Rule, id: u32, time: Option<Duration>| {
            // A packet whose connection finds room in a map leaves by the same rule: most packets meet no other.
            for (version, map) in self.connection_maps() {
                let keep = Statement::Keep(map.into(), version.ends(), id, time);
                let statements = [version.is_this(), keep].into_iter().chain(last.statements.clone());
                rules.push(rule("The connection stays with this server.", "", statements.collect()));
            }
            rules.push(Rule {
                why: "If the maps are full, the slots choose the server.".into(),
                ..last.clone()
            });
        };
        let last = match server.at {
            // This host's stack knows none of the connections, and answers with a reset.
            ServerPlace::Gone(_) => rule(
                "The server has been removed, so its clients must get a reset.",
                "reset by this host",
                vec![Statement::Counter, Statement::SetMark(0), goto(HERE)],
            ),
            _ => last,
        };
        remember(&mut begins, &last, server.id, Some(BRIEF));
        remember(&mut stays, &last, server.id, None);
        remember(&mut ends, &last, server.id | CLOSING, Some(BRIEF));
        [
            chain(&forward.server_chain(server), "a real server", "One real server.", new),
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
            Statement::ForwardBack,
        ],
    )
}

/// Name of the set of a service's ports as ICMP errors of one IP version quote them.
fn quoted_set(service: &Service, of: &Version) -> String {
    format!("{}_{}", if of.is_v4 { "quoted4" } else { "quoted6" }, service.name)
}
