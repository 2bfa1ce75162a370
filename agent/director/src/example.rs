//! Test configurations in which hosts `a` and `b` share one IPv4 VIP and one IPv6 VIP.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on ends")]

use onemac_config::{ClusterConfig, Service};

/// Returns a configuration with a single service `web` that has the given keys.
pub fn config(keys: &str) -> ClusterConfig {
    let host = |name, last| {
        format!("{{ name: {name}, gossip: \"192.0.2.{last}:7946\", interface: eth0 }}")
    };
    let (a, b) = (host("a", 11), host("b", 12));
    let text = format!(
        "cluster: a\nsecret_file: s\nvips: [192.0.2.25, \"2001:db8::25\"]\nhosts: [{a}, {b}]\n\
         services: [{{ name: web, {keys} }}]\n"
    );
    onemac_config::parse("a", &text).unwrap()
}

/// Returns a configuration with a service `web` on port 80 that has the given keys under
/// `backends`.
pub fn forwarding(backends: &str) -> ClusterConfig {
    config(&format!("ports: [80], backends: {{ {backends} }}"))
}

/// Returns the `web` service with the given keys under `backends`.
pub fn web(backends: &str) -> Service {
    forwarding(backends).services.remove(0)
}
