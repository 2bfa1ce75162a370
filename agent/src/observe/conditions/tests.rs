use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use onemac_decisions::health::{AWAITING_PREEMPT_DELAY, HELD_DOWN, NOT_YET_CHECKED};
use serde_json::{Value, json};

use super::*;
use crate::control::messages::Warning;

/// Returns the machine-readable fields of a condition, as `onemac status --json` prints them.
fn fields(condition: Condition) -> Value {
    let mut json = serde_json::to_value(Warning::from(Problem::from(condition))).unwrap();
    json.as_object_mut().unwrap().retain(|key, _| key != "what" && key != "do");
    json
}

#[test]
fn codes_are_unique_and_kebab_case() {
    let mut seen = BTreeSet::new();
    for Code { id, .. } in Code::all() {
        assert!(seen.insert(id), "{id} is listed twice");
        assert!(id.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-'), "{id}");
    }
}

#[test]
fn kind_and_subject_keep_the_values_of_release_0_2() {
    let down = Condition::HostDown { host: "b".into(), silent_s: 3, partitioned: false, serving: true };
    assert_eq!(
        fields(down),
        json!({ "code": "host-down", "kind": "gone", "about": { "on": "b", "state": "gone" } })
    );
    assert_eq!(
        fields(Condition::ServiceUnserved { service: "web".into() }),
        json!({
            "code": "service-unserved", "kind": "served by no host", "urgent": true,
            "about": { "service": "web", "state": "served by no host" },
        })
    );
    let (service, server, reason) = ("web".into(), "192.0.2.21".into(), "refused".into());
    assert_eq!(
        fields(Condition::RealServerUnhealthy { service, server, reason }),
        json!({
            "code": "real-server-unhealthy", "kind": "ill",
            "about": { "service": "web", "on": "192.0.2.21", "state": "ill", "why": "refused" },
        })
    );
    let reason = HoldReason::Secret { hosts: vec!["b".into()] };
    assert_eq!(
        fields(Condition::Held { reason, context: HoldContext::default(), outage: true }),
        json!({ "code": "secret-mismatch", "kind": "holds back", "urgent": true })
    );
}

#[test]
fn unhealthy_service_is_critical_unless_clients_fail_over() {
    let severity = |failover| {
        let (service, host, reason) = ("web".into(), "b".into(), "refused".into());
        Condition::ServiceUnhealthy { service, host, reason, failover }.severity()
    };
    assert_eq!(severity(Failover::Moved), Severity::Warning);
    for failover in [Failover::HealthyHostDrained, Failover::NoHealthyHost, Failover::Unserved] {
        assert_eq!(severity(failover), Severity::Critical);
    }
}

#[test]
fn untyped_problem_gets_its_code_from_its_kind() {
    let problem = || Problem::new("what", "advice");
    assert_eq!(problem().code, "other");
    assert_eq!(problem().kind("router").code, "gateway-unreachable");
    assert_eq!(problem().code(&network::ARP_REPLIES_BLOCKED).kind("router").code, "arp-replies-blocked");
}

/// Hosts running release 0.2.0 send and compare exactly these strings.
#[test]
fn health_reasons_keep_their_wire_format() {
    assert_eq!(Unhealthy::decode("its check has no result yet"), Unhealthy::Pending);
    assert_eq!(Unhealthy::decode("it is well, and waits for `preempt_delay`"), Unhealthy::PreemptDelay);
    let faults = [NOT_YET_CHECKED, AWAITING_PREEMPT_DELAY, HELD_DOWN, "refused"]
        .map(|reason| Unhealthy::decode(reason).is_fault());
    assert_eq!(faults, [false, false, true, true]);
}

/// Returns the warning keys used in a source file, provided that they are literals or constants defined in that file.
fn warning_keys(source: &str) -> Vec<String> {
    let source: String = source.split("#[cfg(test)]\nmod tests").next().unwrap().split_whitespace().collect();
    let calls = ["raise", "raise_for", "raise_warning", "set"].map(|method| format!("warnings.{method}("));
    let arguments = calls.iter().flat_map(|call| source.split(call.as_str()).skip(1));
    let key = |arguments: &str| {
        let first = arguments.split(',').next()?;
        let literal = source.split_once(&format!("const{first}:&str=")).map_or(first, |(_, value)| value);
        Some(literal.strip_prefix('"')?.split('"').next()?.to_owned())
    };
    arguments.filter_map(key).collect()
}

#[test]
fn every_warning_key_has_a_code() {
    // `warning_keys` drops all whitespace.
    let known: BTreeSet<String> =
        Code::all().flat_map(|code| code.kinds).map(|key| key.replace(' ', "")).collect();
    let (mut paths, mut checked) = (vec![PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/src"))], 0);
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") && !path.ends_with("tests.rs") {
            for key in warning_keys(&fs::read_to_string(&path).unwrap()) {
                assert!(known.contains(&key), "{}: add the key `{key}` to conditions/codes/", path.display());
                checked += 1;
            }
        }
    }
    assert!(checked > 20, "only {checked} warnings were found");
}
