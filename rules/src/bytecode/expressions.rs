//! Constructors for the individual expressions that make up a rule.

use std::net::IpAddr;
use std::time::Duration;

use nftnl::nftnl_sys::{self as sys, libc};

use super::Attribute::{Bytes, Text, U32, U64};
use super::*;

pub(super) fn load(bytes: RawField, register: u32) -> Bytecode {
    Bytecode {
        name: c"payload",
        attributes: vec![
            (sys::NFTNL_EXPR_PAYLOAD_DREG, U32(register)),
            (sys::NFTNL_EXPR_PAYLOAD_BASE, U32(bytes.base.number())),
            (sys::NFTNL_EXPR_PAYLOAD_OFFSET, U32(bytes.offset)),
            (sys::NFTNL_EXPR_PAYLOAD_LEN, U32(bytes.len)),
        ],
    }
}

/// Returns the register that follows a value loaded into a 16-byte register. As in nft, the 16-byte
/// register number is used if the position is aligned to one.
pub(super) fn next_register(register: u32, bytes: RawField) -> u32 {
    let words = bytes.len.div_ceil(4);
    if words.is_multiple_of(4) {
        register + words / 4
    } else {
        REG_WORDS + (register - REG) * 4 + words
    }
}

pub(super) fn meta(key: i32) -> Bytecode {
    meta_into(key, REG)
}

pub(super) fn meta_into(key: i32, register: u32) -> Bytecode {
    Bytecode {
        name: c"meta",
        attributes: vec![
            (sys::NFTNL_EXPR_META_KEY, U32(key as u32)),
            (sys::NFTNL_EXPR_META_DREG, U32(register)),
        ],
    }
}

pub(super) fn conntrack(key: i32) -> Bytecode {
    Bytecode {
        name: c"ct",
        attributes: vec![
            (sys::NFTNL_EXPR_CT_DREG, U32(REG)),
            (sys::NFTNL_EXPR_CT_KEY, U32(key as u32)),
        ],
    }
}

/// Loads a property of the direction in which the packet's connection was opened.
pub(super) fn conntrack_original(key: i32) -> Bytecode {
    let mut load = conntrack(key);
    let direction = (sys::NFTNL_EXPR_CT_DIR, U8(CT_DIRECTION_ORIGINAL));
    load.attributes.push(direction);
    load
}

/// Matches if any of `bits` is set in a property of the packet's connection.
pub(super) fn ct_has_any(key: i32, bits: &[u8]) -> [Bytecode; 3] {
    [
        conntrack(key),
        mask(REG, bits),
        compare(Op::Ne, vec![0; bits.len()]),
    ]
}

pub(super) fn set_conntrack(key: i32) -> Bytecode {
    Bytecode {
        name: c"ct",
        attributes: vec![
            (sys::NFTNL_EXPR_CT_KEY, U32(key as u32)),
            (sys::NFTNL_EXPR_CT_SREG, U32(REG)),
        ],
    }
}

pub(super) fn set_meta(key: i32) -> Bytecode {
    Bytecode {
        name: c"meta",
        attributes: vec![
            (sys::NFTNL_EXPR_META_KEY, U32(key as u32)),
            (sys::NFTNL_EXPR_META_SREG, U32(REG)),
        ],
    }
}

pub(super) fn compare(op: Op, bytes: Vec<u8>) -> Bytecode {
    compare_register(REG, op, bytes)
}

pub(super) fn compare_register(register: u32, op: Op, bytes: Vec<u8>) -> Bytecode {
    let op = match op {
        Op::Eq => libc::NFT_CMP_EQ,
        Op::Ne => libc::NFT_CMP_NEQ,
        Op::Lt => libc::NFT_CMP_LT,
    };
    Bytecode {
        name: c"cmp",
        attributes: vec![
            (sys::NFTNL_EXPR_CMP_SREG, U32(register)),
            (sys::NFTNL_EXPR_CMP_OP, U32(op as u32)),
            (sys::NFTNL_EXPR_CMP_DATA, Bytes(bytes)),
        ],
    }
}

pub(super) fn lookup(set: &str) -> Bytecode {
    Bytecode {
        name: c"lookup",
        attributes: vec![
            (sys::NFTNL_EXPR_LOOKUP_SREG, U32(REG)),
            (sys::NFTNL_EXPR_LOOKUP_SET, Text(set.into())),
            (sys::NFTNL_EXPR_LOOKUP_FLAGS, U32(0)),
        ],
    }
}

