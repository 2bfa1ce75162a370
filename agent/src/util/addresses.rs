//! Lists this machine's IP addresses without needing an async runtime.

use std::io;
use std::net::{IpAddr, UdpSocket};

use nix::sys::socket::SockaddrStorage;

/// Minimum MTU for IPv6, in bytes (RFC 8200, 5).
pub const IPV6_MTU: u32 = 1280;

pub fn ip(address: &SockaddrStorage) -> Option<IpAddr> {
    let v4 = address.as_sockaddr_in().map(|it| IpAddr::V4(it.ip()));
    v4.or(address.as_sockaddr_in6().map(|it| IpAddr::V6(it.ip())))
}

/// Returns the addresses of the given interface, or of all interfaces if `None`. The result is
/// empty if they cannot be listed.
pub fn list(device: Option<&str>) -> impl Iterator<Item = IpAddr> {
    let all = nix::ifaddrs::getifaddrs().into_iter().flatten();
    all.filter(move |it| device.is_none_or(|name| it.interface_name == name))
        .filter_map(|it| ip(&it.address?))
}

/// Opens a UDP socket in the address family of `to`.
pub fn socket_for(to: IpAddr) -> io::Result<UdpSocket> {
    UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })
}
