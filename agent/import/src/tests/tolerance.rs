//! Tests that the imported timing rides out the same short faults as keepalived.

use super::nodes::{cluster, pair};
use super::vrrp::tracking;
use super::*;

#[test]
fn lease_outlasts_the_master_down_interval() {
    for (settings, lease_ms) in [
        ("", 3800),
        ("advert_int 2", 6800),
        ("down_timer_adverts 5", 5800),
        ("version 3\nadvert_int 0.5", 2000),
        ("version 3\nadvert_int 0.1", 800),
    ] {
        let (config, notes) = cluster(&pair([&format!("priority 150\n{settings}"), settings]));
        assert_eq!(
            (config.timing.lease.as_millis(), notes.as_str()),
            (lease_ms, ""),
            "{settings}"
        );
    }
    let (config, notes) = cluster(&pair(["priority 150\nadvert_int 30", "advert_int 30"]));
    assert!(
        config.timing.lease.as_secs() == 60 && notes.contains("waits 90 s"),
        "{notes}"
    );
}

#[test]
fn weighted_script_may_fail_for_as_long_as_the_backup_waits() {
    for (settings, fall) in [
        ("interval 2\nweight 2", 2),
        ("interval 1\nweight -20", 4),
        ("interval 1\nweight -20\nfall 2\nrise 2", 4),
        ("interval 5\nweight -20", 1),
        ("interval 2", 1),
    ] {
        let (config, _) = read(
            keepalived,
            &tracking(&format!("script /bin/a\n{settings}"), "s"),
        );
        assert_eq!(config.services[0].check[0].fall, fall, "{settings}");
    }
}

#[test]
fn weighted_link_may_be_down_briefly() {
    let (config, _) = read(
        keepalived,
        &instance("one", "track_interface {\neth1 weight -60\n}", "192.0.2.7"),
    );
    assert_eq!(
        (
            config.services[0].track_interfaces.len(),
            config.services[0].check[0].fall
        ),
        (0, 4)
    );
}

#[test]
fn weighted_failure_on_a_backup_runs_no_script() {
    let text =
        tracking("script /bin/a\nweight -60", "s").replace("eth0", "eth0\nnotify_backup /bin/down");
    assert!(!read(keepalived, &text).0.services[0].role_hooks[0].repeat);
}

#[test]
fn long_timeout_does_not_stretch_the_interval() {
    let (config, _) = read(
        keepalived,
        &tracking("script /bin/a\ninterval 2\ntimeout 15", "s"),
    );
    let check = &config.services[0].check[0];
    assert_eq!((check.interval.as_secs(), check.timeout.as_secs()), (2, 15));
}
