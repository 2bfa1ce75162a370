//! A ruleset as plain ordered data, for the text printer and for netlink.
//!
//! The vocabulary is nft's own, cut down to the part that onemac uses. VIPs and slices get their meaning in `wanted`;
//! only `netlink` touches a kernel.

mod rule;

use std::{
    collections::BTreeMap,
    fmt,
    net::{Ipv4Addr, Ipv6Addr},
    time::Duration,
};

pub use self::rule::*;

/// Name of an agent's tables, which hold every object that it makes in nftables. Further agents of a host add `-NAME`.
pub const TABLE: &str = "onemac";

/// Whether a table of this name belongs to any agent.
pub fn is_agents_table(name: &str) -> bool {
    name.split('-').next() == Some(TABLE)
}

/// Counter of a rule.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counter {
    pub packets: u64,
    pub bytes: u64,
}

/// The counters of each chain, in the order of its rules.
pub(crate) type Counters = BTreeMap<String, Vec<Counter>>;

/// An Ethernet address, six bytes as on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct MacAddr(pub [u8; 6]);

impl fmt::Display for MacAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

impl MacAddr {
    /// Whether frames to it are for a group: no device has such an address, and none sends from one.
    pub fn is_group(self) -> bool {
        self.0[0] & 1 != 0
    }
}

impl From<[u8; 6]> for MacAddr {
    fn from(bytes: [u8; 6]) -> Self {
        Self(bytes)
    }
}

/// All nftables objects that onemac needs, in the order in which they are made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ruleset {
    /// The project's own tables. Others' tables are never named here.
    pub tables: Vec<Table>,
}

/// The protocol family of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Family {
    /// Chains on one network device, before and after everything else the kernel does.
    Netdev,
    /// Chains in the path of IPv4 and IPv6 packets.
    Inet,
    /// Chains in the path of ARP packets.
    Arp,
    /// Chains in the path of IPv4 packets; only others have such tables.
    Ip,
    /// The same for IPv6.
    Ip6,
}

/// One table: sets first, then chains, as `nft list` shows them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table {
    /// Family of all its chains.
    pub family: Family,
    /// Its name, unique within the family.
    pub name: String,
    /// One line for the reader of `nft list ruleset`, at most 127 bytes.
    pub comment: String,
    /// Named sets.
    pub sets: Vec<Set>,
    /// Chains; a chain may be named by rules that stand before it.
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
    /// In a map, the type of its data, which every element has; `None` for a plain set.
    pub data: Option<DataType>,
    /// Source of its elements.
    pub filled: Filled,
    /// One line for the reader of `nft list ruleset`, at most 127 bytes.
    pub comment: String,
    /// Purpose of the set: the comment line above it in the text.
    pub why: String,
    /// Its elements, without duplicates.
    pub elements: Vec<Element>,
}

/// Source of the elements of a set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Filled {
    /// Transactions.
    ByCommits,
    /// Rules, while packets pass. Such elements are neither compared nor removed.
    ByPackets,
    /// Both. Such elements are not compared: there may be others a moment later.
    ByBoth,
}

/// Whether the elements of a set expire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timeout {
    /// No element expires.
    Never,
    /// Elements that have a time of their own expire.
    Some,
    /// All elements expire, after this time unless they have their own; whole milliseconds.
    All(Duration),
}

/// Type of the data of a map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataType {
    /// Verdicts.
    Verdict,
    /// Ethernet addresses: `ether daddr`.
    Mac,
    /// Numbers: `mark`.
    Mark,
}

/// Type of the keys of a set: it decides the kernel's key length and how nft shows the elements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyType {
    /// `type ipv4_addr`
    Ipv4,
    /// `type ipv6_addr`
    Ipv6,
    /// `typeof meta time`: wall-clock time, nanoseconds since 1970.
    Time,
    /// `type iface_index`
    Device,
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
    /// A 32-bit number below `of`, as `jhash … mod of` yields it.
    ///
    /// nft checks types: only a set or map of plain integers may follow `jhash`, and such a one can only be
    /// declared with `typeof` an expression that has that type. `typeof jhash …` makes nft 1.0.6 crash
    /// when it lists the set, and `type mark` is refused when the text is loaded, so the text says
    /// `typeof numgen inc mod S`: a number generator over the same range.
    Slice {
        /// Number of slices, S.
        of: u32,
    },
    /// Raw bytes of the packet, `typeof @base,offset,length`.
    Raw(RawField),
    /// Two such fields, one after the other, each filled up to a multiple of four bytes.
    RawPair(RawField, RawField),
    /// `type inet_proto`
    Protocol,
    /// `type inet_proto . inet_service`
    ProtocolPort,
    /// `type ipv4_addr . inet_service`
    Ipv4Port,
    /// `type ipv6_addr . inet_service`
    Ipv6Port,
}

