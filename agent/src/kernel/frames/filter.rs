//! Classic BPF programs for filtering packet sockets. Offsets are relative to the start of the
//! Ethernet header.

use nix::libc;
use onemac_linux::bpf::Size::{Byte, Half};
use onemac_linux::bpf::{Instruction, capture, jump_if_equal, load, reject};

/// ARP operation codes.
pub const REQUEST: u32 = 1;
pub const REPLY: u32 = 2;
/// The ICMPv6 protocol number and its neighbour discovery message types.
pub const ICMPV6: u32 = 58;
pub const SOLICITATION: u32 = 135;
pub const ADVERTISEMENT: u32 = 136;

/// Builds a filter that captures the first `bytes` bytes of ARP frames with the given operation
/// (any if `None`) and of ICMPv6 messages of the given type.
pub fn arp_or_icmpv6(operation: Option<u32>, kind: u32, bytes: u32) -> [Instruction; 11] {
    let match_operation = match operation {
        Some(operation) => jump_if_equal(operation, 5, 6),
        // Both branches lead to the capture.
        None => jump_if_equal(0, 5, 5),
    };

    [
        // The ethertype.
        load(Half, 12),
        jump_if_equal(libc::ETH_P_ARP as u32, 0, 2),
        // ARP: the operation.
        load(Half, 20),
        match_operation,
        // IPv6: the next header, then the ICMPv6 type.
        jump_if_equal(libc::ETH_P_IPV6 as u32, 0, 5),
        load(Byte, 20),
        jump_if_equal(ICMPV6, 0, 3),
        load(Byte, 54),
        jump_if_equal(kind, 0, 1),
        capture(bytes),
        reject(),
    ]
}
