//! Tests whether an address belongs to this host. A `bind` does not show that, because it succeeds
//! for any address while the sysctl `ip_nonlocal_bind` is set. Nor is a route enough, because a
//! routing rule or a VRF can hide it.
//!
//! Unlike `getifaddrs`, nothing here waits for the RTNL lock.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use nix::errno::Errno;
use nix::libc;
use socket2::{Domain, Type};

use crate::netlink::attributes::Writer;
use crate::netlink::{Expect, Socket};

/// The size of an `rtmsg`, and the offsets of its fields.
const RTMSG_BYTES: usize = 12;
const FAMILY: usize = 0;
const DESTINATION_LENGTH: usize = 1;
const ROUTE_TYPE: usize = 7;

/// Lists the IPv6 addresses. It does not exist if the kernel has no IPv6.
const IPV6_ADDRESSES: &str = "/proc/thread-self/net/if_inet6";

/// Fails with `EADDRNOTAVAIL` if this host is known not to have the address, as `bind` does by
/// default. The wildcard address and multicast addresses pass.
pub fn require(address: IpAddr) -> io::Result<()> {
    let is_foreign = match address.to_canonical() {
        any if any.is_unspecified() || any.is_multicast() => false,
        IpAddr::V4(address) => is_foreign_ipv4(address),
        // The list can be long, so try the route first.
        IpAddr::V6(address) => !has_local_route(address) && is_unlisted(address),
    };

    if is_foreign {
        return Err(Errno::EADDRNOTAVAIL.into());
    }
    Ok(())
}

/// `IP_MULTICAST_IF` looks for the interface that has the address, whatever the sysctl says.
fn is_foreign_ipv4(address: Ipv4Addr) -> bool {
    socket2::Socket::new(Domain::IPV4, Type::DGRAM, None)
        .and_then(|socket| socket.set_multicast_if_v4(&address))
        .is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

fn has_local_route(address: Ipv6Addr) -> bool {
    let mut header = vec![0; RTMSG_BYTES];
    header[FAMILY] = libc::AF_INET6 as u8;
    header[DESTINATION_LENGTH] = Ipv6Addr::BITS as u8;
    let mut request = Writer(header);
    request.bytes(libc::RTA_DST, &address.octets());

    let Ok(mut socket) = Socket::open(libc::NETLINK_ROUTE) else {
        return false;
    };
    let replies = socket.request(libc::RTM_GETROUTE, Expect::Object, &request.0);

    let mut routes = replies.iter().flatten();
    routes.any(|route| route.get(ROUTE_TYPE) == Some(&libc::RTN_LOCAL))
}

fn is_unlisted(address: Ipv6Addr) -> bool {
    match fs::read(IPV6_ADDRESSES) {
        // An interface's name need not be UTF-8.
        Ok(list) => !String::from_utf8_lossy(&list)
            .lines()
            .any(|line| usable_address(line) == Some(address)),
        Err(error) => error.kind() == ErrorKind::NotFound,
    }
}

/// Returns the address in a line of [`IPV6_ADDRESSES`], unless it has yet to pass duplicate address
/// detection.
fn usable_address(line: &str) -> Option<Ipv6Addr> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [address, _index, _prefix_length, _scope, flags, ..] = fields[..] else {
        return None;
    };

    let address = u128::from_str_radix(address, 16).ok()?;
    let flags = u32::from_str_radix(flags, 16).ok()?;
    (flags & libc::IFA_F_TENTATIVE == 0).then_some(address.into())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    fn assert_foreign(address: &str) {
        let error = require(address.parse().unwrap()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::AddrNotAvailable, "{address}");
    }

    #[test]
    fn only_addresses_that_can_be_bound_pass() {
        for own in [
            "127.0.0.1",
            "127.0.53.1",
            "::ffff:127.0.0.1",
            "0.0.0.0",
            "::",
            "239.1.1.1",
        ] {
            require(own.parse().unwrap()).unwrap();
        }

        assert_foreign("198.18.0.1");
        assert_foreign("2001:2::1");
    }

    #[test]
    #[ignore = "needs root"]
    fn routing_rules_and_nonlocal_bind_change_nothing() {
        unshare(CloneFlags::CLONE_NEWNET).expect("this test has to run as root");
        let script = "
            ip link add own up type veth peer name unplugged
            ip address add 192.0.2.11/24 dev own
            ip address add 2001:db8::11/64 dev own nodad
            ip address add 2001:db8::12/64 dev own
            for version in 4 6; do
                echo 1 >/proc/sys/net/ipv$version/ip_nonlocal_bind
                ip -$version rule add priority 2 table local
                ip -$version rule add priority 1 iif lo prohibit
                ip -$version rule del priority 0
            done";
        let status = Command::new("sh").args(["-ec", script]).status().unwrap();
        assert!(status.success());

        for own in ["192.0.2.11", "2001:db8::11"] {
            require(own.parse().unwrap()).unwrap();
        }
        assert_foreign("192.0.2.13");
        assert_foreign("2001:db8::13");

        // Without a carrier, this address stays tentative.
        assert_foreign("2001:db8::12");
    }
}
