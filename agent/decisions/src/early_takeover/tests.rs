//! Tests of the timers. The simulator's `early_takeover` tests cover whole clusters.

use super::*;

const DNS_CHECK: (&str, usize) = ("dns", 0);
const OTHER_CHECK: (&str, usize) = ("dns", 1);

fn at(ms: u64) -> Time {
    Time::from_millis(ms)
}

fn config(keys: &str) -> ClusterConfig {
    let text = format!(
        "{{ cluster: c, secret_file: s, vips: [192.0.2.53],
            hosts: [{{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }}],
            services: [{{ name: dns, ports: [53], protocols: [udp, tcp], {keys}
                          check: [{{ type: dns, query: example.org }}, {{ type: tcp }}] }}] }}"
    );
    onemac_config::parse("", &text).unwrap()
}

fn with_closed_port(config: &ClusterConfig, closed_at: Time) -> EarlyTakeoverRules {
    let mut rules = EarlyTakeoverRules::default();
    rules.sync(config);
    assert!(rules.record_closed_port(closed_at, "dns"));
    rules
}

fn is_closed(rules: &EarlyTakeoverRules) -> bool {
    rules.states().get("dns") == Some(&NameserverState::PortClosed)
}

#[test]
fn only_a_later_pass_of_the_dns_check_reopens_a_port() {
    let config = config("");
    let mut rules = with_closed_port(&config, at(1000));

    rules.record_pass(at(999), &config, DNS_CHECK);
    rules.record_pass(at(1001), &config, OTHER_CHECK);
    assert!(is_closed(&rules));

    rules.record_pass(at(1001), &config, DNS_CHECK);
    assert!(!is_closed(&rules));
}

#[test]
fn closed_port_outlasts_a_reload_unless_that_ends_early_takeover() {
    let mut rules = with_closed_port(&config(""), at(1000));

    rules.sync(&config("slow_start: 1m,"));
    assert!(is_closed(&rules));

    rules.sync(&config("early_takeover: false,"));
    assert!(!rules.record_closed_port(at(2000), "dns"));
    assert!(!is_closed(&rules));
}

#[test]
fn doubt_is_held_after_the_last_gap() {
    let late = [String::from("b")];
    let mut doubts = Doubts::default();

    for start_ms in [0, 900] {
        doubts.update(at(start_ms), late.iter(), || false);
        assert_eq!(doubts.next_end(), None);

        doubts.update(at(start_ms + 100), [].iter(), || false);
        assert_eq!(doubts.next_end(), Some(at(start_ms + 100) + HOLD));
    }

    doubts.update(at(999) + HOLD, [].iter(), || false);
    assert_eq!(Vec::from_iter(doubts.peers()), ["b"]);

    doubts.update(at(1000) + HOLD, [].iter(), || false);
    assert_eq!(doubts.peers().next(), None);
}

#[test]
fn pending_takeover_prolongs_a_doubt_but_starts_none() {
    let mut doubts = Doubts::default();
    doubts.update(at(0), [].iter(), || true);
    assert_eq!(doubts.peers().next(), None);

    doubts.update(at(0), [String::from("b")].iter(), || false);
    doubts.update(at(5000), [].iter(), || true);
    assert_eq!(
        (doubts.peers().next(), doubts.next_end()),
        (Some("b"), None)
    );

    doubts.update(at(6000), [].iter(), || false);
    assert_eq!(doubts.next_end(), Some(at(6000) + HOLD));
}
