//! The TLS handshake, and certificate errors in plain words.

use std::fs::File;
use std::io::{self, Read};
use std::net::IpAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use onemac_definition::TlsOptions;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ClientConfig, Resumption};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::bounded::Bounded;
use crate::clock::Clock;
use crate::failure::{io_text, shown};

/// Largest file of certificates, in bytes. Debian's own bundle has 220 KiB.
const CA_MAX: u64 = 1 << 20;

/// Time for which the system's certificates are kept in memory: reading them takes some milliseconds, and they change
/// only with the system's updates.
const KEPT: Duration = Duration::from_secs(3600);

/// Does the handshake and verifies the certificate, as the options demand.
pub(crate) async fn handshake(
    stream: Bounded,
    address: IpAddr,
    options: &TlsOptions,
    base: &Path,
    protocols: &[&[u8]],
    clock: Clock,
) -> Result<TlsStream<Bounded>, String> {
    let mut config = config(options, base)?;
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    // Each try does all that a new client has to do.
    config.resumption = Resumption::disabled();
    let name = match &options.name {
        Some(name) => {
            ServerName::try_from(name.clone()).map_err(|_| format!("{name} is not a server's name"))?
        }
        None => ServerName::from(address),
    };
    let shaken = TlsConnector::from(Arc::new(config)).connect(name.clone(), stream);
    let shaken = clock.step("no TLS handshake", shaken).await?;
    shaken.map_err(|error| match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(Error::InvalidCertificate(wrong)) => certificate_text(wrong, &name),
        Some(error) => format!("TLS: {error}"),
        None => format!("TLS: {}", io_text(&error)),
    })
}

fn config(options: &TlsOptions, base: &Path) -> Result<ClientConfig, String> {
    let provider = Arc::new(ring::default_provider());
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|error| format!("TLS: {error}"))?;
    if !options.verify {
        let any = Arc::new(AnyCertificate(provider));
        return Ok(builder.dangerous().with_custom_certificate_verifier(any).with_no_client_auth());
    }
    let roots = match &options.ca {
        Some(file) => Arc::new(roots_of(&base.join(file))?),
        None => roots_of_the_system()?,
    };
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}

/// Reads a `ca` file, anew for each try: it has one or two certificates, which an operator renews.
fn roots_of(file: &Path) -> Result<RootCertStore, String> {
    let fail = |why: String| format!("cannot read the certificates in {}: {why}", file.display());
    let mut text = Vec::new();
    let opened = File::open(file).and_then(|opened| opened.take(CA_MAX + 1).read_to_end(&mut text));
    opened.map_err(|error| fail(io_text(&error)))?;
    if text.len() as u64 > CA_MAX {
        return Err(fail(format!("it has more than {} KiB", CA_MAX / 1024)));
    }
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(&text) {
        let certificate = certificate.map_err(|error| fail(error.to_string()))?;
        roots.add(certificate).map_err(|error| fail(error.to_string()))?;
    }
    if roots.is_empty() { Err(fail("there is none".to_owned())) } else { Ok(roots) }
}

fn roots_of_the_system() -> Result<Arc<RootCertStore>, String> {
    static LAST: Mutex<Option<(Instant, Arc<RootCertStore>)>> = Mutex::new(None);
    let mut last = LAST.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((at, roots)) = &*last
        && at.elapsed() < KEPT
    {
        return Ok(Arc::clone(roots));
    }
    let found = rustls_native_certs::load_native_certs();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(found.certs);
    if roots.is_empty() {
        let why = found.errors.first().map(|error| format!(": {error}")).unwrap_or_default();
        return Err(format!("this system has no certificates to verify by (ca-certificates){why}"));
    }
    let roots = Arc::new(roots);
    *last = Some((Instant::now(), Arc::clone(&roots)));
    Ok(roots)
}

fn certificate_text(wrong: &CertificateError, name: &ServerName<'_>) -> String {
    use CertificateError::{
        BadSignature, Expired, ExpiredContext, NotValidForName, NotValidForNameContext, NotValidYet,
        NotValidYetContext, UnknownIssuer,
    };
    match wrong {
        NotValidForNameContext { presented, .. } if !presented.is_empty() => {
            let names: Vec<_> = presented.iter().map(|name| bare(name)).collect();
            format!("the certificate is for {}, not {}", shown(names.join(", ").as_bytes()), name.to_str())
        }
        NotValidForName | NotValidForNameContext { .. } => {
            format!("the certificate is not for {}", name.to_str())
        }
        ExpiredContext { time, not_after } => {
            let days = time.as_secs().saturating_sub(not_after.as_secs()) / 86_400;
            format!("the certificate expired {days} days ago")
        }
        Expired => "the certificate has expired".to_owned(),
        NotValidYet | NotValidYetContext { .. } => "the certificate is not valid yet".to_owned(),
        UnknownIssuer => "the certificate's issuer is not trusted".to_owned(),
        // The issuer's name is known, but with another key.
        BadSignature => "the certificate was not signed by the issuer that is trusted".to_owned(),
        other => match other.to_string() {
            // `openssl req -x509` makes such certificates for servers.
            ca if ca.contains("CaUsedAsEndEntity") => {
                "the server shows a CA's certificate as its own (openssl: make it with CA:FALSE)".to_owned()
            }
            why => format!("the certificate is not accepted: {why}"),
        },
    }
}

/// A name as rustls presents it, `DnsName("www.example")`, without its wrapping.
fn bare(name: &str) -> &str {
    let inner = name.split_once('(').and_then(|(_, rest)| rest.strip_suffix(')'));
    inner.map_or(name, |inner| inner.trim_matches('"'))
}

/// A connection that may end without close_notify: many web servers leave it out, and browsers accept that.
#[derive(Debug)]
pub(crate) struct Closing(pub(crate) TlsStream<Bounded>);

impl AsyncRead for Closing {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match ready!(Pin::new(&mut self.0).poll_read(cx, buf)) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            read => Poll::Ready(read),
        }
    }
}

impl AsyncWrite for Closing {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

/// Verifier for `verify: false`: accepts any certificate, even an unreadable one.
#[derive(Debug)]
struct AnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