/// Looks up the loaded value in a map, and stores the element's data in `register`.
pub(super) fn map_lookup(map: &str, register: u32) -> Bytecode {
    let mut code = lookup(map);
    code.attributes
        .push((sys::NFTNL_EXPR_LOOKUP_DREG, U32(register)));
    code
}

/// Hashes the first `len` bytes of [`REG_HASHED`].
pub(super) fn hash(len: u32, modulus: u32, seed: u32, offset: u32) -> Bytecode {
    Bytecode {
        name: c"hash",
        attributes: vec![
            (sys::NFTNL_EXPR_HASH_SREG, U32(REG_HASHED)),
            (sys::NFTNL_EXPR_HASH_DREG, U32(REG)),
            (sys::NFTNL_EXPR_HASH_LEN, U32(len)),
            (sys::NFTNL_EXPR_HASH_MODULUS, U32(modulus)),
            (sys::NFTNL_EXPR_HASH_SEED, U32(seed)),
            (sys::NFTNL_EXPR_HASH_OFFSET, U32(offset)),
            (sys::NFTNL_EXPR_HASH_TYPE, U32(NFT_HASH_JENKINS)),
        ],
    }
}

/// Applies a dynamic set operation, using the value in `register` as the key.
pub(super) fn dynset(op: i32, set: &str, register: u32) -> Bytecode {
    Bytecode {
        name: c"dynset",
        attributes: vec![
            (sys::NFTNL_EXPR_DYNSET_SREG_KEY, U32(register)),
            (sys::NFTNL_EXPR_DYNSET_OP, U32(op as u32)),
            (sys::NFTNL_EXPR_DYNSET_SET_NAME, Text(set.into())),
        ],
    }
}

/// Adds the loaded value to a map with `number` as its data, or removes it. The kernel requires the
/// data in both cases.
pub(super) fn dynset_with_data(
    op: i32,
    map: &str,
    number: u32,
    timeout: Option<Duration>,
) -> [Bytecode; 2] {
    let data = immediate_into(Bytes(number.to_ne_bytes().to_vec()), REG_DATA);

    let mut code = dynset(op, map, REG);
    code.attributes
        .push((sys::NFTNL_EXPR_DYNSET_SREG_DATA, U32(REG_DATA)));
    if let Some(timeout) = timeout {
        let timeout_ms = timeout.as_millis() as u64;
        code.attributes
            .push((sys::NFTNL_EXPR_DYNSET_TIMEOUT, U64(timeout_ms)));
    }
    [data, code]
}

/// Applies destination or source NAT to the packet's connection. Without an address, only the port
/// is translated.
pub(super) fn translate(kind: u32, address: Option<IpAddr>, port: Option<u16>) -> Vec<Bytecode> {
    let (family, bytes) = match address {
        Some(IpAddr::V4(a)) => (libc::NFPROTO_IPV4, Some(a.octets().to_vec())),
        Some(IpAddr::V6(a)) => (libc::NFPROTO_IPV6, Some(a.octets().to_vec())),
        None => (libc::NFPROTO_INET, None),
    };

    let mut code = Vec::new();
    let mut attributes = vec![
        (sys::NFTNL_EXPR_NAT_TYPE, U32(kind)),
        (sys::NFTNL_EXPR_NAT_FAMILY, U32(family as u32)),
    ];
    let mut flags = 0;

    if let Some(bytes) = bytes {
        code.push(immediate(Bytes(bytes)));
        attributes.push((sys::NFTNL_EXPR_NAT_REG_ADDR_MIN, U32(REG)));
        // The kernel would add this attribute itself if it were missing.
        attributes.push((sys::NFTNL_EXPR_NAT_REG_ADDR_MAX, U32(REG)));
        flags |= NF_NAT_RANGE_MAP_IPS;
    }

    if let Some(port) = port {
        let register = if address.is_some() { REG_DATA } else { REG };
        code.push(immediate_into(Bytes(port.to_be_bytes().to_vec()), register));
        attributes.push((sys::NFTNL_EXPR_NAT_REG_PROTO_MIN, U32(register)));
        attributes.push((sys::NFTNL_EXPR_NAT_REG_PROTO_MAX, U32(register)));
        flags |= NF_NAT_RANGE_PROTO_SPECIFIED;
    }

    attributes.push((sys::NFTNL_EXPR_NAT_FLAGS, U32(flags)));
    code.push(Bytecode {
        name: c"nat",
        attributes,
    });
    code
}

