//! Converts the health checks of real servers.
//!
//! keepalived runs a check every `delay_loop`. After a failure, it retries `retry` times before
//! marking the server unhealthy, and a single success marks it healthy again. `fall` is therefore
//! `retry` plus one, and `rise` is 1. `delay_loop` becomes `healthy_interval`, and the delay between
//! retries becomes `interval`. A check inherits missing settings from its real server, and then from
//! the virtual server.

use std::ops::RangeInclusive;
use std::time::Duration;

use onemac_config::{
    BytePattern, Check, CheckKind, ClientCertificate, Keyword, Method, Rcode, RecordType,
    TlsOptions,
};

use super::command::{Purpose, for_any_server};
use super::syntax::Statement;
use super::tracking::{COUNT_MAX, Timing};
use super::user::RunAs;
use super::{Reader, number, round_to_millis};
use crate::lvs::RealServer;

/// How a failed check is retried.
#[derive(Clone, Copy)]
struct Retries {
    count: u32,
    /// The delay between them, which is capped at `delay_loop`.
    delay_seconds: f64,
}

/// Returns keepalived's defaults, or `None` if the keyword is not a supported check.
fn default_retries(keyword: &str) -> Option<Retries> {
    let (count, delay_seconds) = match keyword {
        "HTTP_GET" | "SSL_GET" => (1, 3.0),
        "TCP_CHECK" | "UDP_CHECK" | "SMTP_CHECK" => (1, 1.0),
        "DNS_CHECK" => (3, f64::MAX),
        "MISC_CHECK" => (0, 1.0),
        _ => return None,
    };
    Some(Retries {
        count,
        delay_seconds,
    })
}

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
            // Skip the statements that are not supported checks.
            let Some(retries) = default_retries(check.keyword()) else {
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
            let delay_loop = self.seconds_or(inherited(&blocks, "delay_loop"), DELAY_LOOP);
            let Timing {
                interval,
                timeout,
                fall,
                rise,
            } = self.timing(check, &blocks, retries, delay_loop);
            let port = self.port(check, server);
            let is_command = matches!(kind, CheckKind::Exec { .. });

            let converted = Check {
                port: if is_command { None } else { port },
                interval,
                healthy_interval: Some(to_duration(delay_loop)),
                timeout,
                fall,
                rise,
                ..Check::new(kind)
            };
            found = Some((check, converted));
        }
        found.map(|(_, check)| check)
    }

    /// Reads the `SSL` block. Its `ca` has no effect, because keepalived does not verify the
    /// server's certificate.
    pub(super) fn read_ssl(&mut self, block: &Statement) {
        self.client_certificate = block.value_of("certificate").map(|cert| ClientCertificate {
            cert: cert.into(),
            key: block.value_of("key").map(Into::into),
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
        for extra in check.all("host").skip(1) {
            self.report_unsupported(
                extra,
                "this `host` of SMTP_CHECK is skipped: a check connects to only one host",
            );
        }
        if let Some(host) = host {
            self.report_keywords(&["connection", "check"], host);
        }

        let blocks: Vec<&Statement> = host.into_iter().chain([check]).collect();
        let server_port = server.port.filter(|port| *port > 0);
        let port = inherited(&blocks, "connect_port");
        if let Some(other) = inherited(&blocks, "connect_ip")
            && other.value() != Some(&server.address.to_string())
        {
            let port = port
                .and_then(Statement::value)
                .map(|port| format!(" port {port}"))
                .unwrap_or_default();
            let what = format!(
                "keepalived checks {}{port}, but onemac checks the real server itself, {}, on its \
                 own port. To check another address, use a script (`type: exec`)",
                other.value().unwrap_or_default(),
                server.address
            );
            self.report_unsupported(other, what);
            return server_port;
        }

        let Some(port) = port else { return server_port };
        self.read(port, number(port.value(), "connect_port"))
            .or(server_port)
    }

    fn timing(
        &mut self,
        check: &Statement,
        blocks: &[&Statement],
        defaults: Retries,
        delay_loop: f64,
    ) -> Timing {
        let timeout = self.timeout_seconds(check, blocks, delay_loop);
        let delay = self.seconds_or(
            inherited(blocks, "delay_before_retry"),
            defaults.delay_seconds.min(delay_loop),
        );
        let retries = self.retry_count(check, blocks).unwrap_or(defaults.count);

        let interval = if retries == 0 {
            delay_loop
        } else {
            delay.min(delay_loop)
        };

        let attempts = u8::try_from(retries.saturating_add(1)).unwrap_or(COUNT_MAX);
        Timing {
            interval: to_duration(interval),
            timeout: to_duration(timeout),
            fall: attempts.min(COUNT_MAX),
            rise: 1,
        }
    }

    fn seconds_or(&mut self, statement: Option<&Statement>, default: f64) -> f64 {
        let Some(statement) = statement else {
            return default;
        };
        match statement.seconds() {
            Some(seconds) if seconds >= 0.0 => seconds,
            _ => self.fall_back_to_seconds(statement, default),
        }
    }

    fn timeout_seconds(
        &mut self,
        check: &Statement,
        blocks: &[&Statement],
        delay_loop: f64,
    ) -> f64 {
        if check.keyword() == "MISC_CHECK" {
            // A command may run until the next one starts.
            return self.seconds_or(check.get("misc_timeout"), delay_loop);
        }

        let setting = check
            .get("host")
            .and_then(|host| host.get("connect_timeout"))
            .or_else(|| inherited(blocks, "connect_timeout"));
        self.seconds_or(setting, CONNECT_TIMEOUT)
    }

    fn retry_count(&mut self, check: &Statement, blocks: &[&Statement]) -> Option<u32> {
        let statement = match check.get("nb_get_retry") {
            // HTTP_GET also accepts an older keyword.
            Some(older) if check.keyword().ends_with("_GET") => older,
            _ => inherited(blocks, "retry")?,
        };
        self.read(statement, number(statement.value(), "retry"))
    }

    fn kind(
        &mut self,
        check: &Statement,
        blocks: &[&Statement],
        server: &RealServer,
    ) -> Option<CheckKind> {
        let keyword = check.keyword();
        let keyword_groups: &[&str] = match keyword {
            "MISC_CHECK" => &["check", keyword],
            "SSL_GET" => &["check", "connection", "HTTP_GET"],
            _ => &["check", "connection", keyword],
        };
        self.report_keywords(keyword_groups, check);

        match keyword {
            "TCP_CHECK" => Some(CheckKind::Tcp),
            "HTTP_GET" | "SSL_GET" => self.http(check, blocks),
            "UDP_CHECK" => Some(CheckKind::Udp {
                send: self.byte_pattern(check, "payload").unwrap_or_default(),
                reply: self.byte_pattern(check, "require_reply"),
            }),
            "SMTP_CHECK" => Some(CheckKind::Smtp {
                host: check.value_of("helo_name").map(str::to_owned),
            }),
            "DNS_CHECK" => self.dns(check),
            _ => self.misc_check(check, server),
        }
    }

    fn byte_pattern(&mut self, check: &Statement, keyword: &str) -> Option<BytePattern> {
        let statement = check.get(keyword)?;
        let text = statement.words[1..].join(" ");
        let pattern = BytePattern::parse(&text)
            .ok_or_else(|| format!("`{keyword} {text}`: expected hexadecimal digits"));
        self.read(statement, pattern)
    }

    fn dns(&mut self, check: &Statement) -> Option<CheckKind> {
        let record_type = check.value_of("type").unwrap_or("SOA").to_ascii_uppercase();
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

        Some(CheckKind::Dns {
            query: check.value_of("name").unwrap_or(".").to_owned(),
            random_label: false,
            record,
            rcode: vec![Rcode::NoError],
            answer: None,
        })
    }

    fn misc_check(&mut self, check: &Statement, server: &RealServer) -> Option<CheckKind> {
        let path = check.get("misc_path").unwrap_or(check);
        let text = path.value().unwrap_or_default();
        let parsed = self.command(path, text, "MISC_CHECK", Purpose::RealServerCheck)?;
        let mut command = for_any_server(parsed.words, &server.address.to_string());

        if let Some(dynamic) = check.get("misc_dynamic") {
            let what = "`misc_dynamic`: every exit code except 1 still counts as healthy, but it \
                        no longer sets the weight. For dynamic weights, use `feedback: true`";
            self.report_unsupported(dynamic, what);

            let wrapper = "\"$@\"; [ $? -ne 1 ]";
            command = ["/bin/sh", "-c", wrapper, "sh"]
                .map(String::from)
                .into_iter()
                .chain(command)
                .collect();
        }

        let user = self.user(check.get("user").and_then(|it| RunAs::read(it, 1)));
        Some(CheckKind::Exec {
            command,
            user: Some(user),
        })
    }

    fn http(&mut self, check: &Statement, blocks: &[&Statement]) -> Option<CheckKind> {
        let url = self.first_url(check)?;
        self.report_keywords(&["url"], url);

        let path = url.value_of("path").unwrap_or("/").to_owned();
        let status = self.status_codes(url);
        let host = self.http_host(check, url, blocks);
        let body = self.expected_body(url);
        let digest = self.digest(url);

        // keepalived does not verify certificates.
        let tls = TlsOptions {
            name: host.clone(),
            verify: false,
            client: self.client_certificate.clone(),
            ..TlsOptions::default()
        };
        let tls = (check.keyword() == "SSL_GET").then_some(tls);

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

    /// Returns the first `url` block that has a path, and reports the others.
    fn first_url<'s>(&mut self, check: &'s Statement) -> Option<&'s Statement> {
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

        for extra in urls {
            let path = extra.value_of("path").unwrap_or("/");
            self.report_unsupported(
                extra,
                format_args!("the url {path} is skipped: a check requests only one URL"),
            );
        }
        Some(url)
    }

    fn status_codes(&mut self, url: &Statement) -> Vec<RangeInclusive<u16>> {
        // Multiple `status_code` lines accumulate.
        let mut ranges = Vec::new();
        for statement in url.all("status_code") {
            for code in &statement.words[1..] {
                ranges.extend(self.read(statement, status(code)));
            }
        }

        ranges.dedup();
        if ranges.is_empty() {
            ranges.push(STATUS);
        }
        ranges
    }

    /// Returns the name to use for both the Host header and SNI.
    fn http_host(
        &mut self,
        check: &Statement,
        url: &Statement,
        blocks: &[&Statement],
    ) -> Option<String> {
        let virtual_host = url
            .value_of("virtualhost")
            .or_else(|| inherited(blocks, "virtualhost")?.value());

        if let Some(virtual_host) = virtual_host
            && let Some(statement) = check.get("sni_name")
            && let Some(sni) = statement.value()
            && virtual_host != sni
        {
            self.report_unsupported(
                statement,
                format_args!(
                    "`sni_name {sni}`: a check uses one name for both SNI and the Host header, \
                     here {virtual_host}"
                ),
            );
        }

        virtual_host
            .or(check.value_of("sni_name"))
            .map(str::to_owned)
    }

    /// Returns the text of `regex`, if it is a literal string that the body must contain.
    fn expected_body(&mut self, url: &Statement) -> Option<String> {
        if url.get("regex_no_match").is_some() {
            return None;
        }

        let statement = url.get("regex")?;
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
            return None;
        }
        Some(text.to_owned())
    }

    fn digest(&mut self, url: &Statement) -> Option<String> {
        let statement = url.get("digest")?;
        let text = statement.value().unwrap_or_default().to_ascii_lowercase();
        let is_digest = text.len() == 32 && text.bytes().all(|b| b.is_ascii_hexdigit());
        if !is_digest {
            self.report_unsupported(
                statement,
                format_args!("`digest {text}`: an MD5 digest has 32 hexadecimal digits"),
            );
            return None;
        }
        Some(text)
    }
}

/// Converts a time to the nearest one that a check accepts.
fn to_duration(seconds: f64) -> Duration {
    round_to_millis(seconds.clamp(0.1, INTERVAL_MAX))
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
/// The ports of the checks are omitted where they are the default.
pub(super) fn consolidate(
    checks: Vec<(RealServer, Option<Check>)>,
    service_port: Option<u16>,
) -> (Option<Check>, Vec<Option<Check>>) {
    let checks: Vec<Option<Check>> = checks
        .into_iter()
        .map(|(server, check)| Some(without_default_port(check?, &server, service_port)))
        .collect();

    match checks.first() {
        Some(first) if checks.iter().all(|check| check == first) => (first.clone(), Vec::new()),
        _ => (None, checks),
    }
}

fn without_default_port(mut check: Check, server: &RealServer, service_port: Option<u16>) -> Check {
    // A check defaults to the server's port with NAT, and to the service's port otherwise.
    let default_port = match server.port {
        Some(port) if port > 0 && server.method == Method::Nat => Some(port),
        _ => service_port,
    };
    if check.port == default_port {
        check.port = None;
    }
    check
}
