//! Sets up OpenSSL for one connection: what it trusts, which name it expects, and which certificate
//! it presents.

use std::net::IpAddr;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use onemac_config::{ClientCertificate, TlsOptions};
use openssl::error::ErrorStack;
use openssl::ssl::{Ssl, SslContext, SslMethod, SslMode, SslOptions, SslVerifyMode, SslVersion};
use openssl::x509::X509;
use openssl::x509::store::{X509Store, X509StoreBuilder};
use openssl::x509::verify::{X509CheckFlags, X509VerifyFlags};

use super::errors::{library, reason};
use super::files;

/// How often the system's CA certificates are read again. They only change with system updates.
const REFRESH: Duration = Duration::from_hours(1);

/// `SSL_OP_LEGACY_SERVER_CONNECT`, which the bindings do not name: accept servers without secure
/// renegotiation (RFC 5746).
const LEGACY_SERVER_CONNECT: SslOptions = SslOptions::from_bits_retain(0x4);

type Cache = Mutex<Option<Cached>>;

/// A context, and the DER certificates that it trusts.
struct Cached {
    context: SslContext,
    roots: Vec<Vec<u8>>,
    read_at: Instant,
}

/// Creates the state of one connection to the server `name`, which is a domain name or an IP
/// address.
pub(super) fn new(
    options: &TlsOptions,
    name: &str,
    base: &Path,
    alpn: Option<&[u8]>,
) -> Result<Ssl, String> {
    static WITH_SYSTEM_ROOTS: Cache = Mutex::new(None);
    static WITHOUT_ROOTS: Cache = Mutex::new(None);

    let context = if options.verify && options.ca.is_none() {
        cached(&WITH_SYSTEM_ROOTS, files::system_roots)?
    } else {
        cached(&WITHOUT_ROOTS, || Ok(Vec::new()))?
    };
    let roots = match &options.ca {
        Some(file) => Some(files::certificates(&base.join(file))?),
        None => None,
    };

    let mut ssl =
        configure(&context, options.verify, roots, name, alpn).map_err(|error| library(&error))?;
    if let Some(client) = &options.client {
        set_client_certificate(&mut ssl, client, base)?;
    }
    Ok(ssl)
}

fn cached(cache: &Cache, read: fn() -> Result<Vec<Vec<u8>>, String>) -> Result<SslContext, String> {
    let mut cache = cache.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(cached) = &*cache
        && cached.read_at.elapsed() < REFRESH
    {
        return Ok(cached.context.clone());
    }

    let roots = read()?;
    // Parsing all the certificates delays every running check, so only do it when they have
    // changed.
    let context = match cache.take().filter(|cached| cached.roots == roots) {
        Some(cached) => cached.context,
        None => {
            let parsed = roots.iter().filter_map(|der| X509::from_der(der).ok());
            context(parsed.collect()).map_err(|error| library(&error))?
        }
    };

    *cache = Some(Cached {
        context: context.clone(),
        roots,
        read_at: Instant::now(),
    });
    Ok(context)
}

fn context(roots: Vec<X509>) -> Result<SslContext, ErrorStack> {
    let mut context = SslContext::builder(SslMethod::tls_client())?;

    // Many web servers close the connection without close_notify, and browsers accept that.
    context
        .set_options(SslOptions::ALL | SslOptions::IGNORE_UNEXPECTED_EOF | LEGACY_SERVER_CONNECT);
    // An async writer may retry with a different buffer.
    context.set_mode(
        SslMode::AUTO_RETRY | SslMode::ACCEPT_MOVING_WRITE_BUFFER | SslMode::ENABLE_PARTIAL_WRITE,
    );

    context.set_verify_cert_store(store(roots)?)?;
    Ok(context.build())
}

fn store(roots: Vec<X509>) -> Result<X509Store, ErrorStack> {
    let mut store = X509StoreBuilder::new()?;
    for root in roots {
        store.add_cert(root)?;
    }
    Ok(store.build())
}

/// Creates a connection's state. `roots` replaces the CA certificates of `context`. Without
/// `verify`, any certificate is accepted, and so are obsolete protocol versions and ciphers.
fn configure(
    context: &SslContext,
    verify: bool,
    roots: Option<Vec<X509>>,
    name: &str,
    alpn: Option<&[u8]>,
) -> Result<Ssl, ErrorStack> {
    let mut ssl = Ssl::new(context)?;

    let address = name.parse::<IpAddr>().ok();
    // SNI carries domain names only (RFC 6066, section 3).
    if address.is_none() {
        ssl.set_hostname(name)?;
    }
    if let Some(alpn) = alpn {
        ssl.set_alpn_protos(alpn)?;
    }

    if !verify {
        // The server is not authenticated, so refusing weak algorithms would protect nothing.
        ssl.set_verify(SslVerifyMode::NONE);
        ssl.set_security_level(0);
        ssl.set_min_proto_version(Some(SslVersion::TLS1))?;
        ssl.set_cipher_list("ALL:!aNULL:!eNULL")?;
        return Ok(ssl);
    }

    ssl.set_verify(SslVerifyMode::PEER);
    ssl.set_min_proto_version(Some(SslVersion::TLS1_2))?;
    if let Some(roots) = roots {
        ssl.set_verify_cert_store(store(roots)?)?;
    }

    let verification = ssl.param_mut();
    // Every trusted certificate is a trust anchor, even an intermediate one.
    verification.set_flags(X509VerifyFlags::PARTIAL_CHAIN)?;
    verification.set_hostflags(X509CheckFlags::NO_PARTIAL_WILDCARDS);
    match address {
        Some(address) => verification.set_ip(address)?,
        None => verification.set_host(name)?,
    }
    Ok(ssl)
}

fn set_client_certificate(
    ssl: &mut Ssl,
    client: &ClientCertificate,
    base: &Path,
) -> Result<(), String> {
    let cert_file = base.join(&client.cert);
    let key_file = base.join(client.key.as_ref().unwrap_or(&client.cert));
    let mut chain = files::certificates(&cert_file)?.into_iter();
    let key = files::private_key(&key_file)?;

    let unusable = |error| {
        format!(
            "cannot use the client certificate in {}: {}",
            cert_file.display(),
            reason(&error)
        )
    };

    if let Some(leaf) = chain.next() {
        let public_key = leaf.public_key().map_err(unusable)?;
        if !public_key.public_eq(&key) {
            return Err(format!(
                "the key in {} does not match the first certificate in {}",
                key_file.display(),
                cert_file.display()
            ));
        }
        ssl.set_certificate(&leaf).map_err(unusable)?;
    }

    ssl.set_private_key(&key).map_err(unusable)?;
    for issuer in chain {
        ssl.add_chain_cert(issuer).map_err(unusable)?;
    }
    Ok(())
}
