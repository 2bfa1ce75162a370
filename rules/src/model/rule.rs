//! The matches and actions that make up a rule.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::Duration,
};

use super::MacAddr;

/// An nftables rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The reason for the rule, printed as a comment above it in the text output. It is not sent to
    /// the kernel.
    pub why: String,
    /// A short form of the reason, which the kernel stores with the rule and `nft list ruleset`
    /// shows. It has no effect on packet processing speed.
    pub comment: Option<String>,
    /// Statements, evaluated from left to right until one does not match.
    pub statements: Vec<Statement>,
}

/// A match or action within a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Statement {
    /// `left op right`: matches if the comparison is true.
    Compare(Expr, Op, Value),
    /// `expr @set`: matches if the set contains the value.
    In(Expr, String),
    /// `expr vmap @map`: applies the map's verdict for the value. If there is none, evaluation
    /// continues with the next rule.
    Vmap(Expr, String),
    /// `add @set { expr }`: adds the value to the set. Evaluation continues unless the set is full.
    Add(String, Expr),
    /// `update @set { expr }`: like `add`, but also resets the element's timeout.
    Update(String, Expr),
    /// `update @map { expr : number }`: maps the value to the number and resets its timeout.
    /// Evaluation continues unless the map is full. An existing element keeps its number. If no
    /// timeout is given, the map's default applies.
    UpdateMap(String, Expr, u32, Option<Duration>),
    /// `delete @map { expr : number }`: removes the value from the map. Evaluation always
    /// continues.
    DeleteFromMap(String, Expr, u32),
    /// `field set address`: writes into the packet.
    SetMac(Field, MacAddr),
    /// `@base,offset,length set bytes`: writes a field that nft has no name for. No checksum is
    /// updated.
    SetRaw(RawField, Vec<u8>),
    /// `ip daddr set address`: writes the destination and updates the checksums, without NAT.
    SetDestination(Ipv4Addr),
    /// `tcp urgptr set number`: writes the urgent pointer and updates the TCP checksum.
    SetUrgentPointer(u16),
    /// `field set expr map @map`: looks up the value in the map and writes the resulting address.
    /// Evaluation continues only if the lookup succeeds.
    SetMacFrom(Field, Expr, String),
    /// `meta pkttype set host`: treats the frame as if it had been sent to this host's own address.
    SetPacketTypeHost,
    /// `meta pkttype set other`: treats the frame as if it had been sent to another machine's
    /// address.
    SetPacketTypeOther,
    /// `meta mark set number`.
    SetMark(u32),
    /// `meta priority set number`.
    SetPriority(u32),
    /// `meta mark set expr`. Evaluation continues only if the value can be loaded.
    SetMarkFrom(Expr),
    /// `meta mark set expr map @map`. Evaluation continues only if the map contains the value.
    SetMarkFromMap(Expr, String),
    /// `tcp flags syn / fin,syn,rst,ack`: matches TCP segments that open a new connection.
    TcpSyn,
    /// `tcp flags != syn / fin,syn,rst,ack`: matches TCP segments that do not open a new
    /// connection. Beware of non-initial fragments, in which the kernel reads an arbitrary byte as
    /// the flags.
    TcpNotSyn,
    /// `ct state established,related`: matches packets of a connection that conntrack already
    /// knows.
    CtEstablished,
    /// `ct status assured`: matches packets of a connection whose handshake is complete, including
    /// the packet that completes it.
    Assured,
    /// `ct direction reply`: matches packets from the side that did not open the connection.
    CtReply,
    /// `ct label set number`: adds a label to the connection.
    SetLabel(Label),
    /// `ct label number`: matches packets of a connection that has the label.
    HasLabel(Label),
    /// `ct status dnat`: matches packets of a connection whose destination was translated.
    Translated,
    /// `meta length != 0`: matches no packet, but every packet once nft has loaded the rule from a
    /// saved ruleset. The length is overwritten as in [`Expr::TimeAtEndOf`].
    IsSavedCopy,
    /// `dnat to address` or `address:port`: rewrites the destination of the connection's packets.
    /// Terminates the rule.
    Translate(IpAddr, Option<u16>),
    /// `dnat to ip daddr` or `ip6 daddr`: keeps later NAT chains from changing this destination.
    /// Terminates the rule.
    KeepDestination(Field),
    /// `dnat to :port`: rewrites only the destination port. Must follow a protocol match.
    /// Terminates the rule.
    TranslatePort(u16),
    /// `snat to address` or `address:port`: rewrites the source of the connection's packets.
    /// Terminates the rule.
    TranslateSource(IpAddr, Option<u16>),
    /// `masquerade`: rewrites the source of the connection's packets to this host's own address.
    /// Terminates the rule.
    Masquerade,
    /// `notrack`: conntrack ignores the packet.
    NoTrack,
    /// `fwd to iif`: sends the frame as is through the interface that it arrived on. Terminates the
    /// rule.
    ForwardToIngress,
    /// `fwd to index`: sends the frame out through the interface with this index. Terminates the
    /// rule.
    ///
    /// The index is written as a number generator with a single value. nft would list a plain index
    /// as the interface's name, and a saved ruleset, including the host's firewall, would then fail
    /// to load whenever that interface does not exist yet.
    ForwardTo(u32),
    /// `dup to iif`: sends a copy of the frame as is through the interface that it arrived on.
    /// Evaluation continues.
    DuplicateToIngress,
    /// `dup to index`: the same for the interface with this index, which is written as for
    /// [`Self::ForwardTo`].
    DuplicateTo(u32),
    /// `dup to ip daddr` or `ip6 daddr`: sends an untracked copy of the packet along the route to
    /// that address, through the output hook. Only the families ip and ip6 have it. Evaluation
    /// continues.
    DuplicateByRoute(Field),
    /// `ip frag-off set 0`: clears the flags of an unfragmented packet, and updates the checksum.
    AllowFragmentation,
    /// `limit rate number/second burst number packets`: a token bucket.
    Limit {
        /// The number of packets that match per second in the long run.
        per_second: u32,
        /// The number of packets that match at once after a quiet period.
        burst: u32,
    },
    /// Counts packets and bytes.
    Counter,
    /// Applies a verdict, which terminates the rule.
    Verdict(Verdict),
}

