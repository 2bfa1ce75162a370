//! Parses the keys that are specific to certain check types.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;
use std::path::PathBuf;

use super::one_or_more;
use crate::bytes::BytePattern;
use crate::check_type::{CheckType, TYPE_SPECIFIC_KEYS};
use crate::fields::Fields;
use crate::keywords::{Keyword, Rcode, RecordType};
use crate::limits::RANDOM_LABEL_LENGTH;
use crate::model::{CheckKind, ClientCertificate, TlsOptions};
use crate::problem::Sink;
use crate::read::{argv, name, path};
use crate::schema::RCODE_NAMES;
use crate::slot::Slot;
use crate::tree::Value;

/// Maximum length in bytes of an expected body, header or DNS answer.
const TEXT_MAX: usize = 1024;
/// Maximum length of a user or group name in bytes, as enforced by `useradd`.
const USER_MAX: usize = 32;

/// Reads all type-specific keys. This is done even if the type is invalid, so that errors in those
/// keys are reported too.
pub(super) fn read(
    check: &Fields<'_>,
    kind: Option<CheckType>,
    sink: &mut Sink,
) -> Option<CheckKind> {
    if let Some(kind) = kind {
        reject_keys_of_other_types(check, kind, sink);
    }

    let http = http(check, sink);
    let dns = dns(check, kind, sink);
    let tls = tls(check, sink);
    let host = check.optional("host", |slot| host(slot, kind, sink));
    let udp = udp(check, sink);
    let command = required(
        check,
        "command",
        kind == Some(CheckType::Exec),
        argv::read,
        sink,
    );
    let user = check.optional("user", |slot| user(slot, sink));

    Some(match kind? {
        CheckType::Tcp => CheckKind::Tcp,
        CheckType::Tls => CheckKind::Tls {
            tls: TlsOptions {
                name: host?,
                ..tls?
            },
        },
        CheckType::Http => http?.into_check(host?, None),
        CheckType::Https => {
            let host = host?;
            let name = host.as_deref().map(|host| without_port(host).to_owned());
            http?.into_check(host, Some(TlsOptions { name, ..tls? }))
        }
        CheckType::Dns => dns?,
        CheckType::Udp => udp?,
        CheckType::Smtp => CheckKind::Smtp { host: host? },
        CheckType::Exec => CheckKind::Exec {
            command: command?,
            user: user?,
        },
    })
}

