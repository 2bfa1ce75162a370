//! Sends a UDP datagram and validates the response, if one is expected.

use onemac_config::Bytes;
use tokio::net::UdpSocket;

use crate::bounded::Ends;
use crate::clock::Clock;
use crate::failure::io_text;

/// Sends a datagram. If `reply` is given, a response that starts with those bytes is required. Otherwise the check only
/// fails on an ICMP error, such as port unreachable.
pub(crate) async fn ask(ends: Ends, send: &Bytes, reply: Option<&Bytes>, clock: Clock) -> Result<(), String> {
    let asking = async {
        let socket = UdpSocket::bind(ends.from).await?;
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
    match (clock.step("no response", asking).await, reply) {
        (Ok(Ok(answer)), Some(wanted)) if !wanted.agree_with(&answer) => {
            let begin = &answer[..answer.len().min(wanted.len())];
            Err(format!("replied {} instead of {wanted}", Bytes::from(begin)))
        }
        (Ok(Ok(_)), _) | (Err(_), None) => Ok(()),
        (Ok(Err(error)), _) => Err(io_text(&error)),
        (Err(late), Some(_)) => Err(late),
    }
}
