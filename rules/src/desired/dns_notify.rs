//! Gives every host the DNS NOTIFY messages (RFC 1996) that are sent to a VIP over UDP. Each host is
//! a secondary of its own, and one that misses the message serves the old zone until its next refresh.
//!
//! These rules run before the slice lookup, and a message that they do not accept goes on to it. The
//! slice's owner therefore still gets a message that is fragmented or above the rate limit. Only the
//! Ethernet header is rewritten, so access lists and TSIG see what the primary has sent.
//!
//! A duplicate only makes a secondary check the serial again. The sets of nameservers have only
//! ports that carry DNS, because another protocol's payload can look like a NOTIFY. Those are 53
//! and the ports of the `dns` checks, where the service has them, or else its first port.
//!
//! In relay mode, the receiver broadcasts the frame, which needs no list of hosts. A receiver
//! without a lease also relays it to the owner. The comparison of hosts ignores the replies in
//! other hosts' slices, but with `track: sessions`, an answered message counts as a session in the
//! primary's slice.

use std::net::IpAddr;

use super::local::hairpin::expect_reply;
use super::relay::chains::{back, from_peer};
use super::relay::maps::BROADCAST;
use super::slices::lookup::IPPROTO_ICMP;
use super::slices::ports::has;
use super::terms::fields::{IP4_PROTOCOL, IP6_NEXT};
use super::terms::ip::IpTerms;
use super::terms::quick::{set_macs, value, word};
use super::terms::sets::fixed;
use super::{
    DELIVERED, PACKET_HOST, PACKET_OTHER, Plan, accept, chain, drop, goto, is, is_in, join, jump,
    rule,
};
use crate::model::*;

/// How many NOTIFY messages per second and IP version reach every host. Each host replies, so
/// without a limit a forged source would get several replies for every packet. BIND sends 20.
pub const NOTIFY_RATE: u32 = 100;
/// How many may arrive at once. NSD and PowerDNS do not pace their messages when many zones change,
/// and the reply of the slice's owner ends their retries, so the other hosts get no second chance.
pub const NOTIFY_BURST: u32 = 10_000;
const NOTIFY_LIMIT: Statement = Statement::Limit {
    per_second: NOTIFY_RATE,
    burst: NOTIFY_BURST,
};

/// Sets of the VIPs and ports on which nameservers listen.
const NAMESERVERS: [&str; 2] = ["nameservers4", "nameservers6"];
const NOTIFY: &str = "notify";
const NOTIFY_ALL: &str = "notify-all";
const NOTIFY_LOCAL: &str = "notify-local";

/// The QR bit and the opcode in the first word of a DNS header, and their values in a NOTIFY.
const KIND_MASK: u32 = 0xf800;
const KIND_NOTIFY: u32 = 4 << 11;

/// The length of a UDP header, and that of an ICMP error's own header.
const HEADER_LEN: u32 = 8;
const IPPROTO_ICMPV6: u8 = 58;
/// The ICMP and ICMPv6 types for "destination unreachable".
const UNREACHABLE: [u8; 2] = [3, 1];
const LOOPBACK_MAC: MacAddr = MacAddr([0; 6]);

