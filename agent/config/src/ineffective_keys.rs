//! Detects keys that would have no effect, but are accepted because the specification's example
//! uses them. An agent refuses to run with them.
//!
//! [`TABLE`] has one row for each such key. `check` accepts these keys and prints a note.

use std::fmt;

use crate::contradictions::{Rule, apply_rules, backend_keys};
use crate::keywords::Method;
use crate::model::{Backends, ClusterConfig};

/// A config key that would have no effect.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IneffectiveKey {
    /// The key's path, such as `services[1].backends.gateway`.
    pub key: String,
    /// A sentence that gives the reason and how to fix it.
    pub why: String,
}

impl fmt::Display for IneffectiveKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}`: {}", self.key, self.why)
    }
}

const TABLE: &[Rule] = &[
    Rule {
        keys: absent_hosts,
        message: "this host is not in the top-level `hosts`; add it there, or remove the name",
    },
    Rule {
        keys: |config| without_nat(config, "gateway", |backends| backends.gateway.is_some()),
        message: "a gateway only has an effect with `method: nat`; use that method, or remove the \
                  key",
    },
    Rule {
        keys: server_ports,
        message: "only `method: nat` can change the destination port; use that method, or remove \
                  the key",
    },
    Rule {
        keys: |config| {
            without_nat(config, "sorry.port", |backends| {
                backends.sorry.is_some_and(|sorry| sorry.port.is_some())
            })
        },
        message: "only `method: nat` can change the destination port; use that method, or remove \
                  the key",
    },
];

/// Finds service hosts that are missing from the top-level `hosts`. This is not an unimplemented
/// feature: a single-host config is a starting point and may name hosts that will be added later,
/// as the specification's example does. With more than one host, such a name is an error.
fn absent_hosts(config: &ClusterConfig) -> Vec<String> {
    let mut keys = Vec::new();
    for (i, service) in config.services.iter().enumerate() {
        for (j, host) in service.hosts.iter().enumerate() {
            if config.host(&host.name).is_none() {
                keys.push(format!("services[{i}].hosts[{j}]"));
            }
        }
    }
    keys
}

/// Finds server ports that would be ignored because only `nat` rewrites ports. This is not an
/// unimplemented feature. The specification's example combines such a port with `method: direct`,
/// so the parser accepts it, but an agent refuses to run with it.
fn server_ports(config: &ClusterConfig) -> Vec<String> {
    let mut keys = Vec::new();
    for (i, service) in config.services.iter().enumerate() {
        let Some(backends) = &service.backends else {
            continue;
        };
        if backends.method == Method::Nat {
            continue;
        }

        for (j, server) in backends.servers.iter().enumerate() {
            if server.port.is_some() {
                keys.push(format!("services[{i}].backends.servers[{j}].port"));
            }
        }
    }
    keys
}

/// Returns the paths of a NAT-only key in services that use another method.
fn without_nat(config: &ClusterConfig, key: &str, uses: fn(&Backends) -> bool) -> Vec<String> {
    backend_keys(config, key, |_, backends| {
        backends.method != Method::Nat && uses(backends)
    })
}

impl ClusterConfig {
    /// Returns all keys that would have no effect. If there are any, agents reject the config and
    /// list them.
    #[must_use]
    pub fn ineffective_keys(&self) -> Vec<IneffectiveKey> {
        apply_rules(self, TABLE)
            .into_iter()
            .map(|(key, why)| IneffectiveKey {
                key,
                why: why.to_owned(),
            })
            .collect()
    }
}
