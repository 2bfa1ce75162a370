//! Lists this host's interfaces and addresses.
//!
//! The kernel marks these dumps as interrupted if anything changes meanwhile, and `rtnetlink` then
//! discards the rest. On a host that starts containers all the time, every dump would fail. They
//! therefore have a connection of their own, on the layer below.

use std::io;
use std::sync::Arc;

use futures_util::StreamExt;
use netlink_packet_route::RouteNetlinkMessage::{self, GetAddress, GetLink, NewAddress, NewLink};
use netlink_packet_route::address::AddressMessage;
use netlink_packet_route::link::LinkMessage;
use nix::libc::NETLINK_ROUTE;
use rtnetlink::packet_core::{
    NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
};
use rtnetlink::proto::{self, ConnectionHandle, NetlinkProtoError};
use rtnetlink::sys::SocketAddr;
use tokio::sync::Mutex;

use super::link::{Interface, parse_interface};
use crate::util::error::Result;

/// An interrupted dump can lack an entry, so it is repeated. The last attempt counts in any case.
const ATTEMPTS: u32 = 3;

/// A connection that clones share. The kernel allows it one dump at a time.
#[derive(Clone)]
pub struct Lister(Arc<Mutex<ConnectionHandle<RouteNetlinkMessage>>>);

struct Dump<T> {
    entries: Vec<T>,
    is_interrupted: bool,
}

impl Lister {
    /// Opens the connection and spawns it on the current runtime.
    pub fn connect() -> Result<Self> {
        let (connection, handle, _) =
            proto::new_connection(NETLINK_ROUTE).map_err(cannot!("open a netlink socket"))?;
        tokio::spawn(connection);
        Ok(Lister(Arc::new(handle.into())))
    }

    pub async fn interfaces(&self) -> Result<Vec<Interface>> {
        let parse = |reply| match reply {
            NewLink(link) => Some(parse_interface(&link)),
            _ => None,
        };
        let interfaces = self.list(GetLink(LinkMessage::default()), parse).await;
        interfaces.map_err(|error| failed!("cannot list the interfaces: {error}; check `ip link`"))
    }

    pub async fn addresses(&self) -> Result<Vec<AddressMessage>> {
        let parse = |reply| match reply {
            NewAddress(address) => Some(address),
            _ => None,
        };
        let addresses = self
            .list(GetAddress(AddressMessage::default()), parse)
            .await;
        addresses.map_err(|error| failed!("cannot list the addresses: {error}; check `ip address`"))
    }

    async fn list<T>(
        &self,
        query: RouteNetlinkMessage,
        parse: fn(RouteNetlinkMessage) -> Option<T>,
    ) -> io::Result<Vec<T>> {
        repeat_if_interrupted(|| self.dump(query.clone(), parse)).await
    }

    async fn dump<T>(
        &self,
        query: RouteNetlinkMessage,
        parse: fn(RouteNetlinkMessage) -> Option<T>,
    ) -> io::Result<Dump<T>> {
        let mut request = NetlinkMessage::from(query);
        request.header.flags = NLM_F_REQUEST | NLM_F_DUMP;
        let kernel = SocketAddr::new(0, 0);

        let connection = self.0.lock().await;
        let mut replies = connection
            .request(request, kernel)
            .map_err(io::Error::other)?;

        let mut dump = Dump {
            entries: Vec::new(),
            is_interrupted: false,
        };
        while let Some(reply) = replies.next().await {
            let reply = match reply {
                // One unusual interface must not hide the others.
                Err(NetlinkProtoError::MalformedMessage { header, .. }) => {
                    NetlinkMessage::new(header, NetlinkPayload::Noop)
                }
                reply => reply.map_err(io::Error::other)?,
            };

            dump.is_interrupted |= reply.header.flags & NLM_F_DUMP_INTR != 0;
            match reply.payload {
                NetlinkPayload::InnerMessage(entry) => dump.entries.extend(parse(entry)),
                NetlinkPayload::Error(error) => return Err(error.into()),
                NetlinkPayload::Done(done) if let Some(code @ ..0) = done.code => {
                    return Err(io::Error::from_raw_os_error(-code));
                }
                _ => {}
            }
        }
        Ok(dump)
    }
}

async fn repeat_if_interrupted<T, F>(mut dump: impl FnMut() -> F) -> io::Result<Vec<T>>
where
    F: Future<Output = io::Result<Dump<T>>>,
{
    for _ in 1..ATTEMPTS {
        let attempt = dump().await?;
        if !attempt.is_interrupted {
            return Ok(attempt.entries);
        }
    }
    Ok(dump().await?.entries)
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    /// Returns the number of the attempt that counts, if the first few are interrupted.
    async fn attempt_that_counts(interruptions: u32) -> u32 {
        let mut attempt = 0;
        let dump = || {
            attempt += 1;
            ready(Ok(Dump {
                entries: vec![attempt],
                is_interrupted: attempt <= interruptions,
            }))
        };
        repeat_if_interrupted(dump).await.unwrap()[0]
    }

    #[tokio::test]
    async fn interrupted_dump_is_repeated_but_never_fails() {
        assert_eq!(attempt_that_counts(0).await, 1);
        assert_eq!(attempt_that_counts(1).await, 2);
        assert_eq!(attempt_that_counts(u32::MAX).await, ATTEMPTS);
    }
}