/// Applies destination NAT, with the loaded value as the address.
pub(super) fn translate_to_loaded(is_v4: bool) -> Bytecode {
    let family = if is_v4 {
        libc::NFPROTO_IPV4
    } else {
        libc::NFPROTO_IPV6
    };
    Bytecode {
        name: c"nat",
        attributes: vec![
            (sys::NFTNL_EXPR_NAT_TYPE, U32(NFT_NAT_DNAT)),
            (sys::NFTNL_EXPR_NAT_FAMILY, U32(family as u32)),
            (sys::NFTNL_EXPR_NAT_REG_ADDR_MIN, U32(REG)),
            (sys::NFTNL_EXPR_NAT_REG_ADDR_MAX, U32(REG)),
            (sys::NFTNL_EXPR_NAT_FLAGS, U32(NF_NAT_RANGE_MAP_IPS)),
        ],
    }
}

/// From linux/netfilter/nf_tables.h and nf_nat.h.
pub(super) const NFT_NAT_SNAT: u32 = 0;
pub(super) const NFT_NAT_DNAT: u32 = 1;
const NF_NAT_RANGE_MAP_IPS: u32 = 1 << 0;
const NF_NAT_RANGE_PROTO_SPECIFIED: u32 = 1 << 1;

/// Computes `reg & mask`.
pub(super) fn mask(register: u32, mask: &[u8]) -> Bytecode {
    bitwise(register, mask, &vec![0; mask.len()])
}

/// Computes `(reg & mask) ^ xor`.
pub(super) fn bitwise(register: u32, mask: &[u8], xor: &[u8]) -> Bytecode {
    Bytecode {
        name: c"bitwise",
        attributes: vec![
            (sys::NFTNL_EXPR_BITWISE_SREG, U32(register)),
            (sys::NFTNL_EXPR_BITWISE_DREG, U32(register)),
            (sys::NFTNL_EXPR_BITWISE_OP, U32(NFT_BITWISE_BOOL)),
            (sys::NFTNL_EXPR_BITWISE_LEN, U32(mask.len() as u32)),
            (sys::NFTNL_EXPR_BITWISE_MASK, Bytes(mask.to_vec())),
            (sys::NFTNL_EXPR_BITWISE_XOR, Bytes(xor.to_vec())),
        ],
    }
}

/// Matches up to this many packets per second, and up to `burst` at once.
pub(super) fn limit(per_second: u32, burst: u32) -> Bytecode {
    Bytecode {
        name: c"limit",
        attributes: vec![
            (sys::NFTNL_EXPR_LIMIT_RATE, U64(per_second.into())),
            (sys::NFTNL_EXPR_LIMIT_UNIT, U64(1)),
            (sys::NFTNL_EXPR_LIMIT_BURST, U32(burst)),
            (sys::NFTNL_EXPR_LIMIT_TYPE, U32(NFT_LIMIT_PKTS)),
            (sys::NFTNL_EXPR_LIMIT_FLAGS, U32(0)),
        ],
    }
}

/// Loads 1 if the packet has an IPv6 fragment header, and 0 otherwise.
pub(super) fn fragment_header_present() -> Bytecode {
    Bytecode {
        name: c"exthdr",
        attributes: vec![
            (sys::NFTNL_EXPR_EXTHDR_DREG, U32(REG)),
            (sys::NFTNL_EXPR_EXTHDR_TYPE, U8(IPPROTO_FRAGMENT)),
            (sys::NFTNL_EXPR_EXTHDR_OFFSET, U32(0)),
            (sys::NFTNL_EXPR_EXTHDR_LEN, U32(1)),
            (sys::NFTNL_EXPR_EXTHDR_FLAGS, U32(NFT_EXTHDR_F_PRESENT)),
            (sys::NFTNL_EXPR_EXTHDR_OP, U32(NFT_EXTHDR_OP_IPV6)),
        ],
    }
}

