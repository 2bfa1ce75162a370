//! The names, fields and matches that let one rule be written for both IPv4 and IPv6.

use std::{collections::BTreeSet, net::IpAddr};

use super::fields::*;
use crate::desired::{
    FIRST_ICMPV6_INFORMATIONAL, ICMP_ERRORS, IPPROTO_ICMPV6, Plan, REMOTE_CONNECTIONS4,
    REMOTE_CONNECTIONS6, VIPS4, VIPS6, is, is_in,
};
use crate::model::*;

pub(crate) const CONNECTIONS4: &str = "flows4";
pub(crate) const CONNECTIONS6: &str = "flows6";
/// Maps of other hosts' connections, maintained by the agent.
pub(crate) const INHERITED4: &str = "inherited_flows4";
pub(crate) const INHERITED6: &str = "inherited_flows6";
/// Overflow maps for connections that do not fit in the primary maps.
pub(crate) const MORE_CONNECTIONS4: &str = "more_flows4";
pub(crate) const MORE_CONNECTIONS6: &str = "more_flows6";
const DIRECTED_ERRORS4: &str = "directed_quotes4";
const DIRECTED_ERRORS6: &str = "directed_quotes6";
const MASQUERADED4: &str = "masqueraded4";
const MASQUERADED6: &str = "masqueraded6";

pub(crate) const ICMP: Value = Value::Named(1, "icmp");
pub(crate) const TCP: Value = Value::Named(6, "tcp");
pub(crate) const UDP: Value = Value::Named(17, "udp");
/// Source and destination port.
const PORTS: RawField = RawField {
    base: Base::Transport,
    offset: 0,
    len: 4,
};
/// The client's address and the VIP. A range that covers exactly one field would be listed under
/// that field's name, and the listing could not be loaded again.
const ENDPOINTS4: RawField = RawField {
    base: Base::Network,
    offset: 12,
    len: 8,
};
/// The last 12 bytes of the client's address, because nft 1.0.6 has no room for a longer key
/// alongside a map's data. It is very unlikely that two clients use the same port and have
/// addresses that differ only in the first four bytes.
const ENDPOINTS6: RawField = RawField {
    base: Base::Network,
    offset: 12,
    len: 12,
};

/// Names, fields and matches that depend on the IP version.
#[derive(Clone)]
pub(crate) struct IpTerms {
    pub is_v4: bool,
    pub protocol: Value,
    pub icmp: Value,
    pub saddr: Field,
    pub daddr: Field,
    pub address_key: KeyType,
    /// Key type for an address and a port.
    pub endpoint_key: KeyType,
    pub source: Client,
    pub destination: Client,
    pub quoted: Client,
    pub quoted_port: QuotedPort,
    pub slots: &'static str,
    /// Names of the primary and overflow connection maps.
    pub connections: [&'static str; 2],
    pub inherited: &'static str,
    /// Fields that identify a connection.
    pub ends: (RawField, RawField),
    /// Match that excludes all fragments.
    pub unfragmented: Statement,
    pub errors: &'static str,
    pub vips: &'static str,
    pub remote_connections: &'static str,
    pub masqueraded: &'static str,
}

/// Matches an address field against one address. The IPv4 destination is matched as raw bytes.
pub(crate) fn is_address(field: Field, address: IpAddr) -> Statement {
    match (address, field) {
        (IpAddr::V4(v4), Field::IpDaddr) => is(IP4_DADDR, Value::Raw(v4.octets().to_vec())),
        (IpAddr::V4(v4), _) => is(field, Value::Ipv4(v4)),
        (IpAddr::V6(v6), _) => is(field, Value::Ipv6(v6)),
    }
}

pub(crate) const V4: IpTerms = IpTerms {
    is_v4: true,
    protocol: IP,
    icmp: ICMP,
    saddr: Field::IpSaddr,
    daddr: Field::IpDaddr,
    address_key: KeyType::Ipv4,
    endpoint_key: KeyType::Ipv4Port,
    source: SOURCE4,
    destination: DESTINATION4,
    quoted: QUOTED4_CLIENT,
    quoted_port: QUOTED_PORT4,
    slots: "slots4",
    connections: [CONNECTIONS4, MORE_CONNECTIONS4],
    inherited: INHERITED4,
    ends: (ENDPOINTS4, PORTS),
    unfragmented: UNFRAGMENTED4,
    errors: DIRECTED_ERRORS4,
    vips: VIPS4,
    remote_connections: REMOTE_CONNECTIONS4,
    masqueraded: MASQUERADED4,
};

pub(crate) const V6: IpTerms = IpTerms {
    is_v4: false,
    protocol: IP6,
    icmp: IPPROTO_ICMPV6,
    saddr: Field::Ip6Saddr,
    daddr: Field::Ip6Daddr,
    address_key: KeyType::Ipv6,
    endpoint_key: KeyType::Ipv6Port,
    source: SOURCE6,
    destination: DESTINATION6,
    quoted: QUOTED6_CLIENT,
    quoted_port: QUOTED_PORT6,
    slots: "slots6",
    connections: [CONNECTIONS6, MORE_CONNECTIONS6],
    inherited: INHERITED6,
    ends: (ENDPOINTS6, PORTS),
    unfragmented: UNFRAGMENTED6,
    errors: DIRECTED_ERRORS6,
    vips: VIPS6,
    remote_connections: REMOTE_CONNECTIONS6,
    masqueraded: MASQUERADED6,
};

impl IpTerms {
    pub fn match_protocol(&self) -> Statement {
        is(Expr::Protocol, self.protocol.clone())
    }

