//! Tests whether an address belongs to this host. A `bind` does not show that, because it succeeds
//! for any address while the sysctl `ip_nonlocal_bind` is set.

use std::io;
use std::net::IpAddr;

use nix::errno::Errno;
use nix::libc;

use crate::netlink::attributes::Writer;
use crate::netlink::{Error, Expect, Socket};

/// The size of an `rtmsg`, and the offsets of its fields.
const RTMSG_BYTES: usize = 12;
const FAMILY: usize = 0;
const DESTINATION_LENGTH: usize = 1;
const ROUTE_TYPE: usize = 7;

/// Fails with `EADDRNOTAVAIL` if this host is known not to have the address, as `bind` does by
/// default. The wildcard address passes.
///
/// This looks up one route. Unlike a list of the addresses, that never waits for the RTNL lock.
pub fn require(address: IpAddr) -> io::Result<()> {
    if address.is_unspecified() {
        return Ok(());
    }

    let is_foreign = match route_type(address.to_canonical()) {
        Ok(route_type) => route_type.is_some_and(|found| found != libc::RTN_LOCAL),
        // There is no route, or one of the types unreachable, prohibit and blackhole.
        Err(Error::Kernel(
            Errno::ENETUNREACH | Errno::EHOSTUNREACH | Errno::EACCES | Errno::EINVAL,
        )) => true,
        Err(_) => false,
    };

    if is_foreign {
        return Err(Errno::EADDRNOTAVAIL.into());
    }
    Ok(())
}

/// Returns the `RTN_*` type of the route to an address.
fn route_type(address: IpAddr) -> Result<Option<u8>, Error> {
    let (family, octets) = match address {
        IpAddr::V4(v4) => (libc::AF_INET, v4.octets().to_vec()),
        IpAddr::V6(v6) => (libc::AF_INET6, v6.octets().to_vec()),
    };

    let mut header = vec![0; RTMSG_BYTES];
    header[FAMILY] = family as u8;
    header[DESTINATION_LENGTH] = octets.len() as u8 * 8;
    let mut request = Writer(header);
    request.bytes(libc::RTA_DST, &octets);

    let mut socket = Socket::open(libc::NETLINK_ROUTE).map_err(Error::Socket)?;
    let replies = socket.request(libc::RTM_GETROUTE, Expect::Object, &request.0)?;
    let reply = replies.first();
    Ok(reply.and_then(|route| route.get(ROUTE_TYPE).copied()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_own_addresses_and_the_wildcard_pass() {
        for own in [
            "127.0.0.1",
            "127.0.53.1",
            "::ffff:127.0.0.1",
            "0.0.0.0",
            "::",
        ] {
            require(own.parse().unwrap()).unwrap();
        }

        for foreign in ["198.18.0.1", "2001:2::1"] {
            let error = require(foreign.parse().unwrap()).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::AddrNotAvailable);
        }
    }
}
