//! Tests what moves together in a failover, and whether it moves back.

use super::*;

fn own_server(vip: &str, port: u16, more: &str) -> String {
    format!(
        "virtual_server {vip} {port} {{\nprotocol TCP\nlb_kind DR\nlb_algo rr\n\
         real_server 127.0.0.1 {port} {{\n{more}\nTCP_CHECK {{\n}}\n}}\n}}\n"
    )
}

#[test]
fn script_that_stops_keepalived_turns_preemption_off() {
    for (command, preempt) in [("\"pkill keepalived\"", false), ("true", true)] {
        for text in [
            vrrp::tracking(&format!("script {command}"), "s"),
            instance("one", &format!("notify_fault {command}"), "192.0.2.7"),
            instance("one", "", "192.0.2.7")
                + &own_server("192.0.2.7", 3306, &format!("notify_down {command}")),
        ] {
            assert_eq!(
                read(keepalived, &text).0.services[0].preempt,
                preempt,
                "{text}"
            );
        }
    }
}

#[test]
fn all_ports_follow_a_node_that_is_its_own_real_server() {
    let settings = "preempt_delay 5\nnotify_master /bin/a\ntrack_interface {\neth1\n}";
    for (vips, count) in [("192.0.2.7", 3), ("192.0.2.7\n192.0.2.8", 4)] {
        let text = instance("one", settings, vips)
            + &own_server("192.0.2.7", 3306, "")
            + &own_server("192.0.2.7", 6379, "");
        let (config, notes) = read(keepalived, &text);

        assert_eq!(config.services.len(), count, "{notes}");
        for service in &config.services[1..] {
            assert_eq!(service.follows.as_ref(), Some(&config.services[0].name));
        }
    }
}

#[test]
fn another_instance_does_not_take_the_remaining_ports() {
    let text = instance("one", "", "192.0.2.7")
        + &instance("two", "", "192.0.2.8")
        + &own_server("192.0.2.8", 3306, "");
    let (config, _) = read(keepalived, &text);

    assert_eq!(config.service("one").unwrap().follows, None);
    assert_eq!(
        config.service("default").unwrap().follows.as_ref(),
        Some(&config.services[0].name)
    );
}

#[test]
fn note_on_priority_255_agrees_with_the_config() {
    let texts = nodes::pair(["priority 255\ntrack_script {\ns\n}", "track_script {\ns\n}"])
        .map(|text| format!("vrrp_script s {{\nscript /bin/s\nweight 2\n}}\n{text}"));
    for files in [&texts[..1], &texts[..]] {
        let (config, imported) = nodes::import(files, Options::default());
        assert_eq!(
            imported.yaml.contains("left out"),
            config.services[0].check.is_empty()
        );
        assert!(imported.yaml.contains("at priority 255"));
    }
}

#[test]
fn sync_daemon_means_nothing_without_virtual_servers() {
    let text = instance("one", "lvs_sync_daemon_interface eth0", "192.0.2.7")
        + &instance("two", "lvs_sync_daemon_interface eth1", "192.0.2.8");
    assert_eq!(read(keepalived, &text).1, "");
}
