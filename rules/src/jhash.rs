//! Reimplements the kernel's `jhash` to compute a client's slice.
//!
//! The kernel rules use `jhash ip saddr mod S seed X`, or the same hash of other fields. This
//! module computes the same value so that `onemac owner` and the tests can predict the kernel's
//! behaviour. The algorithm is Bob Jenkins' lookup3, as in the kernel's `include/linux/jhash.h`.
//! The scaling is `reciprocal_scale` from `include/linux/kernel.h`, as used by
//! `net/netfilter/nft_hash.c`.

use std::net::{IpAddr, Ipv4Addr};

use crate::Affinity;

/// Initial value of the three state words (`JHASH_INITVAL` in `jhash.h`).
const INITVAL: u32 = 0xdead_beef;

/// Computes the kernel's `jhash(key, length, initval)` over bytes in packet order.
///
/// The kernel loads words in native byte order. This function matches little-endian machines, which
/// are the ones that can be mixed in a cluster (all hosts must agree, as reflected in the config
/// digest).
pub(crate) fn jhash(key: &[u8], initval: u32) -> u32 {
    let seed = INITVAL.wrapping_add(key.len() as u32).wrapping_add(initval);
    let mut a = seed;
    let mut b = seed;
    let mut c = seed;

    let mut rest = key;
    while rest.len() > 12 {
        a = a.wrapping_add(word(&rest[0..4]));
        b = b.wrapping_add(word(&rest[4..8]));
        c = c.wrapping_add(word(&rest[8..12]));
        (a, b, c) = mix(a, b, c);
        rest = &rest[12..];
    }
    if rest.is_empty() {
        return c;
    }

    let mut last = [0u8; 12];
    last[..rest.len()].copy_from_slice(rest);
    a = a.wrapping_add(word(&last[0..4]));
    b = b.wrapping_add(word(&last[4..8]));
    c = c.wrapping_add(word(&last[8..12]));
    finish(a, b, c)
}

fn word(bytes: &[u8]) -> u32 {
    bytes.iter().rev().fold(0, |w, &b| (w << 8) | u32::from(b))
}

fn mix(mut a: u32, mut b: u32, mut c: u32) -> (u32, u32, u32) {
    a = a.wrapping_sub(c) ^ c.rotate_left(4);
    c = c.wrapping_add(b);
    b = b.wrapping_sub(a) ^ a.rotate_left(6);
    a = a.wrapping_add(c);
    c = c.wrapping_sub(b) ^ b.rotate_left(8);
    b = b.wrapping_add(a);
    a = a.wrapping_sub(c) ^ c.rotate_left(16);
    c = c.wrapping_add(b);
    b = b.wrapping_sub(a) ^ a.rotate_left(19);
    a = a.wrapping_add(c);
    c = c.wrapping_sub(b) ^ b.rotate_left(4);
    b = b.wrapping_add(a);
    (a, b, c)
}

fn finish(mut a: u32, mut b: u32, mut c: u32) -> u32 {
    c = (c ^ b).wrapping_sub(b.rotate_left(14));
    a = (a ^ c).wrapping_sub(c.rotate_left(11));
    b = (b ^ a).wrapping_sub(a.rotate_left(25));
    c = (c ^ b).wrapping_sub(b.rotate_left(16));
    a = (a ^ c).wrapping_sub(c.rotate_left(4));
    b = (b ^ a).wrapping_sub(a.rotate_left(14));
    (c ^ b).wrapping_sub(b.rotate_left(24))
}

impl Affinity {
    /// Returns a client's slice in `0..slices`, by hashing the fields that the affinity selects and
    /// scaling the result with a multiply-high. `port` is the client's TCP or UDP port, or `None`
    /// for protocols without ports. Only [`Affinity::ClientPort`] uses it.
    ///
    /// An IPv4-mapped IPv6 address is hashed as its full 16 bytes, as it appears on the wire.
    pub fn slice_of(self, client: IpAddr, port: Option<u16>, slices: u32, seed: u32) -> u32 {
        let hash = match (self, client, port) {
            (Self::ClientPort, IpAddr::V4(a), Some(port)) => {
                jhash(&with_port::<8>(&a.octets(), port), seed)
            }
            (Self::ClientPort, IpAddr::V6(a), Some(port)) => {
                jhash(&with_port::<20>(&a.octets(), port), seed)
            }
            // Hash the /24 network by zeroing the last byte.
            (Self::Network, IpAddr::V4(a), _) => {
                jhash(&(a & Ipv4Addr::new(255, 255, 255, 0)).octets(), seed)
            }
            (Self::Network, IpAddr::V6(a), _) => jhash(&a.octets()[..8], seed),
            (_, IpAddr::V4(a), _) => jhash(&a.octets(), seed),
            (_, IpAddr::V6(a), _) => jhash(&a.octets(), seed),
        };

        ((u64::from(hash) * u64::from(slices)) >> 32) as u32
    }
}

/// Concatenates an address and a port as they are laid out in registers, padded to a multiple of
/// four bytes.
fn with_port<const LEN: usize>(address: &[u8], port: u16) -> [u8; LEN] {
    let mut key = [0; LEN];
    let (front, back) = key.split_at_mut(address.len());
    front.copy_from_slice(address);
    back[..2].copy_from_slice(&port.to_be_bytes());
    key
}
