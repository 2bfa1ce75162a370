//! Health checks.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use super::Service;
use crate::bytes::BytePattern;
use crate::keywords::{Rcode, RecordType};

/// A health check.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Check {
    /// The type of check and its parameters.
    pub kind: CheckKind,
    /// The port to check, or `None` for the service's first port or the real server's port. Always
    /// `None` for [`CheckKind::Exec`].
    pub port: Option<u16>,
    /// Time between attempts, 100 ms to 1 h.
    pub interval: Duration,
    /// Time between attempts once `rise` of them in a row have passed, from `interval` to 1 h.
    pub healthy_interval: Option<Duration>,
    /// Time after which an attempt fails, 10 ms to 1 h. An attempt that outlasts `interval` delays
    /// the next one.
    pub timeout: Duration,
    /// Number of consecutive failures after which the server is unhealthy, 1 to 100.
    pub fall: u8,
    /// Number of consecutive successes after which the server is healthy, 1 to 100.
    pub rise: u8,
    /// Whether the response starts with a percentage (0 to 100) by which to scale the real server's
    /// weight. Only valid for real servers, with [`CheckKind::Http`] or [`CheckKind::Exec`].
    pub feedback: bool,
    /// The role that the check tests for, if any. A host that fails such a check is a standby
    /// rather than unhealthy.
    pub role: Option<CheckRole>,
    /// Whether the check runs only while this host is active, because a role hook starts the
    /// server.
    pub active_only: bool,
    /// With `active_only`, how long failures are ignored after the host has become active, unless
    /// the check passes sooner.
    pub start_period: Duration,
}

impl Check {
    /// Creates a check with the default settings.
    #[must_use]
    pub const fn new(kind: CheckKind) -> Self {
        Check {
            kind,
            port: None,
            interval: Duration::from_secs(1),
            healthy_interval: None,
            timeout: Duration::from_millis(500),
            fall: 3,
            rise: 2,
            feedback: false,
            role: None,
            active_only: false,
            start_period: Duration::from_secs(30),
        }
    }

    /// Whether this is a role check that must pass on only one host.
    #[must_use]
    pub fn tests_for_primary(&self) -> bool {
        matches!(self.role, Some(CheckRole::Primary | CheckRole::Managed))
    }

    /// Whether this is a DNS check.
    #[must_use]
    pub fn is_dns(&self) -> bool {
        matches!(self.kind, CheckKind::Dns { .. })
    }
}

/// What a role check tests for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CheckRole {
    /// `role: true`. The check must pass on only one host.
    Primary,
    /// `role: managed`. Like [`Self::Primary`], but a failover manager keeps a former primary from
    /// passing the check after a boot.
    Managed,
    /// `role: replica`. The check may pass on several hosts, and any of them can serve.
    Replica,
}

impl CheckRole {
    /// The value of `role` that stands for [`Self::Managed`].
    pub(crate) const MANAGED: &str = "managed";
    /// The value of `role` that stands for [`Self::Replica`].
    pub(crate) const REPLICA: &str = "replica";

    /// Returns the value of `role` in the config file.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Primary => "true",
            Self::Managed => Self::MANAGED,
            Self::Replica => Self::REPLICA,
        }
    }
}

impl Service {
    /// Whether one of the service's checks is a role check.
    #[must_use]
    pub fn has_role_check(&self) -> bool {
        self.check.iter().any(|check| check.role.is_some())
    }

    /// Whether one of the service's checks is a DNS check.
    #[must_use]
    pub fn has_dns_check(&self) -> bool {
        self.check.iter().any(Check::is_dns)
    }

    /// Whether one of the service's checks tests for the primary.
    #[must_use]
    pub fn has_primary_check(&self) -> bool {
        self.check.iter().any(Check::tests_for_primary)
    }

    /// Whether a host that has booted waits for the service's last active host. An HTTP check
    /// normally asks a failover manager, which knows better.
    #[must_use]
    pub fn waits_after_boot(&self) -> bool {
        self.check.iter().any(|check| {
            check.role == Some(CheckRole::Primary) && !matches!(check.kind, CheckKind::Http { .. })
        })
    }
}

/// The type of a health check. Each variant describes when an attempt succeeds.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CheckKind {
    /// A TCP connection is established.
    Tcp,
    /// A TLS handshake succeeds.
    Tls {
        /// Server name and certificate options.
        tls: TlsOptions,
    },
    /// An HTTP request gets the expected response.
    Http {
        /// TLS options for `https`, or `None` for `http`.
        tls: Option<TlsOptions>,
        /// The request path, starting with `/`.
        path: String,
        /// The `Host` header, optionally with a port, or `None` to use the address.
        host: Option<String>,
        /// Status codes that count as healthy. If empty, any 2xx or 3xx status does.
        status: Vec<RangeInclusive<u16>>,
        /// Name and value of a header that the response must have.
        header: Option<(String, String)>,
        /// A string that the response body must contain.
        body: Option<String>,
        /// The expected MD5 digest of the whole body, as 32 lowercase hex digits.
        digest: Option<String>,
    },
    /// A UDP datagram is not rejected, or gets the expected reply.
    Udp {
        /// The payload to send.
        send: BytePattern,
        /// The expected prefix of the reply. If empty, any reply matches. If `None`, no reply is
        /// required.
        reply: Option<BytePattern>,
    },
    /// A DNS query gets the expected response.
    Dns {
        /// The name to query.
        query: String,
        /// Whether each query puts a fresh random label before `query`, to bypass caches.
        random_label: bool,
        /// The record type to query.
        record: RecordType,
        /// Response codes that count as healthy. There is at least one.
        rcode: Vec<Rcode>,
        /// The data that at least one answer record must have. Addresses are in canonical text
        /// form.
        answer: Option<String>,
    },
    /// An SMTP server sends its greeting and accepts EHLO.
    Smtp {
        /// The name to send with EHLO, or `None` for the host's own name.
        host: Option<String>,
    },
    /// A command exits with status 0.
    Exec {
        /// The command and its arguments; the first is an absolute path.
        command: Vec<String>,
        /// The user to run the command as, by name or UID, optionally followed by `:GROUP`.
        user: Option<String>,
    },
}

/// TLS options for a health check.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TlsOptions {
    /// The server name to send (SNI) and to verify the certificate against, or `None` to use the
    /// address.
    pub name: Option<String>,
    /// A PEM file of trusted certificates, relative to the config file, or `None` to use the
    /// system's trust store.
    pub ca: Option<PathBuf>,
    /// Whether to verify the server's certificate.
    pub verify: bool,
    /// The certificate to present if the server requests one.
    pub client: Option<ClientCertificate>,
}

/// The files of a TLS client certificate. Relative paths start at the directory of the config file.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ClientCertificate {
    /// A PEM file with the certificate, followed by any intermediate certificates.
    pub cert: PathBuf,
    /// A PEM file with the unencrypted private key; `None` if the key is in `cert`.
    pub key: Option<PathBuf>,
}

impl Default for TlsOptions {
    fn default() -> Self {
        Self {
            name: None,
            ca: None,
            verify: true,
            client: None,
        }
    }
}
