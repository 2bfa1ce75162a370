//! Lowers rules to the expressions that nf_tables executes, represented as plain data.
//!
//! The expressions and registers are the same as those that nft generates for the same text, which
//! a test verifies with `nft --debug=netlink`. The exceptions are [`Expr::TimeAtEndOf`] and
//! [`Statement::IsSavedCopy`]. Attribute numbers are those of libnftnl.

mod expressions;
mod fields;
mod objects;

use std::ffi::CStr;

use nftnl::nftnl_sys::{self as sys, libc};

use self::expressions::*;
use crate::model::*;

/// A single expression, with its libnftnl name and attributes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Bytecode {
    pub name: &'static CStr,
    pub attributes: Vec<(u32, Attribute)>,
}

/// The value of an attribute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Attribute {
    /// A 32-bit integer in host byte order. libnftnl converts it as the kernel requires.
    U32(u32),
    /// An 8-bit integer.
    U8(u8),
    /// A 64-bit integer, such as a time in milliseconds.
    U64(u64),
    /// Raw bytes to compare with or write into the packet.
    Bytes(Vec<u8>),
    /// The name of a set or chain.
    Text(String),
}

use Attribute::{Bytes, Text, U8, U32};

const REG_VERDICT: u32 = libc::NFT_REG_VERDICT as u32;
/// The register that holds a statement's value.
const REG: u32 = libc::NFT_REG_1 as u32;
/// The second four-byte word of the same register.
const REG_SECOND: u32 = libc::NFT_REG32_01 as u32;
/// The first four-byte register. These registers alias the words of the 16-byte ones.
const REG_WORDS: u32 = libc::NFT_REG32_00 as u32;
/// The register for a second operand, such as map data or a NAT port.
const REG_DATA: u32 = libc::NFT_REG_2 as u32;
/// Register for the input of a hash.
const REG_HASHED: u32 = libc::NFT_REG_2 as u32;

const ETH_P_IP: u16 = 0x0800;
const ETH_P_ARP: u16 = 0x0806;
const ETH_P_IPV6: u16 = 0x86dd;
const ARPHRD_ETHER: u16 = 1;

/// The protocol match that must precede loading a header field.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Dependency {
    Ethernet,
    Ethertype(u16),
    /// An IP protocol within frames of this ethertype, or of any ethertype if `None`.
    Protocol(Option<u16>, u8),
    /// No match is needed. Ports are loaded without checking the protocol (see
    /// [`Base::Transport`]).
    Nothing,
}

/// Facts about the packet that the rule has already tested.
struct MatchedProtocols {
    family: Family,
    ethernet: bool,
    ethertype: Option<u16>,
    protocol: Option<u8>,
}

impl Rule {
    /// Returns the expressions that the kernel executes for this rule.
    pub(crate) fn bytecode(&self, family: Family) -> Vec<Bytecode> {
        let mut known = MatchedProtocols {
            family,
            ethernet: false,
            ethertype: None,
            protocol: None,
        };

        let mut code = Vec::new();
        for statement in &self.statements {
            statement.lower(&mut known, &mut code);
        }
        code
    }
}

