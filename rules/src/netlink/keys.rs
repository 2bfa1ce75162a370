//! Converts set keys to and from the bytes that the kernel compares.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::{intervals, object::RawElement};
use crate::model::*;

/// Converts elements to the kernel's representation.
pub(crate) fn raw_elements(elements: &[Element], key: KeyType) -> Vec<RawElement> {
    elements
        .iter()
        .map(|element| RawElement {
            key: raw_key(&element.key, key),
            timeout_ms: element.timeout.map(|t| t.as_millis() as u64),
            left_ms: None,
            data: element.data.clone(),
            ends_interval: false,
        })
        .collect()
}

/// Pads part of a key to a whole number of registers.
fn pad_to_register(bytes: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// Encodes a key as the bytes that the kernel compares.
pub(crate) fn raw_key(key: &Key, kind: KeyType) -> Vec<u8> {
    let bytes = match key {
        Key::Ipv4(a) => a.octets().to_vec(),
        Key::Ipv6(a) => a.octets().to_vec(),
        Key::UnixNs(ns) => ns.to_ne_bytes().to_vec(),
        Key::InterfaceName(name) => {
            let mut bytes = name.as_bytes().to_vec();
            bytes.resize(KeyType::InterfaceName.len() as usize, 0);
            bytes
        }
        Key::Mac(mac) => mac.0.to_vec(),
        Key::Slice(n) => n.to_ne_bytes().to_vec(),
        Key::Named(n, _) => vec![*n],
        Key::Mark(number) => number.to_ne_bytes().to_vec(),
        Key::Raw(bytes) => bytes.clone(),
        Key::RawPair(a, b) => [pad_to_register(a), pad_to_register(b)].concat(),
        Key::ProtocolPort(protocol, port) => [
            pad_to_register(&[protocol.number()]),
            pad_to_register(&port.to_be_bytes()),
        ]
        .concat(),
        Key::Ports(_, ports) => return intervals::key(*ports),
        Key::Ipv4Port(a, port) => {
            [a.octets().to_vec(), pad_to_register(&port.to_be_bytes())].concat()
        }
        Key::Ipv6Port(a, port) => {
            [a.octets().to_vec(), pad_to_register(&port.to_be_bytes())].concat()
        }
    };

    debug_assert_eq!(
        bytes.len(),
        kind.len() as usize,
        "{key:?} in a set of {kind:?}"
    );
    bytes
}

/// Decodes an address and port key. Returns `None` if its length is wrong for both IPv4 and IPv6.
pub(crate) fn client(key: &[u8]) -> Option<(IpAddr, u16)> {
    // The port occupies the first half of its register.
    let (address, [high, low, _, _]) = key.split_last_chunk()?;
    let address = match <[u8; 4]>::try_from(address) {
        Ok(octets) => Ipv4Addr::from(octets).into(),
        Err(_) => Ipv6Addr::from(<[u8; 16]>::try_from(address).ok()?).into(),
    };
    Some((address, u16::from_be_bytes([*high, *low])))
}
