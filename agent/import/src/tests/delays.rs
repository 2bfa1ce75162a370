//! Tests the keywords that make keepalived wait or repeat itself, for the sake of its clients.

use std::time::Duration;

use onemac_config::AllFailed;

use super::{parse, read, review_notes, virtual_server};
use crate::{ConfigFile, Options, keepalived, keepalived_cluster};

const SCRIPT: &str = "vrrp_script s {\nscript /bin/true\n}\n";

/// A file with these global settings, and with one instance that has these settings.
fn node(globals: &str, settings: &str) -> String {
    format!(
        "global_defs {{\n{globals}\n}}\n{SCRIPT}vrrp_instance one {{\ninterface eth0\n{settings}\n\
         virtual_ipaddress {{\n192.0.2.1\n}}\n}}\n"
    )
}

#[test]
fn startup_delay_becomes_preempt_delay() {
    for (globals, settings, millis) in [
        ("vrrp_startup_delay 20", "state MASTER", 20_000),
        ("vrrp_delay_after_boot 15.25", "state MASTER", 15_250),
        ("vrrp_startup_delay 0.2", "state MASTER", 1000),
        (
            "vrrp_startup_delay 5\nvrrp_delay_after_boot 30",
            "state MASTER",
            30_000,
        ),
        ("vrrp_startup_delay 20", "preempt_delay 10", 30_000),
        (
            "vrrp_startup_delay 20",
            "track_script {\ns weight -60\n}",
            20_000,
        ),
    ] {
        let text = node(globals, settings);
        let (config, _) = read(keepalived, &text);
        assert_eq!(
            config.services[0].preempt_delay,
            Some(Duration::from_millis(millis)),
            "{text}"
        );
        let notes = review_notes(&text);
        assert!(notes.contains("is part of `preempt_delay`"), "{notes}");
    }
}

#[test]
fn startup_delay_of_any_node_counts() {
    let master = node("vrrp_startup_delay 20", "state MASTER\npriority 150");
    let backup = node("", "state BACKUP\npriority 100");
    let files = [("lb2", &backup), ("lb1", &master)].map(|(name, text)| ConfigFile {
        name: Some(name),
        text,
        directory: None,
    });

    let imported = keepalived_cluster(&files, Options::default()).unwrap();
    assert_eq!(
        parse(&imported.yaml).services[0].preempt_delay,
        Some(Duration::from_secs(20))
    );
}

#[test]
fn startup_delay_changes_no_other_setting() {
    let director = virtual_server("", "");
    for (settings, more, obstacle) in [
        ("track_script {\ns\n}", "", "has `all_failed: silent`"),
        ("state BACKUP\nnopreempt", "", "does not preempt"),
        ("state MASTER", director.as_str(), "has `backends`"),
    ] {
        let (expected, _) = read(keepalived, &(node("", settings) + more));
        let text = node("vrrp_startup_delay 20", settings) + more;
        let (config, notes) = read(keepalived, &text);

        assert_eq!(config, expected, "{text}");
        assert!(
            notes.contains("f:2: `vrrp_startup_delay 20` cannot become")
                && notes.contains(obstacle),
            "{notes}"
        );
    }
}

#[test]
fn unusable_startup_delay_is_not_converted() {
    for (value, expected) in [
        ("soon", "expected a number of seconds"),
        ("-1", "expected a number of seconds"),
        ("nan", "expected a number of seconds"),
        ("1e30", "expected a number of seconds"),
        ("4000", "more than an hour"),
    ] {
        let text = node(&format!("vrrp_startup_delay {value}"), "state MASTER");
        let (config, notes) = read(keepalived, &text);
        assert_eq!(config.services[0].preempt_delay, None);
        assert_eq!(config.services[0].all_failed, AllFailed::Serve);
        assert!(notes.contains(expected), "{value}: {notes}");
    }

    let notes = review_notes(&node("vrrp_startup_delay 0", "state MASTER"));
    assert!(!notes.contains("vrrp_startup_delay"), "{notes}");
}

#[test]
fn link_delays_are_a_difference() {
    let text = node("", "state MASTER") + "interface_up_down_delays {\neth0 2 10\n}\n";
    let (_, notes) = read(keepalived, &text);
    assert!(notes.contains("`interface_up_down_delays`: "), "{notes}");
}

#[test]
fn replaced_protections_are_up_for_review() {
    for setting in [
        "vrrp_garp_master_refresh 60",
        "vrrp_garp_master_delay 30",
        "vrrp_garp_extra_if all 60",
    ] {
        let notes = review_notes(&node(setting, "state MASTER"));
        assert!(notes.contains(&format!("`{setting}`: ")), "{notes}");
    }
    for setting in [
        "garp_master_refresh 60",
        "garp_master_delay 30",
        "garp_master_repeat 10",
        "linkbeat_use_polling",
    ] {
        let notes = review_notes(&node("", setting));
        assert!(notes.contains(&format!("`{setting}`: ")), "{notes}");
    }

    let text = node("", "track_script {\ns\n}").replace("/bin/true", "/bin/true\ninit_fail");
    let notes = review_notes(&text);
    assert!(notes.contains("`init_fail`: "), "{notes}");

    let notes = review_notes(&node("", "garp_master_repeat 5\ngarp_master_refresh 60"));
    let both = "`garp_master_refresh 60`, `garp_master_repeat 5`: ";
    assert!(notes.contains(both), "{notes}");

    let notes = review_notes(&node("", "garp_master_refresh 0"));
    assert!(!notes.contains("garp_master_refresh"), "{notes}");
}
