//! TLS for the `tls` and `https` checks.
//!
//! The checks use OpenSSL because they must connect to whatever the server's real clients connect
//! to. That includes P-521 keys, CBC ciphers, X.509 version 1 certificates and names in the CN
//! field, several of which rustls omits by design.

mod errors;
mod files;
mod session;
mod stream;
mod text;

use std::net::IpAddr;
use std::path::Path;
use std::pin::Pin;

use onemac_config::TlsOptions;
use tokio_openssl::SslStream;

use crate::bounded::BoundedStream;
use crate::deadline::Deadline;
use crate::failure::{Cause, Step};
pub(crate) use errors::TlsError;
use stream::TlsStream;

/// The ALPN list of an `https` check, in wire format.
pub(crate) const HTTP_1_1: &[u8] = b"\x08http/1.1";

/// Performs a full handshake and, unless the options say otherwise, verifies the server's
/// certificate.
pub(crate) async fn handshake(
    stream: BoundedStream,
    address: IpAddr,
    options: &TlsOptions,
    base: &Path,
    alpn: Option<&[u8]>,
    deadline: Deadline,
) -> Result<TlsStream, Cause> {
    let name = options.name.clone().unwrap_or_else(|| address.to_string());
    let ssl = session::new(options, &name, base, alpn).map_err(Cause::Setup)?;
    let mut stream =
        SslStream::new(ssl, stream).map_err(|error| Cause::Setup(errors::library(&error)))?;
    let has_client_cert = options.client.is_some();

    let connect = Pin::new(&mut stream).connect();
    let Err(error) = deadline.step(Step::TlsHandshake, connect).await? else {
        return Ok(TlsStream::new(stream, has_client_cert));
    };

    // OpenSSL records a verification result even when it is told to ignore it.
    if options.verify
        && let Some(rejection) = errors::certificate(stream.ssl(), &name)
    {
        return Err(Cause::Tls(TlsError::Certificate(rejection)));
    }
    Err(Cause::Tls(errors::explain(&error, has_client_cert)))
}
