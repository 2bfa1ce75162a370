//! Selects a source address from which a datagram gets the same response as a client's would.
//!
//! A server that listens on the wildcard address and ignores the request's destination address
//! replies from an address that the kernel chooses. A query sent to a VIP from that same VIP would
//! not reveal this.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::os::fd::AsFd;

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::sys::socket::{setsockopt, sockopt};
use onemac_config::is_agent_interface;

/// Priority (`SO_PRIORITY`) of sockets whose packets for a VIP stay on this host, whichever host
/// serves.
pub const LOCAL_SOCKET_PRIORITY: u32 = u32::from_be_bytes(*b"here");
/// Group ID that has the same effect for commands. No distribution assigns this ID.
pub const LOCAL_CHECK_GID: u32 = 61_053;

/// Identifies a socket as that of a health check, so that it reaches the local server even on a
/// standby.
pub(crate) fn keep_local(socket: &impl AsFd) {
    // This fails without the required privilege, and the check is then treated like any other local
    // client.
    let _ = setsockopt(
        socket,
        sockopt::Priority,
        &LOCAL_SOCKET_PRIORITY.cast_signed(),
    );
}

/// Returns the source address that this host uses to reach the clients of a VIP. Returns `None` if
/// that is the VIP itself, or if the host has no address of that IP version.
pub(crate) fn own_address(vip: IpAddr) -> Option<IpAddr> {
    if vip.is_loopback() {
        return None;
    }

    let address = default_route_source(vip)
        .ok()
        .or_else(|| first_interface_address(vip));
    address.filter(|address| *address != vip)
}

/// Returns the source address of the default route. Nothing is sent, because connecting the socket
/// is enough to make the kernel look up the route.
fn default_route_source(vip: IpAddr) -> io::Result<IpAddr> {
    let (any, unused_address): (IpAddr, IpAddr) = match vip {
        // These addresses are reserved for benchmarking, so no machine has them (RFC 2544, RFC
        // 5180).
        IpAddr::V4(_) => (
            Ipv4Addr::UNSPECIFIED.into(),
            Ipv4Addr::new(198, 18, 0, 1).into(),
        ),
        IpAddr::V6(_) => (
            Ipv6Addr::UNSPECIFIED.into(),
            Ipv6Addr::new(0x2001, 2, 0, 0, 0, 0, 0, 1).into(),
        ),
    };

    let socket = UdpSocket::bind((any, 0))?;
    socket.connect((unused_address, 9))?;
    Ok(socket.local_addr()?.ip())
}

/// Returns the first address of the same IP version on an interface that onemac did not create.
fn first_interface_address(vip: IpAddr) -> Option<IpAddr> {
    getifaddrs()
        .ok()?
        .filter(|entry| !is_agent_interface(&entry.interface_name))
        .filter_map(ip_address)
        .filter(is_routable)
        .find(|address| address.is_ipv4() == vip.is_ipv4())
}

pub(crate) fn ip_address(entry: InterfaceAddress) -> Option<IpAddr> {
    let address = entry.address?;
    let v4 = address.as_sockaddr_in().map(|v4| v4.ip().into());
    v4.or_else(|| address.as_sockaddr_in6().map(|v6| v6.ip().into()))
}

pub(crate) fn is_routable(address: &IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => !v4.is_loopback(),
        IpAddr::V6(v6) => !v6.is_loopback() && !v6.is_unicast_link_local(),
    }
}
