//! Compares addresses by their prefixes.

use std::net::IpAddr;

/// Returns the length of the prefix that two addresses share, which is 0 for different IP versions.
#[must_use]
pub fn common_bits(a: IpAddr, b: IpAddr) -> u8 {
    match (a, b) {
        (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros() as u8,
        (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros() as u8,
        _ => 0,
    }
}
