//! Classic BPF programs for filtering packet sockets. Offsets are relative to the start of the
//! Ethernet header.

use nix::libc;
use socket2::SockFilter;

/// ARP operation codes.
pub const REQUEST: u32 = 1;
pub const REPLY: u32 = 2;
/// The ICMPv6 protocol number and its neighbour discovery message types.
pub const ICMPV6: u32 = 58;
pub const SOLICITATION: u32 = 135;
pub const ADVERTISEMENT: u32 = 136;

/// Builds a filter that captures the first `bytes` bytes of ARP frames with the given operation
/// (any if `None`) and of ICMPv6 messages of the given type.
pub fn arp_or_icmpv6(operation: Option<u32>, kind: u32, bytes: u32) -> [SockFilter; 11] {
    let match_operation = match operation {
        Some(operation) => jump_if_equal(operation, 5, 6),
        // Both branches lead to the capture.
        None => jump_if_equal(0, 5, 5),
    };

    [
        // The ethertype.
        load(2, 12),
        jump_if_equal(libc::ETH_P_ARP as u32, 0, 2),
        // ARP: the operation.
        load(2, 20),
        match_operation,
        // IPv6: the next header, then the ICMPv6 type.
        jump_if_equal(libc::ETH_P_IPV6 as u32, 0, 5),
        load(1, 20),
        jump_if_equal(ICMPV6, 0, 3),
        load(1, 54),
        jump_if_equal(kind, 0, 1),
        capture(bytes),
        capture(0),
    ]
}

/// Loads one, two or four bytes.
pub fn load(bytes: u32, from: u32) -> SockFilter {
    let size = match bytes {
        1 => libc::BPF_B,
        2 => libc::BPF_H,
        _ => libc::BPF_W,
    };
    SockFilter::new((libc::BPF_LD | size | libc::BPF_ABS) as u16, 0, 0, from)
}

/// Skips `yes` instructions if the loaded value equals `value`, and `no` instructions otherwise.
pub fn jump_if_equal(value: u32, yes: u8, no: u8) -> SockFilter {
    SockFilter::new(
        (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16,
        yes,
        no,
        value,
    )
}

/// Returns from the program, capturing this many bytes of the frame. A value of 0 rejects the
/// frame.
pub fn capture(bytes: u32) -> SockFilter {
    SockFilter::new((libc::BPF_RET | libc::BPF_K) as u16, 0, 0, bytes)
}
