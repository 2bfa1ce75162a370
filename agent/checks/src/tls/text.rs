//! The wording of a [`TlsError`], which names the problem and the fix.

use std::fmt::{self, Display, Formatter};
use std::net::IpAddr;

use super::errors::{CertificateError, TlsError};

impl Display for TlsError {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Transport(cause) => write!(f, "TLS: {cause}"),
            Self::Certificate(error) => error.fmt(f),
            Self::ClientCertificateRequired => f.write_str(
                "the server requires a client certificate; set `client_cert` and `client_key`",
            ),
            Self::ClientCertificateRejected(reason) => {
                write!(f, "the server rejected the client certificate ({reason})")
            }
            Self::AnonymousClientRejected(reason) => write!(
                f,
                "the server rejected the handshake ({reason}); it may require `client_cert`"
            ),
            Self::HandshakeFailure { has_client_cert } => {
                let verb = if *has_client_cert {
                    "rejects the"
                } else {
                    "requires a"
                };
                write!(
                    f,
                    "the server rejected the handshake: it has no cipher in common, or it {verb} \
                     client certificate (`client_cert`)"
                )
            }
            Self::UnknownName => f.write_str(
                "the server rejected the server name (SNI); set `host` to a name it serves",
            ),
            Self::NoHttp1 => f.write_str("the server does not offer HTTP/1.1; use `type: tls`"),
            Self::Obsolete(reason) => write!(
                f,
                "the server only offers obsolete TLS ({reason}); update it, or set \
                 `verify: false` to accept TLS 1.0 and weak keys"
            ),
            Self::NotTls => f.write_str(
                "the server's response is not TLS; check the `port` and `type` of the check",
            ),
            Self::Other(reason) => write!(f, "TLS: {reason}"),
        }
    }
}

impl Display for CertificateError {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::WrongName { found, wanted } => write_wrong_name(f, found, wanted),
            Self::Expired { days: 0 } => f.write_str("the certificate expired less than a day ago"),
            Self::Expired { days: 1 } => f.write_str("the certificate expired 1 day ago"),
            Self::Expired { days } => write!(f, "the certificate expired {days} days ago"),
            Self::ExpiredCa => f.write_str("a CA certificate in the chain has expired"),
            Self::NotYetValid => {
                f.write_str("the certificate is not valid yet; check this host's clock")
            }
            Self::SelfSigned => f.write_str(
                "the certificate is self-signed; set `ca` to a copy of it, or set `verify: false`",
            ),
            Self::UntrustedIssuer => f.write_str(
                "the certificate's issuer is not trusted; set `ca`, or make the server send its \
                 intermediate certificates",
            ),
            Self::WrongSignature => f.write_str(
                "the certificate was not signed by the trusted CA of that name; check that `ca` \
                 is up to date",
            ),
            Self::Other(reason) => write!(
                f,
                "the certificate is invalid: {reason}; replace it, or set `verify: false`"
            ),
        }
    }
}

fn write_wrong_name(f: &mut Formatter<'_>, found: &str, wanted: &str) -> fmt::Result {
    if found.is_empty() {
        write!(f, "the certificate is not valid for {wanted}")?;
    } else {
        write!(f, "the certificate is for {found}, not {wanted}")?;
    }

    if wanted.parse::<IpAddr>().is_ok() {
        f.write_str("; set `host` to a name in the certificate")?;
    }
    Ok(())
}
