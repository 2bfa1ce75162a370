//! Parses the keys that are specific to certain check types.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::path::PathBuf;

use super::one_or_more;
use crate::bytes::BytePattern;
use crate::fields::Fields;
use crate::keywords::{Keyword, Rcode, RecordType};
use crate::model::{CheckKind, ClientCertificate, TlsOptions};
use crate::problem::Sink;
use crate::read::{argv, name, optional, path};
use crate::schema::RCODE_NAMES;
use crate::slot::Slot;
use crate::tree::Value;

/// The value of `type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Type {
    Tcp,
    Tls,
    Http,
    Https,
    Dns,
    Udp,
    Smtp,
    Exec,
}

impl Keyword for Type {
    const ALL: &'static [Self] = &[
        Self::Tcp,
        Self::Tls,
        Self::Http,
        Self::Https,
        Self::Dns,
        Self::Udp,
        Self::Smtp,
        Self::Exec,
    ];

    fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Tls => "tls",
            Self::Http => "http",
            Self::Https => "https",
            Self::Dns => "dns",
            Self::Udp => "udp",
            Self::Smtp => "smtp",
            Self::Exec => "exec",
        }
    }
}

impl Type {
    /// Whether this type of check has a `port`. A command makes its own connections.
    pub(super) fn has_port(self) -> bool {
        self != Self::Exec
    }
}

/// The type-specific keys, each with the check types that accept it.
pub(crate) const TYPE_SPECIFIC_KEYS: [(&str, &[Type]); 20] = {
    use Type::{Dns, Exec, Http, Https, Smtp, Tcp, Tls, Udp};
    [
        ("port", &[Tcp, Tls, Http, Https, Dns, Udp, Smtp]),
        ("path", &[Http, Https]),
        ("host", &[Tls, Http, Https, Smtp]),
        ("status", &[Http, Https]),
        ("header", &[Http, Https]),
        ("body", &[Http, Https]),
        ("digest", &[Http, Https]),
        ("send", &[Udp]),
        ("reply", &[Udp]),
        ("query", &[Dns]),
        ("record", &[Dns]),
        ("rcode", &[Dns]),
        ("answer", &[Dns]),
        ("ca", &[Tls, Https]),
        ("verify", &[Tls, Https]),
        ("client_cert", &[Tls, Https]),
        ("client_key", &[Tls, Https]),
        ("command", &[Exec]),
        ("user", &[Exec]),
        ("feedback", &[Http, Https, Exec]),
    ]
};

/// Maximum length in bytes of an expected body, header or DNS answer.
const TEXT_MAX: usize = 1024;
/// Maximum length of a user name in bytes, as enforced by `useradd`.
const USER_MAX: usize = 32;

/// Reads all type-specific keys. This is done even if the type is invalid, so that errors in those
/// keys are reported too.
pub(super) fn read(check: &Fields<'_>, kind: Option<Type>, sink: &mut Sink) -> Option<CheckKind> {
    if let Some(kind) = kind {
        only_own_keys(check, kind, sink);
    }
    let http = http(check, kind, sink);
    let dns = dns(check, kind, sink);
    let tls = tls(check, kind, sink);
    let host = optional(check.get("host"), None, |slot| {
        host(slot, kind, sink).map(Some)
    });
    let send = optional(check.get("send"), BytePattern::default(), |slot| {
        bytes(slot, sink)
    });
    if let (Some(slot), Some(send)) = (check.get("send"), &send)
        && send.exact().is_none()
    {
        slot.conflict(
            sink,
            "contains the wildcard `x`, which is only allowed in `reply`",
        )
        .hint("use hexadecimal digits");
    }
    let reply = optional(check.get("reply"), None, |slot| match slot.text(sink)? {
        "any" => Some(Some(BytePattern::default())),
        _ => bytes(slot, sink).map(Some),
    });
    let command = required(check, "command", kind == Some(Type::Exec), argv::read, sink);
    let user = optional(check.get("user"), None, |slot| user(slot, sink).map(Some));
    Some(match kind? {
        Type::Tcp => CheckKind::Tcp,
        Type::Tls => CheckKind::Tls {
            tls: TlsOptions {
                name: host?,
                ..tls?
            },
        },
        Type::Http => {
            let Http {
                path,
                status,
                header,
                body,
                digest,
            } = http?;
            CheckKind::Http {
                tls: None,
                path,
                host: host?,
                status,
                header,
                body,
                digest,
            }
        }
        Type::Https => {
            let (
                Http {
                    path,
                    status,
                    header,
                    body,
                    digest,
                },
                host,
            ) = (http?, host?);
            let name = host.as_deref().map(|host| without_port(host).to_owned());
            let tls = Some(TlsOptions { name, ..tls? });
            CheckKind::Http {
                tls,
                path,
                host,
                status,
                header,
                body,
                digest,
            }
        }
        Type::Dns => dns?,
        Type::Udp => CheckKind::Udp {
            send: send?,
            reply: reply?,
        },
        Type::Smtp => CheckKind::Smtp { host: host? },
        Type::Exec => CheckKind::Exec {
            command: command?,
            user: user?,
        },
    })
}

