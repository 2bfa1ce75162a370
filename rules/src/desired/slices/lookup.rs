//! The slice lookup, which hashes an incoming frame to its slice and gets the verdict from the
//! maps of its service.
//!
//! Most packets belong to other hosts, so the first lookup determines the overall cost. One lookup
//! in `settled` decides both own and foreign slices, because a hit is cheaper than a miss.
//!
//! ARP requests and neighbour solicitations for a VIP pass only on the host that owns the
//! requester's slice. Solicitations are matched by their full target, because all addresses with
//! the same last 24 bits share one solicited-node group.

use crate::desired::priority_tags::drop_stacked_tags;
use crate::desired::terms::fields::*;
use crate::desired::terms::ip::{IpTerms, V4, V6};
use crate::desired::{
    FastLookup, IPPROTO_ICMPV6, ND_SOLICIT, PACKET_HOST, Plan, SlowLookup, Source, TARGETS6, VIPS4,
    accept, chain, drop, goto, is, is_in, is_not, join, rule,
};
use crate::model::*;

/// Run before the chains of other software, so that they spend no time on packets dropped here.
pub(crate) const INGRESS_PRIORITY: i32 = -500;

pub(crate) const IPPROTO_ICMP: u8 = 1;

impl Plan<'_> {
    pub(crate) fn ingress(&self) -> Chain {
        let mut rules = self.back_from_reentry();
        rules.extend(self.tagged_reentry_rules());
        rules.extend(self.relay_ingress_rules());
        rules.extend(self.peer_director_rule());
        rules.extend(self.misdirected_rule());
        // With flooding, the shortcuts are behind that rule, where VIP traffic skips them.
        if self.wanted.is_relay_mode() {
            rules.extend(self.own_traffic_shortcuts());
        }

        rules.extend(self.notify_ingress_rule());
        rules.extend(self.addresses_first());
        rules.extend(self.ports_first());

        if !self.vips4.is_empty() {
            rules.extend(self.ipv4_ingress_rules());
        }
        if !self.vips6.is_empty() {
            rules.extend(self.ipv6_ingress_rules());
        }
        rules.extend(self.neighbour_ingress_rules());

        rules.extend(self.multicast_ingress_rules());
        rules.extend(self.for_router());
        rules.extend(self.note_transit());
        rules.push(self.drop_rest_for_cluster_mac());

        // A multicast address that ends like the cluster MAC has skipped the earlier test.
        if !self.wanted.is_relay_mode() {
            rules.push(drop_stacked_tags());
        }

        Chain {
            name: "ingress".into(),
            hook: Some(
                HookPoint::Ingress(self.wanted.interface.clone()).with_priority(INGRESS_PRIORITY),
            ),
            comment: "incoming frames: drops the packets of other hosts' clients".into(),
            why: "Every frame that the service interface receives, before routing and conntrack."
                .into(),
            rules,
        }
    }

    fn ipv4_ingress_rules(&self) -> Vec<Rule> {
        let is_common_case = vec![
            is(IP4_FIRST, Value::Raw(vec![IP4_PLAIN])),
            self.match_vip4(),
            is_not(IP4_PROTOCOL, Value::Raw(vec![IPPROTO_ICMP])),
        ];
        let mut rules = self.fast_lookups([FastLookup {
            why: "Fast path for most packets: IPv4 without options (0x45), for a VIP (daddr), not \
                  ICMP (protocol), hashed by the client (saddr).",
            comment: "IPv4 fast path (to a VIP, no IP options, not ICMP): look up the slice by source",
            matching: is_common_case,
            service: &self.catch_all,
            source: Source::address(&V4),
        }]);
        rules.push(rule(
            "Other packets for a VIP take the slow path: ICMP, and packets with options.",
            "",
            join(self.prefilter_to_vip(&V4), [V4.match_vip(), goto("vip4")]),
        ));

        rules.push(self.replies_to_local_clients(&V4));
        // In relay mode, such a frame does not get past the chain for other MAC addresses.
        if !self.wanted.is_relay_mode() {
            rules.extend(self.reply_back_from_reentry());
        }
        rules.extend(self.for_relaying_router(IP));

        rules.push(rule(
            "Any other IPv4 packet for this host's own MAC address is the host's own traffic.",
            "traffic for this host's own addresses",
            vec![
                is(IP4_FIRST, Value::Raw(vec![IP4_PLAIN])),
                is(Expr::PacketType, PACKET_HOST),
                accept(),
            ],
        ));
        rules
    }

    fn ipv6_ingress_rules(&self) -> Vec<Rule> {
        let is_common_case = vec![
            self.match_vip6(),
            is_not(Field::Ip6NextHeader, Value::Raw(vec![DESTINATION_OPTIONS])),
            is_not(Expr::L4Proto, IPPROTO_ICMPV6),
        ];
        let mut rules = self.fast_lookups([FastLookup {
            why: "Fast path for IPv6. l4proto skips extension headers. Delivery probes have a \
                  destination options header (0x3c).",
            comment: "IPv6 fast path: look up the slice by source",
            matching: is_common_case,
            service: &self.catch_all,
            source: Source::address(&V6),
        }]);
        rules.push(rule(
            "Other packets for a VIP take the slow path: ICMPv6, and packets with destination \
             options.",
            "",
            vec![self.match_vip6(), goto("vip6")],
        ));

        rules.push(self.replies_to_local_clients(&V6));
        rules.extend(self.for_relaying_router(IP6));

        rules.push(rule(
            "The host's own IPv6 traffic. ICMPv6 is excluded, because any solicitation may be \
             for a VIP.",
            "traffic for this host's own addresses",
            vec![
                is(Expr::PacketType, PACKET_HOST),
                is(Expr::Protocol, IP6),
                is_not(Expr::L4Proto, IPPROTO_ICMPV6),
                accept(),
            ],
        ));
        rules
    }

    /// Returns the ingress rules for ARP and neighbour solicitations.
    fn neighbour_ingress_rules(&self) -> Vec<Rule> {
        let mut rules = self.subnet_arp_replies();
        if !self.vips4.is_empty() {
            rules.push(rule(
                "One host answers an ARP request for a VIP, whether it is broadcast or sent to \
                 the cluster MAC.",
                "",
                vec![is_in(Field::ArpDaddrIp, VIPS4), goto("vip_arp")],
            ));
        }

        if !self.vips6.is_empty() && !self.wanted.is_relay_mode() {
            rules.push(rule(
                "The same for IPv6 neighbour solicitations that are sent to a VIP's multicast \
                 group.",
                "",
                vec![
                    is(Field::Icmpv6Type, ND_SOLICIT),
                    is_in(ND_TARGET, TARGETS6),
                    goto("vip6"),
                ],
            ));
        }
        rules
    }

    fn drop_rest_for_cluster_mac(&self) -> Rule {
        rule(
            "Drop everything else for the cluster MAC, or every host with forwarding enabled \
             would forward a copy.",
            "sent to the cluster MAC, but not to a VIP",
            vec![
                // This is cheaper than comparing the MAC address, and excludes all frames sent to
                // this host's own MAC address.
                is_not(Expr::PacketType, PACKET_HOST),
                is(Field::EtherDaddr, Value::Mac(self.wanted.cluster_mac)),
                Statement::Counter,
                drop(),
            ],
        )
    }

    pub(crate) fn vip4(&self) -> Vec<Chain> {
        let comment = "slow path for packets to an IPv4 VIP";
        let why = "Slow path for packets to an IPv4 VIP.";
        self.slow_path(chain("vip4", comment, why, self.probe_rules(&V4)), &V4)
    }

    pub(crate) fn vip6(&self) -> Vec<Chain> {
        let comment = "slow path for packets to an IPv6 VIP";
        let why = "Slow path for packets to an IPv6 VIP, including neighbour solicitations.";
        self.slow_path(chain("vip6", comment, why, self.probe_rules(&V6)), &V6)
    }

    /// Adds the slice lookups to `vip4` or `vip6`. If the quoted packet is too short to read, it
    /// does not match and falls through to the rule that hashes the source.
    fn slow_path(&self, mut chain: Chain, version: &IpTerms) -> Vec<Chain> {
        // The kernel reads the ICMP type from every fragment, even those in which these bytes
        // are payload.
        let error = vec![version.match_icmp_error(), version.unfragmented.clone()];
        chain.rules.extend(self.by_quoted_port(&error, version));

        let affinity = self.catch_all.affinity;
        let by_quote = SlowLookup {
            why: "An ICMP error can come from any router, so hash the destination of the quoted \
                  packet.",
            comment: "ICMP error: look up the slice by the quoted destination",
            matching: error,
            client: version.quoted.by_address(affinity),
        };
        let by_source = SlowLookup {
            why: "Hash the source of everything else: echo requests, fragments, and errors \
                  without a readable quoted packet.",
            comment: "look up the slice by source",
            matching: vec![version.match_protocol()],
            client: version.source.by_address(affinity),
        };
        self.end_with_slow_lookups(chain, &self.catch_all, vec![by_quote, by_source])
    }

    pub(crate) fn arp_request_chains(&self) -> Vec<Chain> {
        if self.wanted.is_relay_mode() {
            let rules = vec![self.leave_to_agent(Vec::new())];
            return vec![chain(
                "vip_arp",
                "ARP for a VIP: the agent replies",
                "ARP requests for a VIP.",
                rules,
            )];
        }

        let requests = chain(
            "vip_arp",
            "ARP for a VIP: only the owner of the sender's slice replies",
            "ARP for a VIP. The owner of the sender's slice answers, while its lease is valid.",
            Vec::new(),
        );
        let by_sender = SlowLookup {
            why: "Hash the sender's address.",
            comment: "look up the slice by the ARP sender",
            matching: vec![is(Expr::Protocol, ARP)],
            client: ARP_SENDER4.by_address(self.catch_all.affinity),
        };
        self.end_with_slow_lookups(requests, &self.catch_all, vec![by_sender])
    }
}
