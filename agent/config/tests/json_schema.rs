//! Checks that the JSON Schema agrees with the parser. `properties.rs` also validates randomly
//! generated configs against it.

#![allow(clippy::unwrap_used, reason = "a test may stop at the first surprise")]

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::validator::{accepts, to_json};
use onemac_config::{json_schema, parse};
use serde_json::{Value, json};

const EVERY_KEY: &str = include_str!("every-key.yaml");

fn parses(config: &Value) -> bool {
    parse("config.json", &config.to_string()).is_ok()
}

/// The JSON pointers of all values below `at`.
fn pointers(value: &Value, at: &str) -> Vec<String> {
    let children: Vec<(String, &Value)> = match value {
        Value::Object(object) => object
            .iter()
            .map(|(key, child)| (format!("{at}/{key}"), child))
            .collect(),
        Value::Array(items) => items
            .iter()
            .enumerate()
            .map(|(i, child)| (format!("{at}/{i}"), child))
            .collect(),
        _ => Vec::new(),
    };
    children
        .into_iter()
        .flat_map(|(at, child)| [pointers(child, &at), vec![at]].concat())
        .collect()
}

#[test]
fn examples_are_valid() {
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples");
    let entries = [examples.join("lvs"), examples]
        .into_iter()
        .flat_map(|dir| fs::read_dir(dir).unwrap());
    let files: Vec<_> = entries
        .map(|entry| entry.unwrap().path())
        .filter(|file| file.extension() == Some("yaml".as_ref()))
        .collect();
    assert!(files.len() >= 10, "{files:?}");
    for file in files {
        assert!(
            accepts(&to_json(&fs::read_to_string(&file).unwrap())),
            "{}",
            file.display()
        );
    }
}

/// Adding a key makes this test fail until the sample uses it, which ensures that the next test
/// covers the key.
#[test]
fn sample_uses_every_key() {
    let sample = to_json(EVERY_KEY);
    parse("every-key.yaml", EVERY_KEY).unwrap_or_else(|problems| panic!("{problems}"));
    assert!(accepts(&sample) && parses(&sample));
    let used: BTreeSet<String> = pointers(&sample, "")
        .iter()
        .map(|at| at.rsplit('/').next().unwrap().to_owned())
        .collect();
    for at in pointers(&serde_json::from_str(&json_schema()).unwrap(), "") {
        let (parent, key) = at.rsplit_once('/').unwrap();
        assert!(
            !parent.ends_with("/properties") || used.contains(key),
            "every-key.yaml lacks {at}"
        );
    }
}

#[test]
fn schema_and_parser_agree_on_changed_values() {
    let sample = to_json(EVERY_KEY);
    // Use a separate config for each service to keep the amount of parsing small.
    for service in sample["services"].as_array().unwrap() {
        let mut config = sample.clone();
        config["services"] = json!([service]);
        let is_first = *service == sample["services"][0];
        if !is_first {
            config
                .as_object_mut()
                .unwrap()
                .retain(|key, _| !["sync", "ipvs_timeouts"].contains(&key.as_str()));
        }
        assert!(parses(&config), "{service}");
        for at in pointers(&config, "")
            .iter()
            .filter(|at| is_first || at.starts_with("/services/"))
        {
            compare_at(&config, at);
        }
    }
}

fn compare_at(config: &Value, at: &str) {
    let with = |value: &Value| {
        let mut changed = config.clone();
        *changed.pointer_mut(at).unwrap() = value.clone();
        changed
    };
    let original = config.pointer(at).unwrap();
    // The schema must not be stricter than the parser.
    let numbers = [
        0_i64,
        1,
        99,
        100,
        101,
        255,
        256,
        599,
        600,
        65535,
        65536,
        1 << 31,
        (1 << 32) - 1,
    ]
    .map(Value::from);
    let others = [
        json!(true),
        json!("word"),
        json!("1.5s"),
        json!([]),
        json!({}),
    ];
    for value in numbers
        .iter()
        .filter(|_| original.is_number())
        .chain(&others)
    {
        assert!(
            accepts(&with(value)) || !parses(&with(value)),
            "only the schema rejects {at} = {value}"
        );
    }
    // Both reject a value of the wrong shape.
    let mut wrong = vec![json!(null), json!([[]]), json!({ "unknown": 1 })];
    if (original.is_number() || original.is_boolean()) && !parses(&with(&json!("word"))) {
        wrong.extend([json!("word"), json!(-1)]);
    }
    for value in &wrong {
        assert_eq!(
            (accepts(&with(value)), parses(&with(value))),
            (false, false),
            "{at} = {value}"
        );
    }
    // Any key that the schema requires must also be required by the parser.
    let (parent, key) = at.rsplit_once('/').unwrap();
    let mut without = config.clone();
    without
        .pointer_mut(parent)
        .unwrap()
        .as_object_mut()
        .map(|object| object.remove(key));
    assert!(
        accepts(&without) || !parses(&without),
        "only the schema requires {at}"
    );
}

#[test]
fn typical_mistakes_are_rejected() {
    let with = |more: &str| {
        let host = "{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }";
        to_json(&format!(
            "cluster: a\nsecret_file: s\nvips: [192.0.2.53]\nhosts: [{host}]\n{more}"
        ))
    };
    assert!(accepts(&with("services: [{ name: default }]")));
    for mistake in [
        "slises: 16",
        "slices: 1000",
        "link: multcast",
        "timing: { lease: 800 }",
        "services: [{ name: web }]",
        "services: [{ name: Web, ports: [80] }]",
        "services: [{ name: web, ports: [65536] }]",
        "services: [{ name: web, ports: [80], check: { type: tcp, path: / } }]",
        "services: [{ name: dns, ports: [53], check: { type: dns } }]",
    ] {
        assert_eq!(
            (accepts(&with(mistake)), parses(&with(mistake))),
            (false, false),
            "{mistake}"
        );
    }
}
