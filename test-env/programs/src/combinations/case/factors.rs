//! The factors that a case can vary. The first value of each is the plain one.
//!
//! Changing these tables changes the case that a seed stands for.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use anyhow::{Context, Result};

type Table = &'static [(&'static str, &'static [&'static str])];

const SWITCH: &[&str] = &["off", "on"];

/// The part of the scenario that runs between the start and the stop.
const SCENARIO: Table = &[(
    "only",
    &[
        "all",
        "start",
        "reload",
        "maintenance",
        "check",
        "power",
        "hang",
    ],
)];

/// With `addresses`, the cluster has no `vips`, and the service `a` has them on eth0 instead.
const FORM: Table = &[("form", &["vips", "addresses"])];

const SITE: Table = &[
    ("link", &["unicast", "multicast", "igmp", "relay"]),
    // The hosts' own addresses. Gossip uses the version that is named first.
    ("stack", &["ipv4", "ipv6", "ipv4+ipv6", "ipv6+ipv4"]),
    ("gossip", &["eth0", "eth1"]),
    ("hosts", &["2", "3", "4"]),
    ("firewall", SWITCH),
    ("rp_filter", &["2", "1"]),
    ("containers", SWITCH),
    ("xdp", &["off", "generic"]),
    ("router", SWITCH),
    ("partition", &["serve", "majority"]),
    ("slices", &["64", "16", "256"]),
    ("affinity", &["client", "network", "client-port"]),
    // The host that is drained, restarted and so on.
    ("subject", &["h1", "h2"]),
    ("change_with", &["apply", "reload"]),
];

const TOP_LEVEL: Table = &[
    ("mac", &["fixed", "auto"]),
    ("family", &["stack", "ipv4", "ipv6"]),
    ("vips", &["one", "two", "other-subnet"]),
    ("weights", &["even", "uneven", "zero"]),
    ("timeouts", &["default", "long"]),
    ("monitoring", &["off", "metrics", "on-event"]),
    (
        "default",
        &[
            "implicit", "listed", "single", "follows", "never", "sessions",
        ],
    ),
    // The service `a` always exists.
    ("b", SWITCH),
];

/// These exist for each service, as in `a.ports` and `b.ports`.
const SERVICE: Table = &[
    ("protocols", &["both", "tcp", "udp"]),
    ("vips", &["all", "first", "last"]),
    ("ports", &["one", "list", "range", "same-as-a"]),
    (
        "mode",
        &["shared", "single", "preempt", "preempt-delay", "off"],
    ),
    ("follows", &["off", "default", "a"]),
    ("affinity", &["inherited", "network", "client-port"]),
    ("track", &["auto", "always", "sessions", "never"]),
    ("hosts", &["all", "two", "weighted", "one"]),
    (
        "backends",
        &["off", "direct", "snat", "snat-behind", "gateway"],
    ),
    (
        "servers",
        &["plain", "port", "local", "hosts", "weighted", "sorry"],
    ),
    ("persistence", &["off", "on", "netmask"]),
    ("scheduler", &["mh", "wrr", "mh-port"]),
    ("check", &["off", "tcp", "udp"]),
    ("on_failure", &["default", "silent", "reset"]),
    ("cut_connections", SWITCH),
    ("slow_start", SWITCH),
    ("balance", &["fixed", "load", "load-signal"]),
    ("forwarded", SWITCH),
    ("addresses", SWITCH),
    ("track_interfaces", SWITCH),
    ("role_hooks", SWITCH),
];

/// All factors. Each comes after those that it needs in order to have an effect.
pub static FACTORS: LazyLock<Vec<Factor>> = LazyLock::new(|| {
    let tables = [
        (Scope::Scenario, "", SCENARIO),
        (Scope::Form, "", FORM),
        (Scope::Site, "", SITE),
        (Scope::Editable, "", TOP_LEVEL),
        (Scope::Editable, "a.", SERVICE),
        (Scope::Editable, "b.", SERVICE),
    ];

    let mut factors = Vec::new();
    for (scope, prefix, table) in tables {
        for (name, values) in table {
            let name = format!("{prefix}{name}");
            factors.push(Factor {
                name,
                values,
                scope,
            });
        }
    }
    factors
});

pub struct Factor {
    pub name: String,
    pub values: &'static [&'static str],
    pub scope: Scope,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Never drawn.
    Scenario,
    /// The same for the whole run. It is drawn first, because it rules out many other choices.
    Form,
    /// The same for the whole run.
    Site,
    /// The reload may change it.
    Editable,
}

/// A value for every factor. Reading a factor that does not exist panics.
#[derive(Clone)]
pub struct Choices(BTreeMap<&'static str, &'static str>);

impl Choices {
    pub fn plain() -> Self {
        let plain = FACTORS
            .iter()
            .map(|factor| (factor.name.as_str(), factor.values[0]));
        Self(plain.collect())
    }

    pub fn get(&self, factor: &str) -> &'static str {
        self.0[factor]
    }

    pub fn is(&self, factor: &str, value: &str) -> bool {
        self.get(factor) == value
    }

    pub fn with(&self, name: &str, value: &str) -> Result<Self> {
        let factor = FACTORS.iter().find(|factor| factor.name == name);
        let factor =
            factor.with_context(|| format!("`{name}` is not a factor; see {}", file!()))?;

        let known = factor.values.iter().find(|known| **known == value);
        let known = known.with_context(|| {
            format!(
                "`{name}` is `{value}`; expected one of {}",
                factor.values.join(", ")
            )
        })?;

        let mut choices = self.clone();
        choices.0.insert(&factor.name, known);
        Ok(choices)
    }

    /// Applies words such as `link=relay a.track=never`.
    pub fn with_words(&self, words: &str) -> Result<Self> {
        let mut choices = self.clone();
        for word in words.split_whitespace() {
            let (name, value) = word
                .split_once('=')
                .with_context(|| format!("`{word}` is not FACTOR=VALUE"))?;
            choices = choices.with(name, value)?;
        }
        Ok(choices)
    }

    /// Returns the words that turn `base` into these choices.
    pub fn words_from(&self, base: &Self) -> String {
        let word = |factor: &Factor| format!("{}={}", factor.name, self.get(&factor.name));
        self.differences(base)
            .map(word)
            .collect::<Vec<_>>()
            .join(" ")
    }

    pub fn differences(&self, other: &Self) -> impl Iterator<Item = &'static Factor> {
        FACTORS
            .iter()
            .filter(|factor| self.get(&factor.name) != other.get(&factor.name))
    }
}
