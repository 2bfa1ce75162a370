//! A minimal certificate authority for tests, and a TLS server that presents its certificates.

use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};
use rustls::ServerConfig;
use rustls::crypto::ring;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// The authority's own certificate, in a file that is deleted when this value is dropped.
    pub file: File,
}

impl Authority {
    pub fn new() -> Self {
        Authority::named("ours")
    }

    pub fn named(name: &str) -> Self {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        let file = File::new(&params.self_signed(&key).unwrap().pem());
        Authority {
            issuer: Issuer::new(params, key),
            file,
        }
    }

    /// Returns a server with a certificate for these names.
    pub fn server(&self, names: &[&str]) -> TlsAcceptor {
        self.changed_server(names, |_| ())
    }

    pub fn expired_server(&self, names: &[&str]) -> TlsAcceptor {
        self.changed_server(names, |params| {
            params.not_before = date_time_ymd(2001, 1, 1);
            params.not_after = date_time_ymd(2002, 1, 1);
        })
    }

    fn changed_server(
        &self,
        names: &[&str],
        change: impl FnOnce(&mut CertificateParams),
    ) -> TlsAcceptor {
        let key = KeyPair::generate().unwrap();
        let mut params = params(names);
        change(&mut params);
        acceptor(params.signed_by(&key, &self.issuer).unwrap().der(), &key)
    }
}

/// Returns a server with a self-signed certificate, together with that certificate. With `is_ca`,
/// the certificate resembles one created by `openssl req -x509`.
pub fn self_signed_server(names: &[&str], is_ca: bool) -> (TlsAcceptor, File) {
    let key = KeyPair::generate().unwrap();
    let mut params = params(names);
    if is_ca {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    }
    let certificate = params.self_signed(&key).unwrap();
    (
        acceptor(certificate.der(), &key),
        File::new(&certificate.pem()),
    )
}

fn params(names: &[&str]) -> CertificateParams {
    CertificateParams::new(
        names
            .iter()
            .map(|name| (*name).to_owned())
            .collect::<Vec<_>>(),
    )
    .unwrap()
}

fn acceptor(certificate: &CertificateDer<'static>, key: &KeyPair) -> TlsAcceptor {
    let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    #[expect(deprecated, reason = "a test server needs no post-quantum algorithms")]
    let builder = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let builder = builder
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth();
    TlsAcceptor::from(Arc::new(
        builder
            .with_single_cert(vec![certificate.clone()], key)
            .unwrap(),
    ))
}

/// Handles each TLS connection with `each`, and returns the listening port.
pub async fn serve<F, Each>(acceptor: TlsAcceptor, each: F) -> u16
where
    F: Fn(TlsStream<TcpStream>) -> Each + Clone + Send + 'static,
    Each: Future<Output = ()> + Send + 'static,
{
    super::support::serve(move |stream| {
        let (acceptor, each) = (acceptor.clone(), each.clone());
        async move {
            if let Ok(stream) = acceptor.accept(stream).await {
                each(stream).await;
            }
        }
    })
    .await
}

/// A file with a unique name, deleted when dropped.
pub struct File(pub tempfile::TempPath);

impl File {
    pub fn new(text: &str) -> Self {
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        std::fs::write(&path, text).unwrap();
        File(path)
    }
}
