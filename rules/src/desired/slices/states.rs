//! The chains that the slice lookup leads to, one for each slice state.
//!
//! Each must end in a verdict. It must also set the destination MAC address of a frame that it
//! accepts or sends, because the lookup may have overwritten that.

use crate::desired::director::direct::LOCAL;
use crate::desired::relay::chains::skip_group_frames;
use crate::desired::terms::fields::ARP;
use crate::desired::terms::ip::{IpTerms, TCP, UDP, V4, V6};
use crate::desired::terms::quick::set_destination_mac;
use crate::desired::{
    ARRIVED_EARLY, ARRIVED_FLOODED, ARRIVED_RELAYED, DELIVERED, FENCE, Forwarding, INCOMING,
    LEASED, MOVING, ND_ANNOUNCING, ND_SOLICIT, PACKET_HOST, Plan, RELAYING, SHARED, SUCCESSOR,
    Service, TAKING, WITH_PORTS, accept, chain, drop, goto, is, is_in, is_not, join, jump, rule,
};
use crate::model::*;

/// Chain for packets that another host has relayed.
const RELAYED: &str = "relayed";
/// The ports from which a server opens the data connections of active FTP and FTPS.
const FTP_DATA: [u16; 2] = [20, 989];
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
    pub(crate) fn slice_states(&self) -> Vec<Chain> {
        let mut chains = vec![chain(
            FENCE,
            "checks the lease for slices in a handover",
            "Checks the lease for slices that are moving.",
            self.under_lease(vec![Statement::Verdict(Verdict::Return)]),
        )];
        chains.extend(self.delivered());
        if !self.wanted.is_relay_mode() {
            chains.push(self.fingerprint());
        }

        // Each service has its own chains, so that accepted packets are counted per service without
        // an extra lookup.
        chains.extend(self.all().flat_map(|service| self.state_chains(service)));
        chains
    }

    fn state_chains(&self, service: &Service) -> Vec<Chain> {
        let mut own = self.drop_syn_copies(service);
        own.extend(self.under_lease(vec![Statement::Counter, goto(DELIVERED)]));

        let mut chains = vec![chain(
            &service.object_name(LEASED),
            "own: accepts packets while the lease is valid",
            "Packets of this host's slices. Only these pay for the lease check.",
            own,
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
    pub(crate) fn is_mixed(&self, service: &Service) -> bool {
        let forward = self.wanted.forward_of(service);
        service.tracked && forward.is_some_and(|forward| forward.method == Forwarding::Direct)
    }

    /// Whether all TCP connections of a service stay on the host that accepted them.
    fn keeps_all_connections(&self, service: &Service) -> bool {
        service.tracked && !self.is_mixed(service)
    }

    /// Returns the matches for packets that may belong to an existing connection or session on
    /// another host.
    fn match_mid_flow(service: &Service) -> Vec<Statement> {
        let mut matches = vec![Statement::TcpNotSyn];
        if service.sessions {
            matches.push(is(Expr::L4Proto, UDP));
        }
        matches
    }

    /// Returns the matches for the protocols that have sessions. Protocols without ports need no
    /// special handling on the new owner, which ignores packets for a tunnel that it does not have.
    ///
    /// ESP and GRE traffic stays on the old host only as long as the client has a tracked session
    /// there, such as IKE with keepalives. During that time, both hosts receive it.
    pub(crate) fn match_session_protocols(service: &Service) -> Vec<Statement> {
        if !service.sessions {
            return Vec::new();
        }

        let mut matches = vec![is(Expr::L4Proto, UDP)];
        for &(number, name) in &service.portless {
            matches.push(is(Expr::L4Proto, Value::Named(number, name)));
        }
        matches
    }

    /// Builds the statement that accepts a packet of a slice that is being taken over.
    fn takeover_verdict(&self, service: &Service) -> Statement {
        let state = if self.is_mixed(service) {
            SHARED
        } else {
            LEASED
        };
        goto(&service.object_name(state))
    }

    /// Builds the delivery chains. Packets are delivered through the service interface, so that
    /// firewalls, reverse-path checks and sockets bound to it see the interface on which a packet
    /// really arrived and its reply leaves. The macvlan interface holds the VIPs and answers ARP
    /// and neighbour solicitations for them with the cluster MAC.
    ///
    /// The kernel answers a solicitation only on the interface that has the address. That interface
    /// is a macvlan, because the kernel does not answer for addresses on a dummy interface or on
    /// `lo`.
    fn delivered(&self) -> Vec<Chain> {
        let why = "Accepted packets.";
        let mut rules = Vec::from_iter(self.drop_own_packets());

        if !self.uses(Forwarding::Direct) {
            rules.extend(self.host_delivery_rules());
            let comment = "delivers accepted packets through the service interface";
            return vec![chain(DELIVERED, comment, why, rules)];
        }

        rules.push(self.pass_to_dispatch());
        let comment = "passes accepted packets on to chain dispatch";
        let mut chains = vec![chain(DELIVERED, comment, why, rules), self.dispatch_chain()];
        chains.extend(self.direct_chains(self.host_delivery_rules()));
        chains
    }

    /// Returns the rules that hand an accepted frame to this host's network stack.
    fn host_delivery_rules(&self) -> Vec<Rule> {
        let ipv4 = (!self.vips4.is_empty()).then(|| self.deliver_as_own(&V4));
        let ipv6 = (!self.vips6.is_empty()).then(|| self.deliver_as_own(&V6));
        let discovery = (!self.vips6.is_empty()).then(|| self.deliver_neighbour_discovery());
        let reenter = self.reenter();

        let mut rules = Vec::new();
        if reenter.is_empty() {
            rules.extend(ipv4);
            rules.extend(discovery);
        } else {
            rules.extend(discovery);
            rules.extend(reenter);
            rules.extend(ipv4);
        }
        rules.extend(ipv6);

        let to_macvlan = Statement::SetMac(Field::EtherDaddr, self.shared_mac());
        rules.push(rule(
            "ARP goes to the macvlan interface.",
            "",
            vec![to_macvlan, accept()],
        ));
        rules
    }

    fn deliver_as_own(&self, version: &IpTerms) -> Rule {
        rule(
            "Deliver it through the service interface, as if it had been sent to this host's \
             own MAC address.",
            "deliver as if sent to this host's MAC",
            vec![
                version.match_header(),
                set_destination_mac(self.wanted.interface_mac),
                Statement::SetPacketTypeHost,
                accept(),
            ],
        )
    }

    fn deliver_neighbour_discovery(&self) -> Rule {
        rule(
            "Neighbour discovery goes to the macvlan interface, which has the address. It \
             needs advertisements to resolve a neighbour whose solicitation had no link-layer \
             address. Unicast avoids the queue in which broadcasts wait.",
            "",
            vec![
                is_in(Field::Icmpv6Type, ND_ANNOUNCING),
                Statement::SetMac(Field::EtherDaddr, self.shared_mac()),
                accept(),
            ],
        )
    }

    fn shared(&self, service: &Service) -> Chain {
        let mut rules = vec![rule(
            "Only while the lease is valid.",
            "",
            vec![jump(FENCE)],
        )];
        for is_mid_flow in Self::match_mid_flow(service) {
            rules.push(accepted(
                DELIVERED,
                "Table inet accepts it only if conntrack knows the connection. A reset would \
                 break one on another host.",
                "not a SYN: conntrack must know the connection",
                vec![is_mid_flow, Statement::SetMark(self.conntrack_check_mark())],
            ));
        }
        rules.push(accepted(
            DELIVERED,
            "This host accepts everything else.",
            "",
            Vec::new(),
        ));

        chain(
            &service.object_name(SHARED),
            "shared: like own, but drops segments of unknown connections without a reset",
            "Slices whose previous owner may still have connections.",
            rules,
        )
    }

    /// Non-initial fragments have payload where the ports and flags would be. It does not matter
    /// whether they get the mark, because the reassembled packet takes the mark of the first
    /// fragment.
    fn successor(&self, service: &Service) -> Chain {
        let mut rules = Vec::new();
        for version in self.versions() {
            let ports = [Field::TcpSport, Field::UdpSport];
            for (is_mid_flow, port) in Self::match_mid_flow(service).into_iter().zip(ports) {
                let client = Expr::FieldPair(version.saddr, port);
                rules.push(rule(
                    "Connections that are known to be on another host.",
                    "not a SYN, and another host has the connection",
                    vec![
                        is_mid_flow,
                        is_in(client, version.remote_connections),
                        goto(&service.object_name(SHARED)),
                    ],
                ));
            }
        }
        rules.extend(Self::protect_ftp_transfers(service));
        rules.push(rule(
            "Accept everything else, so that the clients of lost connections get a reset.",
            "",
            vec![goto(&service.object_name(LEASED))],
        ));

        chain(
            &service.object_name(SUCCESSOR),
            "successor: accepts all packets except those of connections that other hosts \
             have listed",
            "Slices in which other hosts still have connections, and have listed them.",
            rules,
        )
    }

    /// Returns the rules that protect the data connections of active FTP, if the service may have
    /// their ports. The previous owner still opens them after it has sent its list.
    fn protect_ftp_transfers(service: &Service) -> impl Iterator<Item = Rule> {
        let ranges = service.ports.as_deref().unwrap_or_default();
        let may_have = move |port: &u16| {
            let mut tcp_ranges = ranges.iter().filter(|(it, _)| *it == Protocol::Tcp);
            ranges.is_empty() || tcp_ranges.any(|(_, range)| range.contains(*port))
        };

        FTP_DATA.into_iter().filter(may_have).map(move |port| {
            rule(
                "An FTP server on another host may have opened this connection since it was listed.",
                "not a SYN, and may belong to an FTP transfer",
                vec![
                    Statement::TcpNotSyn,
                    is(Field::TcpDport, Value::Number2(port)),
                    goto(&service.object_name(SHARED)),
                ],
            )
        })
    }

    /// Builds the previous owner's chain for a slice in which it still has connections. It passes
    /// on the packets that may belong to them, with a mark that makes the inet table check
    /// conntrack.
    fn moving(&self, service: &Service) -> Chain {
        // `LOCAL` bypasses direct routing, because the new owner forwards the connections to real
        // servers.
        let delivery_chain = if self.is_mixed(service) {
            LOCAL
        } else {
            DELIVERED
        };

        let mut rules = vec![
            rule("Only while the lease is valid.", "", vec![jump(FENCE)]),
            accepted(
                delivery_chain,
                "Accepted only if conntrack knows the connection. A SYN belongs to the new owner, \
                 but conntrack must see it to forget a closed connection from the same port.",
                "conntrack must know the connection",
                vec![
                    is(Expr::L4Proto, TCP),
                    Statement::SetMark(self.conntrack_check_mark()),
                ],
            ),
        ];
        for session in Self::match_session_protocols(service) {
            rules.push(accepted(
                delivery_chain,
                "The same for UDP sessions.",
                "conntrack must know the connection",
                vec![session, Statement::SetMark(self.conntrack_check_mark())],
            ));
        }

        if !self.vips4.is_empty() {
            rules.push(accepted(
                delivery_chain,
                "Later fragments have no ports or flags. The first fragment decides for the whole \
                 packet.",
                "",
                later_fragment().into(),
            ));
        }
        for error in self.icmp_errors() {
            rules.push(accepted(
                delivery_chain,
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
            "moving: accepts only the connections on this host",
            "Slices that have moved to another host while this host still has connections in them.",
            rules,
        )
    }

    /// Builds the new owner's chain for a slice that the previous owner still relays. A packet can
    /// arrive both flooded and relayed. Its *fingerprint*, a hash that is held in the mark, is
    /// recorded so that only the first copy is accepted.
    ///
    /// Two identical packets that arrive by the same path are both accepted, because the client
    /// really sent both. A relayed packet's fingerprint is recorded with `add`, because `update`
    /// would extend the time in which it can make this host drop a different packet.
    ///
    /// Detection is not perfect. Two identical packets that arrive within microseconds of the
    /// switchover may be treated as one, and two copies that are processed simultaneously on
    /// different CPUs may both be accepted.
    fn taking(&self, service: &Service) -> Chain {
        let mut rules = self.neighbour_request_rules(service);
        if self.keeps_all_connections(service) {
            for is_mid_flow in Self::match_mid_flow(service) {
                rules.push(rule(
                    "These packets are never relayed, so they cannot arrive twice.",
                    "",
                    vec![is_mid_flow, goto(&service.object_name(SHARED))],
                ));
            }
        }

        rules.extend([
            rule("The packet may arrive twice.", "", vec![jump(FINGERPRINT)]),
            rule(
                "Sent to this host's own MAC address.",
                "",
                vec![
                    is(Expr::PacketType, PACKET_HOST),
                    goto(&service.object_name(RELAYED)),
                ],
            ),
            rule(
                "The relayed copy arrived first.",
                "duplicate packet",
                vec![
                    is_in(Expr::Mark, ARRIVED_RELAYED),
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
            "taking: like shared, but accepts a packet only once if it is both flooded and \
             relayed",
            "Slices that this host is taking over while the previous owner still relays packets.",
            rules,
        )
    }

    /// Builds the next owner's chain for a slice that it does not own yet. It accepts relayed
    /// packets, but flooded ones only for connections on this host. It records a flooded packet's
    /// fingerprint, so that [`RELAYED`] knows that no further copy will come.
    fn incoming(&self, service: &Service) -> Chain {
        let mut rules = Vec::new();
        if self.keeps_all_connections(service) {
            for is_mid_flow in Self::match_mid_flow(service) {
                rules.push(rule(
                    "These packets are never relayed. Accept those of connections on this host.",
                    "",
                    vec![
                        is_not(Expr::PacketType, PACKET_HOST),
                        is_mid_flow,
                        goto(&service.object_name(MOVING)),
                    ],
                ));
            }
        }

        let otherwise = if service.tracked {
            goto(&service.object_name(MOVING))
        } else {
            drop()
        };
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
                    is(Expr::PacketType, PACKET_HOST),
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
            "incoming: accepts the packets that the current owner relays",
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
                        is_in(Expr::Mark, ARRIVED_FLOODED),
                        Statement::Counter,
                        drop(),
                    ],
                ),
                rule(
                    "The direct copy arrived too early and was dropped, so no other copy will \
                     come.",
                    "",
                    vec![is_in(Expr::Mark, ARRIVED_EARLY), Statement::SetMark(0)],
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
        for version in self.versions() {
            rules.extend(self.fingerprint_rules(&version));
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

    /// Builds one rule for each length in [`FINGERPRINTS`].
    fn fingerprint_rules(&self, version: &IpTerms) -> Vec<Rule> {
        let length = Expr::Field(version.pick([Field::IpLength, Field::Ip6Length]));
        // Only the length field of IPv4 includes the header.
        let header_len = if version.is_v4 { 20 } else { 0 };

        let mut rules = Vec::new();
        for (index, payload_len) in FINGERPRINTS.into_iter().enumerate() {
            let is_best_fit = match FINGERPRINTS.get(index + 1) {
                Some(next) => Statement::Compare(length, Op::Lt, Value::Number2(header_len + next)),
                None => version.match_protocol(),
            };
            let digest = Expr::Jhash {
                of: fingerprint_input(version, payload_len.into()),
                modulus: u32::MAX,
                seed: self.wanted.seed,
                offset: 0,
            };
            rules.push(rule(
                "The flooded and the relayed copy are identical from the IP header onwards.",
                "",
                vec![
                    is_best_fit,
                    Statement::SetMarkFrom(digest),
                    Statement::Verdict(Verdict::Return),
                ],
            ));
        }
        rules
    }

    fn relaying(&self, service: &Service) -> Chain {
        let mut rules = self.neighbour_request_rules(service);
        rules.extend(self.unrelayed_packet_rules(service));
        if self.wanted.is_relay_mode() {
            rules.push(skip_group_frames(drop()));
        }

        // In relay mode, every packet is sent to this host's own MAC address. A routed network
        // would return all of them.
        if !self.wanted.is_relay_mode() || self.wanted.is_network_routed {
            rules.push(rule(
                "Never relay a packet twice, because it could loop.",
                "guard: relayed twice",
                vec![
                    is(Expr::PacketType, PACKET_HOST),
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

        for version in self.versions() {
            rules.extend(self.handover_rules(service, &version));
        }
        rules.push(rule(
            "The slice has no new owner.",
            "guard: no new owner",
            vec![Statement::Counter, drop()],
        ));

        chain(
            &service.object_name(RELAYING),
            "relaying: sends packets that may start a flow to the new owner",
            "Slices that are moving to another host, which decides about every new flow.",
            rules,
        )
    }

    /// Returns the rules for the packets that stay on this host while it hands their slice over.
    fn unrelayed_packet_rules(&self, service: &Service) -> Vec<Rule> {
        let state = if self.keeps_all_connections(service) {
            MOVING
        } else {
            LEASED
        };
        let stay = goto(&service.object_name(state));

        let mut rules = Vec::new();
        if self.is_mixed(service) {
            rules.extend(self.local_connection_rules(service));
        } else if service.tracked {
            let sessions = Self::match_session_protocols(service);
            for is_mid_flow in [Statement::TcpNotSyn].into_iter().chain(sessions) {
                rules.push(rule(
                    "Connections on this host stay here.",
                    "",
                    vec![is_mid_flow, stay.clone()],
                ));
            }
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
        rules
    }

    /// Returns the rules that send a packet to the new owner. They hash the same fields as the
    /// slice lookup did.
    fn handover_rules(&self, service: &Service, version: &IpTerms) -> Vec<Rule> {
        let is_version = version.match_protocol();
        let with_port = version.source.with_port(service.affinity);
        if service.ports.is_some() {
            return vec![self.send_to_new_owner(service, vec![is_version], with_port)];
        }

        let mut rules = Vec::new();
        if service.hashes_port() {
            let has_ports = vec![
                is_version.clone(),
                version.unfragmented.clone(),
                is_in(Expr::L4Proto, WITH_PORTS),
            ];
            rules.push(self.send_to_new_owner(service, has_ports, with_port));
        }

        let by_address = version.source.by_address(service.affinity);
        rules.push(self.send_to_new_owner(service, vec![is_version], by_address));
        rules
    }

    fn send_to_new_owner(
        &self,
        service: &Service,
        matching: Vec<Statement>,
        client: HashInput,
    ) -> Rule {
        let send = [
            Statement::SetMacFrom(
                Field::EtherDaddr,
                self.slice_of(client),
                service.relays_map(),
            ),
            Statement::SetMac(Field::EtherSaddr, self.wanted.interface_mac),
            Statement::Counter,
            Statement::ForwardToIngress,
        ];
        rule(
            "Send it from this host's MAC address to the new owner's.",
            "relay to the new owner",
            join(matching, send),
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
                vec![is(Expr::Protocol, ARP), goto(&service.object_name(LEASED))],
            ));
        }

        if !self.vips6.is_empty() {
            rules.push(rule(
                "Answer ARP requests and neighbour solicitations.",
                "",
                vec![
                    is(Field::Icmpv6Type, ND_SOLICIT),
                    goto(&service.object_name(LEASED)),
                ],
            ));
        }
        rules
    }

    /// Returns a match for ICMP errors about packets from this host, for each IP version.
    pub(crate) fn icmp_errors(&self) -> Vec<Statement> {
        self.versions()
            .map(|version| version.match_icmp_error())
            .collect()
    }
}

/// Returns the bytes to hash for a fingerprint that includes this many bytes after the IP header.
fn fingerprint_input(version: &IpTerms, payload_len: u32) -> HashInput {
    if version.is_v4 {
        // Hash from the IPv4 identification field onwards.
        return HashInput::One(network_bytes(4, 16 + payload_len));
    }

    // There is no room for both addresses. If there is no payload, hash the length and protocol
    // instead.
    let rest = if payload_len == 0 {
        network_bytes(4, 4)
    } else {
        network_bytes(40, payload_len)
    };
    HashInput::Both(Field::Ip6Saddr.into(), rest)
}

fn network_bytes(offset: u32, len: u32) -> Part {
    Part::Raw(RawField {
        base: Base::Network,
        offset,
        len,
    })
}

/// Builds the rule that stores a packet's fingerprint, if it has one and the set has room.
fn remember(how: Statement) -> Rule {
    rule(
        "Another copy may arrive. If the set is full, that copy is treated as a new packet.",
        "",
        vec![is_not(Expr::Mark, Value::Number(0)), how],
    )
}

/// Builds a rule that accepts matching packets and counts them for the service that owns the chain.
fn accepted(delivery_chain: &str, why: &str, comment: &str, mut matching: Vec<Statement>) -> Rule {
    matching.extend([Statement::Counter, goto(delivery_chain)]);
    rule(why, comment, matching)
}

/// Matches the non-initial fragments of an IPv4 TCP segment.
pub(crate) fn later_fragment() -> [Statement; 2] {
    [
        is(Expr::L4Proto, TCP),
        is_not(Expr::Ip4FragmentOffset, Value::Zero),
    ]
}
