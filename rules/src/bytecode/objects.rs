//! Maps sets and hooks to the kernel's types, lengths, flags and numbers.

use std::ffi::CStr;

use nftnl::nftnl_sys::libc;

use crate::model::*;

/// nft's type IDs for set keys, from its datatype.h.
const TYPE_INTEGER: u32 = 4;
const TYPE_IPADDR: u32 = 7;
const TYPE_IP6ADDR: u32 = 8;
const TYPE_ETHERADDR: u32 = 9;
const TYPE_INET_PROTOCOL: u32 = 12;
const TYPE_INET_SERVICE: u32 = 13;
const TYPE_ICMP_TYPE: u32 = 14;
const TYPE_MARK: u32 = 19;
const TYPE_CLASSID: u32 = 23;
const TYPE_ICMP6_TYPE: u32 = 29;
const TYPE_TIME: u32 = 43;
const TYPE_IFNAME: u32 = 41;
/// Number of bits per component in the type ID of a concatenated key.
const TYPE_BITS: u32 = 6;
/// From linux/netfilter_arp.h.
const NF_ARP_IN: u32 = 0;
const NF_ARP_OUT: u32 = 1;

impl KeyType {
    /// Returns nft's ID for this type. The kernel stores it without interpreting it.
    pub fn number(self) -> u32 {
        match self {
            Self::Ipv4 => TYPE_IPADDR,
            Self::Ipv6 => TYPE_IP6ADDR,
            Self::Time => TYPE_TIME,
            Self::InterfaceName => TYPE_IFNAME,
            Self::Mac => TYPE_ETHERADDR,
            Self::Mark => TYPE_MARK,
            Self::Priority => TYPE_CLASSID,
            Self::IcmpType => TYPE_ICMP_TYPE,
            Self::Icmpv6Type => TYPE_ICMP6_TYPE,
            Self::Slice { .. } | Self::Raw(_) | Self::RawPorts(_) => TYPE_INTEGER,
            Self::Ports => TYPE_INET_SERVICE,
            Self::RawPair(first, second) => {
                let parts = [first, second].into_iter().flat_map(sized_types);
                parts.fold(0, |number, part| number << TYPE_BITS | part)
            }
            Self::Protocol => TYPE_INET_PROTOCOL,
            Self::ProtocolPort => TYPE_INET_PROTOCOL << TYPE_BITS | TYPE_INET_SERVICE,
            Self::Ipv4Port => TYPE_IPADDR << TYPE_BITS | TYPE_INET_SERVICE,
            Self::Ipv6Port => TYPE_IP6ADDR << TYPE_BITS | TYPE_INET_SERVICE,
        }
    }

    /// Whether a set in the kernel can have this ID and still be of this type. nft gives a pair of raw
    /// fields another ID than we do, and so did release 0.11.0.
    pub(crate) fn may_have_number(self, number: u32) -> bool {
        const INTEGER_PAIR: u32 = TYPE_INTEGER << TYPE_BITS | TYPE_INTEGER;
        number == self.number() || (matches!(self, Self::RawPair(..)) && number == INTEGER_PAIR)
    }

    /// Length of a key in bytes.
    #[allow(clippy::len_without_is_empty)]
    pub fn len(self) -> u32 {
        match self {
            Self::Ipv4 | Self::Mark | Self::Priority | Self::Slice { .. } => 4,
            Self::Ipv6 | Self::InterfaceName => 16,
            Self::Mac => 6,
            Self::IcmpType | Self::Icmpv6Type | Self::Protocol => 1,
            Self::Ports => 2,
            Self::Raw(field) | Self::RawPorts(field) => field.len,
            Self::RawPair(a, b) => a.len.next_multiple_of(4) + b.len.next_multiple_of(4),
            Self::Time | Self::ProtocolPort | Self::Ipv4Port => 8,
            Self::Ipv6Port => 20,
        }
    }
}

/// Returns types of a fixed size that together cover a raw field in a concatenation.
///
/// nft 1.0.2 cannot read a `typeof` with raw fields, and splits the elements by the type's ID instead.
/// It aborts when it sorts parts of the type `integer`, which has no size. Later versions ignore the ID.
fn sized_types(field: RawField) -> Vec<u32> {
    match field.len {
        1 => vec![TYPE_INET_PROTOCOL],
        2 => vec![TYPE_INET_SERVICE],
        len => vec![TYPE_MARK; len.div_ceil(4) as usize],
    }
}

impl Set {
    /// Returns the kernel flags for this set.
    pub(crate) fn flags(&self) -> u32 {
        let mut flags = 0;
        if self.timeout != Timeout::Never {
            flags |= libc::NFT_SET_TIMEOUT;
        }
        if self.key.is_interval() {
            flags |= libc::NFT_SET_INTERVAL;
        }
        if self.data.is_some() {
            flags |= libc::NFT_SET_MAP;
        }
        if self.filled != ElementSource::ByCommits {
            flags |= libc::NFT_SET_EVAL;
        }
        flags as u32
    }
}

impl DataType {
    /// Returns nft's ID for this type and its length in bytes.
    pub(crate) fn number_and_len(self) -> (u32, u32) {
        match self {
            // NFT_DATA_VERDICT from linux/netfilter/nf_tables.h, and the size of a verdict.
            Self::Verdict => (0xffff_ff00, 16),
            Self::Mac => (TYPE_ETHERADDR, 6),
            Self::Mark => (TYPE_MARK, 4),
        }
    }
}

impl HookPoint {
    /// Returns the kernel's chain type for this hook.
    pub(crate) fn kind(&self) -> &'static CStr {
        match self {
            Self::Dnat | Self::OutputDnat | Self::Snat => c"nat",
            _ => c"filter",
        }
    }
}

impl Hook {
    /// Returns the kernel's hook number. Note that `NF_INET_INGRESS` belongs to a different family.
    pub(crate) fn number(&self) -> u32 {
        match self.place {
            HookPoint::Ingress(_) => 0,
            HookPoint::Egress(_) => 1,
            HookPoint::Input => libc::NF_INET_LOCAL_IN as u32,
            HookPoint::Prerouting | HookPoint::Dnat => libc::NF_INET_PRE_ROUTING as u32,
            HookPoint::Postrouting | HookPoint::Snat => libc::NF_INET_POST_ROUTING as u32,
            HookPoint::Forward => libc::NF_INET_FORWARD as u32,
            HookPoint::Output | HookPoint::OutputDnat => libc::NF_INET_LOCAL_OUT as u32,
            HookPoint::ArpInput => NF_ARP_IN,
            HookPoint::ArpOutput => NF_ARP_OUT,
        }
    }

    /// Returns the interface of a netdev hook.
    pub(crate) fn interface(&self) -> Option<&str> {
        match &self.place {
            HookPoint::Ingress(device) | HookPoint::Egress(device) => Some(device),
            _ => None,
        }
    }
}
