//! A TCP connection that limits the number of bytes read.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpSocket, TcpStream};

use crate::deadline::Deadline;
use crate::failure::{Cause, Step};

/// Maximum amount of data read from a server in one attempt, in KiB. This is enough for a handshake
/// with a long certificate chain, the headers and a 64 KiB body, which is also the maximum size of
/// a DNS message.
const MAX_READ_KIB: usize = 256;

/// A connection on which reads fail after [`MAX_READ_KIB`] KiB.
#[derive(Debug)]
pub(crate) struct BoundedStream {
    stream: TcpStream,
    read: usize,
}

impl BoundedStream {
    pub(crate) async fn connect(ends: Endpoints, deadline: Deadline) -> Result<Self, Cause> {
        let stream = connect(open_socket(ends)?, ends, deadline).await?;
        Ok(BoundedStream { stream, read: 0 })
    }
}

pub(crate) async fn connect(
    socket: TcpSocket,
    ends: Endpoints,
    deadline: Deadline,
) -> Result<TcpStream, Cause> {
    let stream = deadline
        .step(Step::Connection, socket.connect(ends.to))
        .await??;

    // A socket may connect to itself if the target port is in the ephemeral range and has no
    // listener.
    if stream.local_addr().ok() == stream.peer_addr().ok() {
        return Err(Cause::Refused);
    }
    Ok(stream)
}

pub(crate) fn open_socket(ends: Endpoints) -> io::Result<TcpSocket> {
    let socket = match ends.to {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };

    // Without a bind, the kernel picks the port based on both endpoints, so it can reuse a port
    // that another connection has left in TIME_WAIT.
    if !ends.from.ip().is_unspecified() {
        socket.bind(ends.from)?;
        crate::own_address::keep_local(&socket);
    }
    Ok(socket)
}

/// The local and remote addresses of a socket.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Endpoints {
    pub(crate) from: SocketAddr,
    pub(crate) to: SocketAddr,
}

impl Endpoints {
    /// Returns endpoints for connecting to a VIP from the same VIP.
    pub(crate) fn local(to: SocketAddr) -> Self {
        Endpoints {
            from: SocketAddr::new(to.ip(), 0),
            to,
        }
    }

    /// Returns endpoints for connecting to another machine from a source address chosen by the
    /// kernel.
    pub(crate) fn remote(to: SocketAddr) -> Self {
        let any: IpAddr = if to.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        Endpoints {
            from: SocketAddr::new(any, 0),
            to,
        }
    }
}

impl AsyncRead for BoundedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.read > MAX_READ_KIB * 1024 {
            let cause = Cause::TooMuchData {
                limit_kib: MAX_READ_KIB,
            };
            return Poll::Ready(Err(io::Error::other(cause)));
        }

        let before = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        self.read += buf.filled().len() - before;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for BoundedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