impl Statement {
    /// Matches up to this many packets per second, with a burst of the same size.
    pub(crate) fn limit(per_second: u32) -> Self {
        Self::Limit {
            per_second,
            burst: per_second,
        }
    }

    /// Returns the name of the set or map that the statement uses, if any.
    pub(crate) fn set(&self) -> Option<&str> {
        match self {
            Self::In(_, set)
            | Self::Vmap(_, set)
            | Self::Add(set, _)
            | Self::Update(set, _)
            | Self::SetMacFrom(_, _, set)
            | Self::SetMarkFromMap(_, set)
            | Self::UpdateMap(set, ..)
            | Self::DeleteFromMap(set, ..) => Some(set),
            _ => None,
        }
    }
}

/// The conntrack labels that the rules use, out of the 128 that a connection can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Label {
    /// A local client opened the connection to this same host.
    ServedHere = 110,
    /// A guest opened the connection, and it was forwarded to another host.
    ServedElsewhere = 111,
    /// The connection has been counted for the comparison of hosts.
    Counted = 112,
    /// A director has translated the connection without having seen its SYN.
    Resumed = 113,
}

impl Label {
    /// Returns the label's bit among those of a connection.
    pub(crate) fn mask(self) -> [u8; 16] {
        (1u128 << self as u32).to_ne_bytes()
    }
}

/// How two values are compared, byte by byte in network order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// Equality. nft omits the operator.
    Eq,
    /// `!=`
    Ne,
    /// `<`
    Lt,
}

/// An expression that has a value for each packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expr {
    /// A header field that nft knows by name.
    Field(Field),
    /// A concatenation of two named fields.
    FieldPair(Field, Field),
    /// Bytes that nft has no name for.
    Raw(RawField),
    /// `@base,offset,length & mask`: a masked two-byte raw field.
    Masked16(RawField, u16),
    /// `@base,offset,length & mask`: a masked four-byte raw field, which the kernel evaluates
    /// faster than a two-byte one.
    Masked32(RawField, u32),
    /// `@base,offset,length | bits`: a four-byte raw field in which these bits are set. This stands
    /// in for a mask with gaps, which nft 1.1.3 lists as another field, and may then refuse to load.
    Filled32(RawField, u32),
    /// A concatenation of two raw fields.
    RawPair(RawField, RawField),
    /// `meta l4proto . th dport`: the protocol and destination port.
    ProtocolPort,
    /// `meta l4proto . th sport`: the protocol and source port.
    ProtocolSourcePort,
    /// `jhash of mod modulus seed seed offset offset`: `((jhash(bytes, seed) * modulus) >> 32) +
    /// offset`.
    Jhash {
        /// The input to the hash, in network byte order.
        of: HashInput,
        /// Upper limit of the result, exclusive.
        modulus: u32,
        /// Initial value of the hash.
        seed: u32,
        /// Added to the result.
        offset: u32,
    },
    /// `iifname`: the name of the interface that the packet arrived on.
    InputName,
    /// `oifname`: the name of the interface through which the packet is routed.
    OutputName,
    /// `meta priority`: the traffic class. Unlike the mark, it does not affect the routing and NAT
    /// rules of other software.
    Priority,
    /// `fib saddr . iif oif`: whether the route to the packet's source uses the interface that the
    /// packet arrived on.
    ReversePath,
    /// `fib daddr type`: whether the packet's destination is local, a broadcast address or another
    /// machine.
    DestinationType,
    /// `fib saddr type`: the same for its source.
    SourceType,
    /// `ct original ip daddr` or `ip6 daddr`: where the connection was addressed before any NAT.
    OriginalDestination(Field),
    /// `meta l4proto`: the protocol after IPv6's extension headers.
    L4Proto,
    /// `meta pkttype`: whether the frame was addressed to this host, to broadcast, to a multicast
    /// group or to another host.
    PacketType,
    /// `meta mark`.
    Mark,
    /// `meta skgid`: the group of the process whose socket sends the packet.
    SocketGroup,
    /// `meta protocol`: the frame's protocol.
    Protocol,
    /// `ip frag-off & 0x3fff`: zero in packets that are not fragments.
    Ip4Fragment,
    /// `ip frag-off & 0x1fff`: zero in unfragmented packets and first fragments.
    Ip4FragmentOffset,
    /// `exthdr frag`: whether there is an IPv6 fragment header.
    Ip6Fragment,
    /// `meta time & mask`: the masked wall-clock time in nanoseconds since 1970. The mask must not
    /// include the lowest nine bits.
    TimeBits(u64),
    /// The last eight of these bytes, as a time. nft lists it as `meta time`.
    ///
    /// nft 1.1 refuses to add raw bytes to a set of times, and with that rule the whole of a saved
    /// ruleset, including the host's firewall. So the rule loads `meta time` and then overwrites it
    /// with a load that starts in an earlier register, which nft does not notice. A rule that was
    /// loaded from text really uses the current time.
    TimeAtEndOf(RawField),
}

