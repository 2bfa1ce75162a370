//! Rules that select which packets conntrack sees. Conntrack is used if TCP connections are
//! tracked, and for the connections that real servers open themselves when their replies go through
//! IPVS.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::{
    IPPROTO_ICMPV6, Plan, Service, VIPS4, VIPS6, accept, chain, drop,
    forward::{TCP, UDP},
    goto,
    hairpin::LOOPBACK,
    hooked, rule,
    sets::fixed,
};
use crate::{jhash::jhash, model::*};

/// Mark that a packet carries from ingress to conntrack if it should be accepted only when its
/// connection is known on this host. The value is ASCII "onem", which other software is unlikely to
/// use. It is removed before any other mangle chain (-150) can see it.
const MARK: u32 = u32::from_be_bytes(*b"onem");

const KNOWN: &str = "known";
const LOCAL: &str = "untracked_local";
/// Set of the service ports that are exempt from conntrack, used if the protocol alone does not
/// decide.
const UNTRACKED: &str = "untracked";

/// Hook priorities just after conntrack (-200), and before it, where packets can be exempted
/// (linux/netfilter_ipv4.h).
pub(super) const AFTER_CONNTRACK: i32 = -199;
pub(super) const RAW: i32 = -300;

pub(super) const ICMP: Value = Value::Named(1, "icmp");

