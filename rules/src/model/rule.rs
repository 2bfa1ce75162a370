//! Rules: their tests of a packet, and their actions.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::Duration,
};

use super::MacAddr;

/// One rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// Reason for the rule: the comment line above it in the text. Not known to the kernel.
    pub why: String,
    /// Short form of the reason that the kernel keeps with the rule and `nft list ruleset` shows. Packets do not run
    /// through it, so it costs nothing.
    pub comment: Option<String>,
    /// Statements, evaluated from left to right until one does not match.
    pub statements: Vec<Statement>,
}

/// A part of a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Statement {
    /// `left op right`: goes on if it holds.
    Compare(Expr, Op, Value),
    /// `expr @set`: goes on if the set has the value.
    In(Expr, String),
    /// `expr vmap @map`: the verdict that the map has for the value; goes on if it has none.
    Vmap(Expr, String),
    /// `add @set { expr }`: adds the value to the set; goes on unless the set is full.
    Add(String, Expr),
    /// `update @set { expr }`: the same, and its time begins anew.
    Update(String, Expr),
    /// `update @map { expr : number }`: maps the value to the number and restarts its time; goes on unless the map is
    /// full. An existing number stays. Without a time the map's own applies.
    Keep(String, Expr, u32, Option<Duration>),
    /// `delete @map { expr : number }`: removes the value from the map; goes on in any case.
    Forget(String, Expr, u32),
    /// `field set address`: writes into the packet.
    SetMac(Field, MacAddr),
    /// `@base,offset,length set bytes`: writes a field that nft has no name for. No checksum is updated.
    SetRaw(RawField, Vec<u8>),
    /// `field set expr map @map`: writes the address that the map has for the value; goes on only if there is one.
    SetMacFrom(Field, Expr, String),
    /// `meta pkttype set host`: as if the frame had been sent to this host's own address.
    SetSentToHost,
    /// `meta mark set number`.
    SetMark(u32),
    /// `meta priority set number`.
    SetPriority(u32),
    /// `meta mark set expr`; goes on only if the value can be had.
    SetMarkFrom(Expr),
    /// `meta mark set expr map @map`; goes on only if the map has something for the value.
    SetMarkBy(Expr, String),
    /// `tcp flags syn / fin,syn,rst,ack`: goes on with TCP segments that ask for a new connection.
    TcpOpening,
    /// `tcp flags fin,rst`: goes on with TCP segments that end a connection, or one direction of it.
    TcpClosing,
    /// `tcp flags != syn / fin,syn,rst,ack`: goes on with TCP segments that do not ask for a new connection.
    /// Beware of later fragments, of which the kernel reads some byte or other.
    NoTcpOpening,
    /// `ct state established,related`: goes on with packets of a connection that conntrack knows.
    Known,
    /// `ct status assured`: goes on with packets of a connection whose handshake is complete, be it by this one.
    Assured,
    /// `ct direction reply`: goes on with packets from the end that did not open the connection.
    Answering,
    /// `ct label set 110`: marks the connection as one that this host's own program has begun with this host.
    BeginHere,
    /// `ct label 110`: goes on with packets of such a connection.
    BegunHere,
    /// `ct status dnat`: goes on with packets of a connection whose destination was translated.
    Translated,
    /// `dnat to address`, or `address:port`: the connection's packets go there from now on. The end of the rule.
    Translate(IpAddr, Option<u16>),
    /// `dnat to :port`: changes only the port. Must follow a test of the protocol. The end of the rule.
    TranslatePort(u16),
    /// `snat to address`, or `address:port`: the connection's packets come from there from now on. The end of the rule.
    TranslateSource(IpAddr, Option<u16>),
    /// `masquerade`: the connection's packets leave with this host's own address as their source. The end of the rule.
    Masquerade,
    /// `notrack`: conntrack ignores the packet.
    NoTrack,
    /// `fwd to iif`: sends the frame out as it stands, by the device that it came in by. The end of the rule.
    ForwardBack,
    /// `fwd to index`: sends the frame out through the interface with this index. The end of the rule.
    ///
    /// The index is written as a number generator with one value. nft would list a plain index as the interface's name, and a
    /// saved ruleset would then fail to load, with the host's firewall, wherever that interface does not exist yet.
    ForwardTo(u32),
    /// `dup to iif`: sends a copy of the frame out as it stands, by the device that it came in by; goes on.
    CopyBack,
    /// `limit rate number/second burst number packets`: goes on for up to this many packets a second.
    Limit(u32),
    /// Counts packets and bytes.
    Counter,
    /// The end of the rule.
    Verdict(Verdict),
}