fn only_own_keys(check: &Fields<'_>, kind: Type, sink: &mut Sink) {
    for (key, owners) in TYPE_SPECIFIC_KEYS {
        if !owners.contains(&kind)
            && let Some(slot) = check.get(key)
        {
            let owners: Vec<String> = owners
                .iter()
                .map(|owner| format!("`{}`", owner.as_str()))
                .collect();
            slot.conflict(
                sink,
                format_args!("does not apply to a check of type `{}`", kind.as_str()),
            )
            .hint(format!("remove it, or use type {}", alternatives(&owners)));
        }
    }
}

/// Joins words as "a", "a or b" or "a, b or c".
fn alternatives(words: &[String]) -> String {
    match words {
        [] => String::new(),
        [one] => one.clone(),
        [first @ .., last] => format!("{} or {last}", first.join(", ")),
    }
}

/// Reads the value of a key that the type requires.
fn required<T>(
    check: &Fields<'_>,
    key: &'static str,
    needed: bool,
    read: impl FnOnce(&Slot<'_>, &mut Sink) -> Option<T>,
    sink: &mut Sink,
) -> Option<T> {
    match (check.get(key), check.key(key)) {
        (Some(slot), _) => return read(slot, sink),
        (None, Some(key)) if needed => check.missing(key, sink),
        (None, _) => {}
    }
    None
}

struct Http {
    path: String,
    status: Vec<RangeInclusive<u16>>,
    header: Option<(String, String)>,
    body: Option<String>,
    digest: Option<String>,
}

fn http(check: &Fields<'_>, kind: Option<Type>, sink: &mut Sink) -> Option<Http> {
    let path = optional(check.get("path"), "/".to_owned(), |slot| {
        url_path(slot, sink)
    });
    let status = optional(check.get("status"), Vec::new(), |slot| {
        one_or_more(
            slot,
            "a status from {min} to {max}, or a range such as `200-299`",
            status,
            sink,
        )
    });
    let header = optional(check.get("header"), None, |slot| {
        header(slot, sink).map(Some)
    });
    let body = optional(check.get("body"), None, |slot| {
        line_of_text(slot, sink).map(Some)
    });
    let digest = optional(check.get("digest"), None, |slot| {
        digest(slot, sink).map(Some)
    });
    let http = Http {
        path: path?,
        status: status?,
        header: header?,
        body: body?,
        digest: digest?,
    };
    matches!(kind, Some(Type::Http | Type::Https)).then_some(http)
}

/// Reads an MD5 digest in the format printed by `md5sum`.
fn digest(slot: &Slot<'_>, sink: &mut Sink) -> Option<String> {
    let text = slot.text(sink)?;
    if text.len() == 32 && text.bytes().all(|b| b.is_ascii_hexdigit()) {
        return Some(text.to_ascii_lowercase());
    }
    slot.report_invalid_text(sink, text);
    None
}

/// Reads a non-empty datagram payload.
fn bytes(slot: &Slot<'_>, sink: &mut Sink) -> Option<BytePattern> {
    let text = slot.text(sink)?;
    let bytes = BytePattern::parse(text).filter(|bytes| (1..=TEXT_MAX).contains(&bytes.len()));
    if bytes.is_none() {
        slot.report_invalid_text(sink, text);
    }
    bytes
}

/// Reads a status code or a range of them.
fn status(slot: &Slot<'_>, sink: &mut Sink) -> Option<RangeInclusive<u16>> {
    if let Value::Scalar { text, .. } = &slot.node.value
        && let Some((first, last)) = text.split_once('-')
    {
        let number = |text: &str| {
            text.parse()
                .ok()
                .filter(|status| (100..=599).contains(status) && text.len() == 3)
        };
        if let (Some(first), Some(last)) = (number(first), number(last))
            && first <= last
        {
            return Some(first..=last);
        }
        slot.report_invalid_text(sink, text);
        return None;
    }
    let status = slot
        .number(sink)
        .and_then(|status| u16::try_from(status).ok())?;
    Some(status..=status)
}

/// Reads a path that is valid in an HTTP request line.
fn url_path(slot: &Slot<'_>, sink: &mut Sink) -> Option<String> {
    let text = slot.text(sink)?;
    if text.starts_with('/') && text.len() <= 1024 && text.bytes().all(|b| b.is_ascii_graphic()) {
        return Some(text.to_owned());
    }
    let draft = slot.report_invalid_text(sink, text);
    if !text.is_empty()
        && !text.contains("://")
        && text.bytes().all(|b| b.is_ascii_graphic())
        && !text.starts_with('/')
    {
        draft.did_you_mean(format_args!("/{text}"));
    }
    None
}

/// Reads a header field (RFC 9110, section 5): a token, a colon, and a value of visible characters
/// and spaces.
fn header(slot: &Slot<'_>, sink: &mut Sink) -> Option<(String, String)> {
    let text = slot.text(sink)?;
    let token = |b: u8| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b);
    if let Some((name, value)) = text.split_once(':')
        && text.len() <= TEXT_MAX
        && !name.is_empty()
        && name.bytes().all(token)
        && !value.trim().is_empty()
        && value.bytes().all(|b| b == b' ' || b.is_ascii_graphic())
    {
        return Some((name.to_owned(), value.trim().to_owned()));
    }
    slot.report_invalid_text(sink, text);
    None
}

