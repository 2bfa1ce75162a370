//! Adapts a connection to HTTP servers that respond without reading the request, as scripts under
//! xinetd or socat do.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A connection that holds back the response until the request has been written. hyper rejects an
/// earlier one.
pub(crate) struct RequestFirst<S> {
    stream: S,
    has_written: bool,
    has_read: bool,
    waiting_reader: Option<Waker>,
}

impl<S> RequestFirst<S> {
    pub(crate) fn new(stream: S) -> Self {
        RequestFirst {
            stream,
            has_written: false,
            has_read: false,
            waiting_reader: None,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for RequestFirst<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.has_written {
            self.waiting_reader = Some(cx.waker().clone());
            return Poll::Pending;
        }

        match ready!(Pin::new(&mut self.stream).poll_read(cx, buf)) {
            Ok(()) => self.has_read = true,
            // Closing a socket with an unread request sends a reset, which therefore counts as the
            // end of the stream. A response that is shorter than it declares still fails.
            Err(error) if self.has_read && error.kind() == io::ErrorKind::ConnectionReset => {}
            Err(error) => return Poll::Ready(Err(error)),
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for RequestFirst<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.has_written = true;
        if let Some(reader) = self.waiting_reader.take() {
            reader.wake();
        }

        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