impl Statement {
    /// Appends the statement to `code`, with any protocol matches that it needs and that are not
    /// yet `known` from earlier in the rule.
    fn lower(&self, known: &mut MatchedProtocols, code: &mut Vec<Bytecode>) {
        match self {
            Self::Compare(left, op, right) => {
                left.lower(known, code);
                code.push(compare(*op, right.bytes()));
                known.record_comparison(*left, *op, right);
            }
            Self::In(left, set) => {
                left.lower(known, code);
                code.push(lookup(set));
            }
            Self::Vmap(left, map) => {
                left.lower(known, code);
                code.push(map_lookup(map, REG_VERDICT));
            }

            Self::Add(set, key) => {
                key.lower(known, code);
                code.push(dynset(libc::NFT_DYNSET_OP_ADD, set, key.register()));
            }
            Self::Update(set, key) => {
                key.lower(known, code);
                code.push(dynset(libc::NFT_DYNSET_OP_UPDATE, set, key.register()));
            }
            Self::UpdateMap(map, key, number, time) => {
                key.lower(known, code);
                code.extend(dynset_with_data(
                    libc::NFT_DYNSET_OP_UPDATE,
                    map,
                    *number,
                    *time,
                ));
            }
            Self::DeleteFromMap(map, key, number) => {
                key.lower(known, code);
                code.extend(dynset_with_data(NFT_DYNSET_OP_DELETE, map, *number, None));
            }

            Self::SetMac(field, mac) => {
                let bytes = known.require_field(*field, code);
                code.push(immediate(Bytes(mac.0.to_vec())));
                code.push(store(bytes));
            }
            Self::SetRaw(place, bytes) => {
                code.push(immediate(Bytes(bytes.clone())));
                code.push(store(*place));
            }
            Self::SetMacFrom(field, key, map) => {
                let bytes = known.require_field(*field, code);
                key.lower(known, code);
                code.push(map_lookup(map, REG));
                code.push(store(bytes));
            }

            Self::SetPacketTypeHost => {
                code.push(immediate(Bytes(vec![PACKET_HOST])));
                code.push(set_meta(libc::NFT_META_PKTTYPE));
            }
            Self::SetPacketTypeOther => {
                code.push(immediate(Bytes(vec![libc::PACKET_OTHERHOST])));
                code.push(set_meta(libc::NFT_META_PKTTYPE));
            }
            Self::SetUrgentPointer(value) => {
                known.require(Dependency::Protocol(None, IPPROTO_TCP), code);
                code.push(immediate(Bytes(value.to_be_bytes().to_vec())));
                code.push(store_with_checksum(
                    TCP_URGENT_POINTER,
                    Some(TCP_CHECKSUM_OFFSET),
                    0,
                ));
            }
            Self::SetDestination(address) => {
                let bytes = known.require_field(Field::IpDaddr, code);
                code.push(immediate(Bytes(address.octets().to_vec())));
                code.push(store_with_checksum(
                    bytes,
                    Some(IP_CHECKSUM_OFFSET),
                    NFT_PAYLOAD_L4CSUM_PSEUDOHDR,
                ));
            }
            Self::SetMark(mark) => {
                code.push(immediate(Bytes(mark.to_ne_bytes().to_vec())));
                code.push(set_meta(libc::NFT_META_MARK));
            }
            Self::SetPriority(class) => {
                code.push(immediate(Bytes(class.to_ne_bytes().to_vec())));
                code.push(set_meta(libc::NFT_META_PRIORITY));
            }
            Self::SetMarkFrom(expr) => {
                expr.lower(known, code);
                code.push(set_meta(libc::NFT_META_MARK));
            }
            Self::SetMarkFromMap(key, map) => {
                key.lower(known, code);
                code.push(map_lookup(map, REG));
                code.push(set_meta(libc::NFT_META_MARK));
            }

            Self::TcpSyn => {
                load_tcp_flags(TCP_FIN | TCP_SYN | TCP_RST | TCP_ACK, known, code);
                code.push(compare(Op::Eq, vec![TCP_SYN]));
            }
            Self::TcpNotSyn => {
                load_tcp_flags(TCP_FIN | TCP_SYN | TCP_RST | TCP_ACK, known, code);
                code.push(compare(Op::Ne, vec![TCP_SYN]));
            }

            Self::CtEstablished => {
                let states = CT_ESTABLISHED | CT_RELATED;
                code.extend(ct_has_any(libc::NFT_CT_STATE, &states.to_ne_bytes()));
            }
            Self::Assured => {
                code.extend(ct_has_any(libc::NFT_CT_STATUS, &IPS_ASSURED.to_ne_bytes()));
            }
            Self::Translated => {
                code.extend(ct_has_any(libc::NFT_CT_STATUS, &IPS_DST_NAT.to_ne_bytes()));
            }
            Self::CtReply => {
                code.push(conntrack(libc::NFT_CT_DIRECTION));
                code.push(compare(Op::Eq, vec![CT_DIRECTION_REPLY]));
            }
            Self::SetLabel(label) => {
                code.push(immediate(Bytes(label.mask().to_vec())));
                code.push(set_conntrack(libc::NFT_CT_LABELS));
            }
            Self::HasLabel(label) => code.extend(ct_has_any(libc::NFT_CT_LABELS, &label.mask())),

            Self::Translate(address, port) => {
                code.extend(translate(NFT_NAT_DNAT, Some(*address), *port));
            }
            Self::KeepDestination(field) => {
                Expr::Field(*field).lower(known, code);
                code.push(translate_to_loaded(*field == Field::IpDaddr));
            }
            Self::TranslatePort(port) => code.extend(translate(NFT_NAT_DNAT, None, Some(*port))),
            Self::TranslateSource(address, port) => {
                code.extend(translate(NFT_NAT_SNAT, Some(*address), *port));
            }
            Self::Masquerade => code.push(without_attributes(c"masq")),
            Self::NoTrack => code.push(without_attributes(c"notrack")),

            Self::ForwardToIngress => code.extend([meta(libc::NFT_META_IIF), forward()]),
            Self::ForwardTo(index) => code.extend([constant(*index), forward()]),
            Self::DuplicateToIngress => code.extend([meta(libc::NFT_META_IIF), duplicate()]),
            Self::DuplicateTo(index) => code.extend([constant(*index), duplicate()]),
            Self::DuplicateByRoute(field) => {
                Expr::Field(*field).lower(known, code);
                code.push(duplicate_by_route());
            }
            Self::AllowFragmentation => {
                known.require(Dependency::Ethertype(ETH_P_IP), code);
                code.push(immediate(Bytes(vec![0, 0])));
                code.push(store_with_checksum(
                    IP_FRAGMENT,
                    Some(IP_CHECKSUM_OFFSET),
                    0,
                ));
            }

            // The zeros start a register earlier and cover the length, which nft does not notice.
            Self::IsSavedCopy => code.extend([
                meta_into(libc::NFT_META_LEN, REG_SECOND),
                immediate(Bytes(vec![0; 8])),
                compare_register(REG_SECOND, Op::Ne, vec![0; 4]),
            ]),
            Self::Limit { per_second, burst } => code.push(limit(*per_second, *burst)),
            Self::Counter => code.push(without_attributes(c"counter")),
            Self::Verdict(verdict) => code.push(verdict.lower()),
        }
    }
}

