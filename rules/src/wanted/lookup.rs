//! The lookup: from an incoming frame to its slice, and by the map of slices to its verdict.

use super::{
    FIRST_ICMPV6_INFORMATIONAL, ICMP_ERRORS, IPPROTO_ICMPV6, ND_SOLICIT, PACKET_HOST, Plan, TARGETS6, VIPS4,
    accept, drop, fields::*, goto, rule, unlisted,
};
use crate::model::*;

/// Before other programs' chains, so that packets dropped here cost nothing there.
pub(super) const INGRESS_PRIORITY: i32 = -500;

const IPPROTO_ICMP: u8 = 1;

impl Plan<'_> {
    pub(super) fn ingress(&self) -> Chain {
        let mut rules = self.back_from_reentry();
        rules.extend(self.sent_by_directors());
        rules.extend(self.addresses_first());
        rules.extend(self.ports_first());
        if !self.vips4.is_empty() {
            rules.push(rule(
                "The first look, and for most packets the last: IPv4 without options (0x45), for a shared \
                 address (daddr), not ICMP (protocol), by its client (saddr).",
                "ip daddr @vips4, no options, not icmp: ip saddr says whose",
                self.judge(
                    vec![
                        Statement::Compare(Expr::Raw(IP4_FIRST), Op::Eq, Value::Raw(vec![IP4_PLAIN])),
                        self.for_vip4(),
                        Statement::Compare(Expr::Raw(IP4_PROTOCOL), Op::Ne, Value::Raw(vec![IPPROTO_ICMP])),
                    ],
                    PLAIN4,
                ),
            ));
            rules.push(rule(
                "What is left for a shared address needs a second look: ICMP, and packets with options.",
                "",
                self.perhaps_for_vip4()
                    .into_iter()
                    .chain([Statement::In(Expr::Field(Field::IpDaddr), VIPS4.into()), goto("vip4")])
                    .collect(),
            ));
            rules.push(self.replies_to_local_clients(true));
            rules.push(rule(
                "All other IPv4 that was sent to this host's own MAC address is its own traffic: no further look.",
                "the host's own",
                vec![
                    Statement::Compare(Expr::Raw(IP4_FIRST), Op::Eq, Value::Raw(vec![IP4_PLAIN])),
                    Statement::Compare(Expr::PacketType, Op::Eq, PACKET_HOST),
                    accept(),
                ],
            ));
        }
        if !self.vips6.is_empty() {
            rules.push(rule(
                "The first look for IPv6. l4proto looks behind extension headers; delivery probes have one of destination \
                 options (0x3c).",
                "ip6 saddr says whose",
                self.judge(
                    vec![
                        self.for_vip6(),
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
                "What is left for a shared address needs a second look: ICMPv6, and packets with destination options.",
                "",
                vec![self.for_vip6(), goto("vip6")],
            ));
            rules.push(self.replies_to_local_clients(false));
            rules.push(rule(
                "The same of IPv6. A solicitation may be for a shared address, whatever it was sent to.",
                "the host's own",
                vec![
                    Statement::Compare(Expr::PacketType, Op::Eq, PACKET_HOST),
                    Statement::Compare(Expr::Protocol, Op::Eq, IP6),
                    Statement::Compare(Expr::L4Proto, Op::Ne, IPPROTO_ICMPV6),
                    accept(),
                ],
            ));
        }
        if !self.vips4.is_empty() {
            rules.push(rule(
                "Who has the shared address? Broadcast or sent to the shared MAC, one host answers.",
                "",
                vec![Statement::In(Expr::Field(Field::ArpDaddrIp), VIPS4.into()), goto("asked4")],
            ));
        }
        if !self.vips6.is_empty() {
            rules.push(rule(
                "The same for IPv6: solicitations that go to the multicast group of a shared address.",
                "",
                vec![
                    Statement::Compare(Expr::Field(Field::Icmpv6Type), Op::Eq, ND_SOLICIT),
                    Statement::In(Expr::Raw(ND_TARGET), TARGETS6.into()),
                    goto("vip6"),
                ],
            ));
        }
        rules.extend(self.about_the_group());
        rules.extend(self.for_router());
        rules.extend(self.note_transit());
        rules.push(rule(
            "Nothing else may come in by the shared MAC: hosts that forward would forward it once each.",
            "not for a shared address",
            vec![
                // Cheaper than the MAC, and excludes all frames to this host's own.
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
                place: Place::Ingress(self.wanted.device.clone()),
                priority: INGRESS_PRIORITY,
            }),
            comment: "every frame in: drop what is another host's".into(),
            why: "Every frame that the service device receives, before routing and conntrack.".into(),
            rules,
        }
    }

    pub(super) fn vip4(&self) -> Chain {
        let error = vec![
            Statement::In(Expr::Field(Field::IcmpType), ICMP_ERRORS.into()),
            // The kernel reads the ICMP type in every fragment, also where the bytes are something else.
            WHOLE4,
        ];
        Chain {
            name: "vip4".into(),
            hook: None,
            comment: "second look at packets for a shared IPv4 address".into(),
            why: "For a shared IPv4 address, and not plain enough for the first look.".into(),
            rules: self.second_look(Field::IpSaddr, error, QUOTED_PORT4, QUOTED4_CLIENT, SOURCE4),
        }
    }

    pub(super) fn vip6(&self) -> Chain {
        let error = vec![
            Statement::Compare(Expr::Field(Field::Icmpv6Type), Op::Lt, FIRST_ICMPV6_INFORMATIONAL),
            WHOLE6,
        ];
        Chain {
            name: "vip6".into(),
            hook: None,
            comment: "second look at packets for a shared IPv6 address".into(),
            why: "For a shared IPv6 address: ICMPv6, solicitations among it.".into(),
            rules: self.second_look(Field::Ip6Saddr, error, QUOTED_PORT6, QUOTED6_CLIENT, SOURCE6),
        }
    }

    /// The rules of `vip4` and `vip6`. A quotation that is too short to be read does not match, and so falls
    /// through to the rule that judges by source.
    fn second_look(
        &self,
        from: Field,
        error: Vec<Statement>,
        quoted_port: QuotedPort,
        quoted: Client,
        source: Client,
    ) -> Vec<Rule> {
        let mut rules: Vec<Rule> = self.probes_pass(from).into_iter().collect();
        rules.extend(self.by_quoted_port(&error, quoted_port));
        rules.push(rule(
            "An error comes from any router: the client is the destination of the packet it quotes.",
            "the destination of the quoted packet says whose",
            self.judge(error, quoted),
        ));
        rules.extend([
            rule(
                "All else by its source: echo requests, fragments, errors without a readable quotation.",
                "the source says whose",
                self.judge(Vec::new(), source),
            ),
            unlisted(),
        ]);
        rules
    }

    pub(super) fn asked4(&self) -> Chain {
        Chain {
            name: "asked4".into(),
            hook: None,
            comment: "ARP about a shared address: one host answers".into(),
            why: "ARP about a shared address. The owner of the asker's slice answers, under its lease."
                .into(),
            rules: vec![
                rule("By the asker's address.", "the asker says whose", self.judge(Vec::new(), ASKER4)),
                unlisted(),
            ],
        }
    }
}