impl Plan<'_> {
    pub(super) fn nameserver_sets(&self) -> Vec<Set> {
        let sets = self.notified_versions().map(|version| {
            fixed(
                version.pick(NAMESERVERS),
                version.endpoint_key,
                self.nameserver_keys(&version),
                "VIPs and ports whose DNS NOTIFY messages every host gets",
                "The VIPs and UDP ports of the services that have a DNS check.",
            )
        });
        sets.collect()
    }

    /// Returns the ingress rule that runs before the slice lookup.
    pub(super) fn notify_ingress_rule(&self) -> Option<Rule> {
        self.jump_if_notify(NOTIFY)
    }

    /// Returns the first rule for the packets that this host sends to itself.
    pub(super) fn notify_loopback_rule(&self) -> Option<Rule> {
        self.jump_if_notify(NOTIFY_LOCAL)
    }

    /// Returns the egress rules that keep a host without a running nameserver silent. Its error
    /// would reach the primary before the other hosts' replies.
    pub(super) fn notify_egress_rules(&self) -> Vec<Rule> {
        let rules = self.notified_versions().map(|version| {
            let from_vip = [version.match_from_vip(), Statement::Counter, drop()];
            rule(
                "An ICMP error that quotes a DNS NOTIFY. The other hosts may have accepted it.",
                "port unreachable for a DNS NOTIFY",
                join(is_error_about_notify(&version), from_vip),
            )
        });
        rules.collect()
    }

    pub(super) fn notify_chains(&self) -> Vec<Chain> {
        if !self.has_nameservers() {
            return Vec::new();
        }

        vec![
            chain(
                NOTIFY,
                "selects the DNS NOTIFY messages that every host gets",
                "Packets that look like a DNS NOTIFY. Those that return go to their slice's owner.",
                self.select_notify(),
            ),
            chain(
                NOTIFY_ALL,
                "accepts a DNS NOTIFY in any slice",
                "DNS NOTIFY messages within the rate limit.",
                self.accept_notify(),
            ),
            chain(
                NOTIFY_LOCAL,
                "copies a local primary's DNS NOTIFY to the other hosts",
                "Packets from this host to itself that look like a DNS NOTIFY.",
                self.copy_local_notify(),
            ),
        ]
    }

    /// This is all that a query pays for. It fails the first comparison, which the kernel does
    /// inline.
    fn jump_if_notify(&self, chain: &str) -> Option<Rule> {
        let statements = join(is_notify(Base::Transport, HEADER_LEN), [jump(chain)]);
        let why = "In a DNS header, these bytes mean a NOTIFY request with one question.";
        self.has_nameservers()
            .then(|| rule(why, "may be a DNS NOTIFY", statements))
    }

    fn select_notify(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        if self.wanted.is_relay_mode() {
            rules.push(rule(
                "The host that has received it wants only the owner to get it.",
                "",
                vec![is(Expr::PacketType, PACKET_HOST), from_peer(), back()],
            ));
        }

        for version in self.notified_versions() {
            let within_limit = [NOTIFY_LIMIT, Statement::Counter, goto(NOTIFY_ALL)];
            rules.push(rule(
                "Every host replies, so the rate is limited.",
                "DNS NOTIFY for every host",
                join(is_for_nameserver(&version), within_limit),
            ));
        }
        rules
    }

    fn accept_notify(&self) -> Vec<Rule> {
        let mut rules = self.broadcast_notify();

        // A counter in this rule would add the message to a service's accepted packets, and a
        // drained host would seem to have clients.
        rules.push(rule(
            "Only while the lease is valid.",
            "",
            vec![self.has_lease(), goto(DELIVERED)],
        ));
        rules
    }

    /// Returns the rules with which the receiver does the switch's job in relay mode. No host relays
    /// a broadcast frame, so the copy cannot loop.
    fn broadcast_notify(&self) -> Vec<Rule> {
        if !self.wanted.is_relay_mode() {
            return Vec::new();
        }

        // A guest's packet arrives as one for another machine.
        let rules = [PACKET_HOST, PACKET_OTHER].map(|packet_type| {
            rule(
                "No other host has received it.",
                "copy to all hosts",
                vec![
                    is(Expr::PacketType, packet_type),
                    Statement::SetMac(Field::EtherDaddr, BROADCAST),
                    Statement::SetMac(Field::EtherSaddr, self.wanted.interface_mac),
                    Statement::DuplicateToIngress,
                ],
            )
        });
        rules.into()
    }

    fn copy_local_notify(&self) -> Vec<Rule> {
        let all_hosts = if self.wanted.is_relay_mode() {
            BROADCAST
        } else {
            self.wanted.cluster_mac
        };

        let mut rules = Vec::new();
        for version in self.notified_versions() {
            rules.push(rule(
                "The other hosts could not reply to a VIP.",
                "",
                vec![version.match_from_vip(), back()],
            ));

            let copy = [
                self.has_lease(),
                NOTIFY_LIMIT,
                expect_reply(),
                Statement::SetPriority(0),
                set_macs(all_hosts, self.wanted.interface_mac),
                Statement::Counter,
                Statement::DuplicateTo(self.wanted.indexes.interface),
                set_macs(LOOPBACK_MAC, LOOPBACK_MAC),
                accept(),
            ];
            rules.push(rule(
                "Send a copy through the service interface, and keep the original on this host.",
                "copy to all hosts",
                join(is_for_nameserver(&version), copy),
            ));
        }
        rules
    }

    fn has_nameservers(&self) -> bool {
        self.notified_versions().next().is_some()
    }

    /// Returns the IP versions in which a VIP has a nameserver. A routed network carries no copies,
    /// so there the slice lookup must get every message.
    fn notified_versions(&self) -> impl Iterator<Item = IpTerms> {
        self.versions()
            .filter(|_| !self.wanted.is_network_routed)
            .filter(|version| !self.nameserver_keys(version).is_empty())
    }

    fn nameserver_keys(&self, version: &IpTerms) -> Vec<Key> {
        let nameservers = self.wanted.nameservers.iter();
        nameservers
            .filter(|nameserver| version.includes(nameserver.ip()))
            .map(|nameserver| match nameserver.ip() {
                IpAddr::V4(vip) => Key::Ipv4Port(vip, nameserver.port()),
                IpAddr::V6(vip) => Key::Ipv6Port(vip, nameserver.port()),
            })
            .collect()
    }
}

/// Matches a NOTIFY request with one question, whose DNS header starts at `offset`. The XDP program
/// passes the same packets.
fn is_notify(base: Base, offset: u32) -> [Statement; 2] {
    let question_count = RawField {
        base,
        offset: offset + 4,
        len: 2,
    };

    // nft 1.1.3 would list a mask as another field, so the other bits are set instead.
    let kind = Expr::Filled32(word(base, offset), !KIND_MASK);
    [
        is(kind, value(KIND_NOTIFY | !KIND_MASK)),
        has(question_count, &1u16.to_be_bytes()),
    ]
}

/// Fragments are excluded, because only the first has a DNS header, and the others would not follow
/// it.
fn is_for_nameserver(version: &IpTerms) -> [Statement; 2] {
    let destination = Expr::FieldPair(version.daddr, Field::UdpDport);
    [
        is_in(destination, version.pick(NAMESERVERS)),
        version.unfragmented.clone(),
    ]
}

/// Matches a "destination unreachable" that quotes a NOTIFY without options or extension headers.
fn is_error_about_notify(version: &IpTerms) -> Vec<Statement> {
    let ip_header_len = version.pick([20, 40]);
    let protocol = version.pick([IP4_PROTOCOL, IP6_NEXT]);
    let quote = ip_header_len + HEADER_LEN;

    let icmp_type = RawField {
        offset: ip_header_len,
        ..protocol
    };
    let quoted_protocol = RawField {
        offset: quote + protocol.offset,
        ..protocol
    };
    let is_error_about_udp = [
        has(protocol, &[version.pick([IPPROTO_ICMP, IPPROTO_ICMPV6])]),
        has(icmp_type, &[version.pick(UNREACHABLE)]),
        has(quoted_protocol, &[Protocol::Udp.number()]),
    ];

    let quoted_dns_header = quote + ip_header_len + HEADER_LEN;
    join(
        is_error_about_udp,
        is_notify(Base::Network, quoted_dns_header),
    )
}