    /// Matches packets addressed to a VIP.
    pub fn match_vip(&self) -> Statement {
        is_in(self.daddr, self.vips)
    }

    /// Matches packets whose source is a VIP.
    pub fn match_from_vip(&self) -> Statement {
        is_in(self.saddr, self.vips)
    }

    pub fn match_icmp_error(&self) -> Statement {
        if self.is_v4 {
            is_in(Field::IcmpType, ICMP_ERRORS)
        } else {
            let kind = Expr::Field(Field::Icmpv6Type);
            Statement::Compare(kind, Op::Lt, FIRST_ICMPV6_INFORMATIONAL)
        }
    }

    /// Returns the alternative for this IP version.
    pub fn pick<T>(&self, [v4, v6]: [T; 2]) -> T {
        if self.is_v4 { v4 } else { v6 }
    }

    /// Whether the address has this IP version.
    pub fn includes(&self, address: IpAddr) -> bool {
        address.is_ipv4() == self.is_v4
    }

    /// Returns the set keys for those addresses that have this IP version.
    pub fn address_keys(&self, addresses: &BTreeSet<IpAddr>) -> Vec<Key> {
        let included = addresses.iter().filter(|address| self.includes(**address));
        included.copied().map(Key::address).collect()
    }

    pub fn endpoints(&self) -> Expr {
        Expr::RawPair(self.ends.0, self.ends.1)
    }
}

impl Plan<'_> {
    /// Returns the IP versions that have a VIP.
    pub(crate) fn versions(&self) -> impl Iterator<Item = IpTerms> {
        let v4 = (!self.vips4.is_empty()).then_some(V4);
        let v6 = (!self.vips6.is_empty()).then_some(V6);
        let has_former_maps = self.wanted.has_former_maps;
        v4.into_iter().chain(v6).map(move |mut version| {
            if has_former_maps {
                version.connections = version.connections.map(former_name);
                version.inherited = former_name(version.inherited);
            }
            version
        })
    }
}

/// Returns the name that a set had in release 0.11.0, if it is one of the connection maps. Any other
/// name is returned as it is.
pub(crate) fn former_name(name: &str) -> &str {
    match name {
        CONNECTIONS4 => "connections4",
        CONNECTIONS6 => "connections6",
        MORE_CONNECTIONS4 => "more_connections4",
        MORE_CONNECTIONS6 => "more_connections6",
        INHERITED4 => "inherited4",
        INHERITED6 => "inherited6",
        other => other,
    }
}