/// Loads the TCP flags, and clears all but `flags`.
fn load_tcp_flags(flags: u8, known: &mut MatchedProtocols, code: &mut Vec<Bytecode>) {
    known.require(Dependency::Protocol(None, IPPROTO_TCP), code);
    code.push(load(TCP_FLAGS, REG));
    code.push(mask(REG, &[flags]));
}

/// Loads the IPv4 flags and fragment offset, and clears all but `bits`.
fn load_fragment_bits(bits: u16, known: &mut MatchedProtocols, code: &mut Vec<Bytecode>) {
    known.require(Dependency::Ethertype(ETH_P_IP), code);
    code.push(load(IP_FRAGMENT, REG));
    code.push(mask(REG, &bits.to_be_bytes()));
}

impl Verdict {
    fn lower(&self) -> Bytecode {
        let mut attributes = vec![
            (sys::NFTNL_EXPR_IMM_DREG, U32(REG_VERDICT)),
            (sys::NFTNL_EXPR_IMM_VERDICT, U32(self.number())),
        ];
        if let Some(chain) = self.chain() {
            attributes.push((sys::NFTNL_EXPR_IMM_CHAIN, Text(chain.into())));
        }
        Bytecode {
            name: c"immediate",
            attributes,
        }
    }

    /// Returns the kernel's code for this verdict.
    pub(crate) fn number(&self) -> u32 {
        (match self {
            Self::Accept => libc::NF_ACCEPT,
            Self::Drop => libc::NF_DROP,
            Self::Goto(_) => libc::NFT_GOTO,
            Self::Jump(_) => libc::NFT_JUMP,
            Self::Return => libc::NFT_RETURN,
            Self::Continue => libc::NFT_CONTINUE,
        }) as u32
    }