fn reject_keys_of_other_types(check: &Fields<'_>, kind: CheckType, sink: &mut Sink) {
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
    if let Some(slot) = check.get(key) {
        return read(slot, sink);
    }
    if needed {
        check.report_missing(key, sink);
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

impl Http {
    fn into_check(self, host: Option<String>, tls: Option<TlsOptions>) -> CheckKind {
        CheckKind::Http {
            tls,
            path: self.path,
            host,
            status: self.status,
            header: self.header,
            body: self.body,
            digest: self.digest,
        }
    }
}

fn http(check: &Fields<'_>, sink: &mut Sink) -> Option<Http> {
    let path = check.read_or("path", "/".to_owned(), |slot| url_path(slot, sink));
    let status = check.read_or("status", Vec::new(), |slot| {
        one_or_more(
            slot,
            "a status from {min} to {max}, or a range such as `200-299`",
            status,
            sink,
        )
    });

    let header = check.optional("header", |slot| header(slot, sink));
    let body = check.optional("body", |slot| line_of_text(slot, sink));
    let digest = check.optional("digest", |slot| digest(slot, sink));

    Some(Http {
        path: path?,
        status: status?,
        header: header?,
        body: body?,
        digest: digest?,
    })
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

fn udp(check: &Fields<'_>, sink: &mut Sink) -> Option<CheckKind> {
    let send = check.read_or("send", BytePattern::default(), |slot| bytes(slot, sink));
    if let Some(slot) = check.get("send")
        && let Some(send) = &send
        && send.exact().is_none()
    {
        slot.conflict(
            sink,
            "contains the wildcard `x`, which is only allowed in `reply`",
        )
        .hint("use hexadecimal digits");
    }

    let reply = check.optional("reply", |slot| match slot.text(sink)? {
        "any" => Some(BytePattern::default()),
        _ => bytes(slot, sink),
    });

    Some(CheckKind::Udp {
        send: send?,
        reply: reply?,
    })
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
        if let Some(first) = parse_status(first)
            && let Some(last) = parse_status(last)
            && first <= last
        {
            return Some(first..=last);
        }
        slot.report_invalid_text(sink, text);
        return None;
    }

    let status = u16::try_from(slot.number(sink)?).ok()?;
    Some(status..=status)
}

fn parse_status(text: &str) -> Option<u16> {
    match text.parse() {
        Ok(status @ 100..=599) if text.len() == 3 => Some(status),
        _ => None,
    }
}

/// Reads a path that is valid in an HTTP request line.
fn url_path(slot: &Slot<'_>, sink: &mut Sink) -> Option<String> {
    let text = slot.text(sink)?;
    let is_visible_ascii = text.bytes().all(|b| b.is_ascii_graphic());
    if text.starts_with('/') && text.len() <= 1024 && is_visible_ascii {
        return Some(text.to_owned());
    }

    let draft = slot.report_invalid_text(sink, text);
    if !text.is_empty() && !text.contains("://") && is_visible_ascii && !text.starts_with('/') {
        draft.did_you_mean(format_args!("/{text}"));
    }
    None
}

/// Reads a header field (RFC 9110, section 5): a token, a colon, and a value of visible characters
/// and spaces.
fn header(slot: &Slot<'_>, sink: &mut Sink) -> Option<(String, String)> {
    let text = slot.text(sink)?;
    if let Some((name, value)) = text.split_once(':')
        && text.len() <= TEXT_MAX
        && !name.is_empty()
        && name.bytes().all(is_token_byte)
        && !value.trim().is_empty()
        && value.bytes().all(|b| b == b' ' || b.is_ascii_graphic())
    {
        return Some((name.to_owned(), value.trim().to_owned()));
    }

    slot.report_invalid_text(sink, text);
    None
}

fn is_token_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte)
}

fn line_of_text(slot: &Slot<'_>, sink: &mut Sink) -> Option<String> {
    let text = slot.text(sink)?;
    if (1..=TEXT_MAX).contains(&text.len()) && !text.chars().any(char::is_control) {
        return Some(text.to_owned());
    }
    slot.report_invalid_text(sink, text);
    None
}

/// Reads the keys of a DNS check. A missing `query` is only reported if `kind` is `dns`.
fn dns(check: &Fields<'_>, kind: Option<CheckType>, sink: &mut Sink) -> Option<CheckKind> {
    let query = required(
        check,
        "query",
        kind == Some(CheckType::Dns),
        name::domain,
        sink,
    );
    let record = check.keyword_or("record", RecordType::A, sink);

    // A reverse lookup needs the address's name in in-addr.arpa.
    if record == Some(RecordType::Ptr)
        && let Some(slot) = check.get("query")
        && let Some(query) = &query
        && let Ok(address) = query.parse::<Ipv4Addr>()
    {
        let [a, b, c, d] = address.octets();
        slot.report_invalid_text(sink, query)
            .did_you_mean(format_args!("{d}.{c}.{b}.{a}.in-addr.arpa"));
    }

    let random_label = check.read_or("random_label", false, |slot| {
        random_label(slot, query.as_deref(), sink)
    });

    let default_rcodes = Rcode::defaults(random_label == Some(true));
    let rcode = check.read_or("rcode", default_rcodes, |slot| {
        one_or_more(slot, RCODE_NAMES, |slot, sink| slot.keyword(sink), sink)
    });
    let answer = check.optional("answer", |slot| {
        let mut accepted = rcode.iter().flatten();
        if let Some(rcode) = accepted.find(|rcode| **rcode != Rcode::NoError) {
            slot.conflict(sink, format_args!("has no effect with `rcode: {rcode}`"))
                .hint("use `rcode: NOERROR`, or remove `answer`");
        }
        answer(slot, record, sink)
    });

    Some(CheckKind::Dns {
        query: query?,
        random_label: random_label?,
        record: record?,
        rcode: rcode?,
        answer: answer?,
    })
}

