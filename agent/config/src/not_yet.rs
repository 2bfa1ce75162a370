//! Keys that the contract's own example has although they would have no effect. No agent runs with them.
//!
//! One row of [`TABLE`] for each such key. `check` accepts it with a note.

use std::fmt;

use crate::contradictions::{Row, used};
use crate::keywords::Method;
use crate::model::{Backends, Definition};

/// A key without effect.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NotYet {
    /// The key's path, such as `services[1].backends.gateway`.
    pub key: String,
    /// One sentence: the reason, and the advice.
    pub why: String,
}

impl fmt::Display for NotYet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}`: {}", self.key, self.why)
    }
}

const TABLE: &[Row] = &[
    (absent_hosts, "this host is not in the top-level `hosts`; add it there, or remove the name"),
    (
        |d| without_nat(d, "gateway", |backends| backends.gateway.is_some()),
        "a gateway only has an effect with `method: nat`; use that method, or remove the key",
    ),
    (server_ports, "only `method: nat` can change the destination port; use that method, or remove the key"),
    (
        |d| without_nat(d, "sorry.port", |backends| backends.sorry.is_some_and(|sorry| sorry.port.is_some())),
        "only `method: nat` can change the destination port; use that method, or remove the key",
    ),
];

/// Not a future feature: a definition with one host is the beginning of a cluster, and may name hosts that are added later, as
/// the contract's own example does. With more hosts such a name is an error.
fn absent_hosts(definition: &Definition) -> Vec<String> {
    let mut keys = Vec::new();
    for (i, service) in definition.services.iter().enumerate() {
        let absent =
            service.hosts.iter().enumerate().filter(|(_, host)| definition.host(&host.name).is_none());
        keys.extend(absent.map(|(j, _)| format!("services[{i}].hosts[{j}]")));
    }
    keys
}

/// Not a future feature: only `nat` rewrites ports. The contract's own example has such a port beside `method: direct`, so the
/// definition may hold it, but no agent runs with a port that is ignored.
fn server_ports(definition: &Definition) -> Vec<String> {
    let mut keys = Vec::new();
    for (i, service) in definition.services.iter().enumerate() {
        let Some(backends) = service.backends.as_ref().filter(|backends| backends.method != Method::Nat)
        else {
            continue;
        };
        let with_port = backends.servers.iter().enumerate().filter(|(_, server)| server.port.is_some());
        keys.extend(with_port.map(|(j, _)| format!("services[{i}].backends.servers[{j}].port")));
    }
    keys
}

/// Paths of a key that only `nat` uses, for services with another method.
fn without_nat(definition: &Definition, key: &str, uses: fn(&Backends) -> bool) -> Vec<String> {
    let indexed = definition.services.iter().enumerate();
    indexed
        .filter(|(_, service)| {
            service.backends.as_ref().is_some_and(|backends| backends.method != Method::Nat && uses(backends))
        })
        .map(|(i, _)| format!("services[{i}].backends.{key}"))
        .collect()
}

impl Definition {
    /// Every key that would have no effect. Agents refuse a definition for which this is not empty, and name these keys.
    #[must_use]
    pub fn not_yet(&self) -> Vec<NotYet> {
        used(self, TABLE).into_iter().map(|(key, why)| NotYet { key, why: why.to_owned() }).collect()
    }
}