    /// Target chain of a jump or goto.
    pub(crate) fn chain(&self) -> Option<&str> {
        match self {
            Self::Goto(chain) | Self::Jump(chain) => Some(chain),
            Self::Accept | Self::Drop | Self::Return | Self::Continue => None,
        }
    }
}

impl Expr {
    /// Returns the register in which the value starts.
    fn register(self) -> u32 {
        match self {
            Self::TimeAtEndOf(bytes) => {
                let before_time = RawField {
                    len: bytes.len - KeyType::Time.len(),
                    ..bytes
                };
                next_register(REG, before_time)
            }
            _ => REG,
        }
    }

    /// Appends the code that loads the value into the registers from `REG` on, after any protocol
    /// matches that it needs and that are not yet `known`.
    fn lower(self, known: &mut MatchedProtocols, code: &mut Vec<Bytecode>) {
        match self {
            Self::Field(field) => {
                let bytes = known.require_field(field, code);
                code.push(load(bytes, REG));
            }
            Self::FieldPair(first, second) => {
                let first = known.require_field(first, code);
                let second = known.require_field(second, code);
                code.push(load(first, REG));
                code.push(load(second, next_register(REG, first)));
            }
            Self::Raw(bytes) => code.push(load(bytes, REG)),
            Self::Masked16(bytes, bits) => {
                code.push(load(bytes, REG));
                code.push(mask(REG, &bits.to_be_bytes()));
            }
            Self::Masked32(bytes, bits) => {
                code.push(load(bytes, REG));
                code.push(mask(REG, &bits.to_be_bytes()));
            }
            Self::Filled32(bytes, bits) => {
                code.push(load(bytes, REG));
                code.push(bitwise(REG, &(!bits).to_be_bytes(), &bits.to_be_bytes()));
            }
            Self::RawPair(first, second) => {
                code.push(load(first, REG));
                code.push(load(second, next_register(REG, first)));
            }
            Self::ProtocolPort => {
                code.extend([meta(libc::NFT_META_L4PROTO), load(DPORT, REG_SECOND)]);
            }
            Self::ProtocolSourcePort => {
                code.extend([meta(libc::NFT_META_L4PROTO), load(SPORT, REG_SECOND)]);
            }
            Self::Jhash {
                of: input,
                modulus,
                seed,
                offset,
            } => {
                let len = input.lower(known, code);
                code.push(hash(len, modulus, seed, offset));
            }

            Self::InputName => code.push(meta(libc::NFT_META_IIFNAME)),
            Self::OutputName => code.push(meta(libc::NFT_META_OIFNAME)),
            Self::Priority => code.push(meta(libc::NFT_META_PRIORITY)),
            Self::ReversePath => code.push(reverse_path_check()),
            Self::DestinationType => code.push(address_type(NFTA_FIB_F_DADDR)),
            Self::SourceType => code.push(address_type(NFTA_FIB_F_SADDR)),
            Self::OriginalDestination(Field::IpDaddr) => {
                code.push(conntrack_original(NFT_CT_DST_IP));
            }
            Self::OriginalDestination(_) => code.push(conntrack_original(NFT_CT_DST_IP6)),
            Self::L4Proto => code.push(meta(libc::NFT_META_L4PROTO)),
            Self::PacketType => code.push(meta(libc::NFT_META_PKTTYPE)),
            Self::Mark => code.push(meta(libc::NFT_META_MARK)),
            Self::SocketGroup => code.push(meta(libc::NFT_META_SKGID)),
            Self::Protocol => code.push(meta(libc::NFT_META_PROTOCOL)),

            Self::Ip4Fragment => load_fragment_bits(IP_MF | IP_OFFSET, known, code),
            Self::Ip4FragmentOffset => load_fragment_bits(IP_OFFSET, known, code),
            Self::Ip6Fragment => {
                known.require(Dependency::Ethertype(ETH_P_IPV6), code);
                code.push(fragment_header_present());
            }

            // The second load overwrites the first on purpose. The first only makes nft list the
            // value as `meta time`, so that a saved ruleset can be loaded again.
            Self::TimeAtEndOf(bytes) => code.extend([
                meta_into(NFT_META_TIME_NS, self.register()),
                load(bytes, REG),
            ]),
            Self::TimeBits(bits) => {
                code.push(meta(NFT_META_TIME_NS));
                code.push(mask(REG, &bits.to_ne_bytes()));
            }
        }
    }
}

