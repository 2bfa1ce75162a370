//! Definitions for tests: the hosts `a` and `b` share an address of each IP version.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on ends")]

use onemac_config::{Definition, Service};

/// A definition whose one service `web` has these keys.
pub fn definition(keys: &str) -> Definition {
    let host = |name, last| format!("{{ name: {name}, gossip: \"192.0.2.{last}:7946\", interface: eth0 }}");
    let (a, b) = (host("a", 11), host("b", 12));
    let text = format!(
        "cluster: a\nsecret_file: s\nvips: [192.0.2.25, \"2001:db8::25\"]\nhosts: [{a}, {b}]\n\
         services: [{{ name: web, {keys} }}]\n"
    );
    onemac_config::parse("a", &text).unwrap()
}

/// A definition whose service `web` at port 80 has these keys in `backends`.
pub fn forwarding(backends: &str) -> Definition {
    definition(&format!("ports: [80], backends: {{ {backends} }}"))
}

/// The service of such a definition.
pub fn web(backends: &str) -> Service {
    forwarding(backends).services.remove(0)
}
