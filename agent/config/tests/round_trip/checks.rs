//! Generates health checks.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use onemac_config::{BytePattern, Check, CheckKind, Rcode, RecordType, TlsOptions};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

use super::{address, keyword};

fn line_of_text() -> impl Strategy<Value = String> {
    "[^\\p{Cc}]{1,40}"
}

fn tls() -> BoxedStrategy<TlsOptions> {
    let path = || "\\PC{0,20}[^\\pC\\pZ]".prop_map(PathBuf::from);
    let trust = prop_oneof![
        Just(TlsOptions {
            verify: false,
            ..TlsOptions::default()
        }),
        option::of(path()).prop_map(|ca| TlsOptions {
            ca,
            ..TlsOptions::default()
        }),
    ];
    let client = (path(), option::of(path()))
        .prop_map(|(cert, key)| onemac_config::ClientCertificate { cert, key });
    (trust, option::of(client))
        .prop_map(|(trust, client)| TlsOptions { client, ..trust })
        .boxed()
}

fn http_check() -> BoxedStrategy<CheckKind> {
    let header = ("[a-zA-Z0-9-]{1,10}", "[!-~]([ -~]{0,20}[!-~])?");
    let host = option::of((
        "[a-zA-Z0-9_-]{1,20}(\\.[a-zA-Z0-9_-]{1,20})?",
        option::of(1..=u16::MAX),
    ));
    let body = (option::of(line_of_text()), option::of("[0-9a-f]{32}"));
    let demanded = (
        vec((100..600_u16, 0..50_u16), 0..3),
        option::of(header),
        body,
    );
    (option::of(tls()), "/[!-~]{0,30}", host, demanded)
        .prop_map(|(tls, path, host, (status, header, (body, digest)))| {
            let name = host.as_ref().map(|(name, _)| name.clone());
            let host =
                host.map(|(name, port)| port.map_or(name.clone(), |port| format!("{name}:{port}")));
            let tls = tls.map(|tls| TlsOptions { name, ..tls });
            let status = status
                .into_iter()
                .map(|(first, more)| first..=(first + more).min(599))
                .collect();
            CheckKind::Http {
                tls,
                path,
                host,
                status,
                header,
                body,
                digest,
            }
        })
        .boxed()
}

fn dns_check() -> BoxedStrategy<CheckKind> {
    let query = prop_oneof![
        "[a-zA-Z0-9_-]{1,63}(\\.[a-zA-Z0-9_-]{1,63}){0,2}\\.?",
        Just(".".to_owned())
    ];
    let answer = option::of((address(), line_of_text()));
    (
        query,
        keyword::<RecordType>(),
        vec(keyword::<Rcode>(), 1..3),
        answer,
    )
        .prop_map(|(query, record, rcode, answer)| {
            let answer =
                answer
                    .filter(|_| rcode == [Rcode::NoError])
                    .map(|(address, text)| match (record, address) {
                        (RecordType::A, IpAddr::V4(v4)) => v4.to_string(),
                        (RecordType::A, IpAddr::V6(_)) => "192.0.2.1".to_owned(),
                        (RecordType::Aaaa, IpAddr::V6(v6)) => v6.to_string(),
                        (RecordType::Aaaa, IpAddr::V4(_)) => "2001:db8::1".to_owned(),
                        _ => text,
                    });
            CheckKind::Dns {
                query,
                random_label: false,
                record,
                rcode,
                answer,
            }
        })
        .boxed()
}

pub fn command() -> BoxedStrategy<Vec<String>> {
    (
        "/[!-~]{0,20}[!-.0-~]",
        vec("[^\\p{Cc}]{0,20}|[ -~\n\t]{0,20}", 0..4),
    )
        .prop_map(|(program, mut words)| {
            words.insert(0, program);
            words
        })
        .boxed()
}

fn check_kind() -> BoxedStrategy<CheckKind> {
    let name = || option::of("[a-zA-Z0-9_-]{1,20}(\\.[a-zA-Z0-9_-]{1,20})?");
    prop_oneof![
        Just(CheckKind::Tcp),
        (name(), tls()).prop_map(|(name, tls)| CheckKind::Tls {
            tls: TlsOptions { name, ..tls }
        }),
        http_check(),
        dns_check(),
        ("([0-9a-f]{2}){0,9}", option::of("([0-9a-fx]{2}){0,9}")).prop_map(|(send, reply)| {
            CheckKind::Udp {
                send: BytePattern::parse(&send).unwrap(),
                reply: reply.map(|reply| BytePattern::parse(&reply).unwrap()),
            }
        }),
        name().prop_map(|host| CheckKind::Smtp { host }),
        (
            command(),
            option::of("[a-zA-Z0-9_][a-zA-Z0-9_.$-]{0,20}(:[a-z]{1,9}|:[0-9]{1,2})?")
        )
            .prop_map(|(command, user)| CheckKind::Exec { command, user }),
    ]
    .boxed()
}

pub fn check(of_servers: bool) -> BoxedStrategy<Check> {
    (
        check_kind(),
        option::of(1..=u16::MAX),
        100..3_600_000_u64,
        option::of(100..3_600_000_u64),
        10..3_600_000_u64,
        1..=100_u8,
        1..=100_u8,
        any::<bool>(),
    )
        .prop_map(
            move |(kind, port, interval, healthy, timeout, fall, rise, feedback)| Check {
                role: None,
                active_only: false,
                start_period: Duration::from_secs(30),
                feedback: feedback
                    && of_servers
                    && matches!(kind, CheckKind::Http { .. } | CheckKind::Exec { .. }),
                port: match kind {
                    CheckKind::Exec { .. } => None,
                    _ if !of_servers => Some(port.unwrap_or(1)),
                    _ => port,
                },
                kind,
                interval: Duration::from_millis(interval),
                healthy_interval: healthy.map(|ms| Duration::from_millis(ms.max(interval))),
                timeout: Duration::from_millis(timeout),
                fall,
                rise,
            },
        )
        .boxed()
}
