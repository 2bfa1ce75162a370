//! Turns OpenSSL's errors into messages that name the problem and the fix.

use std::net::IpAddr;

use openssl::asn1::Asn1Time;
use openssl::error::ErrorStack;
use openssl::nid::Nid;
use openssl::ssl::{self, SslRef};
use openssl::x509::{GeneralNameRef, X509Ref};
use openssl_sys as sys;

use crate::failure::{excerpt, io_text};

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

/// Explains why the server's certificate was rejected, or returns `None` if it was not.
pub(super) fn certificate(ssl: &SslRef, name: &str) -> Option<String> {
    let result = ssl.verify_result();
    let leaf = ssl.peer_cert_chain().and_then(|chain| chain.get(0));

    Some(match result.as_raw() {
        sys::X509_V_OK => return None,
        sys::X509_V_ERR_HOSTNAME_MISMATCH | sys::X509_V_ERR_IP_ADDRESS_MISMATCH => {
            name_mismatch(leaf, name)
        }
        sys::X509_V_ERR_CERT_HAS_EXPIRED => match leaf.and_then(days_since_expiry) {
            Some(0) => "the certificate expired less than a day ago".to_owned(),
            Some(1) => "the certificate expired 1 day ago".to_owned(),
            Some(days) => format!("the certificate expired {days} days ago"),
            None => "a CA certificate in the chain has expired".to_owned(),
        },
        sys::X509_V_ERR_CERT_NOT_YET_VALID => {
            "the certificate is not valid yet; check this host's clock".to_owned()
        }
        sys::X509_V_ERR_DEPTH_ZERO_SELF_SIGNED_CERT => "the certificate is self-signed; set `ca` \
                                                        to a copy of it, or set `verify: false`"
            .to_owned(),
        sys::X509_V_ERR_SELF_SIGNED_CERT_IN_CHAIN
        | sys::X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT
        | sys::X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT_LOCALLY
        | sys::X509_V_ERR_UNABLE_TO_VERIFY_LEAF_SIGNATURE => {
            "the certificate's issuer is not trusted; set `ca`, or make the server send its \
             intermediate certificates"
                .to_owned()
        }
        sys::X509_V_ERR_CERT_SIGNATURE_FAILURE => "the certificate was not signed by the trusted \
                                                   CA of that name; check that `ca` is up to date"
            .to_owned(),
        _ => format!(
            "the certificate is invalid: {}; replace it, or set `verify: false`",
            result.error_string()
        ),
    })
}

fn name_mismatch(leaf: Option<&X509Ref>, name: &str) -> String {
    let fix = if name.parse::<IpAddr>().is_ok() {
        "; set `host` to a name in the certificate"
    } else {
        ""
    };

    let valid_names = leaf.map(names).unwrap_or_default();
    if valid_names.is_empty() {
        format!("the certificate is not valid for {name}{fix}")
    } else {
        let valid_names = excerpt(valid_names.join(", ").as_bytes());
        format!("the certificate is for {valid_names}, not {name}{fix}")
    }
}

/// Explains a failed handshake, read or write.
pub(super) fn explain(error: &ssl::Error, has_client_cert: bool) -> String {
    let Some(stack) = error.ssl_error() else {
        let cause = error
            .io_error()
            .map_or_else(|| "connection closed".to_owned(), io_text);
        return format!("TLS: {cause}");
    };

    let reason = reason(stack);
    match (alert(error), reason.as_str()) {
        (Some(CERTIFICATE_REQUIRED), _) if !has_client_cert => {
            "the server requires a client certificate; set `client_cert` and `client_key`"
                .to_owned()
        }
        (Some(alert), _)
            if CERTIFICATE_REJECTED.contains(&alert) || alert == CERTIFICATE_REQUIRED =>
        {
            if has_client_cert {
                format!("the server rejected the client certificate ({reason})")
            } else {
                format!(
                    "the server rejected the handshake ({reason}); it may require `client_cert`"
                )
            }
        }
        (Some(HANDSHAKE_FAILURE), _) => {
            let verb = if has_client_cert {
                "rejects the"
            } else {
                "requires a"
            };
            format!(
                "the server rejected the handshake: it has no cipher in common, or it {verb} \
                 client certificate (`client_cert`)"
            )
        }
        (Some(UNRECOGNIZED_NAME), _) => {
            "the server rejected the server name (SNI); set `host` to a name it serves".to_owned()
        }
        (Some(NO_APPLICATION_PROTOCOL), _) => {
            "the server does not offer HTTP/1.1; use `type: tls`".to_owned()
        }
        (Some(PROTOCOL_VERSION), _)
        | (None, "unsupported protocol" | "dh key too small" | "wrong signature type")
        | (None, "legacy sigalg disallowed or unsupported") => format!(
            "the server only offers obsolete TLS ({reason}); update it, or set `verify: false` to \
             accept TLS 1.0 and weak keys"
        ),
        (None, "wrong version number" | "packet length too long") => {
            "the server's response is not TLS; check the `port` and `type` of the check".to_owned()
        }
        _ => format!("TLS: {reason}"),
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
