//! An established TLS connection with readable error messages.
//!
//! In TLS 1.3 the client finishes its handshake before the server has seen the client certificate,
//! so a rejection only arrives afterwards, as an alert.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use openssl::ssl::{self, SslVersion};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio_openssl::SslStream;

use super::errors;
use crate::bounded::BoundedStream;
use crate::deadline::Deadline;
use crate::failure::{Cause, Step};

#[derive(Debug)]
pub(crate) struct TlsStream {
    inner: SslStream<BoundedStream>,
    has_client_cert: bool,
}

impl TlsStream {
    pub(super) fn new(inner: SslStream<BoundedStream>, has_client_cert: bool) -> Self {
        TlsStream {
            inner,
            has_client_cert,
        }
    }

    /// Closes a connection on which nothing was sent. Fails if the server then rejects the client
    /// certificate.
    pub(crate) async fn close(mut self, deadline: Deadline) -> Result<(), Cause> {
        let is_undecided =
            self.has_client_cert && self.inner.ssl().version2() == Some(SslVersion::TLS1_3);

        // It is not a failure if the server has already closed its end.
        let _ = deadline
            .step(Step::TlsShutdown, self.inner.shutdown())
            .await;
        if !is_undecided {
            return Ok(());
        }

        let mut byte = [0];
        let read = self.inner.read(&mut byte);
        match deadline.step(Step::TlsShutdown, read).await {
            Ok(Err(error)) if is_alert(&error) => Err(self.explain(error).into()),
            _ => Ok(()),
        }
    }

    fn explain(&self, error: io::Error) -> io::Error {
        match tls_error(&error) {
            Some(error) => {
                io::Error::other(Cause::Tls(errors::explain(error, self.has_client_cert)))
            }
            None => error,
        }
    }
}

fn tls_error(error: &io::Error) -> Option<&ssl::Error> {
    error.get_ref()?.downcast_ref()
}

fn is_alert(error: &io::Error) -> bool {
    tls_error(error).and_then(errors::alert).is_some()
}

fn is_reset(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe
    )
}

impl AsyncRead for TlsStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner)
            .poll_read(cx, buf)
            .map_err(|error| self.explain(error))
    }
}

impl AsyncWrite for TlsStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        match ready!(Pin::new(&mut self.inner).poll_write(cx, buf)) {
            // The server has reset the connection. Report success anyway, so that the caller
            // proceeds to read the alert with the reason.
            Err(error) if is_reset(&error) => Poll::Ready(Ok(buf.len())),
            result => Poll::Ready(result.map_err(|error| self.explain(error))),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