impl Plan<'_> {
    /// Returns [`MARK`], or a mark unique to this instance, because the rules of all agents on a
    /// host see every marked packet.
    pub(super) fn conntrack_check_mark(&self) -> u32 {
        if self.wanted.table == TABLE {
            MARK
        } else {
            jhash(self.wanted.table.as_bytes(), MARK)
        }
    }

    /// Whether conntrack tracks the packets of any service.
    fn uses_conntrack(&self) -> bool {
        self.tracked || self.has_ipvs_replies() && self.datagrams_tracked()
    }

    /// Builds the set of service ports whose packets are not tracked.
    pub(super) fn untracked_set(&self) -> Option<Set> {
        let ports = self.untracked_ports();
        let why = "Ports of services whose packets are not tracked.";
        (self.uses_conntrack() && !ports.is_empty()).then(|| {
            fixed(
                UNTRACKED,
                KeyType::ProtocolPort,
                ports,
                "ports that are not tracked",
                why,
            )
        })
    }

    /// Builds the chain that runs after conntrack. It exists only while slices are moving.
    pub(super) fn connections(&self) -> Option<Chain> {
        let is_marked = Statement::Compare(
            Expr::Mark,
            Op::Eq,
            Value::Number(self.conntrack_check_mark()),
        );
        (self.tracked && self.wanted.just_moved || self.wanted.moves_connections()).then(|| {
            hooked(
                "connections",
                Hook {
                    place: HookPoint::Prerouting,
                    priority: AFTER_CONNTRACK,
                },
                "checks the packets that were marked during a handover",
                "Directly after conntrack, which has looked up the connection.",
                vec![rule(
                    "Table netdev sets this mark only for slices that are moving.",
                    "marked during a handover",
                    vec![is_marked, goto(KNOWN)],
                )],
            )
        })
    }

    /// Builds the chain that checks whether a marked packet's connection is known. It always
    /// exists, because its rules keep conntrack active, and conntrack must know a connection before
    /// its slice moves.
    pub(super) fn known_connections_chain(&self) -> Chain {
        let mut sessions: Vec<Statement> = Vec::new();
        for protocol in self.all().flat_map(Self::match_session_protocols) {
            if !sessions.contains(&protocol) {
                sessions.push(protocol);
            }
        }
        // Sessions have no handshake, so they do not need to be assured.
        let session = |protocol| {
            rule(
                "A session to which this host has replied.",
                "session on this host",
                vec![
                    protocol,
                    Statement::CtEstablished,
                    Statement::SetMark(0),
                    accept(),
                ],
            )
        };
        let mut known = vec![
            rule(
                "A SYN belongs to the new owner. Conntrack has now forgotten any closed \
                 connection from the same port.",
                "opened on the new owner",
                vec![Statement::TcpSyn, Statement::Counter, drop()],
            ),
            rule(
                "An established connection, or an ICMP error about one. A connection that is only \
                 half open here may be established on another host, and this host would reset it.",
                "connection on this host",
                vec![
                    Statement::CtEstablished,
                    Statement::Assured,
                    Statement::SetMark(0),
                    accept(),
                ],
            ),
            rule(
                "This host opened the connection, as an FTP server does for a transfer, so no \
                 other host can have it.",
                "connection opened on this host",
                vec![
                    Statement::CtEstablished,
                    Statement::CtReply,
                    Statement::SetMark(0),
                    accept(),
                ],
            ),
        ];
        known.extend(sessions.into_iter().map(session));
        known.push(rule(
            "The connection may be on another host. A packet that is dropped here leaves no \
             conntrack entry.",
            "connection unknown on this host",
            vec![Statement::Counter, drop()],
        ));
        chain(
            KNOWN,
            "accepts only packets of connections on this host",
            "Packets of slices that are moving.",
            known,
        )
    }

    /// Returns the rules that exempt incoming packets from conntrack. A separate chain would be
    /// more expensive.
    pub(super) fn untracked_in(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        if self.uses_conntrack() {
            let addresses = [
                (self.prefilter_to_vip4(), Field::IpDaddr),
                (self.prefilter_to_vip6(), Field::Ip6Daddr),
            ];
            rules = self.untracked(addresses, Expr::ProtocolPort, Field::ThDport);
        } else if self.has_ipvs_replies() {
            rules.extend(self.versions().map(|of| {
                let why = "Conntrack is only needed for the real servers' own connections. IPVS \
                           tracks those of clients.";
                rule(why, "", vec![of.match_vip(), Statement::NoTrack])
            }));
        }
        rules.extend(self.untracked_replies());
        rules
    }

    pub(super) fn untracked_out(&self) -> Option<Chain> {
        let addresses = [
            (self.prefilter_from_vip4(), Field::IpSaddr),
            (self.prefilter_from_vip6(), Field::Ip6Saddr),
        ];
        let to_loopback =
            Statement::Compare(Expr::OutputName, Op::Eq, Value::Name(LOOPBACK.into()));
        let local = rule(
            "Health checks, local clients and their replies.",
            "",
            vec![to_loopback, goto(LOCAL)],
        );
        let rules = || {
            [
                vec![local],
                self.untracked(addresses, Expr::ProtocolSourcePort, Field::ThSport),
            ]
            .concat()
        };
        self.uses_conntrack().then(|| {
            hooked(
                "untracked_out",
                Hook {
                    place: HookPoint::Output,
                    priority: RAW,
                },
                "exempts outgoing packets from conntrack",
                "Exempts outgoing packets from connection tracking.",
                rules(),
            )
        })
    }

    /// Builds the chain for packets that this host sends to itself. Both directions of a flow must
    /// be treated alike, or the host's NAT rules would translate only one. A request from the
    /// host's own address is tracked, so its reply must be too.
    pub(super) fn untracked_local(&self) -> Option<Chain> {
        let between_vips = self
            .versions()
            .filter(|_| !self.datagrams_tracked())
            .map(|version| {
                let (source, vips) = if version.is_v4 {
                    (Field::IpSaddr, VIPS4)
                } else {
                    (Field::Ip6Saddr, VIPS6)
                };
                let statements = vec![
                    Statement::In(Expr::Field(source), vips.into()),
                    version.match_vip(),
                    Statement::Compare(Expr::L4Proto, Op::Eq, UDP),
                    Statement::NoTrack,
                ];
                rule(
                    "A UDP health check from a VIP is untracked, like the packets of clients.",
                    "",
                    statements,
                )
            });
        let why =
            "Packets that this host sends to itself. All others stay tracked, in both directions.";
        self.uses_conntrack().then(|| {
            chain(
                LOCAL,
                "tracking of local packets",
                why,
                between_vips.collect(),
            )
        })
    }

    /// Whether the datagrams of any service are tracked. If so, all datagrams are tracked except
    /// those on the other services' ports, because a reply that has yet to be translated can come
    /// from any port.
    fn datagrams_tracked(&self) -> bool {
        self.all().any(|service| service.datagrams_tracked)
    }

    /// Returns the ports that must be exempted from conntrack individually.
    fn untracked_ports(&self) -> Vec<Key> {
        let named = |service: &Service, protocol| match protocol {
            Protocol::Tcp => !service.tracked && !service.cut,
            Protocol::Udp => self.datagrams_tracked() && !service.datagrams_tracked,
        };
        let of = |service: &'_ Service, named: &dyn Fn(Protocol) -> bool| {
            let ports = service
                .ports
                .iter()
                .flatten()
                .filter(|(protocol, _)| named(*protocol));
            ports
                .map(|(protocol, port)| Key::ProtocolPort(*protocol, *port))
                .collect::<Vec<_>>()
        };
        let mut ports: BTreeSet<Key> = self
            .by_port()
            .flat_map(|service| of(service, &|protocol| named(service, protocol)))
            .collect();
        // If another service uses the same port on a different VIP, all packets for that port stay
        // tracked.
        for service in self.by_port().filter(|service| !service.vips.is_empty()) {
            let elsewhere = |protocol| !named(service, protocol) || !named(&self.rest, protocol);
            for port in of(service, &elsewhere) {
                ports.remove(&port);
            }
        }
        ports.into_iter().collect()
    }

    /// Builds the `notrack` rules. ICMP stays tracked, so that conntrack can match errors to their
    /// connections. Every packet on the host hits these rules, so where possible each starts with a
    /// match that the kernel evaluates inline.
    fn untracked(
        &self,
        addresses: [(Option<Statement>, Field); 2],
        port: Expr,
        gossip_port: Field,
    ) -> Vec<Rule> {
        let [(prefilter4, address4), (prefilter6, address6)] = addresses;
        let mut rules = Vec::new();
        let ports = !self.untracked_ports().is_empty();
        let mut untracked =
            |prefilter: Option<Statement>, address, only: Option<Value>, vips: &str, icmp| {
                let after_test =
                    |rest: Vec<Statement>| prefilter.iter().cloned().chain(rest).collect();
                let ours = match only {
                    Some(vip) => Statement::Compare(Expr::Field(address), Op::Eq, vip),
                    None => Statement::In(Expr::Field(address), vips.into()),
                };
                if ports {
                    rules.push(rule(
                        "A service that is not tracked.",
                        "",
                        after_test(vec![
                            ours.clone(),
                            Statement::In(port, UNTRACKED.into()),
                            Statement::NoTrack,
                        ]),
                    ));
                }
                if !self.datagrams_tracked() {
                    rules.push(rule(
                        "Neither TCP nor ICMP.",
                        "",
                        after_test(vec![
                            // Check the protocol before the address, so that TCP packets skip the
                            // set lookup.
                            Statement::Compare(Expr::L4Proto, Op::Ne, TCP),
                            ours,
                            Statement::Compare(Expr::L4Proto, Op::Ne, icmp),
                            Statement::NoTrack,
                        ]),
                    ));
                }
            };
        if !self.vips4.is_empty() {
            untracked(
                prefilter4,
                address4,
                self.only_vip(&self.vips4).map(Value::Ipv4),
                VIPS4,
                ICMP,
            );
        }
        if !self.vips6.is_empty() {
            untracked(
                prefilter6,
                address6,
                self.only_vip(&self.vips6).map(Value::Ipv6),
                VIPS6,
                IPPROTO_ICMPV6,
            );
        }
        if let Some(gossip) = self.wanted.gossip {
            let (field, address) = match gossip.ip() {
                IpAddr::V4(v4) => (address4, Value::Ipv4(v4)),
                IpAddr::V6(v6) => (address6, Value::Ipv6(v6)),
            };
            rules.push(rule(
                "Gossip is untracked, so that a full conntrack table does not cut this host off \
                 from the others.",
                "gossip",
                vec![
                    Statement::Compare(
                        Expr::Field(gossip_port),
                        Op::Eq,
                        Value::Number2(gossip.port()),
                    ),
                    Statement::Compare(Expr::L4Proto, Op::Eq, UDP),
                    Statement::Compare(Expr::Field(field), Op::Eq, address),
                    Statement::NoTrack,
                ],
            ));
        }
        rules
    }
}