/// A protocol that has ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[allow(missing_docs)]
pub enum Protocol {
    Tcp,
    Udp,
}

impl Protocol {
    /// Its number in IP headers.
    pub fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
        }
    }

    /// Its name as nft shows it.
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
    /// Its key; the variant must fit the set's [`KeyType`].
    pub key: Key,
    /// Time from the commit to its expiry, in whole milliseconds; `None` is for ever.
    pub timeout: Option<Duration>,
    /// In a map, the data of the key; the variant must fit the set's [`DataType`].
    pub data: Option<Data>,
}

/// Data of a key in a map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Data {
    /// Verdict for packets with this key.
    Verdict(Verdict),
    /// An Ethernet address.
    Mac(MacAddr),
    /// A number.
    Mark(u32),
}

/// A key of a set.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Key {
    /// An IPv4 address.
    Ipv4(Ipv4Addr),
    /// An IPv6 address.
    Ipv6(Ipv6Addr),
    /// Wall-clock time, nanoseconds since 1970, a multiple of 512.
    UnixNs(u64),
    /// A network device by its index.
    DeviceIndex(u32),
    /// An Ethernet address.
    Mac(MacAddr),
    /// The number of a slice.
    Slice(u32),
    /// A value of one byte with the name that nft gives it.
    Named(u8, &'static str),
    /// A number in the machine's order.
    Mark(u32),
    /// Raw bytes.
    Raw(Vec<u8>),
    /// Two runs of raw bytes.
    RawPair(Vec<u8>, Vec<u8>),
    /// A protocol, and a port of it.
    ProtocolPort(Protocol, u16),
    /// An IPv4 address, and a port there.
    Ipv4Port(Ipv4Addr, u16),
    /// An IPv6 address, and a port there.
    Ipv6Port(Ipv6Addr, u16),
}

/// A chain of rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain {
    /// Its name, unique within the table.
    pub name: String,
    /// Hook at which packets enter the chain; `None` for a chain that rules go to.
    pub hook: Option<Hook>,
    /// One line for the reader of `nft list ruleset`, at most 127 bytes.
    pub comment: String,
    /// Purpose of the chain: the comment line above it in the text.
    pub why: String,
    /// Its rules, in order.
    pub rules: Vec<Rule>,
}

/// The place in the packets' path where a base chain stands. The policy is always accept: a rule of ours that
/// is missing must not cut the host off.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hook {
    /// The hook, with its device.
    pub place: Place,
    /// Order among the chains of the same hook, lower first.
    pub priority: i32,
}

/// The hooks that we use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Place {
    /// netdev: frames that the device of that name has received.
    Ingress(String),
    /// netdev: frames that the device of that name is about to send. Needs kernel 5.16.
    Egress(String),
    /// inet: packets that have come in, before routing.
    Prerouting,
    /// inet: packets for this host, after routing.
    Input,
    /// inet: packets that are about to leave, forwarded ones included.
    Postrouting,
    /// inet: packets that this host has made.
    Output,
    /// inet: the first packets of connections that have come in, where their destination may be changed.
    Translation,
    /// inet: the same packets just before they leave, where their source may be changed.
    Masquerading,
    /// arp: packets that have come in.
    ArpInput,
    /// arp: packets that this host has made.
    ArpOutput,
}

/// A change of the elements of a set or map. The data of an element cannot be changed in place: it is removed and added again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Edit {
    pub set: String,
    pub key: KeyType,
    /// Whether all elements are removed first, known or not; needed where elements may have expired.
    pub flush: bool,
    /// Elements to remove; each must be there.
    pub out: Vec<Element>,
    pub into: Vec<Element>,
}

impl Edit {
    pub(crate) fn is_empty(&self) -> bool {
        !self.flush && self.out.is_empty() && self.into.is_empty()
    }
}

/// A chain that comes or goes while the rest of its table stays. No rule may lead to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ChainEdit {
    Add(Chain),
    Remove(String),
}

impl Family {
    /// Its name in nft syntax.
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
    /// The table of that family and name.
    pub fn table(&self, family: Family, name: &str) -> Option<&Table> {
        self.tables.iter().find(|t| t.family == family && t.name == name)
    }
}

impl Table {
    /// The set of that name.
    pub fn set(&self, name: &str) -> Option<&Set> {
        self.sets.iter().find(|s| s.name == name)
    }

    /// The chain of that name.
    pub fn chain(&self, name: &str) -> Option<&Chain> {
        self.chains.iter().find(|c| c.name == name)
    }
}
