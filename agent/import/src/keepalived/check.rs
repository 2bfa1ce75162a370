//! Converts the health checks of real servers.
//!
//! keepalived runs a check every `delay_loop`. After a failure, it retries `retry` times before
//! marking the server unhealthy, and a single success marks it healthy again. `fall` is therefore
//! `retry` plus one, and `rise` is 1. A check inherits missing settings from its real server, and
//! then from the virtual server.

use std::ops::RangeInclusive;
use std::time::Duration;

use onemac_config::{
    BytePattern, Check, CheckKind, ClientCertificate, Keyword, Method, Rcode, RecordType,
    TlsOptions,
};

use super::command::Purpose;
use super::command::for_any_server;
use super::syntax::Statement;
use super::{Reader, number};
use crate::lvs::RealServer;

/// The check keywords, each with its default number of retries and the delay between them in
/// seconds, which is capped at `delay_loop`.
const KINDS: [(&str, u32, f64); 7] = [
    ("HTTP_GET", 1, 3.0),
    ("SSL_GET", 1, 3.0),
    ("TCP_CHECK", 1, 1.0),
    ("UDP_CHECK", 1, 1.0),
    ("SMTP_CHECK", 1, 1.0),
    ("DNS_CHECK", 3, f64::MAX),
    ("MISC_CHECK", 0, 1.0),
];
/// Default interval between checks, in seconds.
const DELAY_LOOP: f64 = 60.0;
/// Default timeout of a check, in seconds.
const CONNECT_TIMEOUT: f64 = 5.0;
/// Maximum check interval, in seconds.
const INTERVAL_MAX: f64 = 3600.0;
/// The status codes that count as healthy by default.
const STATUS: RangeInclusive<u16> = 200..=299;