/// Loads 1 if the route to the packet's source uses the interface that the packet arrived on, and 0
/// otherwise.
pub(super) fn reverse_path_check() -> Bytecode {
    Bytecode {
        name: c"fib",
        attributes: vec![
            (sys::NFTNL_EXPR_FIB_DREG, U32(REG)),
            (sys::NFTNL_EXPR_FIB_RESULT, U32(NFT_FIB_RESULT_OIF)),
            (
                sys::NFTNL_EXPR_FIB_FLAGS,
                U32(NFTA_FIB_F_SADDR | NFTA_FIB_F_IIF | NFTA_FIB_F_PRESENT),
            ),
        ],
    }
}

pub(super) fn address_type(address_flag: u32) -> Bytecode {
    const NFT_FIB_RESULT_ADDRTYPE: u32 = 3;
    Bytecode {
        name: c"fib",
        attributes: vec![
            (sys::NFTNL_EXPR_FIB_DREG, U32(REG)),
            (sys::NFTNL_EXPR_FIB_RESULT, U32(NFT_FIB_RESULT_ADDRTYPE)),
            (sys::NFTNL_EXPR_FIB_FLAGS, U32(address_flag)),
        ],
    }
}

/// A number generator that always yields `number`.
pub(super) fn constant(number: u32) -> Bytecode {
    Bytecode {
        name: c"numgen",
        attributes: vec![
            (sys::NFTNL_EXPR_NG_DREG, U32(REG)),
            (sys::NFTNL_EXPR_NG_MODULUS, U32(1)),
            (sys::NFTNL_EXPR_NG_TYPE, U32(NFT_NG_RANDOM)),
            (sys::NFTNL_EXPR_NG_OFFSET, U32(number)),
        ],
    }
}

/// Sends the frame out through the interface whose index is the loaded value.
pub(super) fn forward() -> Bytecode {
    Bytecode {
        name: c"fwd",
        attributes: vec![(sys::NFTNL_EXPR_FWD_SREG_DEV, U32(REG))],
    }
}

/// Like [`forward`], but sends a copy.
pub(super) fn duplicate() -> Bytecode {
    Bytecode {
        name: c"dup",
        attributes: vec![(sys::NFTNL_EXPR_DUP_SREG_DEV, U32(REG))],
    }
}

/// Sends a copy of the packet along the route to the loaded address.
pub(super) fn duplicate_by_route() -> Bytecode {
    Bytecode {
        name: c"dup",
        attributes: vec![(sys::NFTNL_EXPR_DUP_SREG_ADDR, U32(REG))],
    }
}

pub(super) fn without_attributes(name: &'static CStr) -> Bytecode {
    Bytecode {
        name,
        attributes: Vec::new(),
    }
}

pub(super) fn immediate(data: Attribute) -> Bytecode {
    immediate_into(data, REG)
}

fn immediate_into(data: Attribute, register: u32) -> Bytecode {
    Bytecode {
        name: c"immediate",
        attributes: vec![
            (sys::NFTNL_EXPR_IMM_DREG, U32(register)),
            (sys::NFTNL_EXPR_IMM_DATA, data),
        ],
    }
}

/// Writes into the packet without updating any checksum. Link-layer addresses are not covered by
/// one.
pub(super) fn store(bytes: RawField) -> Bytecode {
    store_with_checksum(bytes, None, 0)
}

/// Writes a field, and updates the Internet checksum at `checksum_offset` in the same header. The
/// kernel leaves a checksum alone if the NIC has yet to compute it.
pub(super) fn store_with_checksum(
    bytes: RawField,
    checksum_offset: Option<u32>,
    flags: u32,
) -> Bytecode {
    Bytecode {
        name: c"payload",
        attributes: vec![
            (sys::NFTNL_EXPR_PAYLOAD_SREG, U32(REG)),
            (sys::NFTNL_EXPR_PAYLOAD_BASE, U32(bytes.base.number())),
            (sys::NFTNL_EXPR_PAYLOAD_OFFSET, U32(bytes.offset)),
            (sys::NFTNL_EXPR_PAYLOAD_LEN, U32(bytes.len)),
            (
                sys::NFTNL_EXPR_PAYLOAD_CSUM_TYPE,
                U32(checksum_offset.is_some().into()),
            ),
            (
                sys::NFTNL_EXPR_PAYLOAD_CSUM_OFFSET,
                U32(checksum_offset.unwrap_or(0)),
            ),
            (sys::NFTNL_EXPR_PAYLOAD_FLAGS, U32(flags)),
        ],
    }
}
