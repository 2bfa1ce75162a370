//! The `tcp` check, which tests a port without giving its server a connection.
//!
//! Servers log a connection that sends nothing, and some count it as a failed login and block its
//! source. A proxy passes it on to such a server. So the check resets the connection in place of
//! the last ACK of the handshake, and the kernel never queues it for `accept`.

use std::time::Duration;

use socket2::SockRef;

use crate::bounded::{Endpoints, connect, open_socket};
use crate::deadline::Deadline;
use crate::failure::Cause;

/// Waits for the server's SYN-ACK.
///
/// Linux holds the ACK back for 200 ms. If this thread is later than that, the server does get a
/// connection.
pub(crate) async fn probe(ends: Endpoints, deadline: Deadline) -> Result<(), Cause> {
    let socket = open_socket(ends)?;
    let options = SockRef::from(&socket);
    options.set_tcp_quickack(false)?;
    options.set_linger(Some(Duration::ZERO))?;

    connect(socket, ends, deadline).await?;
    Ok(())
}