impl From<Field> for Expr {
    fn from(field: Field) -> Self {
        Self::Field(field)
    }
}

impl From<RawField> for Expr {
    fn from(raw: RawField) -> Self {
        Self::Raw(raw)
    }
}

/// Bytes of the packet that nft has no name for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RawField {
    /// The header that the offset is relative to.
    pub base: Base,
    /// Offset of the first byte from `base`.
    pub offset: u32,
    /// Length in bytes.
    pub len: u32,
}

/// The header that the offset of a payload expression is relative to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Base {
    /// The Ethernet header, `@ll`.
    Link,
    /// The IP, IPv6 or ARP header, `@nh`.
    Network,
    /// The transport header, `@th`. Beware of fragments that lack this header: on netdev hooks,
    /// kernel 6.18 still reads up to four bytes from that position, and only fails for longer
    /// reads.
    Transport,
}

/// Packet bytes, identified by field name or by offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// A named header field.
    Field(Field),
    /// Raw bytes.
    Raw(RawField),
}

impl From<Field> for Part {
    fn from(field: Field) -> Self {
        Self::Field(field)
    }
}

impl From<RawField> for Part {
    fn from(raw: RawField) -> Self {
        Self::Raw(raw)
    }
}

/// The input to a hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HashInput {
    /// One field.
    One(Part),
    /// `bytes & 255.255.255.0`: an IPv4 address with its last byte zeroed.
    Masked(Part),
    /// A concatenation of two fields, each zero-padded to a multiple of four bytes.
    Both(Part, Part),
}

/// Header fields by their nft names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Field {
    EtherDaddr,
    EtherSaddr,
    IpSaddr,
    IpDaddr,
    IpLength,
    IpProtocol,
    Ip6Saddr,
    Ip6Daddr,
    Ip6Length,
    Ip6NextHeader,
    ArpSaddrEther,
    ArpSaddrIp,
    ArpDaddrIp,
    IcmpType,
    Icmpv6Type,
    /// The source port, for any protocol that has ports.
    ThSport,
    /// The destination port, for any protocol that has ports.
    ThDport,
    TcpSport,
    TcpDport,
    UdpSport,
    UdpDport,
}

/// A constant to compare with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// An Ethernet address.
    Mac(MacAddr),
    /// An IPv4 address.
    Ipv4(Ipv4Addr),
    /// An IPv6 address.
    Ipv6(Ipv6Addr),
    /// A one-byte value with its symbolic name in nft.
    Named(u8, &'static str),
    /// A two-byte value with its symbolic name in nft.
    Named2(u16, &'static str),
    /// A four-byte value in host byte order, with its symbolic name in nft.
    Named4(u32, &'static str),
    /// A 16-bit number.
    Number2(u16),
    /// A number in host byte order, printed in hexadecimal.
    Number(u32),
    /// Raw bytes, written as one hexadecimal number.
    Raw(Vec<u8>),
    /// Two zero bytes.
    Zero,
    /// Four zero bytes.
    Zero4,
    /// Absence of a header.
    Missing,
    /// Presence of a header or a route.
    Exists,
    /// The opposite of [`Self::Exists`].
    NoRoute,
    /// An interface name.
    Name(String),
}

/// A rule's decision about a packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The packet leaves the table and continues through the network stack.
    Accept,
    /// The packet is dropped.
    Drop,
    /// Evaluation continues in another chain and does not return.
    Goto(String),
    /// Evaluation continues in another chain and then returns to the next rule.
    Jump(String),
    /// Evaluation returns to the rule after the jump.
    Return,
    /// Evaluation continues with the rule's next statement. This is only of use in a map.
    Continue,
}