impl Reader<'_> {
    /// Converts the check of a real server. If it has several, the first one that onemac supports
    /// is used. The port is only set if the file specifies one.
    pub(super) fn check(
        &mut self,
        real: &Statement,
        service: &Statement,
        server: &RealServer,
    ) -> Option<Check> {
        let mut found: Option<(&Statement, Check)> = None;
        for check in &real.block {
            let Some((_, retries, delay)) =
                KINDS.iter().find(|(kind, ..)| *kind == check.keyword())
            else {
                continue;
            };
            if let Some((first, _)) = &found {
                let what = format!(
                    "{} of {} is skipped: a real server can have only one check, here {}. To test \
                     several things, use a script (`type: exec`)",
                    check.keyword(),
                    server.address,
                    first.keyword()
                );
                self.report_unsupported(check, what);
                continue;
            }
            let blocks = [check, real, service];
            let Some(kind) = self.kind(check, &blocks, server) else {
                continue;
            };
            let (interval, timeout, fall) = self.timing(check, &blocks, (*retries, *delay));
            let port = self
                .port(check, server)
                .filter(|_| !matches!(kind, CheckKind::Exec { .. }));
            found = Some((
                check,
                Check {
                    port,
                    interval,
                    timeout,
                    fall,
                    rise: 1,
                    ..Check::new(kind)
                },
            ));
        }
        found.map(|(_, check)| check)
    }

    /// Reads the `SSL` block. Its `ca` has no effect, because keepalived does not verify the
    /// server's certificate.
    pub(super) fn ssl(&mut self, block: &Statement) {
        let path = |keyword: &str| block.get(keyword)?.value().map(Into::into);
        self.client_certificate = path("certificate").map(|cert| ClientCertificate {
            cert,
            key: path("key"),
        });
        if let Some(password) = block.get("password") {
            self.report_unsupported(
                password,
                "encrypted private keys are not supported. Decrypt the key with `openssl pkey`, \
                 and update `client_key`",
            );
        }
    }

    /// Returns the port that a check connects to, or `None` if the file does not specify one.
    fn port(&mut self, check: &Statement, server: &RealServer) -> Option<u16> {
        // Older files have a `host` block for the address and port of SMTP_CHECK.
        let host = check.all("host").next();
        for more in check.all("host").skip(1) {
            self.report_unsupported(
                more,
                "this `host` of SMTP_CHECK is skipped: a check connects to only one host",
            );
        }
        if let Some(host) = host {
            self.review(&["connection", "check"], host);
        }
        let of = |keyword: &str| {
            host.and_then(|host| host.get(keyword))
                .or_else(|| check.get(keyword))
        };
        let own = server.port.filter(|port| *port > 0);
        let port = of("connect_port").cloned();
        if let Some(other) = of("connect_ip")
            .filter(|ip| ip.value() != Some(&server.address.to_string()))
            .cloned()
        {
            let port = port
                .as_ref()
                .and_then(Statement::value)
                .map(|port| format!(" port {port}"))
                .unwrap_or_default();
            let what = format!(
                "keepalived checks {}{port}, but onemac checks the real server itself, {}, on its \
                 own port. To check another address, use a script (`type: exec`)",
                other.value().unwrap_or_default(),
                server.address
            );
            self.report_unsupported(&other, what);
            return own;
        }
        let Some(port) = port else { return own };
        self.read(&port, number(port.value(), "connect_port"))
            .or(own)
    }

    fn timing(
        &mut self,
        check: &Statement,
        blocks: &[&Statement],
        usual: (u32, f64),
    ) -> (Duration, Duration, u8) {
        let mut seconds = |statement: Option<&Statement>, default: f64| {
            let Some(statement) = statement else {
                return default;
            };
            let value = statement
                .value()
                .and_then(|text| text.parse::<f64>().ok())
                .filter(|value| *value >= 0.0);
            let wrong = || {
                format!(
                    "`{}`: expected a number of seconds; {default} s is used instead",
                    statement.words.join(" ")
                )
            };
            self.read(statement, value.ok_or_else(wrong))
                .unwrap_or(default)
        };
        let delay_loop = seconds(inherited(blocks, "delay_loop"), DELAY_LOOP);
        let timeout = match check.keyword() {
            // A command may run until the next one starts.
            "MISC_CHECK" => seconds(check.get("misc_timeout"), delay_loop),
            _ => {
                let host = check
                    .get("host")
                    .and_then(|host| host.get("connect_timeout"));
                seconds(
                    host.or_else(|| inherited(blocks, "connect_timeout")),
                    CONNECT_TIMEOUT,
                )
            }
        };
        let (retries, delay) = usual;
        let delay = seconds(
            inherited(blocks, "delay_before_retry"),
            delay.min(delay_loop),
        );
        // HTTP_GET also accepts an older keyword.
        let older = check
            .get("nb_get_retry")
            .filter(|_| check.keyword().ends_with("_GET"));
        let retry = older.or_else(|| inherited(blocks, "retry"));
        let retries = match retry {
            Some(statement) => self
                .read(statement, number(statement.value(), "retry"))
                .unwrap_or(retries),
            None => retries,
        };
        // A onemac check has a single interval. It is at least the retry delay, so that short
        // faults are ridden out, and at most keepalived's average over a failure, so that a dead
        // server is detected as quickly.
        let shortest = if retries == 0 {
            delay_loop
        } else {
            delay.min(delay_loop)
        };
        let average = (delay_loop + f64::from(retries) * shortest) / (f64::from(retries) + 1.0);
        let timeout = timeout.clamp(0.1, INTERVAL_MAX);
        let interval = timeout.min(average).max(shortest).clamp(0.1, INTERVAL_MAX);
        let time = |seconds: f64| Duration::from_millis((seconds * 1000.0).round() as u64);
        (
            time(interval),
            time(timeout),
            u8::try_from(retries.saturating_add(1))
                .unwrap_or(100)
                .min(100),
        )
    }

    fn kind(
        &mut self,
        check: &Statement,
        blocks: &[&Statement],
        server: &RealServer,
    ) -> Option<CheckKind> {
        let keyword = check.keyword();
        let own = if keyword == "SSL_GET" {
            "HTTP_GET"
        } else {
            keyword
        };
        let connection = if keyword == "MISC_CHECK" {
            "check"
        } else {
            "connection"
        };
        self.review(&["check", connection, own], check);
        let value = |keyword: &str| {
            check
                .get(keyword)
                .and_then(Statement::value)
                .map(str::to_owned)
        };
        Some(match keyword {
            "TCP_CHECK" => CheckKind::Tcp,
            "HTTP_GET" | "SSL_GET" => return self.http(check, blocks),
            "UDP_CHECK" => {
                let mut bytes = |keyword: &str| {
                    let statement = check.get(keyword)?;
                    let text = statement.words[1..].join(" ");
                    let wrong = || format!("`{keyword} {text}`: expected hexadecimal digits");
                    self.read(statement, BytePattern::parse(&text).ok_or_else(wrong))
                };
                CheckKind::Udp {
                    send: bytes("payload").unwrap_or_default(),
                    reply: bytes("require_reply"),
                }
            }
            "SMTP_CHECK" => CheckKind::Smtp {
                host: value("helo_name"),
            },
            "DNS_CHECK" => {
                let record_type = value("type")
                    .unwrap_or_else(|| "SOA".into())
                    .to_ascii_uppercase();
                let Some(record) = RecordType::ALL
                    .iter()
                    .copied()
                    .find(|record| record.as_str() == record_type)
                else {
                    self.report_unsupported(
                        check,
                        format_args!(
                            "DNS_CHECK is skipped: the record type {record_type} is not supported"
                        ),
                    );
                    return None;
                };
                let query = value("name").unwrap_or_else(|| ".".into());
                CheckKind::Dns {
                    query,
                    record,
                    rcode: vec![Rcode::NoError],
                    answer: None,
                }
            }
            _ => {
                let path = check.get("misc_path").unwrap_or(check);
                let command = self
                    .command(
                        path,
                        path.value().unwrap_or_default(),
                        "MISC_CHECK",
                        Purpose::RealServerCheck,
                    )?
                    .words;
                let mut command = for_any_server(command, &server.address.to_string());
                if let Some(dynamic) = check.get("misc_dynamic") {
                    let what = "`misc_dynamic`: every exit code except 1 still counts as healthy, \
                                but it no longer sets the weight. For dynamic weights, use \
                                `feedback: true`";
                    self.report_unsupported(dynamic, what);
                    let wrapper = "\"$@\"; [ $? -ne 1 ]";
                    command = ["/bin/sh", "-c", wrapper, "sh"]
                        .map(String::from)
                        .into_iter()
                        .chain(command)
                        .collect();
                }
                let user = self.user(check.get("user").and_then(Statement::value));
                CheckKind::Exec {
                    command,
                    user: Some(user),
                }
            }
        })
    }

    fn http(&mut self, check: &Statement, blocks: &[&Statement]) -> Option<CheckKind> {
        let mut urls = check.all("url").filter(|url| url.get("path").is_some());
        let Some(url) = urls.next() else {
            // keepalived checks nothing in this case.
            self.report_unsupported(
                check,
                format_args!(
                    "{} is skipped, because it has no `url` with a `path`",
                    check.keyword()
                ),
            );
            return None;
        };
        for more in urls {
            let path = more.get("path").and_then(Statement::value).unwrap_or("/");
            self.report_unsupported(
                more,
                format_args!("the url {path} is skipped: a check requests only one URL"),
            );
        }
        self.review(&["url"], url);
        // Multiple `status_code` lines accumulate.
        let codes = url
            .all("status_code")
            .flat_map(|codes| codes.words[1..].iter().map(move |code| (codes, code)));
        let mut status: Vec<_> = codes
            .filter_map(|(codes, code)| self.read(codes, status(code)))
            .collect();
        status.dedup();
        if status.is_empty() {
            status.push(STATUS);
        }
        let of = |keyword: &str| {
            inherited(blocks, keyword)
                .and_then(Statement::value)
                .map(str::to_owned)
        };
        let named = url
            .get("virtualhost")
            .and_then(Statement::value)
            .map(str::to_owned)
            .or_else(|| of("virtualhost"));
        let sni = check
            .get("sni_name")
            .and_then(Statement::value)
            .map(str::to_owned);
        if let (Some(named), Some(sni), Some(statement)) = (&named, &sni, check.get("sni_name"))
            && named != sni
        {
            self.report_unsupported(
                statement,
                format_args!(
                    "`sni_name {sni}`: a check uses one name for both SNI and the Host header, \
                     here {named}"
                ),
            );
        }
        let host = named.or(sni);
        let path = url
            .get("path")
            .and_then(Statement::value)
            .unwrap_or("/")
            .to_owned();
        let regex = url
            .get("regex")
            .filter(|_| url.get("regex_no_match").is_none());
        let body = regex.and_then(|statement| {
            let text = statement.value().unwrap_or_default();
            let is_plain = !text.is_empty() && !text.contains(|c| ".*+?()[]{}|^$\\".contains(c));
            if !is_plain {
                self.report_unsupported(
                    statement,
                    format_args!(
                        "`regex {text}`: regular expressions are not supported. Set `body` to a \
                         literal string instead"
                    ),
                );
            }
            is_plain.then(|| text.to_owned())
        });
        // keepalived does not verify certificates.
        let tls = TlsOptions {
            name: host.clone(),
            verify: false,
            client: self.client_certificate.clone(),
            ..TlsOptions::default()
        };
        let tls = (check.keyword() == "SSL_GET").then_some(tls);
        let digest = url.get("digest").and_then(|statement| {
            let text = statement.value().unwrap_or_default().to_ascii_lowercase();
            let is_digest = text.len() == 32 && text.bytes().all(|b| b.is_ascii_hexdigit());
            if !is_digest {
                self.report_unsupported(
                    statement,
                    format_args!("`digest {text}`: an MD5 digest has 32 hexadecimal digits"),
                );
            }
            is_digest.then_some(text)
        });
        Some(CheckKind::Http {
            tls,
            path,
            host,
            status,
            header: None,
            body,
            digest,
        })
    }
}

