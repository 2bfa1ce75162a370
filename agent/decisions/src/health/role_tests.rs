//! Tests role checks and tracked interfaces.

use super::*;

pub(super) fn config(services: &str) -> ClusterConfig {
    let text = format!(
        "{{ cluster: c, secret_file: s, vips: [192.0.2.53],
            hosts: [{{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }}], services: [{services}] }}"
    );
    onemac_config::parse("", &text).unwrap()
}

pub(super) fn tracker(services: &str) -> HealthTracker {
    let mut healths = HealthTracker::default();
    healths.sync_checks(at(0), &config(services), None);
    healths
}

pub(super) fn at(seconds: u64) -> Time {
    Time::from_millis(seconds * 1000)
}

fn up(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

#[test]
fn failed_role_check_is_not_a_fault() {
    for (role, expected) in [(true, false), (false, true)] {
        let mut healths = tracker(&format!(
            "{{ name: db, ports: [1], mode: single, check: {{ type: tcp, fall: 1, role: {role} }} \
             }}"
        ));
        healths.record_check_result(at(1), ("db", 0), Err("refused".into()));
        let reason = healths.unhealthy_reason("db").unwrap();
        assert!(reason.clone().encode().ends_with("refused"));
        assert_eq!(reason.is_fault(), expected);
    }
}

#[test]
fn only_tracked_links_affect_a_service() {
    let mut healths = tracker(
        "{ name: web, ports: [80], track_interfaces: [eth1, eth2] }, { name: dns, ports: [53] }",
    );
    assert_eq!(
        healths.set_links(at(0), up(&["eth1", "eth2"])),
        [healthy_input("web".into())]
    );
    assert_eq!(healths.set_links(at(1), up(&["eth1", "eth2", "eth3"])), []);
    assert_eq!(healths.set_links(at(2), up(&["eth1"])).len(), 1);
    assert!(
        healths
            .unhealthy_reason("web")
            .unwrap()
            .to_string()
            .contains("eth2")
    );
    assert_eq!(healths.unhealthy_reason("dns"), None);
    // A reload that stops tracking the interface clears the failure.
    let inputs = healths.sync_checks(
        at(3),
        &config("{ name: web, ports: [80] }"),
        Some(&BTreeSet::new()),
    );
    assert_eq!(
        (inputs, healths.unhealthy_reason("web")),
        (vec![healthy_input("web".into())], None)
    );
}

#[test]
fn returning_link_restarts_preempt_delay() {
    let mut healths = tracker(
        "{ name: web, ports: [80], mode: single, preempt: true, preempt_delay: 10s, \
         track_interfaces: [eth1] }",
    );
    healths.set_links(at(0), up(&["eth1"]));
    healths.set_links(at(5), up(&[]));
    assert_eq!(
        healths.set_links(at(7), up(&["eth1"])),
        [unhealthy_input("web", Unhealthy::PreemptDelay)]
    );
    assert_eq!(healths.held_down_until("web"), Some(at(17)));
}

#[test]
fn uplink_counts_as_lost_only_after_the_other_hosts_could_have_failed_too() {
    let services = "{ name: default, check: { type: tcp, port: 1, fall: 1 } }";
    let (mut healths, config) = (tracker(services), config(services));
    let is_lost =
        |healths: &HealthTracker, now| healths.has_lost_uplink(at(now), &config.services[0]);
    assert!(!is_lost(&healths, 5), "the check has no result yet");
    healths.record_check_result(at(5), ("default", 0), Ok(()));
    healths.record_check_result(at(6), ("default", 0), Err("timeout".into()));
    assert_eq!([is_lost(&healths, 7), is_lost(&healths, 8)], [false, true]);
    healths.record_check_result(at(9), ("default", 0), Ok(()));
    assert!(!is_lost(&healths, 9));
}

#[test]
fn uplink_grace_covers_the_healthy_interval_of_the_other_hosts() {
    let services =
        "{ name: default, check: { type: tcp, port: 1, fall: 1, healthy_interval: 10s } }";
    let (mut healths, config) = (tracker(services), config(services));
    healths.record_check_result(at(5), ("default", 0), Ok(()));
    healths.record_check_result(at(15), ("default", 0), Err("timeout".into()));

    let is_lost = |now| healths.has_lost_uplink(at(now), &config.services[0]);
    assert_eq!([is_lost(27), is_lost(28)], [false, true]);
}
