//! User data that nft stores with tables, chains, sets and rules so that it can list them. It holds
//! comments and set declarations, and the kernel does not interpret it.

use nftnl::nftnl_sys::{self as sys, libc};

use crate::{bytecode::NFT_META_TIME_NS, model::*};

/// nft's IDs for expressions in `typeof` (enum expr_types in its expression.h).
const EXPR_VERDICT: u32 = 1;
const EXPR_VALUE: u32 = 4;
const EXPR_PAYLOAD: u32 = 7;
const EXPR_META: u32 = 9;
const EXPR_CONCAT: u32 = 13;
const EXPR_NUMGEN: u32 = 23;
/// The entries of an encoded expression: its ID, and its parts.
const TYPEOF_EXPR: u32 = 0;
const TYPEOF_DATA: u32 = 1;
/// nft's IDs for byte orders (enum byteorder in its datatype.h).
const ORDER_NONE: u32 = 0;
const ORDER_HOST: u32 = 1;
const ORDER_NETWORK: u32 = 2;
/// nft's IDs for the Ethernet header and one of its fields (enum proto_desc_id and enum
/// ether_hdr_fields in its proto.h).
const PROTO_ETHER: u32 = 17;
const ETHER_DADDR: u32 = 1;

impl Rule {
    /// Encodes the rule's comment as user data.
    pub(crate) fn userdata(&self) -> Vec<u8> {
        let mut data = Vec::new();
        if let Some(comment) = &self.comment {
            put_text(&mut data, sys::NFTNL_UDATA_RULE_COMMENT, comment);
        }
        data
    }
}

impl KeyType {
    fn is_host_order(self) -> bool {
        matches!(
            self,
            Self::Time | Self::InterfaceName | Self::Mark | Self::Priority | Self::Slice { .. }
        )
    }

    /// Returns the byte order that nft stores for the key.
    fn order(self) -> u32 {
        match self {
            Self::RawPair(..)
            | Self::Protocol
            | Self::ProtocolPort
            | Self::Ipv4Port
            | Self::Ipv6Port => ORDER_NONE,
            _ if self.is_host_order() => ORDER_HOST,
            _ => ORDER_NETWORK,
        }
    }

    /// Returns the key's `typeof` expression, encoded as nft stores it.
    fn declared_by(self) -> Option<Vec<u8>> {
        match self {
            // The parameters are the type (incremental), modulus and offset.
            Self::Slice { of } => Some(expression_userdata(EXPR_NUMGEN, &numbers(&[0, of, 0]))),
            Self::Time => Some(expression_userdata(
                EXPR_META,
                &numbers(&[NFT_META_TIME_NS as u32]),
            )),
            Self::Raw(raw) | Self::RawPorts(raw) => Some(payload_userdata(raw)),
            Self::RawPair(first, second) => {
                let mut parts = Vec::new();
                for (number, raw) in (0..).zip([first, second]) {
                    put(&mut parts, number, &payload_userdata(raw));
                }
                Some(expression_userdata(EXPR_CONCAT, &parts))
            }
            // Concatenated keys. The type number identifies the component types.
            Self::ProtocolPort | Self::Ipv4Port | Self::Ipv6Port => {
                Some(expression_userdata(EXPR_CONCAT, &[]))
            }
            _ => None,
        }
    }
}

impl DataType {
    /// Returns the byte order that nft stores for a map's data.
    fn order(self) -> u32 {
        match self {
            DataType::Verdict => ORDER_NONE,
            DataType::Mac => ORDER_NETWORK,
            DataType::Mark => ORDER_HOST,
        }
    }

    /// Returns the data's `typeof` expression, encoded as nft stores it.
    fn declared_by(self) -> Vec<u8> {
        match self {
            DataType::Verdict => expression_userdata(EXPR_VERDICT, &[]),
            DataType::Mac => {
                expression_userdata(EXPR_PAYLOAD, &numbers(&[PROTO_ETHER, ETHER_DADDR]))
            }
            DataType::Mark => {
                expression_userdata(EXPR_META, &numbers(&[libc::NFT_META_MARK as u32]))
            }
        }
    }
}

