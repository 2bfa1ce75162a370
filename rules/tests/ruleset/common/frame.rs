//! Builds frames from clients to the VIPs.

use std::net::{Ipv4Addr, Ipv6Addr};

pub use onemac_testkit::frames::*;

use super::CLUSTER_MAC;

pub const VIP4: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 53);
pub const VIP6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x53);
pub const GROUP_MAC: Mac = [0x33, 0x33, 0xff, 0, 0, 0x53];
pub const GROUP: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0x53);

pub const PROBE_MAC: Mac = [2, 0, 0, 0, 0, 0x77];
pub const SENTINEL_MAC: Mac = [2, 0, 0, 0, 0, 0x88];

/// Builds a frame for the cluster MAC.
pub fn for_cluster(kind: u16, payload: &[u8]) -> Vec<u8> {
    ethernet(CLUSTER_MAC.0, PROBE_MAC, kind, payload)
}

/// Builds an ICMP message from an IPv4 client to the VIP.
pub fn icmp4(from: Ipv4Addr, kind: u8, body: &[u8]) -> Vec<u8> {
    icmp_packet(from.into(), VIP4.into(), kind, body)
}

/// Builds an ICMPv6 message from an IPv6 client to the VIP.
pub fn icmp6(from: Ipv6Addr, kind: u8, body: &[u8]) -> Vec<u8> {
    icmp_packet(from.into(), VIP6.into(), kind, body)
}

/// Builds a TCP segment from an IPv4 client to the VIP.
pub fn tcp4(from: Ipv4Addr, ports: (u16, u16), flags: u8, payload: &[u8]) -> Vec<u8> {
    tcp_packet(
        (from, ports.0).into(),
        (VIP4, ports.1).into(),
        flags,
        payload,
    )
}

/// Builds a TCP segment from an IPv6 client to the VIP.
pub fn tcp6(from: Ipv6Addr, ports: (u16, u16), flags: u8, payload: &[u8]) -> Vec<u8> {
    tcp_packet(
        (from, ports.0).into(),
        (VIP6, ports.1).into(),
        flags,
        payload,
    )
}