impl HashInput {
    /// Loads the input into [`REG_HASHED`], and returns its length in bytes.
    fn lower(self, known: &mut MatchedProtocols, code: &mut Vec<Bytecode>) -> u32 {
        match self {
            Self::One(part) => {
                let bytes = known.require_part(part, code);
                code.push(load(bytes, REG_HASHED));
                bytes.len
            }
            Self::Masked(part) => {
                let bytes = known.require_part(part, code);
                code.push(load(bytes, REG_HASHED));
                code.push(mask(REG_HASHED, &[0xff, 0xff, 0xff, 0]));
                bytes.len
            }
            Self::Both(first, second) => {
                let first = known.require_part(first, code);
                let second = known.require_part(second, code);
                code.push(load(first, REG_HASHED));
                code.push(load(second, next_register(REG_HASHED, first)));
                first.len.next_multiple_of(4) + second.len.next_multiple_of(4)
            }
        }
    }
}

/// From linux/netfilter/nf_tables.h. The libc crate does not define it.
pub(crate) const NFT_META_TIME_NS: i32 = 30;
/// This and the following constants are from linux/netfilter/nf_tables.h.
const NFT_CT_DST_IP: i32 = 20;
const NFT_CT_DST_IP6: i32 = 22;
const NFT_HASH_JENKINS: u32 = 0;
const NFT_NG_RANDOM: u32 = 1;
const NFT_PAYLOAD_L4CSUM_PSEUDOHDR: u32 = 1;
const NFT_LIMIT_PKTS: u32 = 0;
const NFT_BITWISE_BOOL: u32 = 0;
const NFT_FIB_RESULT_OIF: u32 = 1;
const NFTA_FIB_F_SADDR: u32 = 1 << 0;
const NFTA_FIB_F_DADDR: u32 = 1 << 1;
const NFTA_FIB_F_IIF: u32 = 1 << 3;
const NFTA_FIB_F_PRESENT: u32 = 1 << 5;
const NFT_EXTHDR_F_PRESENT: u32 = 1;
const NFT_EXTHDR_OP_IPV6: u32 = 0;
/// From linux/if_packet.h.
const PACKET_HOST: u8 = 0;
const IPPROTO_FRAGMENT: u8 = 44;
const IPPROTO_TCP: u8 = 6;
const IPPROTO_UDP: u8 = 17;
/// The port fields, which are at the same offsets in every protocol that has ports.
const SPORT: RawField = RawField {
    base: Base::Transport,
    offset: 0,
    len: 2,
};
const DPORT: RawField = RawField {
    base: Base::Transport,
    offset: 2,
    len: 2,
};
const TCP_URGENT_POINTER: RawField = RawField {
    base: Base::Transport,
    offset: 18,
    len: 2,
};
const TCP_FLAGS: RawField = RawField {
    base: Base::Transport,
    offset: 13,
    len: 1,
};
const IP_FRAGMENT: RawField = RawField {
    base: Base::Network,
    offset: 6,
    len: 2,
};
/// The More Fragments flag and the fragment offset in [`IP_FRAGMENT`].
const IP_MF: u16 = 0x2000;
const IP_OFFSET: u16 = 0x1fff;
const TCP_CHECKSUM_OFFSET: u32 = 16;
const IP_CHECKSUM_OFFSET: u32 = 10;
/// Bits of the TCP flags byte, from linux/tcp.h.
const TCP_FIN: u8 = 0x01;
const TCP_SYN: u8 = 0x02;
const TCP_RST: u8 = 0x04;
const TCP_ACK: u8 = 0x10;
/// NF_CT_STATE_BIT of IP_CT_ESTABLISHED and IP_CT_RELATED, from
/// linux/netfilter/nf_conntrack_common.h.
const CT_ESTABLISHED: u32 = 1 << 1;
const CT_RELATED: u32 = 1 << 2;
/// From linux/netfilter/nf_conntrack_common.h.
const IPS_ASSURED: u32 = 1 << 2;
/// From linux/netfilter/nf_conntrack_tuple_common.h.
const CT_DIRECTION_ORIGINAL: u8 = 0;
const CT_DIRECTION_REPLY: u8 = 1;
const IPS_DST_NAT: u32 = 1 << 5;
/// From linux/netfilter/nf_tables.h. The libc crate does not define it.
const NFT_DYNSET_OP_DELETE: i32 = 2;

