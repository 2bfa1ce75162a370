//! Checks that every config key is either drawn or excluded with a reason.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{Case, Density, config_file};

/// Enough dense cases to draw every key.
const SEEDS: u64 = 40;

/// Each reason, with the keys that it excludes. A key is written with the name of its section.
const EXCLUDED: &[(&str, &[&str])] = &[
    (
        "It needs IPVS, which the lab's kernel may lack. The labs in ipvs:: cover it.",
        &[
            "sync",
            "sync.interface",
            "sync.id",
            "ipvs_timeouts",
            "ipvs_timeouts.tcp",
            "ipvs_timeouts.tcpfin",
            "ipvs_timeouts.udp",
            "backends.fwmark",
            "backends.tunnel",
            "tunnel.type",
            "tunnel.port",
            "servers.u_threshold",
            "servers.l_threshold",
        ],
    ),
    (
        "It only decides whether a check passes, and the cluster sees nothing but the result.",
        &[
            "check.path",
            "check.host",
            "check.status",
            "check.header",
            "check.body",
            "check.digest",
            "check.query",
            "check.random_label",
            "check.record",
            "check.rcode",
            "check.answer",
            "check.ca",
            "check.verify",
            "check.client_cert",
            "check.client_key",
            "check.command",
            "check.user",
            "servers.check",
            "backends.test_client",
        ],
    ),
    (
        "It only concerns DNS queries to a service with a `dns` check, and no server here speaks \
         DNS. A doubled reply therefore always shows two owners.",
        &["services.early_takeover"],
    ),
    (
        "It needs an application that has a role, whereas every server here always replies.",
        &["check.role", "check.active_only", "check.start_period"],
    ),
    (
        "It is another way to set a weight, a quorum or a server's port, all of which are drawn.",
        &[
            "check.feedback",
            "quorum.weight",
            "quorum.hysteresis",
            "sorry.port",
        ],
    ),
    (
        "No packet uses another table without a routing rule from the operator.",
        &["routes.table"],
    ),
];

#[test]
fn every_key_is_drawn_or_excluded() {
    let schema: Value = serde_json::from_str(&onemac_config::json_schema()).unwrap();
    let mut declared = BTreeSet::new();
    collect_declared(&schema, "", &mut declared);
    collect_declared(&schema["definitions"]["check"], "check.", &mut declared);

    let mut covered = BTreeSet::new();
    for seed in 1..=SEEDS {
        let case = Case::draw(seed, Density::Dense).unwrap();
        let document = config_file::document(&case.before.choices).unwrap();
        collect_used(&document, "", &mut covered);
    }

    for (reason, keys) in EXCLUDED {
        for key in *keys {
            assert!(
                covered.insert((*key).to_owned()),
                "{key} is drawn, but also excluded: {reason}"
            );
        }
    }

    let missing: Vec<_> = declared.difference(&covered).collect();
    assert!(
        missing.is_empty(),
        "add {missing:?} to factors.rs, or to EXCLUDED with a reason"
    );
    assert_eq!(covered, declared, "some of these keys do not exist");
}

fn collect_declared(schema: &Value, section: &str, keys: &mut BTreeSet<String>) {
    for (key, value) in schema["properties"].as_object().into_iter().flatten() {
        keys.insert(format!("{section}{key}"));
        collect_declared(value, &format!("{key}."), keys);
    }

    let alternatives = schema["anyOf"].as_array().into_iter().flatten();
    for inner in alternatives.chain(schema.get("items")) {
        collect_declared(inner, section, keys);
    }
}

fn collect_used(document: &Value, section: &str, keys: &mut BTreeSet<String>) {
    for (key, value) in document.as_object().into_iter().flatten() {
        keys.insert(format!("{section}{key}"));
        collect_used(value, &format!("{key}."), keys);
    }

    for entry in document.as_array().into_iter().flatten() {
        collect_used(entry, section, keys);
    }
}
