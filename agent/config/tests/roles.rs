//! Tests the keys and the warnings of active/standby services.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use onemac_config::{AllFailed, ClusterConfig, parse};

fn database(keys: &str) -> ClusterConfig {
    let text = format!(
        "{{ cluster: c, secret_file: s, vips: [192.0.2.53], hosts: [
            {{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }},
            {{ name: b, gossip: '192.0.2.12:7946', interface: eth0 }}],
          services: [{{ name: db, ports: [5432], mode: single, cut_connections: true, {keys} }}] }}"
    );
    parse("", &text).unwrap()
}

fn notes(keys: &str) -> String {
    database(keys)
        .notes()
        .iter()
        .map(ToString::to_string)
        .collect()
}

#[test]
fn role_check_implies_silence_when_it_fails_everywhere() {
    assert_eq!(
        database("check: { type: tcp, role: true }").services[0].all_failed,
        AllFailed::Silent
    );
}

#[test]
fn new_keys_survive_printing() {
    let config = database(
        "check: [{ type: tcp, role: true }, { type: smtp, active_only: true, start_period: 0s }], track_interfaces: [eth2, eth1],
         role_hooks: [{ when: [fault, standby], command: [/bin/x, a b], user: '5', timeout: 2s, kill: false, repeat: false }]",
    );
    assert_eq!(parse("", &config.to_yaml()).unwrap(), config);
}

/// The printed form makes the config's ID, which must be the same as in the previous release.
#[test]
fn kill_is_printed_only_if_it_is_off() {
    let printed = |key: &str| {
        let hook = format!("role_hooks: [{{ when: [active], command: [/bin/x], {key} }}]");
        database(&hook).to_yaml()
    };

    assert!(printed("").contains("{ when: [active], command: [/bin/x], timeout: 1m }"));
    assert_eq!(printed("kill: true"), printed(""));
    assert!(printed("kill: false").contains("timeout: 1m, kill: false }"));
}

#[test]
fn warns_if_clients_could_be_sent_to_a_replica() {
    assert!(notes("check: { type: exec, command: [/bin/x] }").contains("read-only replica"));
    assert_eq!(
        notes("check: { type: exec, command: [/bin/x] }, all_failed: silent"),
        ""
    );
    assert_eq!(
        notes("check: { type: exec, command: [/bin/x], role: true }"),
        ""
    );
}

#[test]
fn role_is_printed_as_it_was_written() {
    for (value, is_primary) in [("true", true), ("managed", true), ("replica", false)] {
        let config = database(&format!("check: {{ type: tcp, role: {value} }}"));
        assert!(config.services[0].has_role_check());
        assert_eq!(config.services[0].has_primary_check(), is_primary);
        assert!(config.to_yaml().contains(&format!("role: {value}")));
    }
}

#[test]
fn only_a_primary_without_a_failover_manager_waits_after_a_boot() {
    for (checks, expected) in [
        ("{ type: tcp, role: true }", true),
        ("{ type: tcp, role: true }, { type: http }", true),
        ("{ type: tcp }, { type: http, role: true }", false),
        ("{ type: https, role: true }", false),
        ("{ type: tcp, role: managed }", false),
        ("{ type: tcp, role: replica }", false),
    ] {
        let config = database(&format!("check: [{checks}]"));
        assert_eq!(config.services[0].waits_after_boot(), expected, "{checks}");
    }
}

#[test]
fn warns_if_a_standby_hook_misses_a_role() {
    let hook = |when| {
        notes(&format!(
            "check: {{ type: tcp }}, role_hooks: [{{ when: [{when}], command: [/bin/x] }}]"
        ))
    };
    assert!(hook("standby").contains("changes to `fault`"));
    assert_eq!([hook("standby, fault, stopped"), hook("active")], ["", ""]);
}

#[test]
fn list_of_one_check_is_printed_like_a_single_check() {
    assert_eq!(
        database("check: [{ type: tcp }]").to_yaml(),
        database("check: { type: tcp }").to_yaml()
    );
}

#[test]
fn server_that_a_hook_starts_needs_a_check_for_the_active_host() {
    let hook = "role_hooks: [{ when: [active], command: [/bin/x] }]";
    assert!(
        notes(hook).contains("active_only: true") && !notes(hook).contains("add a `check` to each")
    );
    assert_eq!(
        notes(&format!(
            "{hook}, check: {{ type: exec, command: [/bin/x], active_only: true }}"
        )),
        ""
    );
}
