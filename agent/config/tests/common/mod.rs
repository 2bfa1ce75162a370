//! Helpers for tests of valid configs.

use onemac_config::{ClusterConfig, parse};

pub fn accept(text: &str) -> ClusterConfig {
    parse("test.yaml", text).unwrap_or_else(|problems| panic!("{problems}\n{text}"))
}

pub const TWO_HOSTS: &str = "cluster: a\nsecret_file: s\nvips: [192.0.2.53]\nhosts:\n\
    - { name: ns1, gossip: \"192.0.2.11:7946\", interface: eth0 }\n\
    - { name: ns2, gossip: \"192.0.2.12:7946\", interface: eth0 }\n";