fn line_of_text(slot: &Slot<'_>, sink: &mut Sink) -> Option<String> {
    let text = slot.text(sink)?;
    if (1..=TEXT_MAX).contains(&text.len()) && !text.chars().any(char::is_control) {
        return Some(text.to_owned());
    }
    slot.report_invalid_text(sink, text);
    None
}

fn dns(check: &Fields<'_>, kind: Option<Type>, sink: &mut Sink) -> Option<CheckKind> {
    let query = required(check, "query", kind == Some(Type::Dns), name::domain, sink);
    let record = optional(check.get("record"), RecordType::A, |slot| {
        slot.keyword(sink)
    });
    if let (Some(slot), Some(query), Some(RecordType::Ptr)) = (check.get("query"), &query, record)
        && let Ok(address) = query.parse::<Ipv4Addr>()
    {
        let [a, b, c, d] = address.octets();
        slot.report_invalid_text(sink, query)
            .did_you_mean(format_args!("{d}.{c}.{b}.{a}.in-addr.arpa"));
    }
    let rcode = optional(check.get("rcode"), vec![Rcode::NoError], |slot| {
        one_or_more(slot, RCODE_NAMES, |slot, sink| slot.keyword(sink), sink)
    });
    let answer = optional(check.get("answer"), None, |slot| {
        if let Some(rcode) = rcode
            .iter()
            .flatten()
            .find(|rcode| **rcode != Rcode::NoError)
        {
            slot.conflict(sink, format_args!("has no effect with `rcode: {rcode}`"))
                .hint("use `rcode: NOERROR`, or remove `answer`");
        }
        answer(slot, record, sink).map(Some)
    });
    Some(CheckKind::Dns {
        query: query?,
        record: record?,
        rcode: rcode?,
        answer: answer?,
    })
}

/// Reads the expected record data. Addresses are validated and converted to their canonical form.
fn answer(slot: &Slot<'_>, record: Option<RecordType>, sink: &mut Sink) -> Option<String> {
    let text = line_of_text(slot, sink)?;
    let (address, expected) = match record {
        Some(RecordType::A) => (
            text.parse::<Ipv4Addr>().ok().map(IpAddr::V4),
            "an IPv4 address",
        ),
        Some(RecordType::Aaaa) => (
            text.parse::<Ipv6Addr>().ok().map(IpAddr::V6),
            "an IPv6 address",
        ),
        _ => return Some(text),
    };
    if address.is_none() {
        let other = if record == Some(RecordType::A) {
            RecordType::Aaaa
        } else {
            RecordType::A
        };
        let draft = slot.report_invalid_text(sink, &text);
        draft.expected(format!("{expected}, to match the type in `record`"));
        if text.parse::<IpAddr>().is_ok() {
            draft.hint(format!("to query for this address, use `record: {other}`"));
        }
    }
    address.map(|address| address.to_string())
}