/// Encodes a payload expression. The parameters are the protocol and field (both unset), the base,
/// and the offset and length in bits.
fn payload_userdata(raw: RawField) -> Vec<u8> {
    let base = raw.base.number() + 1;
    expression_userdata(
        EXPR_PAYLOAD,
        &numbers(&[0, 0, base, raw.offset * 8, raw.len * 8]),
    )
}

/// Encodes an expression's kind and parts as user data.
fn expression_userdata(kind: u32, parts: &[u8]) -> Vec<u8> {
    let mut data = Vec::new();
    put_u32(&mut data, TYPEOF_EXPR, kind);
    put(&mut data, TYPEOF_DATA, parts);
    data
}

/// Encodes parameters as attributes, using each one's index as its type.
fn numbers(parameters: &[u32]) -> Vec<u8> {
    let mut data = Vec::new();
    for (number, parameter) in (0..).zip(parameters) {
        put_u32(&mut data, number, *parameter);
    }
    data
}

impl Set {
    /// Whether user data from the kernel has this set's declaration, with any comment.
    pub(crate) fn is_declared_by(&self, found: &[u8]) -> bool {
        declaration_entries(&self.userdata()).eq(declaration_entries(found))
    }

    /// Encodes the key's byte order and expression, and the set's comment, as user data.
    pub(crate) fn userdata(&self) -> Vec<u8> {
        let mut data = Vec::new();
        put_u32(
            &mut data,
            sys::NFTNL_UDATA_SET_KEYBYTEORDER,
            self.key.order(),
        );
        if let Some(data_type) = self.data {
            put_u32(
                &mut data,
                sys::NFTNL_UDATA_SET_DATABYTEORDER,
                data_type.order(),
            );
        }

        if let Some(expression) = self.key.declared_by() {
            put(&mut data, sys::NFTNL_UDATA_SET_KEY_TYPEOF, &expression);
        }
        if let Some(data_type) = self.data {
            // nft stores no expression for sets declared with `type` instead of `typeof`.
            if self.key.is_typeof() {
                let expression = data_type.declared_by();
                put(&mut data, sys::NFTNL_UDATA_SET_DATA_TYPEOF, &expression);
            }
            put_u32(&mut data, sys::NFTNL_UDATA_SET_DATA_INTERVAL, 0);
        }

        put_text(&mut data, sys::NFTNL_UDATA_SET_COMMENT, &self.comment);
        data
    }
}

impl Chain {
    /// Encodes the chain's comment as user data.
    pub(crate) fn userdata(&self) -> Vec<u8> {
        let mut data = Vec::new();
        put_text(&mut data, sys::NFTNL_UDATA_CHAIN_COMMENT, &self.comment);
        data
    }
}

impl Table {
    /// Encodes the table's comment as user data.
    pub(crate) fn userdata(&self) -> Vec<u8> {
        let mut data = Vec::new();
        put_text(&mut data, sys::NFTNL_UDATA_TABLE_COMMENT, &self.comment);
        data
    }
}

/// Returns the entries of a set's user data that affect how nft lists its declaration.
fn declaration_entries(data: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    entries(data).filter(|&(kind, value)| match kind {
        sys::NFTNL_UDATA_SET_COMMENT => false,
        sys::NFTNL_UDATA_SET_KEY_TYPEOF | sys::NFTNL_UDATA_SET_DATA_TYPEOF => {
            !is_placeholder(value)
        }
        _ => true,
    })
}

