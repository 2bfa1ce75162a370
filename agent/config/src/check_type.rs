//! The types of health check, and the keys that each accepts.

use crate::keywords::Keyword;

/// The value of `type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CheckType {
    Tcp,
    Tls,
    Http,
    Https,
    Dns,
    Udp,
    Smtp,
    Exec,
}

impl Keyword for CheckType {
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

impl CheckType {
    /// Whether this type of check has a `port`. A command makes its own connections.
    pub(crate) fn has_port(self) -> bool {
        self != Self::Exec
    }
}

/// The type-specific keys, each with the check types that accept it.
pub(crate) const TYPE_SPECIFIC_KEYS: [(&str, &[CheckType]); 21] = {
    use CheckType::{Dns, Exec, Http, Https, Smtp, Tcp, Tls, Udp};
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
        ("random_label", &[Dns]),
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
