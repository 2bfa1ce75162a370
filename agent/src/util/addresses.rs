//! Lists this machine's IP addresses without needing an async runtime.

use std::io;
use std::net::{IpAddr, UdpSocket};

use nix::sys::socket::SockaddrStorage;

/// Minimum MTU for IPv6, in bytes (RFC 8200, 5).
pub const IPV6_MTU: u32 = 1280;

pub fn ip(address: &SockaddrStorage) -> Option<IpAddr> {
    if let Some(v4) = address.as_sockaddr_in() {
        return Some(IpAddr::V4(v4.ip()));
    }
    address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip()))
}

/// Returns the addresses of the given interface, or of all interfaces if `None`. The result is
/// empty if they cannot be listed.
pub fn list(interface: Option<&str>) -> impl Iterator<Item = IpAddr> {
    let entries = nix::ifaddrs::getifaddrs().into_iter().flatten();
    entries
        .filter(move |entry| interface.is_none_or(|name| entry.interface_name == name))
        .filter_map(|entry| ip(&entry.address?))
}

/// Opens a UDP socket in the address family of `to`.
pub fn socket_for(to: IpAddr) -> io::Result<UdpSocket> {
    UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })
}
