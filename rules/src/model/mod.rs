//! Represents a ruleset as plain ordered data, used by both the text printer and the netlink
//! encoder.
//!
//! The terminology is that of nft, reduced to the subset that onemac uses. VIPs and slices are only
//! given meaning in `wanted`, and only `netlink` talks to the kernel.

mod ports;
mod rule;

use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::Duration,
};

pub use self::ports::{PortRange, PortScope};
pub use self::rule::*;

/// Name of the agent's tables, which hold all nftables objects that it creates. Additional
/// instances on a host append `-NAME`.
pub const TABLE: &str = "onemac";

/// Whether a table of this name belongs to any agent.
pub fn is_agent_table(name: &str) -> bool {
    let name = name.trim_end().strip_suffix(GUARD_SUFFIX).unwrap_or(name);
    name.split('-').next() == Some(TABLE)
}

const GUARD_SUFFIX: &str = "_guard";

/// Returns the name of the reset guard that belongs to the tables of this name.
///
/// It ends in a space, which nft prints unquoted. A saved ruleset thus names another table. With
/// the same name, the kernel would reject the whole file, because only its owner may change a table.
pub(crate) fn guard_table_name(table: &str) -> String {
    format!("{table}{GUARD_SUFFIX} ")
}

/// Whether the table of this name belongs to the socket that creates it (`flags owner`).
pub(crate) fn is_owned_table(name: &str) -> bool {
    name.ends_with(' ')
}

/// The values of a rule's counter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counter {
    pub packets: u64,
    pub bytes: u64,
}

/// The counters of each chain, in rule order.
pub(crate) type Counters = BTreeMap<String, Vec<Counter>>;

/// An Ethernet address, as six bytes in network order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct MacAddr(pub [u8; 6]);

impl fmt::Display for MacAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

impl MacAddr {
    /// Whether this is a multicast or broadcast address. Such an address is never assigned to an
    /// interface or used as a source.
    pub fn is_multicast(self) -> bool {
        self.0[0] & 1 != 0
    }
}

impl From<[u8; 6]> for MacAddr {
    fn from(bytes: [u8; 6]) -> Self {
        Self(bytes)
    }
}

/// All nftables objects that onemac needs, in creation order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ruleset {
    /// onemac's own tables. Tables of other software never appear here.
    pub tables: Vec<Table>,
}

/// The protocol family of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Family {
    /// Chains attached to one interface, which run before and after all other kernel processing.
    Netdev,
    /// Chains in the path of IPv4 and IPv6 packets.
    Inet,
    /// Chains in the path of ARP packets.
    Arp,
    /// Chains in the path of IPv4 packets.
    Ip,
    /// Chains in the path of IPv6 packets.
    Ip6,
}

/// A table. Sets come before chains, as in the output of `nft list`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table {
    /// Family of all its chains.
    pub family: Family,
    /// Its name, unique within the family.
    pub name: String,
    /// A one-line comment shown by `nft list ruleset`, at most 127 bytes.
    pub comment: String,
    /// Named sets.
    pub sets: Vec<Set>,
    /// The chains. A rule may refer to a chain that is defined later.
    pub chains: Vec<Chain>,
}

/// A named set of keys, or a map from keys to data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Set {
    /// Its name, unique within the table.
    pub name: String,
    /// Type of its keys.
    pub key: KeyType,
    /// Maximum number of elements. A declared size lets the kernel choose a fixed hash.
    pub size: Option<u32>,
    /// Whether its elements may expire.
    pub timeout: Timeout,
    /// The data type of a map, in which every element has data, or `None` for a plain set.
    pub data: Option<DataType>,
    /// How elements are added to the set.
    pub filled: ElementSource,
    /// A one-line comment shown by `nft list ruleset`, at most 127 bytes.
    pub comment: String,
    /// The purpose of the set, printed as a comment above it in the text output.
    pub why: String,
    /// Its elements, without duplicates.
    pub elements: Vec<Element>,
}

/// How elements are added to a set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ElementSource {
    /// Elements are added by transactions.
    ByCommits,
    /// Elements are added by rules as packets pass. They are neither compared nor removed.
    ByPackets,
    /// Elements are added in both ways. They are not compared, because they can change at any
    /// moment.
    ByBoth,
}

/// Whether the elements of a set expire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timeout {
    /// No element expires.
    Never,
    /// Only elements with their own timeout expire.
    Some,
    /// All elements expire after this duration, in whole milliseconds, unless they have their own
    /// timeout.
    All(Duration),
}