/// Reads the TLS options except the server name, which the caller adds.
fn tls(check: &Fields<'_>, kind: Option<Type>, sink: &mut Sink) -> Option<TlsOptions> {
    let verify = optional(check.get("verify"), true, |slot| slot.boolean(sink));
    let ca = optional(check.get("ca"), None, |slot| {
        ca(slot, verify, sink).map(Some)
    });
    let cert = optional(check.get("client_cert"), None, |slot| {
        path(slot, sink).map(Some)
    });
    let key = optional(check.get("client_key"), None, |slot| {
        if check.get("client_cert").is_none() {
            slot.conflict(sink, "has no effect without `client_cert`")
                .hint("add `client_cert` with the path of the certificate, or remove `client_key`");
        }
        path(slot, sink).map(Some)
    });
    let key = key?;
    let client = cert?.map(|cert| ClientCertificate { cert, key });
    let options = TlsOptions {
        name: None,
        ca: ca?,
        verify: verify?,
        client,
    };
    matches!(kind, Some(Type::Tls | Type::Https)).then_some(options)
}

fn ca(slot: &Slot<'_>, verify: Option<bool>, sink: &mut Sink) -> Option<PathBuf> {
    if verify == Some(false) {
        slot.conflict(
            sink,
            "has no effect with `verify: false`, which accepts any certificate",
        )
        .hint("remove one of the two keys");
    }
    path(slot, sink)
}

/// Reads the server name for the `Host` header, TLS or EHLO.
fn host(slot: &Slot<'_>, kind: Option<Type>, sink: &mut Sink) -> Option<String> {
    let text = slot.text(sink)?;
    let fits =
        |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_' | b':' | b'[' | b']');
    let in_header = (1..=255).contains(&text.len()) && text.bytes().all(fits);
    let right = match kind {
        Some(Type::Tls) => in_certificate(text),
        Some(Type::Https) => in_header && in_certificate(without_port(text)),
        _ => in_header,
    };
    if right {
        return Some(text.to_owned());
    }
    let draft = slot.report_invalid_text(sink, text);
    if kind == Some(Type::Tls) && in_certificate(without_port(text)) {
        draft.hint("remove the port here and set it with `port`");
    }
    None
}

/// Whether the text can appear in a certificate, that is, whether it is an IP address or a domain
/// name without a trailing dot.
fn in_certificate(text: &str) -> bool {
    text.parse::<IpAddr>().is_ok() || (name::is_domain(text) && !text.ends_with('.'))
}

/// Strips the port from `name:port` or `[address]:port`.
fn without_port(text: &str) -> &str {
    if let Some((address, _)) = text.strip_prefix('[').and_then(|text| text.split_once(']')) {
        return address;
    }
    match text.split_once(':') {
        Some((name, port)) if !port.contains(':') => name,
        _ => text,
    }
}

/// Reads a user name or UID.
pub(in crate::read) fn user(slot: &Slot<'_>, sink: &mut Sink) -> Option<String> {
    let text = slot.text(sink)?;
    let fits = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.' | b'$');
    // The kernel treats the largest UID as "no user".
    if text.bytes().all(|b| b.is_ascii_digit()) && text.parse().unwrap_or(u32::MAX) == u32::MAX {
        slot.report_invalid_text(sink, text);
        return None;
    }
    if (1..=USER_MAX).contains(&text.len())
        && text.bytes().all(fits)
        && !text.starts_with(['-', '.', '$'])
    {
        return Some(text.to_owned());
    }
    slot.report_invalid_text(sink, text);
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema;

    #[test]
    fn schema_lists_every_check_type_and_key() {
        let key = |name: &str| {
            schema::CHECK
                .keys
                .iter()
                .find(|key| key.name == name)
                .unwrap()
        };
        let documented: Vec<&str> = key("type")
            .description
            .split('`')
            .skip(1)
            .step_by(2)
            .collect();
        let words: Vec<&str> = Type::ALL.iter().map(|kind| kind.as_str()).collect();
        assert_eq!(documented, words);
        for (name, owners) in TYPE_SPECIFIC_KEYS {
            assert!(!key(name).required && !owners.is_empty(), "{name}");
        }
        let with_port = TYPE_SPECIFIC_KEYS
            .iter()
            .find(|(name, _)| *name == "port")
            .unwrap()
            .1;
        assert!(
            Type::ALL
                .iter()
                .all(|kind| with_port.contains(kind) == kind.has_port())
        );
    }

    #[test]
    fn strips_port_from_host_name() {
        for (host, name) in [
            ("www.example.org", "www.example.org"),
            ("www.example.org:443", "www.example.org"),
            ("192.0.2.1:443", "192.0.2.1"),
            ("[2001:db8::1]:443", "2001:db8::1"),
            ("[2001:db8::1]", "2001:db8::1"),
            ("2001:db8::1", "2001:db8::1"),
        ] {
            assert_eq!(without_port(host), name);
            assert!(in_certificate(name), "{name}");
        }
        for wrong in ["", ".", "a.", "a..b", "a:b", ":443"] {
            assert!(!in_certificate(wrong), "{wrong}");
        }
    }
}
