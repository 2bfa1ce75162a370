//! Offsets of the header fields that the rules compare and hash, and protocol numbers.

use crate::desired::Affinity;
use crate::model::*;

pub(crate) const IP: Value = Value::Named2(0x0800, "ip");
pub(crate) const ARP: Value = Value::Named2(0x0806, "arp");
pub(crate) const IP6: Value = Value::Named2(0x86dd, "ip6");

/// The first byte of an IPv4 header without options: version 4, 5 words.
pub(crate) const IP4_FIRST: RawField = RawField {
    base: Base::Network,
    offset: 0,
    len: 1,
};
pub(crate) const IP4_PLAIN: u8 = 0x45;
/// The fields that the fast path needs, as raw bytes. Using their names would make nft check the
/// frame's protocol first, which costs more than checking the first byte of the header.
pub(crate) const IP4_PROTOCOL: RawField = RawField {
    base: Base::Network,
    offset: 9,
    len: 1,
};
pub(crate) const IP4_SADDR: RawField = RawField {
    base: Base::Network,
    offset: 12,
    len: 4,
};
pub(crate) const IP4_DADDR: RawField = RawField {
    base: Base::Network,
    offset: 16,
    len: 4,
};

/// Last four bytes of the source and destination addresses of an IPv6 packet.
pub(crate) const IP6_SADDR_END: RawField = RawField {
    base: Base::Network,
    offset: 20,
    len: 4,
};
pub(crate) const IP6_DADDR_END: RawField = RawField {
    base: Base::Network,
    offset: 36,
    len: 4,
};
/// Next Header field of an IPv6 packet. In IPv4, this byte holds the flags and the start of the
/// fragment offset.
pub(crate) const IP6_NEXT: RawField = RawField {
    base: Base::Network,
    offset: 6,
    len: 1,
};
/// RFC 8200, 4.6.
pub(crate) const DESTINATION_OPTIONS: u8 = 60;

/// Match unfragmented packets, whose ports (if the protocol has any) are therefore present.
pub(crate) const UNFRAGMENTED4: Statement =
    Statement::Compare(Expr::Ip4Fragment, Op::Eq, Value::Zero);
pub(crate) const UNFRAGMENTED6: Statement =
    Statement::Compare(Expr::Ip6Fragment, Op::Eq, Value::Missing);

/// The target address in a neighbour solicitation or advertisement, after 40 bytes of IPv6 header
/// and 8 of ICMPv6 (RFC 4861, 4.3). The offset is relative to the network header. If it were
/// relative to the transport header, newer versions of nft would convert it to a typed field and
/// then refuse to look it up in a set of raw bytes.
pub(crate) const ND_TARGET: RawField = RawField {
    base: Base::Network,
    offset: 48,
    len: 16,
};

/// Destination address of the packet quoted in an ICMP error, after 8 bytes of ICMP header and 16
/// of the quoted IPv4 header. Options in the quoted header come later and do not affect the offset
/// (RFC 792).
pub(crate) const QUOTED_DADDR: RawField = RawField {
    base: Base::Transport,
    offset: 24,
    len: 4,
};
/// Destination address of the packet quoted in an ICMPv6 error, after 8 bytes of ICMPv6 header and
/// 24 of the quoted header (RFC 4443, RFC 8200).
pub(crate) const QUOTED_DADDR6: RawField = RawField {
    base: Base::Transport,
    offset: 32,
    len: 16,
};

/// Offsets of the protocol and source port of the packet quoted in an ICMP error, assuming 8 bytes
/// of ICMP header and an IP header without options.
#[derive(Clone, Copy)]
pub(crate) struct QuotedPort {
    pub map: &'static str,
    pub protocol: RawField,
    pub port: RawField,
}

impl QuotedPort {
    /// Returns the expression that loads the quoted protocol and port.
    pub fn expr(self) -> Expr {
        Expr::RawPair(self.protocol, self.port)
    }

    pub fn key_type(self) -> KeyType {
        KeyType::RawPair(self.protocol, self.port)
    }

    pub fn key(protocol: Protocol, port: u16) -> Key {
        Key::RawPair(vec![protocol.number()], port.to_be_bytes().to_vec())
    }
}