/// The data type of a map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataType {
    /// Verdicts.
    Verdict,
    /// Ethernet addresses: `ether daddr`.
    Mac,
    /// Numbers: `mark`.
    Mark,
}

/// The key type of a set, which determines the key length in the kernel and how nft displays the
/// elements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyType {
    /// `type ipv4_addr`
    Ipv4,
    /// `type ipv6_addr`
    Ipv6,
    /// `typeof meta time`: wall-clock time, nanoseconds since 1970.
    Time,
    /// `type ifname`. Keys of the type `iface_index` are listed as names too, but can be loaded
    /// again only while those interfaces exist.
    InterfaceName,
    /// `type ether_addr`
    Mac,
    /// `type mark`
    Mark,
    /// `type classid`: values of `meta priority`.
    Priority,
    /// `type icmp_type`
    IcmpType,
    /// `type icmpv6_type`
    Icmpv6Type,
    /// A 32-bit number below `of`, as produced by `jhash … mod of`.
    ///
    /// nft checks types, so `jhash` can only be looked up in a set or map of plain integers, which
    /// must be declared as the `typeof` an expression of that type. `typeof jhash …` crashes nft
    /// 1.0.6 when it lists the set, and `type mark` is rejected when the text is loaded. The text
    /// therefore uses `typeof numgen inc mod S`, a number generator with the same range.
    Slice {
        /// Number of slices, S.
        of: u32,
    },
    /// Raw bytes of the packet, `typeof @base,offset,length`.
    Raw(RawField),
    /// A concatenation of two raw fields, each padded to a multiple of four bytes.
    RawPair(RawField, RawField),
    /// `type inet_proto`
    Protocol,
    /// `type inet_proto . inet_service`
    ProtocolPort,
    /// `type ipv4_addr . inet_service`
    Ipv4Port,
    /// `type ipv6_addr . inet_service`
    Ipv6Port,
    /// Ranges of ports: `type inet_service` with `flags interval`.
    Ports,
    /// Ranges of ports in a raw field: `typeof @base,offset,16` with `flags interval`.
    RawPorts(RawField),
}

impl KeyType {
    /// Whether the keys are ranges.
    pub(crate) fn is_interval(self) -> bool {
        matches!(self, Self::Ports | Self::RawPorts(_))
    }
}

/// A protocol that has ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[allow(missing_docs)]
pub enum Protocol {
    Tcp,
    Udp,
}

impl Protocol {
    /// Returns the IP protocol number.
    pub fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
        }
    }

    /// Returns the protocol's name in nft syntax.
    pub fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        }
    }
}

/// One element of a set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Element {
    /// The key, whose variant must match the set's [`KeyType`].
    pub key: Key,
    /// Time from the commit until the element expires, in whole milliseconds, or `None` if it never
    /// expires.
    pub timeout: Option<Duration>,
    /// The data of a map element, whose variant must match the set's [`DataType`].
    pub data: Option<Data>,
}

impl Element {
    /// Creates a permanent element of a plain set.
    pub(crate) fn plain(key: Key) -> Self {
        Self {
            key,
            timeout: None,
            data: None,
        }
    }

    /// Creates a permanent element of a map.
    pub(crate) fn with_data(key: Key, data: Data) -> Self {
        Self {
            data: Some(data),
            ..Self::plain(key)
        }
    }

    /// Creates a permanent element of a verdict map.
    pub(crate) fn with_verdict(key: Key, verdict: Verdict) -> Self {
        Self::with_data(key, Data::Verdict(verdict))
    }
}

/// The value associated with a key in a map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Data {
    /// Verdict for packets with this key.
    Verdict(Verdict),
    /// An Ethernet address.
    Mac(MacAddr),
    /// A number.
    Mark(u32),
}

/// The key of a set element.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Key {
    /// An IPv4 address.
    Ipv4(Ipv4Addr),
    /// An IPv6 address.
    Ipv6(Ipv6Addr),
    /// Wall-clock time, nanoseconds since 1970, a multiple of 512.
    UnixNs(u64),
    /// An interface name.
    InterfaceName(String),
    /// An Ethernet address.
    Mac(MacAddr),
    /// A slice number.
    Slice(u32),
    /// A one-byte value with its symbolic name in nft.
    Named(u8, &'static str),
    /// A number in host byte order.
    Mark(u32),
    /// Raw bytes.
    Raw(Vec<u8>),
    /// A concatenation of two raw byte strings.
    RawPair(Vec<u8>, Vec<u8>),
    /// A protocol and port.
    ProtocolPort(Protocol, u16),
    /// An IPv4 address and port.
    Ipv4Port(Ipv4Addr, u16),
    /// An IPv6 address and port.
    Ipv6Port(Ipv6Addr, u16),
    /// A range of ports. In a finished ruleset, its scope is [`PortScope::Any`].
    Ports(PortScope, PortRange),
}