impl MatchedProtocols {
    /// Adds the protocol matches that a field depends on, once per rule. Without them, the same
    /// bytes could belong to another protocol.
    fn require(&mut self, needs: Dependency, code: &mut Vec<Bytecode>) {
        match needs {
            Dependency::Ethernet if !self.ethernet => {
                self.ethernet = true;
                code.push(meta(libc::NFT_META_IIFTYPE));
                code.push(compare(Op::Eq, ARPHRD_ETHER.to_ne_bytes().to_vec()));
            }
            Dependency::Ethernet | Dependency::Nothing => {}

            // The tables of these families see only one protocol.
            Dependency::Ethertype(_)
                if matches!(self.family, Family::Arp | Family::Ip | Family::Ip6) => {}
            Dependency::Ethertype(ethertype) if self.ethertype != Some(ethertype) => {
                self.ethertype = Some(ethertype);
                let (key, value) = match self.family {
                    Family::Netdev => (libc::NFT_META_PROTOCOL, ethertype.to_be_bytes().to_vec()),
                    _ => (libc::NFT_META_NFPROTO, vec![nfproto(ethertype)]),
                };
                code.push(meta(key));
                code.push(compare(Op::Eq, value));
            }
            Dependency::Ethertype(_) => {}

            Dependency::Protocol(ethertype, protocol) => {
                if let Some(ethertype) = ethertype {
                    self.require(Dependency::Ethertype(ethertype), code);
                }
                if self.protocol != Some(protocol) {
                    self.protocol = Some(protocol);
                    code.push(meta(libc::NFT_META_L4PROTO));
                    code.push(compare(Op::Eq, vec![protocol]));
                }
            }
        }
    }

    /// Adds the protocol matches for a named field, and returns its location.
    fn require_field(&mut self, field: Field, code: &mut Vec<Bytecode>) -> RawField {
        let (location, dependency) = field.place();
        self.require(dependency, code);
        location
    }

    fn require_part(&mut self, part: Part, code: &mut Vec<Bytecode>) -> RawField {
        match part {
            Part::Field(field) => self.require_field(field, code),
            Part::Raw(raw) => raw,
        }
    }

    /// Records a protocol that a comparison has tested.
    fn record_comparison(&mut self, left: Expr, op: Op, right: &Value) {
        match (left, op, right) {
            (Expr::Protocol, Op::Eq, Value::Named2(ethertype, _)) => {
                self.ethertype = Some(*ethertype);
            }
            (Expr::L4Proto, Op::Eq, Value::Named(protocol, _)) => self.protocol = Some(*protocol),
            _ => {}
        }
    }
}

/// Returns the kernel's protocol family number for an ethertype (see linux/netfilter.h).
fn nfproto(ethertype: u16) -> u8 {
    if ethertype == ETH_P_IP {
        libc::NFPROTO_IPV4 as u8
    } else {
        libc::NFPROTO_IPV6 as u8
    }
}