pub(crate) const QUOTED_PORT4: QuotedPort = QuotedPort {
    map: "quoted_ports4",
    protocol: RawField {
        base: Base::Transport,
        offset: 17,
        len: 1,
    },
    port: RawField {
        base: Base::Transport,
        offset: 28,
        len: 2,
    },
};

pub(crate) const QUOTED_PORT6: QuotedPort = QuotedPort {
    map: "quoted_ports6",
    protocol: RawField {
        base: Base::Transport,
        offset: 14,
        len: 1,
    },
    port: RawField {
        base: Base::Transport,
        offset: 48,
        len: 2,
    },
};

/// Fields of a packet that identify the client.
#[derive(Clone, Copy)]
pub(crate) struct Client {
    address: Part,
    network: HashInput,
    port: Part,
}

impl Client {
    /// Returns the same client in a packet whose port is at another offset.
    pub fn with_port_at(self, port: RawField) -> Self {
        Self {
            port: port.into(),
            ..self
        }
    }

    /// Returns the hash input for packets that have no ports, or do not have them in every
    /// fragment.
    pub fn by_address(self, affinity: Affinity) -> HashInput {
        match affinity {
            Affinity::Client | Affinity::ClientPort => HashInput::One(self.address),
            Affinity::Network => self.network,
        }
    }

    /// Hash input for packets that are known to have ports.
    pub fn with_port(self, affinity: Affinity) -> HashInput {
        match affinity {
            Affinity::Client | Affinity::Network => self.by_address(affinity),
            Affinity::ClientPort => HashInput::Both(self.address, self.port),
        }
    }
}

const fn client4(address: Part, port: Part) -> Client {
    Client {
        address,
        network: HashInput::Masked(address),
        port,
    }
}

/// The subnet of an IPv6 client is the first 64 bits of its address.
const fn client6(address: Part, at: RawField, port: Part) -> Client {
    Client {
        address,
        network: HashInput::One(Part::Raw(RawField { len: 8, ..at })),
        port,
    }
}

const SPORT: Part = Part::Field(Field::ThSport);
const DPORT: Part = Part::Raw(RawField {
    base: Base::Transport,
    offset: 2,
    len: 2,
});
pub(crate) const IP6_SADDR: RawField = RawField {
    base: Base::Network,
    offset: 8,
    len: 16,
};
pub(crate) const IP6_DADDR: RawField = RawField {
    base: Base::Network,
    offset: 24,
    len: 16,
};

/// The source of an IPv4 packet without options.
pub(crate) const PLAIN4: Client = client4(Part::Raw(IP4_SADDR), SPORT);
/// The source of an IPv6 packet, and the destination of a reply, without a protocol check.
pub(crate) const RAW_SOURCE6: Client = client6(Part::Raw(IP6_SADDR), IP6_SADDR, SPORT);
pub(crate) const RAW_DESTINATION4: Client = client4(Part::Raw(IP4_DADDR), DPORT);
pub(crate) const RAW_DESTINATION6: Client = client6(Part::Raw(IP6_DADDR), IP6_DADDR, DPORT);
pub(crate) const SOURCE4: Client = client4(Part::Field(Field::IpSaddr), SPORT);
pub(crate) const SOURCE6: Client = client6(Part::Field(Field::Ip6Saddr), IP6_SADDR, SPORT);
/// The client as the destination of a reply.
pub(crate) const DESTINATION4: Client = client4(Part::Field(Field::IpDaddr), DPORT);
pub(crate) const DESTINATION6: Client = client6(Part::Field(Field::Ip6Daddr), IP6_DADDR, DPORT);
/// Sender of an ARP request. ARP has no ports, so the port given here is never read.
pub(crate) const ARP_SENDER4: Client = client4(Part::Field(Field::ArpSaddrIp), SPORT);
/// The destination address and port of the packet quoted in an ICMP error, assuming a header
/// without options.
pub(crate) const QUOTED4_CLIENT: Client = client4(
    Part::Raw(QUOTED_DADDR),
    Part::Raw(RawField {
        base: Base::Transport,
        offset: 30,
        len: 2,
    }),
);
pub(crate) const QUOTED6_CLIENT: Client = client6(
    Part::Raw(QUOTED_DADDR6),
    QUOTED_DADDR6,
    Part::Raw(RawField {
        base: Base::Transport,
        offset: 50,
        len: 2,
    }),
);
