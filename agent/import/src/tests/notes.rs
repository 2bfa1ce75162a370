//! Tests that notes are few, and that `differs` is used only for behaviour that differs.

use super::*;

#[test]
fn textbook_pair_gets_two_notes() {
    let node = |priority| {
        "vrrp_script s {\nscript \"pidof haproxy\"\ninterval 2\nweight 2\n}\n".to_owned()
            + &instance(
                "VI_1",
                &format!("priority {priority}\ntrack_script {{\ns\n}}"),
                "192.0.2.80/24",
            )
    };
    let (_, imported) = nodes::import(&[101, 100].map(node), Options::default());
    assert_eq!(
        imported.notes().map(|(_, notes)| notes.len()),
        [0, 0, 2],
        "{imported:?}"
    );
}

#[test]
fn mail_differs_only_if_keepalived_sends_any() {
    let mail = "notification_email {\nops@example.org\n}\nsmtp_server 127.0.0.1";
    let vrrp = |settings| instance("one", settings, "192.0.2.80");
    let checked = virtual_server("", "TCP_CHECK {\n}");
    for (global, more, rest, sends) in [
        (mail, "", vrrp(""), false),
        (mail, "", vrrp("smtp_alert"), true),
        (mail, "smtp_alert_vrrp", vrrp(""), true),
        (mail, "smtp_alert", vrrp("smtp_alert off"), false),
        ("", "", vrrp("smtp_alert"), false),
        (mail, "", checked.clone(), true),
        (mail, "no_checker_emails", checked, false),
    ] {
        let text = format!("global_defs {{\n{global}\n{more}\n}}\n{rest}");
        assert_eq!(
            keepalived(&text).unwrap().lost.len(),
            usize::from(sends),
            "{text}"
        );
    }
}

#[test]
fn tracker_that_is_not_defined_above_its_instance_is_left_out() {
    for (list, below) in [
        ("track_script", ""),
        ("track_script", "vrrp_script s {\nscript /bin/false\n}"),
        ("track_process", "vrrp_track_process s {\nprocess web\n}"),
    ] {
        let text = instance("one", &format!("{list} {{\ns\n}}"), "192.0.2.80") + below;
        assert!(review_notes(&text).contains("was left out"));
        assert_eq!(read(keepalived, &text).0.services[0].check, []);
    }
}

#[test]
fn peer_may_have_a_prefix_length() {
    let (config, notes) = read(
        keepalived,
        &instance("one", "unicast_peer {\n192.0.2.12/24\n}", "192.0.2.80"),
    );
    assert_eq!(
        (config.hosts[1].gossip.ip(), notes.as_str()),
        ([192, 0, 2, 12].into(), "")
    );
}

#[test]
fn header_starts_with_the_differences() {
    let yaml = keepalived(&instance("one", "vrf \"a\u{1}\rb\"", "192.0.2.80"))
        .unwrap()
        .yaml;
    assert!(
        yaml.lines()
            .nth(1)
            .unwrap()
            .starts_with("#   differs: `vrf a?"),
        "{yaml}"
    );
    parse(&yaml);
}
