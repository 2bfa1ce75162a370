//! Helpers for opening rtnetlink connections, reading message attributes and formatting errors.

use std::future::ready;
use std::net::IpAddr;

use futures_util::{Stream, StreamExt, TryStreamExt};
use netlink_packet_route::AddressFamily;
use netlink_packet_route::neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourMessage};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteNextHop, RouteNextHopAttribute, RouteProtocol,
};
use nix::errno::Errno;
use onemac_rules::MacAddr;
use rtnetlink::proto::NetlinkProtoError;
use rtnetlink::{Handle, RouteMessageBuilder};

use crate::util::error::{Failure, Result};

/// Protocol of our routes and rules. systemd-networkd removes those with any other protocol
/// whenever it starts.
pub const ROUTE_PROTOCOL: RouteProtocol = RouteProtocol::Kernel;

type Reply<T> = std::result::Result<T, rtnetlink::Error>;

/// Returns the value of the first attribute of this kind in a list.
macro_rules! attribute {
    ($list:expr, $kind:path) => {
        $list.iter().find_map(|attribute| {
            if let $kind(value) = attribute {
                Some(value)
            } else {
                None
            }
        })
    };
}
pub(crate) use attribute;

/// Opens an rtnetlink connection and spawns it on the current runtime.
pub fn connect() -> Result<Handle> {
    let (connection, handle, _) =
        rtnetlink::new_connection().map_err(cannot!("open a netlink socket"))?;
    tokio::spawn(connection);
    Ok(handle)
}

/// Collects the [`decodable`] entries of a dump.
pub async fn collect<T>(replies: impl Stream<Item = Reply<T>>) -> Reply<Vec<T>> {
    decodable(replies).try_collect().await
}

/// Leaves out the entries that the library cannot decode, so that one unusual route or neighbour
/// does not hide the others.
pub fn decodable<T>(replies: impl Stream<Item = Reply<T>>) -> impl Stream<Item = Reply<T>> {
    use NetlinkProtoError::MalformedMessage;
    use rtnetlink::Error::NetlinkProtoError as Protocol;

    replies.filter(|reply| ready(!matches!(reply, Err(Protocol(MalformedMessage { .. })))))
}

/// Reads the neighbour table of one address family, or of IPv4 and IPv6 with `Unspec`. It can be
/// large, so only what `parse` returns is kept.
pub async fn neighbours<T>(
    handle: &Handle,
    family: AddressFamily,
    mut parse: impl FnMut(NeighbourMessage) -> Option<T>,
) -> Result<Vec<T>> {
    let request = handle.neighbour().dump().match_family(family);
    let entries = decodable(request.execute()).try_filter_map(|entry| ready(Ok(parse(entry))));
    entries
        .try_collect()
        .await
        .map_err(cannot!("read the kernel's neighbour table"))
}

/// Returns the route that the kernel chooses for a query, or `None` if it has no usable one.
pub async fn lookup(handle: &Handle, query: RouteMessage) -> Option<RouteMessage> {
    let replies = handle.route().lookup(query).ok()?.execute();
    std::pin::pin!(replies).try_next().await.ok()?
}

pub fn family(is_ipv4: bool) -> AddressFamily {
    if is_ipv4 {
        AddressFamily::Inet
    } else {
        AddressFamily::Inet6
    }
}

/// Converts a route address to an IP address.
pub fn ip(address: &RouteAddress) -> Option<IpAddr> {
    match *address {
        RouteAddress::Inet(v4) => Some(v4.into()),
        RouteAddress::Inet6(v6) => Some(v6.into()),
        _ => None,
    }
}

/// Returns a minimal message for a host route to this address.
pub fn route_to(address: IpAddr) -> RouteMessage {
    RouteMessageBuilder::<IpAddr>::new()
        .destination_prefix(address, host_prefix(&address))
        .build()
}

/// Returns the prefix length of a host route to this address.
pub fn host_prefix(address: &IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

pub fn destination(route: &RouteMessage) -> Option<IpAddr> {
    ip(attribute!(route.attributes, RouteAttribute::Destination)?)
}

/// Returns whether the attributes of a route include a gateway.
pub fn has_gateway(attributes: &[RouteAttribute]) -> bool {
    attributes
        .iter()
        .any(|a| matches!(a, RouteAttribute::Gateway(_) | RouteAttribute::Via(_)))
}

/// Unlike [`has_gateway`], ignores a gateway of the other IP version (`RTA_VIA`).
pub fn gateway(attributes: &[RouteAttribute]) -> Option<IpAddr> {
    ip(attribute!(attributes, RouteAttribute::Gateway)?)
}

/// Like [`has_gateway`], for one of a route's several next hops.
pub fn hop_has_gateway(hop: &RouteNextHop) -> bool {
    use RouteNextHopAttribute::{Gateway, Via};
    hop.attributes
        .iter()
        .any(|a| matches!(a, Gateway(_) | Via(_)))
}

pub fn hop_gateway(hop: &RouteNextHop) -> Option<IpAddr> {
    ip(attribute!(hop.attributes, RouteNextHopAttribute::Gateway)?)
}

pub fn neighbour_address(neighbour: &NeighbourMessage) -> Option<IpAddr> {
    match *attribute!(neighbour.attributes, NeighbourAttribute::Destination)? {
        NeighbourAddress::Inet(v4) => Some(v4.into()),
        NeighbourAddress::Inet6(v6) => Some(v6.into()),
        _ => None,
    }
}

pub fn mac(neighbour: &NeighbourMessage) -> Option<MacAddr> {
    let bytes = attribute!(neighbour.attributes, NeighbourAttribute::LinkLayerAddress)?;
    bytes[..].try_into().ok().map(MacAddr)
}

pub fn errno(error: &rtnetlink::Error) -> Errno {
    match error {
        rtnetlink::Error::NetlinkError(message) => Errno::from_raw(-message.code),
        _ => Errno::UnknownErrno,
    }
}

pub fn netlink_failure(what: &str, error: &rtnetlink::Error, advice: &str) -> Failure {
    let advice = match errno(error) {
        Errno::EPERM | Errno::EACCES => "this needs root, or CAP_NET_ADMIN and CAP_NET_RAW",
        _ => advice,
    };
    failed!("cannot {what}: {error}; {advice}")
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use rtnetlink::packet_core::{DecodeError, DecodeErrorKind, NetlinkHeader};
    use rtnetlink::sys::SocketAddr;

    use super::*;

    #[tokio::test]
    async fn undecodable_entry_does_not_hide_the_others() {
        let malformed = || {
            rtnetlink::Error::NetlinkProtoError(NetlinkProtoError::MalformedMessage {
                header: NetlinkHeader::default(),
                source: SocketAddr::new(0, 0),
                error: DecodeError::new(DecodeErrorKind::InvalidValue, "unknown attribute"),
            })
        };

        let entries = collect(stream::iter([Ok(1), Err(malformed()), Ok(2)])).await;
        assert_eq!(entries.unwrap(), [1, 2]);
    }
}
