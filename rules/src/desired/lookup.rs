//! The slice lookup, which hashes an incoming frame to its slice and gets the verdict from the
//! slice map.

use super::{
    FIRST_ICMPV6_INFORMATIONAL, ICMP_ERRORS, IPPROTO_ICMPV6, ND_SOLICIT, PACKET_HOST, Plan,
    TARGETS6, VIPS4, accept, chain, drop, drop_unmapped_slice, fields::*, goto, rule,
};
use crate::model::*;

/// Run before the chains of other software, so that they spend no time on packets dropped here.
pub(super) const INGRESS_PRIORITY: i32 = -500;

const IPPROTO_ICMP: u8 = 1;

impl Plan<'_> {
    pub(super) fn ingress(&self) -> Chain {
        let mut rules = self.back_from_reentry();
        rules.extend(self.relay_ingress_rules());
        rules.extend(self.peer_director_rule());
        rules.extend(self.misdirected_rule());
        rules.extend(self.addresses_first());
        rules.extend(self.ports_first());
        if !self.vips4.is_empty() {
            rules.push(rule(
                "Fast path for most packets: IPv4 without options (0x45), for a VIP (daddr), not \
                 ICMP (protocol), hashed by the client (saddr).",
                "IPv4 fast path (to a VIP, no IP options, not ICMP): look up the slice by source",
                self.slice_lookup(
                    vec![
                        Statement::Compare(
                            Expr::Raw(IP4_FIRST),
                            Op::Eq,
                            Value::Raw(vec![IP4_PLAIN]),
                        ),
                        self.match_vip4(),
                        Statement::Compare(
                            Expr::Raw(IP4_PROTOCOL),
                            Op::Ne,
                            Value::Raw(vec![IPPROTO_ICMP]),
                        ),
                    ],
                    PLAIN4,
                ),
            ));
            rules.push(rule(
                "Other packets for a VIP take the slow path: ICMP, and packets with options.",
                "",
                self.prefilter_to_vip4()
                    .into_iter()
                    .chain([
                        Statement::In(Expr::Field(Field::IpDaddr), VIPS4.into()),
                        goto("vip4"),
                    ])
                    .collect(),
            ));
            rules.push(self.replies_to_local_clients(true));
            rules.extend(self.reply_back_from_reentry());
            rules.extend(self.for_relaying_router(IP));
            rules.push(rule(
                "Any other IPv4 packet for this host's own MAC address is the host's own traffic.",
                "traffic for this host's own addresses",
                vec![
                    Statement::Compare(Expr::Raw(IP4_FIRST), Op::Eq, Value::Raw(vec![IP4_PLAIN])),
                    Statement::Compare(Expr::PacketType, Op::Eq, PACKET_HOST),
                    accept(),
                ],
            ));
        }
        if !self.vips6.is_empty() {
            rules.push(rule(
                "Fast path for IPv6. l4proto skips extension headers. Delivery probes have a \
                 destination options header (0x3c).",
                "IPv6 fast path: look up the slice by source",
                self.slice_lookup(
                    vec![
                        self.match_vip6(),
                        Statement::Compare(
                            Expr::Field(Field::Ip6NextHeader),
                            Op::Ne,
                            Value::Raw(vec![DESTINATION_OPTIONS]),
                        ),
                        Statement::Compare(Expr::L4Proto, Op::Ne, IPPROTO_ICMPV6),
                    ],
                    SOURCE6,
                ),
            ));
            rules.push(rule(
                "Other packets for a VIP take the slow path: ICMPv6, and packets with destination \
                 options.",
                "",
                vec![self.match_vip6(), goto("vip6")],
            ));
            rules.push(self.replies_to_local_clients(false));
            rules.extend(self.for_relaying_router(IP6));
            rules.push(rule(
                "The host's own IPv6 traffic. ICMPv6 is excluded, because any solicitation may be \
                 for a VIP.",
                "traffic for this host's own addresses",
                vec![
                    Statement::Compare(Expr::PacketType, Op::Eq, PACKET_HOST),
                    Statement::Compare(Expr::Protocol, Op::Eq, IP6),
                    Statement::Compare(Expr::L4Proto, Op::Ne, IPPROTO_ICMPV6),
                    accept(),
                ],
            ));
        }
        rules.extend(self.subnet_arp_replies());
        if !self.vips4.is_empty() {
            rules.push(rule(
                "One host answers an ARP request for a VIP, whether it is broadcast or sent to \
                 the cluster MAC.",
                "",
                vec![
                    Statement::In(Expr::Field(Field::ArpDaddrIp), VIPS4.into()),
                    goto("vip_arp"),
                ],
            ));
        }
        if !self.vips6.is_empty() && !self.wanted.is_relay_mode() {
            rules.push(rule(
                "The same for IPv6 neighbour solicitations that are sent to a VIP's multicast \
                 group.",
                "",
                vec![
                    Statement::Compare(Expr::Field(Field::Icmpv6Type), Op::Eq, ND_SOLICIT),
                    Statement::In(Expr::Raw(ND_TARGET), TARGETS6.into()),
                    goto("vip6"),
                ],
            ));
        }
        rules.extend(self.multicast_ingress_rules());
        rules.extend(self.for_router());
        rules.extend(self.note_transit());
        rules.push(rule(
            "Drop everything else for the cluster MAC, or every host with forwarding enabled \
             would forward a copy.",
            "sent to the cluster MAC, but not to a VIP",
            vec![
                // This is cheaper than comparing the MAC address, and excludes all frames sent to
                // this host's own MAC address.
                Statement::Compare(Expr::PacketType, Op::Ne, PACKET_HOST),
                Statement::Compare(
                    Expr::Field(Field::EtherDaddr),
                    Op::Eq,
                    Value::Mac(self.wanted.cluster_mac),
                ),
                Statement::Counter,
                drop(),
            ],
        ));
        Chain {
            name: "ingress".into(),
            hook: Some(Hook {
                place: HookPoint::Ingress(self.wanted.interface.clone()),
                priority: INGRESS_PRIORITY,
            }),
            comment: "every frame in: drop what is another host's".into(),
            why: "Every frame that the service interface receives, before routing and conntrack."
                .into(),
            rules,
        }
    }

    pub(super) fn vip4(&self) -> Chain {
        let error = vec![
            Statement::In(Expr::Field(Field::IcmpType), ICMP_ERRORS.into()),
            // The kernel reads the ICMP type from every fragment, even those in which these bytes
            // are payload.
            UNFRAGMENTED4,
        ];
        Chain {
            name: "vip4".into(),
            hook: None,
            comment: "second look at packets for a shared IPv4 address".into(),
            why: "Slow path for packets to an IPv4 VIP.".into(),
            rules: self.slow_path(Field::IpSaddr, error, QUOTED_PORT4, QUOTED4_CLIENT, SOURCE4),
        }
    }

    pub(super) fn vip6(&self) -> Chain {
        let error = vec![
            Statement::Compare(
                Expr::Field(Field::Icmpv6Type),
                Op::Lt,
                FIRST_ICMPV6_INFORMATIONAL,
            ),
            UNFRAGMENTED6,
        ];
        Chain {
            name: "vip6".into(),
            hook: None,
            comment: "second look at packets for a shared IPv6 address".into(),
            why: "Slow path for packets to an IPv6 VIP, including neighbour solicitations.".into(),
            rules: self.slow_path(
                Field::Ip6Saddr,
                error,
                QUOTED_PORT6,
                QUOTED6_CLIENT,
                SOURCE6,
            ),
        }
    }

    /// Returns the slow-path rules of `vip4` and `vip6`. If the quoted packet is too short to read,
    /// it does not match and falls through to the rule that hashes the source.
    fn slow_path(
        &self,
        from: Field,
        error: Vec<Statement>,
        quoted_port: QuotedPort,
        quoted: Client,
        source: Client,
    ) -> Vec<Rule> {
        let mut rules = self.probe_rules(from);
        rules.extend(self.by_quoted_port(&error, quoted_port));
        rules.push(rule(
            "An ICMP error can come from any router, so hash the destination of the quoted packet.",
            "ICMP error: look up the slice by the quoted destination",
            self.slice_lookup(error, quoted),
        ));
        rules.extend([
            rule(
                "Hash the source of everything else: echo requests, fragments, and errors without \
                 a readable quoted packet.",
                "look up the slice by source",
                self.slice_lookup(Vec::new(), source),
            ),
            drop_unmapped_slice(),
        ]);
        rules
    }

    pub(super) fn arp_request_chain(&self) -> Chain {
        if self.wanted.is_relay_mode() {
            let rules = vec![self.leave_to_agent(Vec::new())];
            return chain(
                "vip_arp",
                "ARP for a VIP: the agent replies",
                "ARP requests for a VIP.",
                rules,
            );
        }
        Chain {
            name: "vip_arp".into(),
            hook: None,
            comment: "ARP for a VIP: only the owner of the sender's slice replies".into(),
            why: "ARP for a VIP. The owner of the sender's slice answers, while its lease is \
                  valid."
                .into(),
            rules: vec![
                rule(
                    "Hash the sender's address.",
                    "look up the slice by the ARP sender",
                    self.slice_lookup(Vec::new(), ARP_SENDER4),
                ),
                drop_unmapped_slice(),
            ],
        }
    }
}
