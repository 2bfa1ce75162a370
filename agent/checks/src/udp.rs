//! Sends a UDP datagram and validates the response, if one is expected.

use std::io;

use onemac_config::BytePattern;
use tokio::net::UdpSocket;

use crate::bounded::Endpoints;
use crate::deadline::Deadline;
use crate::failure::io_text;

/// Sends a datagram. If `reply` is given, a response that starts with those bytes is required.
/// Otherwise the check only fails on an ICMP error, such as port unreachable.
pub(crate) async fn probe(
    ends: Endpoints,
    send: &BytePattern,
    reply: Option<&BytePattern>,
    deadline: Deadline,
) -> Result<(), String> {
    let response = match deadline.step("no response", exchange(ends, send)).await {
        Ok(result) => result.map_err(|error| io_text(&error))?,
        Err(timeout) if reply.is_some() => return Err(timeout),
        Err(_) => return Ok(()),
    };

    if let Some(wanted) = reply
        && !wanted.matches_prefix(&response)
    {
        let prefix = BytePattern::from(&response[..response.len().min(wanted.len())]);
        return Err(format!("replied {prefix} instead of {wanted}"));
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
