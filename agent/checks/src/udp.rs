//! Sends a UDP datagram and validates the response, if one is expected.

use std::io;

use onemac_config::BytePattern;
use tokio::net::UdpSocket;

use crate::bounded::Endpoints;
use crate::deadline::Deadline;
use crate::failure::{Cause, Step};

/// Sends a datagram. If `reply` is given, a response that starts with those bytes is required.
/// Otherwise the check only fails on an ICMP error, such as port unreachable.
pub(crate) async fn probe(
    ends: Endpoints,
    send: &BytePattern,
    reply: Option<&BytePattern>,
    deadline: Deadline,
) -> Result<(), Cause> {
    let response = match deadline.step(Step::Response, exchange(ends, send)).await {
        Ok(result) => result?,
        Err(timeout) if reply.is_some() => return Err(timeout),
        Err(_) => return Ok(()),
    };

    if let Some(wanted) = reply
        && !wanted.matches_prefix(&response)
    {
        let prefix = BytePattern::from(&response[..response.len().min(wanted.len())]);
        return Err(Cause::UdpReply {
            found: prefix,
            wanted: wanted.clone(),
        });
    }
    Ok(())
}

/// Sends a datagram and waits for the response.
async fn exchange(ends: Endpoints, send: &BytePattern) -> io::Result<Vec<u8>> {
    let socket = UdpSocket::bind(ends.from).await?;
    crate::own_address::keep_local(&socket);

    // The kernel reports ICMP errors to connected sockets.
    socket.connect(ends.to).await?;
    if socket.local_addr().ok() == Some(ends.to) {
        return Err(io::ErrorKind::ConnectionRefused.into());
    }

    socket.send(&send.exact().unwrap_or_default()).await?;

    let mut buffer = vec![0; usize::from(u16::MAX)];
    let length = socket.recv(&mut buffer).await?;
    buffer.truncate(length);
    Ok(buffer)
}
