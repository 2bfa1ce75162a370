//! Recognises DNS requests for the VIPs, and the ICMP errors about them. `dns_notify` and
//! `slices::early` decide what happens to those.
//!
//! The sets of nameservers have only ports that carry DNS, because another protocol's payload can
//! look like a request. Those are 53 and the ports of the `dns` checks, where the service has them,
//! or else its first port.

use std::net::IpAddr;

use super::dns_notify::drop_error_about_notify;
use super::slices::lookup::IPPROTO_ICMP;
use super::slices::ports::has;
use super::terms::fields::{Client, IP4_PROTOCOL, IP6_NEXT, RAW_DESTINATION4, RAW_DESTINATION6};
use super::terms::ip::IpTerms;
use super::terms::quick::{value, word};
use super::terms::sets::fixed;
use super::{Plan, chain, is, is_in, join, jump, rule};
use crate::model::*;

/// Sets of the VIPs and ports on which nameservers listen.
const NAMESERVERS: [&str; 2] = ["nameservers4", "nameservers6"];
/// Chains for outgoing errors about datagrams.
const UNREACHABLE_CHAINS: [&str; 2] = ["unreachable4", "unreachable6"];

/// The QR bit and the opcode in the first word of a DNS header.
const KIND_MASK: u32 = 0xf800;

/// The length of a UDP header, and that of an ICMP error's own header.
pub(super) const HEADER_LEN: u32 = 8;
const IPPROTO_ICMPV6: u8 = 58;
/// The ICMP and ICMPv6 types for "destination unreachable".
const UNREACHABLE: [u8; 2] = [3, 1];

/// The kinds of DNS request that the rules tell apart.
#[derive(Clone, Copy)]
pub(super) enum Opcode {
    Query = 0,
    Notify = 4,
}

impl Plan<'_> {
    pub(super) fn nameserver_sets(&self) -> Vec<Set> {
        let sets = self.nameserver_versions().map(|version| {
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

    /// Returns the egress rules that select the errors about datagrams. A reply fails their first
    /// comparison.
    pub(super) fn unreachable_egress_rules(&self) -> Vec<Rule> {
        let rules = self.nameserver_versions().map(|version| {
            let decide = jump(version.pick(UNREACHABLE_CHAINS));
            rule(
                "An ICMP error about a datagram, which may be a DNS request.",
                "",
                join(is_error_about_udp(&version), [decide]),
            )
        });
        rules.collect()
    }

    pub(super) fn unreachable_chains(&self) -> Vec<Chain> {
        let chains = self.nameserver_versions().map(|version| {
            let mut rules = vec![drop_error_about_notify(&version)];
            rules.extend(self.drop_errors_about_queries(&version));
            chain(
                version.pick(UNREACHABLE_CHAINS),
                "drops errors about DNS requests that another host answers",
                "Outgoing errors of the type destination unreachable that quote a datagram.",
                rules,
            )
        });
        chains.collect()
    }

    pub(super) fn has_nameservers(&self) -> bool {
        self.nameserver_versions().next().is_some()
    }

    pub(super) fn nameserver_versions(&self) -> impl Iterator<Item = IpTerms> {
        self.versions()
            .filter(|version| self.has_nameservers_in(version))
    }

    /// Returns whether a VIP of this IP version has a nameserver. In a routed network, no host can
    /// pass a request to another, so there the slice lookup alone must decide.
    pub(super) fn has_nameservers_in(&self, version: &IpTerms) -> bool {
        !self.wanted.is_network_routed && !self.nameserver_keys(version).is_empty()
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

/// Matches a request with one question, whose DNS header starts at `offset`. The XDP program has the
/// same test for a NOTIFY.
pub(super) fn is_request(opcode: Opcode, base: Base, offset: u32) -> [Statement; 2] {
    let question_count = RawField {
        base,
        offset: offset + 4,
        len: 2,
    };

    // nft 1.1.3 would list a mask as another field, so the other bits are set instead.
    let kind = Expr::Filled32(word(base, offset), !KIND_MASK);
    [
        is(kind, value(((opcode as u32) << 11) | !KIND_MASK)),
        has(question_count, &1u16.to_be_bytes()),
    ]
}

/// Fragments are excluded, because only the first has a DNS header, and the others would not follow
/// it.
pub(super) fn is_for_nameserver(version: &IpTerms) -> [Statement; 2] {
    let destination = Expr::FieldPair(version.daddr, Field::UdpDport);
    [
        is_in(destination, version.pick(NAMESERVERS)),
        version.unfragmented.clone(),
    ]
}

/// Matches an error that quotes such a request, among those that reach [`UNREACHABLE_CHAINS`].
pub(super) fn quotes_request(opcode: Opcode, version: &IpTerms) -> [Statement; 2] {
    let dns_header = quoted_udp_header(version) + HEADER_LEN;
    is_request(opcode, Base::Network, dns_header)
}

/// Returns the destination port of the datagram that such an error quotes.
pub(super) fn quoted_port(version: &IpTerms) -> RawField {
    RawField {
        base: Base::Network,
        offset: quoted_udp_header(version) + 2,
        len: 2,
    }
}

/// Returns the sender of that datagram, to which the error is addressed.
pub(super) fn quoted_client(version: &IpTerms) -> Client {
    let source_port = RawField {
        offset: quoted_udp_header(version),
        ..quoted_port(version)
    };
    let destination = version.pick([RAW_DESTINATION4, RAW_DESTINATION6]);
    destination.with_port_at(source_port)
}

fn quoted_udp_header(version: &IpTerms) -> u32 {
    ip_header_len(version) * 2 + HEADER_LEN
}

fn ip_header_len(version: &IpTerms) -> u32 {
    version.pick([20, 40])
}

/// Matches a "destination unreachable" that quotes a datagram without options or extension headers.
fn is_error_about_udp(version: &IpTerms) -> [Statement; 3] {
    let protocol = version.pick([IP4_PROTOCOL, IP6_NEXT]);
    let icmp_type = RawField {
        offset: ip_header_len(version),
        ..protocol
    };
    let quoted_protocol = RawField {
        offset: ip_header_len(version) + HEADER_LEN + protocol.offset,
        ..protocol
    };

    [
        has(protocol, &[version.pick([IPPROTO_ICMP, IPPROTO_ICMPV6])]),
        has(icmp_type, &[version.pick(UNREACHABLE)]),
        has(quoted_protocol, &[Protocol::Udp.number()]),
    ]
}
