//! The kernel's notifications about interfaces and their addresses.

use std::future::ready;

use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::LinkMessage;
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
use rtnetlink::{MulticastGroup, new_multicast_connection};

use super::link::parse_interface;
use crate::util::error::Result;

/// A stream of kernel notifications about interfaces and addresses. Notifications can be lost, so
/// the reader must also poll periodically.
pub struct Events(BoxStream<'static, NetlinkMessage<RouteNetlinkMessage>>);

impl Events {
    /// Subscribes to the notifications.
    pub fn open() -> Result<Self> {
        let groups = [
            MulticastGroup::Link,
            MulticastGroup::Ipv4Ifaddr,
            MulticastGroup::Ipv6Ifaddr,
        ];
        let (connection, _, messages) =
            new_multicast_connection(&groups).map_err(cannot!("subscribe to interface changes"))?;
        tokio::spawn(connection);

        // An error is the stream's last item.
        let messages = messages.filter_map(|received| ready(received.ok()));
        Ok(Events(messages.map(|(message, _)| message).boxed()))
    }

    /// Waits for a notification about an interface with one of these indices or names. Returns
    /// `None` if the stream has ended.
    pub async fn wait_for_change(&mut self, indexes: &[u32], names: &[&str]) -> Option<Change> {
        let mut change = None;
        while change.is_none() {
            change = classify(&self.0.next().await?, indexes, names);
        }

        // Take the other queued notifications too, since one check covers them all.
        while let Some(Some(message)) = self.0.next().now_or_never() {
            change = change.max(classify(&message, indexes, names));
        }
        change
    }
}

/// What has happened to an interface, in the order of severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    Modified,
    /// It was deleted or has left the namespace, or notifications were lost. It may be back by now,
    /// even with the same index.
    Removed,
}

/// Returns `None` unless the notification concerns an interface with one of these indices or names.
fn classify(
    message: &NetlinkMessage<RouteNetlinkMessage>,
    indexes: &[u32],
    names: &[&str],
) -> Option<Change> {
    use RouteNetlinkMessage::{DelAddress, DelLink, NewAddress, NewLink};
    let is_watched = |link: &LinkMessage| {
        indexes.contains(&link.header.index) || names.contains(&parse_interface(link).name.as_str())
    };

    match &message.payload {
        NetlinkPayload::InnerMessage(NewLink(link)) => is_watched(link).then_some(Change::Modified),
        NetlinkPayload::InnerMessage(DelLink(link)) => is_watched(link).then_some(Change::Removed),
        NetlinkPayload::InnerMessage(NewAddress(address) | DelAddress(address)) => indexes
            .contains(&address.header.index)
            .then_some(Change::Modified),
        NetlinkPayload::Overrun(_) => Some(Change::Removed),
        _ => None,
    }
}