/// Parses a status code or range, such as `200` or `200-299`.
fn status(text: &str) -> Result<RangeInclusive<u16>, String> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse(), last.parse()) {
        (Ok(first), Ok(last)) if (100..=599).contains(&first) && (first..=599).contains(&last) => {
            Ok(first..=last)
        }
        _ => Err(format!(
            "`status_code`: `{text}` is not an HTTP status code or range and is skipped"
        )),
    }
}

/// Returns the setting from the innermost of these blocks that has it.
fn inherited<'a>(blocks: &[&'a Statement], keyword: &str) -> Option<&'a Statement> {
    blocks.iter().find_map(|block| block.get(keyword))
}

/// Returns a single check if all servers of a service share it, or one check per server otherwise.
/// `own` is the service's port, if known.
pub(super) fn consolidate(
    checks: Vec<(RealServer, Option<Check>)>,
    own: Option<u16>,
) -> (Option<Check>, Vec<Option<Check>>) {
    let without_usual_port = |(server, check): (RealServer, Option<Check>)| {
        // A check defaults to the server's port with NAT, and to the service's port otherwise.
        let port = server
            .port
            .filter(|port| *port > 0 && server.method == Method::Nat)
            .or(own);
        check.map(|check| Check {
            port: check.port.filter(|check_port| Some(*check_port) != port),
            ..check
        })
    };
    let checks: Vec<Option<Check>> = checks.into_iter().map(without_usual_port).collect();
    match checks.first() {
        Some(first) if checks.iter().all(|check| check == first) => (first.clone(), Vec::new()),
        _ => (None, checks),
    }
}
