//! Sends a UDP datagram and validates the response, if one is expected.

use onemac_config::BytePattern;
use tokio::net::UdpSocket;

use crate::bounded::Endpoints;
use crate::clock::Deadline;
use crate::failure::io_text;

/// Sends a datagram. If `reply` is given, a response that starts with those bytes is required.
/// Otherwise the check only fails on an ICMP error, such as port unreachable.
pub(crate) async fn probe(
    ends: Endpoints,
    send: &BytePattern,
    reply: Option<&BytePattern>,
    clock: Deadline,
) -> Result<(), String> {
    let exchange = async {
        let socket = UdpSocket::bind(ends.from).await?;
        crate::own_address::keep_local(&socket);
        // The kernel reports ICMP errors to connected sockets.
        socket.connect(ends.to).await?;
        if socket.local_addr().ok() == Some(ends.to) {
            return Err(std::io::ErrorKind::ConnectionRefused.into());
        }
        socket.send(&send.exact().unwrap_or_default()).await?;
        let mut buffer = vec![0; usize::from(u16::MAX)];
        let length = socket.recv(&mut buffer).await?;
        buffer.truncate(length);
        Ok::<_, std::io::Error>(buffer)
    };
    match (clock.step("no response", exchange).await, reply) {
        (Ok(Ok(answer)), Some(wanted)) if !wanted.matches_prefix(&answer) => {
            let begin = &answer[..answer.len().min(wanted.len())];
            Err(format!(
                "replied {} instead of {wanted}",
                BytePattern::from(begin)
            ))
        }
        (Ok(Ok(_)), _) | (Err(_), None) => Ok(()),
        (Ok(Err(error)), _) => Err(io_text(&error)),
        (Err(late), Some(_)) => Err(late),
    }
}
