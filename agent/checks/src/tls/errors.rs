//! Sorts OpenSSL's errors by what the operator has to do about them.

use std::net::IpAddr;

use openssl::asn1::Asn1Time;
use openssl::error::ErrorStack;
use openssl::nid::Nid;
use openssl::ssl::{self, SslRef};
use openssl::x509::{GeneralNameRef, X509Ref};
use openssl_sys as sys;

use crate::failure::{Cause, excerpt};

/// OpenSSL reports an alert from the peer as this reason code plus the alert's number
/// (`SSL_AD_REASON_OFFSET`).
const ALERT_OFFSET: i32 = 1000;

/// Alerts, from RFC 8446, section 6.
const HANDSHAKE_FAILURE: i32 = 40;
/// `bad_certificate` to `certificate_unknown`, `unknown_ca`, `access_denied` and `decrypt_error`.
const CERTIFICATE_REJECTED: [i32; 8] = [42, 43, 44, 45, 46, 48, 49, 51];
const PROTOCOL_VERSION: i32 = 70;
const UNRECOGNIZED_NAME: i32 = 112;
const CERTIFICATE_REQUIRED: i32 = 116;
const NO_APPLICATION_PROTOCOL: i32 = 120;

/// Why a TLS connection has failed. A string is OpenSSL's reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TlsError {
    /// The TCP connection has failed.
    Transport(Box<Cause>),
    Certificate(CertificateError),
    ClientCertificateRequired,
    ClientCertificateRejected(String),
    AnonymousClientRejected(String),
    HandshakeFailure {
        has_client_cert: bool,
    },
    UnknownName,
    NoHttp1,
    Obsolete(String),
    NotTls,
    Other(String),
}

/// Why the server's certificate was rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CertificateError {
    WrongName { found: String, wanted: String },
    Expired { days: i32 },
    ExpiredCa,
    NotYetValid,
    SelfSigned,
    UntrustedIssuer,
    WrongSignature,
    Other(&'static str),
}

/// Explains why the server's certificate was rejected, or returns `None` if it was not.
pub(super) fn certificate(ssl: &SslRef, name: &str) -> Option<CertificateError> {
    let result = ssl.verify_result();
    let leaf = ssl.peer_cert_chain().and_then(|chain| chain.get(0));

    Some(match result.as_raw() {
        sys::X509_V_OK => return None,
        sys::X509_V_ERR_HOSTNAME_MISMATCH | sys::X509_V_ERR_IP_ADDRESS_MISMATCH => {
            let valid_names = leaf.map(names).unwrap_or_default();
            CertificateError::WrongName {
                found: excerpt(valid_names.join(", ").as_bytes()),
                wanted: name.to_owned(),
            }
        }
        sys::X509_V_ERR_CERT_HAS_EXPIRED => match leaf.and_then(days_since_expiry) {
            Some(days) => CertificateError::Expired { days },
            None => CertificateError::ExpiredCa,
        },
        sys::X509_V_ERR_CERT_NOT_YET_VALID => CertificateError::NotYetValid,
        sys::X509_V_ERR_DEPTH_ZERO_SELF_SIGNED_CERT => CertificateError::SelfSigned,
        sys::X509_V_ERR_SELF_SIGNED_CERT_IN_CHAIN
        | sys::X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT
        | sys::X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT_LOCALLY
        | sys::X509_V_ERR_UNABLE_TO_VERIFY_LEAF_SIGNATURE => CertificateError::UntrustedIssuer,
        sys::X509_V_ERR_CERT_SIGNATURE_FAILURE => CertificateError::WrongSignature,
        _ => CertificateError::Other(result.error_string()),
    })
}

/// Explains a failed handshake, read or write.
pub(super) fn explain(error: &ssl::Error, has_client_cert: bool) -> TlsError {
    let Some(stack) = error.ssl_error() else {
        let cause = error.io_error().map_or(Cause::Closed, Cause::of_io);
        return TlsError::Transport(Box::new(cause));
    };

    let reason = reason(stack);
    match (alert(error), reason.as_str()) {
        (Some(CERTIFICATE_REQUIRED), _) if !has_client_cert => TlsError::ClientCertificateRequired,
        (Some(alert), _)
            if CERTIFICATE_REJECTED.contains(&alert) || alert == CERTIFICATE_REQUIRED =>
        {
            if has_client_cert {
                TlsError::ClientCertificateRejected(reason)
            } else {
                TlsError::AnonymousClientRejected(reason)
            }
        }
        (Some(HANDSHAKE_FAILURE), _) => TlsError::HandshakeFailure { has_client_cert },
        (Some(UNRECOGNIZED_NAME), _) => TlsError::UnknownName,
        (Some(NO_APPLICATION_PROTOCOL), _) => TlsError::NoHttp1,
        (Some(PROTOCOL_VERSION), _)
        | (None, "unsupported protocol" | "dh key too small" | "wrong signature type")
        | (None, "legacy sigalg disallowed or unsupported") => TlsError::Obsolete(reason),
        (None, "wrong version number" | "packet length too long") => TlsError::NotTls,
        _ => TlsError::Other(reason),
    }
}

/// Returns the fatal alert that the server sent, if that is the cause of the error.
pub(super) fn alert(error: &ssl::Error) -> Option<i32> {
    let mut codes = error
        .ssl_error()?
        .errors()
        .iter()
        .map(|error| error.reason_code() - ALERT_OFFSET);
    codes.find(|alert| (0..=255).contains(alert))
}

/// Describes a failure of OpenSSL itself.
pub(super) fn library(stack: &ErrorStack) -> String {
    format!("cannot set up TLS: {}", reason(stack))
}

/// Returns the root cause, without OpenSSL's error codes and source locations.
pub(super) fn reason(stack: &ErrorStack) -> String {
    stack
        .errors()
        .iter()
        .find_map(|error| error.reason())
        .unwrap_or("unknown error")
        .to_owned()
}

/// Returns the subject alternative names, or the common name if there are none.
fn names(certificate: &X509Ref) -> Vec<String> {
    match certificate.subject_alt_names() {
        Some(names) => names.iter().filter_map(alt_name_text).collect(),
        None => {
            let common_names = certificate.subject_name().entries_by_nid(Nid::COMMONNAME);
            common_names
                .map(|entry| String::from_utf8_lossy(entry.data().as_slice()).into_owned())
                .collect()
        }
    }
}

/// Returns a subject alternative name as text, if it is a domain name or an IP address.
fn alt_name_text(name: &GeneralNameRef) -> Option<String> {
    if let Some(domain) = name.dnsname() {
        return Some(domain.to_owned());
    }

    let bytes = name.ipaddress()?;
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    let v6 = <[u8; 16]>::try_from(bytes).map(IpAddr::from);
    v4.or(v6).ok().map(|address| address.to_string())
}

/// Returns the number of whole days since the certificate expired, or `None` if it has not.
fn days_since_expiry(certificate: &X509Ref) -> Option<i32> {
    let now = Asn1Time::days_from_now(0).ok()?;
    let since = certificate.not_after().diff(&now).ok()?;
    (since.days >= 0 && since.secs >= 0).then_some(since.days)
}
