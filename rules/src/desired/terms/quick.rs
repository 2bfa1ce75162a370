//! Cheap forms of the statements that most packets pass.
//!
//! The kernel loads, masks and compares aligned four-byte fields of the network and transport
//! headers inline. Anything else is a function call, including the protocol check that nft adds to
//! every named field.

use super::fields::{IP4_DADDR, IP4_PROTOCOL, IP4_SADDR, IP6_DADDR_END, IP6_SADDR_END};
use super::ip::IpTerms;
use crate::desired::slices::ports::has;
use crate::desired::{Plan, is, is_not};
use crate::model::*;

const IP_VERSION: Expr = Expr::Masked32(word(Base::Network, 0), 0xf000_0000);
const IP4_FRAGMENT_OFFSET: Expr = Expr::Masked32(word(Base::Network, 4), 0x1fff);

/// The word of the TCP header that holds the flags, and their bits in it.
const TCP_FLAGS: RawField = word(Base::Transport, 12);
const FIN: u32 = 0x01 << 16;
const SYN: u32 = 0x02 << 16;
const RST: u32 = 0x04 << 16;
const ACK: u32 = 0x10 << 16;

pub(crate) const DESTINATION_MAC: RawField = RawField {
    base: Base::Link,
    offset: 0,
    len: 6,
};
const BOTH_MACS: RawField = RawField {
    len: 12,
    ..DESTINATION_MAC
};
const SOURCE_MAC_END: RawField = word(Base::Link, 8);

impl Plan<'_> {
    /// Returns a pre-filter that matches every packet to a VIP of an IP version, and few other
    /// packets. It is cheaper than checking the IP version first.
    pub(crate) fn prefilter_to_vip(&self, version: &IpTerms) -> Option<Statement> {
        self.compare_with_vips(version, destination_end(version), Op::Eq)
    }

    /// Returns the same pre-filter for packets from a VIP.
    pub(crate) fn prefilter_from_vip(&self, version: &IpTerms) -> Option<Statement> {
        self.compare_with_vips(version, source_end(version), Op::Eq)
    }

    /// Matches the packets that fail both pre-filters, and so are neither to nor from a VIP.
    pub(crate) fn exclude_vips(&self, version: &IpTerms) -> Option<[Statement; 2]> {
        Some([
            self.compare_with_vips(version, destination_end(version), Op::Ne)?,
            self.compare_with_vips(version, source_end(version), Op::Ne)?,
        ])
    }

    /// Compares `field` with the bits that the last four bytes of all VIPs have in common, if any.
    fn compare_with_vips(&self, version: &IpTerms, field: RawField, op: Op) -> Option<Statement> {
        let ends: Vec<u32> = if version.is_v4 {
            self.vips4.iter().map(|vip| vip.to_bits()).collect()
        } else {
            self.vips6.iter().map(|vip| vip.to_bits() as u32).collect()
        };
        let first = *ends.first()?;
        let common = ends
            .iter()
            .fold(u32::MAX, |mask, end| mask & !(first ^ end));

        // nft merges comparisons of adjacent fields without a mask, which only suits `==`.
        match common {
            0 => None,
            u32::MAX if op == Op::Eq => Some(is(field, value(first))),
            _ => Some(compare_bits(field, common, op, first)),
        }
    }
}

impl IpTerms {
    /// Matches the version in the IP header. The IP stack drops a frame whose type disagrees.
    pub fn match_header(&self) -> Statement {
        is(IP_VERSION, value(self.pick([4, 6]) << 28))
    }

    /// Matches the packets of this version, except for fragments without ports.
    pub fn match_with_ports(&self) -> Vec<Statement> {
        if self.is_v4 {
            vec![self.match_header(), is(IP4_FRAGMENT_OFFSET, Value::Zero4)]
        } else {
            vec![self.match_protocol(), self.unfragmented.clone()]
        }
    }

    /// Matches the TCP segments of this version that do not open a connection.
    pub fn match_not_syn(&self) -> Vec<Statement> {
        if !self.is_v4 {
            return vec![self.match_header(), Statement::TcpNotSyn];
        }

        vec![
            self.match_header(),
            has(IP4_PROTOCOL, &[Protocol::Tcp.number()]),
            compare_bits(TCP_FLAGS, FIN | SYN | RST | ACK, Op::Ne, SYN),
        ]
    }
}

/// Compares the bits of a four-byte field that `mask` selects with the same bits of `word`.
pub(crate) fn compare_bits(field: RawField, mask: u32, op: Op, word: u32) -> Statement {
    let has_gaps = mask.leading_zeros() + mask.count_ones() + mask.trailing_zeros() < u32::BITS;
    if has_gaps {
        Statement::Compare(Expr::Filled32(field, !mask), op, value(word | !mask))
    } else {
        Statement::Compare(Expr::Masked32(field, mask), op, value(word & mask))
    }
}

/// Matches the segments that close a connection. The packet must be known to be TCP.
pub(crate) fn has_fin_or_rst() -> Statement {
    compare_bits(TCP_FLAGS, FIN | RST, Op::Ne, 0)
}

/// Matches the segments that open a connection. The packet must be known to be TCP.
pub(crate) fn is_syn() -> Statement {
    compare_bits(TCP_FLAGS, FIN | SYN | RST | ACK, Op::Eq, SYN)
}

/// Matches a server's answers to a SYN, and its resets. The packet must be known to be TCP.
pub(crate) fn has_syn_or_rst() -> Statement {
    is_not(Expr::Masked32(TCP_FLAGS, SYN | RST), Value::Zero4)
}

/// Returns a pre-filter for the frames from a MAC address.
pub(crate) fn prefilter_from_mac(mac: MacAddr) -> Statement {
    has(SOURCE_MAC_END, &mac.0[2..])
}

pub(crate) fn set_destination_mac(mac: MacAddr) -> Statement {
    Statement::SetRaw(DESTINATION_MAC, mac.0.to_vec())
}

pub(crate) fn set_macs(to: MacAddr, from: MacAddr) -> Statement {
    Statement::SetRaw(BOTH_MACS, [to.0, from.0].concat())
}

fn destination_end(version: &IpTerms) -> RawField {
    version.pick([IP4_DADDR, IP6_DADDR_END])
}

fn source_end(version: &IpTerms) -> RawField {
    version.pick([IP4_SADDR, IP6_SADDR_END])
}

pub(in crate::desired) const fn word(base: Base, offset: u32) -> RawField {
    RawField {
        base,
        offset,
        len: 4,
    }
}

pub(in crate::desired) fn value(word: u32) -> Value {
    Value::Raw(word.to_be_bytes().to_vec())
}