/// Whether an encoded expression stands for a declaration with `type` instead of `typeof`. nft
/// 1.0.6 stores nothing for such a type, whereas nft 1.1.3 stores an empty value expression.
fn is_placeholder(expression: &[u8]) -> bool {
    let entry = |wanted| entries(expression).find(|(kind, _)| *kind == wanted);
    let (Some((_, id)), Some((_, parts))) = (entry(TYPEOF_EXPR), entry(TYPEOF_DATA)) else {
        return false;
    };

    match id.try_into().map(u32::from_ne_bytes) {
        Ok(EXPR_VALUE) => parts.is_empty(),
        // nft 1.1.3 gives up at the first part, and leaves that part's length at zero.
        Ok(EXPR_CONCAT) => entries(parts).next().is_none_or(|(_, it)| it.is_empty()),
        _ => false,
    }
}

/// Returns the type and the value of each entry.
fn entries(mut data: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        let ([kind, len], rest) = data.split_first_chunk()?;
        let (value, rest) = rest.split_at_checked(usize::from(*len))?;
        data = rest;
        Some((u32::from(*kind), value))
    })
}

/// Appends a type-length-value entry, with one byte each for the type and length. libnftnl rejects
/// longer values, whereas this truncates them, which is fine because the comments are our own and
/// short.
fn put(data: &mut Vec<u8>, kind: u32, value: &[u8]) {
    let value = &value[..value.len().min(255)];
    data.push(kind as u8);
    data.push(value.len() as u8);
    data.extend_from_slice(value);
}

fn put_u32(data: &mut Vec<u8>, kind: u32, value: u32) {
    put(data, kind, &value.to_ne_bytes());
}

fn put_text(data: &mut Vec<u8>, kind: u32, text: &str) {
    let mut bytes = text.as_bytes().to_vec();
    bytes.push(0);
    put(data, kind, &bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(key: KeyType) -> Set {
        Set {
            name: "map".into(),
            key,
            size: None,
            timeout: Timeout::Never,
            data: Some(DataType::Verdict),
            filled: ElementSource::ByCommits,
            comment: String::new(),
            why: String::new(),
            elements: Vec::new(),
        }
    }

    /// Returns the user data of a verdict map, with the entries that nft 1.1.3 stores.
    fn stored(key: KeyType, key_expression: &[u8]) -> Vec<u8> {
        let mut data = Vec::new();
        put_u32(&mut data, sys::NFTNL_UDATA_SET_KEYBYTEORDER, key.order());
        put_u32(&mut data, sys::NFTNL_UDATA_SET_DATABYTEORDER, ORDER_NONE);
        put(&mut data, sys::NFTNL_UDATA_SET_KEY_TYPEOF, key_expression);
        put(&mut data, sys::NFTNL_UDATA_SET_DATA_TYPEOF, &placeholder());
        put_u32(&mut data, sys::NFTNL_UDATA_SET_DATA_INTERVAL, 0);
        data
    }

    fn placeholder() -> Vec<u8> {
        expression_userdata(EXPR_VALUE, &[])
    }

    #[test]
    fn placeholders_do_not_change_a_declaration() {
        let unfinished_parts = [vec![0, 0], placeholder()].concat();
        let concatenation = expression_userdata(EXPR_CONCAT, &unfinished_parts);

        for (key, expression) in [
            (KeyType::Ipv4, placeholder()),
            (KeyType::Ipv4Port, concatenation),
        ] {
            let found = stored(key, &expression);
            assert!(map(key).is_declared_by(&found), "{key:?}");
        }
    }

    #[test]
    fn type_and_typeof_are_different_declarations() {
        let field = DataType::Mac.declared_by();
        let mut parts = Vec::new();
        put(&mut parts, 0, &field);

        for (key, expression) in [
            (KeyType::Slice { of: 64 }, placeholder()),
            (KeyType::Mac, field),
            (KeyType::Ipv4Port, expression_userdata(EXPR_CONCAT, &parts)),
        ] {
            let found = stored(key, &expression);
            assert!(!map(key).is_declared_by(&found), "{key:?}");
        }
    }
}