impl Key {
    /// Creates the key for an address of either IP version.
    pub(crate) fn address(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(address) => Self::Ipv4(address),
            IpAddr::V6(address) => Self::Ipv6(address),
        }
    }
}

/// A chain of rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain {
    /// Its name, unique within the table.
    pub name: String,
    /// The hook of a base chain, or `None` for a regular chain that is only reached by jump or
    /// goto.
    pub hook: Option<Hook>,
    /// A one-line comment shown by `nft list ruleset`, at most 127 bytes.
    pub comment: String,
    /// The purpose of the chain, printed as a comment above it in the text output.
    pub why: String,
    /// Its rules, in order.
    pub rules: Vec<Rule>,
}

/// Where a base chain is attached in the packet path. The policy is always accept, so that a
/// missing rule cannot cut the host off from the network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hook {
    /// The hook point, including the interface for netdev hooks.
    pub place: HookPoint,
    /// Priority among the chains on the same hook. Lower values run first.
    pub priority: i32,
}

/// The hooks that we use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HookPoint {
    /// netdev: frames received on the named interface.
    Ingress(String),
    /// netdev: frames about to be sent on the named interface. `fwd` works here from Linux 5.17 on.
    Egress(String),
    /// inet: incoming packets, before routing.
    Prerouting,
    /// inet: packets for this host, after routing.
    Input,
    /// inet: packets for other machines, after routing.
    Forward,
    /// inet: packets that are about to leave, forwarded ones included.
    Postrouting,
    /// inet: locally generated packets.
    Output,
    /// inet: the first packet of each incoming connection, where destination NAT can be applied.
    Dnat,
    /// inet: the same for connections that this host opens.
    OutputDnat,
    /// inet: the first packet of each connection just before it leaves, where source NAT can be
    /// applied.
    Snat,
    /// arp: incoming packets.
    ArpInput,
    /// arp: locally generated packets.
    ArpOutput,
}

impl HookPoint {
    pub(crate) fn with_priority(self, priority: i32) -> Hook {
        Hook {
            place: self,
            priority,
        }
    }
}

/// A change to the elements of a set or map. An element's data cannot be modified in place, so the
/// element is removed and added again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Edit {
    pub set: String,
    pub key: KeyType,
    /// Whether to remove all existing elements first. This is needed if elements may have expired.
    pub flush: bool,
    /// The elements to remove, all of which must exist.
    pub out: Vec<Element>,
    pub into: Vec<Element>,
}

impl Edit {
    pub(crate) fn is_empty(&self) -> bool {
        !self.flush && self.out.is_empty() && self.into.is_empty()
    }
}

/// Changes a chain without touching the rest of its table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ChainEdit {
    Add(Chain),
    /// Adds the rules to a chain that exists and is empty.
    Fill(Chain),
    /// Removes a chain to which no rule refers.
    Remove(String),
}

impl Family {
    /// Returns the family's name in nft syntax.
    pub fn name(self) -> &'static str {
        match self {
            Self::Netdev => "netdev",
            Self::Inet => "inet",
            Self::Arp => "arp",
            Self::Ip => "ip",
            Self::Ip6 => "ip6",
        }
    }
}

impl Ruleset {
    /// Returns the table with this family and name.
    pub fn table(&self, family: Family, name: &str) -> Option<&Table> {
        self.tables
            .iter()
            .find(|t| t.family == family && t.name == name)
    }
}

impl Set {
    /// Returns the chains that the elements of a verdict map lead to.
    pub(crate) fn target_chains(&self) -> impl Iterator<Item = &str> {
        self.elements
            .iter()
            .filter_map(|element| match &element.data {
                Some(Data::Verdict(verdict)) => verdict.chain(),
                _ => None,
            })
    }
}

impl Table {
    /// Returns the set with this name.
    pub fn set(&self, name: &str) -> Option<&Set> {
        self.sets.iter().find(|s| s.name == name)
    }

    /// Returns the chain with this name.
    pub fn chain(&self, name: &str) -> Option<&Chain> {
        self.chains.iter().find(|c| c.name == name)
    }
}