fn random_label(slot: &Slot<'_>, query: Option<&str>, sink: &mut Sink) -> Option<bool> {
    const QUERY_MAX: usize = name::DOMAIN_MAX - RANDOM_LABEL_LENGTH - ".".len();

    let is_on = slot.boolean(sink)?;
    if is_on && query.is_some_and(|query| query.trim_end_matches('.').len() > QUERY_MAX) {
        slot.conflict(sink, "would make the name in `query` too long for DNS")
            .hint(format!("use a name of at most {QUERY_MAX} characters"));
    }
    Some(is_on)
}

/// Reads the expected record data. Addresses are validated and converted to their canonical form.
fn answer(slot: &Slot<'_>, record: Option<RecordType>, sink: &mut Sink) -> Option<String> {
    let text = line_of_text(slot, sink)?;
    let (expected, other) = match record {
        Some(RecordType::A) => ("an IPv4 address", RecordType::Aaaa),
        Some(RecordType::Aaaa) => ("an IPv6 address", RecordType::A),
        _ => return Some(text),
    };

    let needs_ipv4 = record == Some(RecordType::A);
    let address = text.parse::<IpAddr>().ok();
    if let Some(address) = address
        && address.is_ipv4() == needs_ipv4
    {
        return Some(address.to_string());
    }

    let draft = slot.report_invalid_text(sink, &text);
    draft.expected(format!("{expected}, to match the type in `record`"));
    if address.is_some() {
        draft.hint(format!("to query for this address, use `record: {other}`"));
    }
    None
}

/// Reads the TLS options except the server name, which the caller adds.
fn tls(check: &Fields<'_>, sink: &mut Sink) -> Option<TlsOptions> {
    let verify = check.boolean_or("verify", true, sink);
    let ca = check.optional("ca", |slot| ca(slot, verify, sink));

    let cert = check.optional("client_cert", |slot| path(slot, sink));
    let key = check.optional("client_key", |slot| {
        if check.get("client_cert").is_none() {
            slot.conflict(sink, "has no effect without `client_cert`")
                .hint("add `client_cert` with the path of the certificate, or remove `client_key`");
        }
        path(slot, sink)
    });

    let key = key?;
    let client = cert?.map(|cert| ClientCertificate { cert, key });
    Some(TlsOptions {
        name: None,
        ca: ca?,
        verify: verify?,
        client,
    })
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
fn host(slot: &Slot<'_>, kind: Option<CheckType>, sink: &mut Sink) -> Option<String> {
    let text = slot.text(sink)?;
    let is_valid = match kind {
        Some(CheckType::Tls) => in_certificate(text),
        Some(CheckType::Https) => is_valid_in_header(text) && in_certificate(without_port(text)),
        _ => is_valid_in_header(text),
    };
    if is_valid {
        return Some(text.to_owned());
    }

    let draft = slot.report_invalid_text(sink, text);
    if kind == Some(CheckType::Tls) && in_certificate(without_port(text)) {
        draft.hint("remove the port here and set it with `port`");
    }
    None
}

fn is_valid_in_header(host: &str) -> bool {
    (1..=255).contains(&host.len())
        && host
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"-._:[]".contains(&b))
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

/// Reads `USER` or `USER:GROUP`.
pub(in crate::read) fn user(slot: &Slot<'_>, sink: &mut Sink) -> Option<String> {
    let text = slot.text(sink)?;

    if text.splitn(2, ':').all(is_name_or_id) {
        return Some(text.to_owned());
    }
    slot.report_invalid_text(sink, text);
    None
}

/// Whether `text` can be the name or the numeric ID of a user or group.
fn is_name_or_id(text: &str) -> bool {
    // The kernel treats the largest ID as "none".
    let is_invalid_id =
        text.bytes().all(|b| b.is_ascii_digit()) && text.parse().unwrap_or(u32::MAX) == u32::MAX;
    let is_well_formed = (1..=USER_MAX).contains(&text.len())
        && text
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.' | b'$'))
        && !text.starts_with(['-', '.', '$']);

    is_well_formed && !is_invalid_id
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
        let words: Vec<&str> = CheckType::ALL.iter().map(|kind| kind.as_str()).collect();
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
            CheckType::ALL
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
