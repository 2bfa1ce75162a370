//! The chains that the slice map jumps to, one for each slice state.

use super::{
    ARRIVED_EARLY, ARRIVED_FLOODED, ARRIVED_RELAYED, DELIVERED, FENCE, FIRST_ICMPV6_INFORMATIONAL,
    Forwarding, ICMP_ERRORS, INCOMING, LEASED, MOVING, ND_ANNOUNCING, ND_SOLICIT, PACKET_HOST,
    Plan, RELAYING, REMOTE_CONNECTIONS4, REMOTE_CONNECTIONS6, SHARED, SUCCESSOR, Service, TAKING,
    WITH_PORTS, accept, chain,
    direct::LOCAL,
    drop,
    fields::{ARP, IP, IP6, SOURCE4, SOURCE6, UNFRAGMENTED4, UNFRAGMENTED6},
    forward::{TCP, UDP},
    goto, jump, rule,
};
use crate::model::*;

/// Chain for packets that another host has relayed.
const RELAYED: &str = "relayed";
/// Chain that stores a packet's fingerprint in its mark.
const FINGERPRINT: &str = "fingerprint";

/// Possible numbers of bytes after the IP header that are included in a fingerprint. The largest
/// one that fits in the packet is used.
///
/// 8 bytes cover a UDP header. Every length from there to 14 is listed so that very small datagrams
/// are distinguished by their whole payload. Headers alone are not enough, because checksums carry
/// no information if they are offloaded to the NIC (between VMs, for example) or not computed at
/// all.
///
/// A load has a fixed length, and the bytes that follow a packet in its frame differ between
/// copies. The choice is therefore based on the length in the IP header, not on how many bytes can
/// be read.
const FINGERPRINTS: [u16; 9] = [0, 8, 9, 10, 11, 12, 13, 14, 24];
impl Plan<'_> {
    /// Builds the chains for all slice states.
    pub(super) fn slice_states(&self) -> Vec<Chain> {
        let mut chains = vec![chain(
            FENCE,
            "the lease, for all slice states but own",
            "Checks the lease for slices that are moving.",
            self.under_lease(vec![Statement::Verdict(Verdict::Return)]),
        )];
        chains.extend(self.delivered());
        chains.extend((!self.wanted.is_relay_mode()).then(|| self.fingerprint()));
        // Each service has its own chains, so that accepted packets are counted per service without
        // an extra lookup.
        chains.extend(self.all().flat_map(|service| self.state_chains(service)));
        chains
    }

    fn state_chains(&self, service: &Service) -> Vec<Chain> {
        let mut chains = vec![chain(
            &service.object_name(LEASED),
            "own: accept while the lease runs",
            "Packets of this host's slices. Only these pay for the lease check.",
            self.under_lease(vec![Statement::Counter, goto(DELIVERED)]),
        )];
        if service.tracked {
            chains.extend([
                self.shared(service),
                self.successor(service),
                self.moving(service),
            ]);
        }
        // Without flooding, no packet arrives twice.
        if !self.wanted.is_relay_mode() {
            chains.extend([
                self.taking(service),
                self.incoming(service),
                self.relayed(service),
            ]);
        }
        chains.push(self.relaying(service));
        chains
    }

    /// Whether a service can have some TCP connections on this host and others on real servers
    /// behind it.
    pub(super) fn is_mixed(&self, service: &Service) -> bool {
        let forward = self.wanted.forward_of(service);
        service.tracked && forward.is_some_and(|forward| forward.method == Forwarding::Direct)
    }

    /// Whether all TCP connections of a service stay on the host that accepted them.
    fn keeps_all(&self, service: &Service) -> bool {
        service.tracked && !self.is_mixed(service)
    }

    /// Returns the matches for packets that may belong to an existing connection or session on
    /// another host.
    fn match_mid_flow(service: &Service) -> impl Iterator<Item = Statement> + use<> {
        let datagram = service
            .sessions
            .then_some(Statement::Compare(Expr::L4Proto, Op::Eq, UDP));
        [Statement::TcpNotSyn].into_iter().chain(datagram)
    }

    /// Returns the matches for the protocols that have sessions. Protocols without ports need no
    /// special handling on the new owner, which ignores packets for a tunnel that it does not have.
    pub(super) fn match_session_protocols(
        service: &Service,
    ) -> impl Iterator<Item = Statement> + use<> {
        let without_ports = service
            .portless
            .iter()
            .map(|&(number, name)| Value::Named(number, name));
        let all: Vec<Value> = [UDP]
            .into_iter()
            .chain(without_ports)
            .filter(|_| service.sessions)
            .collect();
        all.into_iter()
            .map(|protocol| Statement::Compare(Expr::L4Proto, Op::Eq, protocol))
    }

    /// Builds the statement that accepts a packet of a slice that is being taken over.
    fn takeover_verdict(&self, service: &Service) -> Statement {
        goto(&service.object_name(if self.is_mixed(service) {
            SHARED
        } else {
            LEASED
        }))
    }

    /// Builds the delivery chains. Packets are delivered through the service interface, so that
    /// firewalls, reverse-path checks and sockets bound to it see the interface on which a packet
    /// really arrived and its reply leaves. The macvlan interface holds the VIPs and answers ARP
    /// and neighbour solicitations for them with the cluster MAC.
    fn delivered(&self) -> Vec<Chain> {
        let as_own = |protocol| {
            rule(
                "Deliver it through the service interface, as if it had been sent to this host's \
                 own MAC address.",
                "deliver as if sent to this host's MAC",
                vec![
                    Statement::Compare(Expr::Protocol, Op::Eq, protocol),
                    Statement::SetMac(Field::EtherDaddr, self.wanted.interface_mac),
                    Statement::SetPacketTypeHost,
                    accept(),
                ],
            )
        };
        let to_shared = Statement::SetMac(Field::EtherDaddr, self.shared_mac());
        let discovery = (!self.vips6.is_empty()).then(|| {
            rule(
                "Neighbour discovery goes to the macvlan interface, which has the address. It \
                 needs advertisements to resolve a neighbour whose solicitation had no link-layer \
                 address. Unicast avoids the queue in which broadcasts wait.",
                "",
                vec![
                    Statement::In(Expr::Field(Field::Icmpv6Type), ND_ANNOUNCING.into()),
                    to_shared.clone(),
                    accept(),
                ],
            )
        });
        let ip4 = (!self.vips4.is_empty()).then(|| as_own(IP));
        let mut rules: Vec<Rule> = match self.reenter() {
            reenter if reenter.is_empty() => ip4.into_iter().chain(discovery).collect(),
            reenter => discovery.into_iter().chain(reenter).chain(ip4).collect(),
        };
        rules.extend((!self.vips6.is_empty()).then(|| as_own(IP6)));
        rules.push(rule(
            "ARP goes to the macvlan interface.",
            "",
            vec![to_shared, accept()],
        ));
        let (comment, why) = ("accepted: in by the service device", "Accepted packets.");
        let guard = Vec::from_iter(self.drop_own_packets());
        if self.forwards(Forwarding::Direct).next().is_none() {
            return vec![chain(DELIVERED, comment, why, [guard, rules].concat())];
        }
        let comment = "accepted: to real servers, or in by the service device";
        let mut chains = vec![chain(
            DELIVERED,
            comment,
            why,
            [guard, vec![self.pass_to_dispatch()]].concat(),
        )];
        chains.push(self.dispatch_chain());
        chains.extend(self.direct_chains(rules));
        chains
    }

    fn shared(&self, service: &Service) -> Chain {
        let known = |midway| {
            accepted(
                DELIVERED,
                "Table inet accepts it only if conntrack knows the connection. A reset would \
                 break one on another host.",
                "not a SYN: conntrack must know the connection",
                vec![midway, Statement::SetMark(self.conntrack_check_mark())],
            )
        };
        let mut rules = vec![rule(
            "Only while the lease is valid.",
            "",
            vec![jump(FENCE)],
        )];
        rules.extend(Self::match_mid_flow(service).map(known));
        rules.push(accepted(
            DELIVERED,
            "This host accepts everything else.",
            "",
            Vec::new(),
        ));
        chain(
            &service.object_name(SHARED),
            "shared: as own, but other hosts' connections are left in peace",
            "Slices whose previous owner may still have connections.",
            rules,
        )
    }

    /// Non-initial fragments have payload where the ports and flags would be. It does not matter
    /// whether they get the mark, because the reassembled packet takes the mark of the first
    /// fragment.
    fn successor(&self, service: &Service) -> Chain {
        let lives_elsewhere = |client, set: &str| {
            let set = set.to_owned();
            let ports = [Field::TcpSport, Field::UdpSport];
            Self::match_mid_flow(service)
                .zip(ports)
                .map(move |(midway, port)| {
                    rule(
                        "Connections that are known to be on another host.",
                        "not a SYN, and another host has the connection",
                        vec![
                            midway,
                            Statement::In(Expr::FieldPair(client, port), set.clone()),
                            goto(&service.object_name(SHARED)),
                        ],
                    )
                })
        };
        let mut rules = Vec::new();
        if !self.vips4.is_empty() {
            rules.extend(lives_elsewhere(Field::IpSaddr, REMOTE_CONNECTIONS4));
        }
        if !self.vips6.is_empty() {
            rules.extend(lives_elsewhere(Field::Ip6Saddr, REMOTE_CONNECTIONS6));
        }
        rules.push(rule(
            "Accept everything else, so that the failed host's clients get a reset.",
            "",
            vec![goto(&service.object_name(LEASED))],
        ));
        chain(
            &service.object_name(SUCCESSOR),
            "heir: as own, but what is known to live elsewhere is left in peace",
            "Slices of a failed host in which another host still has connections.",
            rules,
        )
    }

    fn moving(&self, service: &Service) -> Chain {
        // Connections to real servers are forwarded by the new owner.
        let to = if self.is_mixed(service) {
            LOCAL
        } else {
            DELIVERED
        };
        let mut rules = vec![
            rule("Only while the lease is valid.", "", vec![jump(FENCE)]),
            accepted(
                to,
                "Accepted only if conntrack knows the connection. A SYN belongs to the new owner, \
                 but conntrack must see it to forget a closed connection from the same port.",
                "conntrack must know the connection",
                vec![
                    Statement::Compare(Expr::L4Proto, Op::Eq, TCP),
                    Statement::SetMark(self.conntrack_check_mark()),
                ],
            ),
        ];
        rules.extend(Self::match_session_protocols(service).map(|session| {
            accepted(
                to,
                "The same for UDP sessions.",
                "conntrack must know the connection",
                vec![session, Statement::SetMark(self.conntrack_check_mark())],
            )
        }));
        if !self.vips4.is_empty() {
            rules.push(accepted(
                to,
                "Later fragments have no ports or flags. The first fragment decides for the whole \
                 packet.",
                "",
                later_fragment().into(),
            ));
        }
        for error in self.icmp_errors() {
            rules.push(accepted(
                to,
                "ICMP errors about such a connection.",
                "ICMP error: conntrack must know the connection",
                vec![error, Statement::SetMark(self.conntrack_check_mark())],
            ));
        }
        rules.push(rule(
            "The new owner handles everything else.",
            "",
            vec![drop()],
        ));
        chain(
            &service.object_name(MOVING),
            "moving: the connections that live here stay",
            "Slices that have moved to another host while this host still has connections in them.",
            rules,
        )
    }

    fn taking(&self, service: &Service) -> Chain {
        let mut rules = self.neighbour_request_rules(service);
        if self.keeps_all(service) {
            rules.extend(Self::match_mid_flow(service).map(|midway| {
                rule(
                    "These packets are never relayed, so they cannot arrive twice.",
                    "",
                    vec![midway, goto(&service.object_name(SHARED))],
                )
            }));
        }
        rules.extend([
            rule("The packet may arrive twice.", "", vec![jump(FINGERPRINT)]),
            rule(
                "Sent to this host's own MAC address.",
                "",
                vec![
                    Statement::Compare(Expr::PacketType, Op::Eq, PACKET_HOST),
                    goto(&service.object_name(RELAYED)),
                ],
            ),
            rule(
                "The relayed copy arrived first.",
                "duplicate packet",
                vec![
                    Statement::In(Expr::Mark, ARRIVED_RELAYED.into()),
                    Statement::Counter,
                    drop(),
                ],
            ),
            remember(Statement::Update(ARRIVED_FLOODED.into(), Expr::Mark)),
            rule(
                "Accept.",
                "",
                vec![Statement::SetMark(0), self.takeover_verdict(service)],
            ),
        ]);
        chain(
            &service.object_name(TAKING),
            "taking: as shared; of what comes by itself and relayed, one copy",
            "Slices that this host is taking over while the previous owner still relays packets.",
            rules,
        )
    }

    fn incoming(&self, service: &Service) -> Chain {
        let mut rules = Vec::new();
        let otherwise = if service.tracked {
            goto(&service.object_name(MOVING))
        } else {
            drop()
        };
        if self.keeps_all(service) {
            rules.extend(Self::match_mid_flow(service).map(|midway| {
                rule(
                    "These packets are never relayed. Accept those of connections on this host.",
                    "",
                    vec![
                        Statement::Compare(Expr::PacketType, Op::Ne, PACKET_HOST),
                        midway,
                        goto(&service.object_name(MOVING)),
                    ],
                )
            }));
        }
        rules.extend([
            rule(
                "The packet arrives twice: directly and relayed.",
                "",
                vec![jump(FINGERPRINT)],
            ),
            rule(
                "Sent to this host's own MAC address.",
                "",
                vec![
                    Statement::Compare(Expr::PacketType, Op::Eq, PACKET_HOST),
                    goto(&service.object_name(RELAYED)),
                ],
            ),
            remember(Statement::Update(ARRIVED_EARLY.into(), Expr::Mark)),
            rule(
                "The current owner has received it too, and decides.",
                "not relayed",
                vec![Statement::SetMark(0), otherwise],
            ),
        ]);
        chain(
            &service.object_name(INCOMING),
            "incoming: what another host relays",
            "Slices that this host is about to take over. New flows arrive through the current \
             owner.",
            rules,
        )
    }

    fn relayed(&self, service: &Service) -> Chain {
        chain(
            &service.object_name(RELAYED),
            "relayed by another host, with a fingerprint in the mark",
            "Packets that another host has relayed. The mark holds their fingerprint.",
            vec![
                rule(
                    "The direct copy arrived first.",
                    "duplicate packet",
                    vec![
                        Statement::In(Expr::Mark, ARRIVED_FLOODED.into()),
                        Statement::Counter,
                        drop(),
                    ],
                ),
                rule(
                    "The direct copy arrived too early and was dropped, so no other copy will \
                     come.",
                    "",
                    vec![
                        Statement::In(Expr::Mark, ARRIVED_EARLY.into()),
                        Statement::SetMark(0),
                    ],
                ),
                remember(Statement::Add(ARRIVED_RELAYED.into(), Expr::Mark)),
                rule(
                    "From here on, treat it like any other packet.",
                    "",
                    vec![Statement::SetMark(0), self.takeover_verdict(service)],
                ),
            ],
        )
    }

    fn fingerprint(&self) -> Chain {
        let mut rules = Vec::new();
        // Hash from the IPv4 identification field onwards.
        let bytes4 = |of| {
            HashInput::One(
                RawField {
                    base: Base::Network,
                    offset: 4,
                    len: 16 + u32::from(of),
                }
                .into(),
            )
        };
        // There is no room for both addresses. If there is no payload, hash the length and protocol
        // instead.
        let bytes6 = |of| {
            let (offset, len) = if of == 0 { (4, 4) } else { (40, u32::from(of)) };
            HashInput::Both(
                Field::Ip6Saddr.into(),
                RawField {
                    base: Base::Network,
                    offset,
                    len,
                }
                .into(),
            )
        };
        if !self.vips4.is_empty() {
            rules.extend(self.fingerprints(IP, (Field::IpLength, 20), bytes4));
        }
        if !self.vips6.is_empty() {
            rules.extend(self.fingerprints(IP6, (Field::Ip6Length, 0), bytes6));
        }
        rules.push(rule(
            "No fingerprint: the packet is shorter than its header says.",
            "",
            vec![Statement::SetMark(0)],
        ));
        chain(
            FINGERPRINT,
            "marks a packet with a hash of its first bytes",
            "Stores a hash of the bytes that both copies of a packet share in its mark.",
            rules,
        )
    }

    /// Builds the fingerprint rules for one IP version. `length` is the packet's length field, and
    /// `header` is the number of header bytes that it includes.
    fn fingerprints(
        &self,
        protocol: Value,
        (length, header): (Field, u16),
        bytes: impl Fn(u16) -> HashInput,
    ) -> impl Iterator<Item = Rule> {
        let longer = FINGERPRINTS.into_iter().skip(1);
        let shorter = longer.map(move |next| {
            Statement::Compare(Expr::Field(length), Op::Lt, Value::Number2(header + next))
        });
        let which = shorter.chain([Statement::Compare(Expr::Protocol, Op::Eq, protocol)]);
        FINGERPRINTS.into_iter().zip(which).map(move |(of, which)| {
            let digest = Expr::Jhash {
                of: bytes(of),
                modulus: u32::MAX,
                seed: self.wanted.seed,
            };
            rule(
                "The flooded and the relayed copy are identical from the IP header onwards.",
                "",
                vec![
                    which,
                    Statement::SetMarkFrom(digest),
                    Statement::Verdict(Verdict::Return),
                ],
            )
        })
    }

    fn relaying(&self, service: &Service) -> Chain {
        let mut rules = self.neighbour_request_rules(service);
        let stay = goto(&service.object_name(if self.keeps_all(service) {
            MOVING
        } else {
            LEASED
        }));
        if self.is_mixed(service) {
            rules.extend(self.local_connection_rules(service));
        } else if service.tracked {
            let midway = [Statement::TcpNotSyn]
                .into_iter()
                .chain(Self::match_session_protocols(service));
            let stays = |midway| {
                rule(
                    "Connections on this host stay here.",
                    "",
                    vec![midway, stay.clone()],
                )
            };
            rules.extend(midway.map(stays));
            if !self.vips4.is_empty() {
                let [is_tcp, is_later] = later_fragment();
                rules.push(rule(
                    "Later fragments follow the first one, which is never a SYN.",
                    "",
                    vec![is_tcp, is_later, stay.clone()],
                ));
            }
        }
        for error in self.icmp_errors() {
            rules.push(rule(
                "ICMP errors about packets from this host.",
                "",
                vec![error, stay.clone()],
            ));
        }
        // In relay mode, every packet is sent to this host's own MAC address. A routed network
        // would return all of them.
        if !self.wanted.is_relay_mode() || self.wanted.is_network_routed {
            rules.push(rule(
                "Never relay a packet twice, because it could loop.",
                "guard: relayed twice",
                vec![
                    Statement::Compare(Expr::PacketType, Op::Eq, PACKET_HOST),
                    Statement::Counter,
                    drop(),
                ],
            ));
        }
        rules.push(rule(
            "Only while the lease is valid.",
            "",
            vec![jump(FENCE)],
        ));
        let mut send = |mut which: Vec<Statement>, client: HashInput| {
            which.extend([
                Statement::SetMacFrom(
                    Field::EtherDaddr,
                    self.slice_of(client),
                    service.relays_map(),
                ),
                Statement::SetMac(Field::EtherSaddr, self.wanted.interface_mac),
                Statement::Counter,
                Statement::ForwardToIngress,
            ]);
            rules.push(rule(
                "Send it from this host's MAC address to the new owner's.",
                "relay to the new owner",
                which,
            ));
        };
        let by_port = service.ports.is_some();
        for (there, protocol, whole, client) in [
            (!self.vips4.is_empty(), IP, UNFRAGMENTED4, SOURCE4),
            (!self.vips6.is_empty(), IP6, UNFRAGMENTED6, SOURCE6),
        ] {
            if !there {
                continue;
            }
            let is_this = Statement::Compare(Expr::Protocol, Op::Eq, protocol);
            if by_port || service.hashes_port() {
                let mut which = vec![is_this.clone()];
                if !by_port {
                    which.extend([whole, Statement::In(Expr::L4Proto, WITH_PORTS.into())]);
                }
                send(which, client.with_port(service.affinity));
            }
            if !by_port {
                send(vec![is_this], client.by_address(service.affinity));
            }
        }
        rules.push(rule(
            "The slice has no new owner.",
            "guard: no new owner",
            vec![Statement::Counter, drop()],
        ));
        chain(
            &service.object_name(RELAYING),
            "relaying: what may be new is sent on to the new owner",
            "Slices that are moving to another host, which decides about every new flow.",
            rules,
        )
    }

    /// Returns the rules for ARP requests and neighbour solicitations for a VIP. The previous owner
    /// keeps replying until the new one does, since two identical replies are harmless.
    fn neighbour_request_rules(&self, service: &Service) -> Vec<Rule> {
        let mut rules = Vec::new();
        if !self.vips4.is_empty() {
            rules.push(rule(
                "Answer ARP requests and neighbour solicitations.",
                "",
                vec![
                    Statement::Compare(Expr::Protocol, Op::Eq, ARP),
                    goto(&service.object_name(LEASED)),
                ],
            ));
        }
        if !self.vips6.is_empty() {
            rules.push(rule(
                "Answer ARP requests and neighbour solicitations.",
                "",
                vec![
                    Statement::Compare(Expr::Field(Field::Icmpv6Type), Op::Eq, ND_SOLICIT),
                    goto(&service.object_name(LEASED)),
                ],
            ));
        }
        rules
    }

    /// Returns a match for ICMP errors about packets from this host, for each IP version.
    pub(super) fn icmp_errors(&self) -> Vec<Statement> {
        let mut errors = Vec::new();
        if !self.vips4.is_empty() {
            errors.push(Statement::In(
                Expr::Field(Field::IcmpType),
                ICMP_ERRORS.into(),
            ));
        }
        if !self.vips6.is_empty() {
            let kind = Expr::Field(Field::Icmpv6Type);
            errors.push(Statement::Compare(kind, Op::Lt, FIRST_ICMPV6_INFORMATIONAL));
        }
        errors
    }
}

/// Builds the rule that stores a packet's fingerprint, if it has one and the set has room.
fn remember(how: Statement) -> Rule {
    rule(
        "Another copy may arrive. If the set is full, that copy is treated as a new packet.",
        "",
        vec![
            Statement::Compare(Expr::Mark, Op::Ne, Value::Number(0)),
            how,
        ],
    )
}

/// Builds a rule that accepts matching packets and counts them for the service that owns the chain.
fn accepted(to: &str, why: &str, comment: &str, mut matching: Vec<Statement>) -> Rule {
    matching.extend([Statement::Counter, goto(to)]);
    rule(why, comment, matching)
}

/// Matches the non-initial fragments of an IPv4 TCP segment.
pub(super) fn later_fragment() -> [Statement; 2] {
    [
        Statement::Compare(Expr::L4Proto, Op::Eq, TCP),
        Statement::Compare(Expr::Ip4FragmentOffset, Op::Ne, Value::Zero),
    ]
}