/// How two values are compared, byte by byte in network order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// Equal; nft leaves the sign away.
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
    /// Two such fields, one after the other.
    FieldPair(Field, Field),
    /// Bytes that nft has no name for.
    Raw(RawField),
    /// `@base,offset,length & mask`: some bits of two such bytes.
    Bits(RawField, u16),
    /// `@base,offset,length & mask`: some bits of four such bytes, which the kernel works out faster than those of two.
    Bits4(RawField, u32),
    /// Two runs of bytes, one after the other.
    RawPair(RawField, RawField),
    /// `meta l4proto . th dport`: the protocol, and the port that the packet goes to.
    ProtocolPort,
    /// `meta l4proto . th sport`: the protocol, and the port that the packet comes from.
    ProtocolFromPort,
    /// `jhash of mod modulus seed seed`: `(jhash(bytes, seed) * modulus) >> 32`.
    Jhash {
        /// Input of the hash, bytes as on the wire.
        of: Hashed,
        /// Upper limit of the result, exclusive.
        modulus: u32,
        /// Initial value of the hash.
        seed: u32,
    },
    /// `iif`: the index of the device that the packet came in by.
    InputDevice,
    /// `iifname`: the name of that device.
    InputName,
    /// `oifname`: the name of the interface through which the packet is routed.
    OutputName,
    /// `meta priority`: the traffic class. Unlike the mark, it means nothing to other programs' routing and NAT rules.
    Priority,
    /// `fib saddr . iif oif`: whether the host sends to the packet's source by the device that it came in by.
    RoutedBack,
    /// `meta l4proto`: the protocol after IPv6's extension headers.
    L4Proto,
    /// `meta pkttype`: kind of address that the frame was sent to: this host, broadcast, multicast, another host.
    PacketType,
    /// `meta mark`.
    Mark,
    /// `meta skgid`: the group of the process whose socket sends the packet.
    SocketGroup,
    /// `meta protocol`: the frame's protocol.
    Protocol,
    /// `ip frag-off & 0x3fff`: zero in packets that are not fragments.
    Ip4Fragment,
    /// `ip frag-off & 0x1fff`: zero in packets that are whole and in first fragments.
    Ip4FragmentOffset,
    /// `exthdr frag`: whether there is an IPv6 fragment header.
    Ip6Fragment,
    /// `meta time & mask`: some bits of the wall-clock time in nanoseconds since 1970, none of the lowest nine.
    TimeBits(u64),
}

/// Bytes of the packet that nft has no name for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RawField {
    /// Header from which the offset counts.
    pub base: Base,
    /// First byte, counted from `base`.
    pub offset: u32,
    /// Length in bytes.
    pub len: u32,
}

/// Header from which the offset of a payload expression counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Base {
    /// The Ethernet header, `@ll`.
    Link,
    /// The IP, IPv6 or ARP header, `@nh`.
    Network,
    /// The header after that, `@th`. Beware of fragments that have no such header: on netdev hooks, kernel
    /// 6.18 reads up to four bytes of it there all the same, and refuses more.
    Transport,
}

/// Bytes of the packet, by name or by place.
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

/// Input of a hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hashed {
    /// One field.
    One(Part),
    /// `bytes & 255.255.255.0`: an IPv4 address without its last byte, which is zero.
    Masked(Part),
    /// Two fields, one after the other, each filled up to a multiple of four bytes with zeros.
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
    /// The port that a packet comes from, of any protocol that has ports.
    ThSport,
    /// The port that a packet goes to, likewise.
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
    /// A value of one byte with the name that nft gives it.
    Named(u8, &'static str),
    /// The same, of two bytes.
    Named2(u16, &'static str),
    /// A number of two bytes.
    Number2(u16),
    /// A number in the machine's order, written in hexadecimal.
    Number(u32),
    /// Raw bytes, written as one hexadecimal number.
    Raw(Vec<u8>),
    /// Two bytes that are zero.
    Zero,
    /// Four bytes that are zero.
    Zero4,
    /// Absence of a header.
    Missing,
    /// Presence of a header or a route.
    Exists,
    /// The name of a network device.
    Name(String),
}

/// Decision of a rule about a packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The packet leaves the table and goes on its way.
    Accept,
    /// The packet is dropped.
    Drop,
    /// The packet goes to another chain and does not return.
    Goto(String),
    /// The packet goes to another chain, and then to the next rule.
    Jump(String),
    /// The packet goes back to the rule after the jump.
    Return,
}
