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

/// Returns the note about the input rules for one virtual server with these settings.
fn note_on_input_rules(settings: &str) -> Option<String> {
    let text = format!(
        "virtual_server 192.0.2.80 80 {{\nprotocol TCP\n{settings}\nreal_server 192.0.2.21 8080 {{\n}}\n}}"
    );
    let notes = keepalived(&text).unwrap().to_review.into_iter();
    notes
        .map(|note| note.what)
        .find(|what| what.contains("input rules"))
}

#[test]
fn only_the_nft_engine_gets_a_note_on_input_rules() {
    for scheduler in ["rr", "wrr", "sh", "mh"] {
        let note = note_on_input_rules(&format!("lb_kind DR\nlb_algo {scheduler}")).unwrap();
        assert!(
            note.contains("ip daddr 192.0.2.80 tcp dport 80 ip saddr !="),
            "{note}"
        );
        assert!(
            note.contains("`engine: ipvs`") && note.contains("a failover then breaks"),
            "{note}"
        );
    }
    assert_eq!(note_on_input_rules("lb_kind DR\nlb_algo wlc"), None);
}

#[test]
fn ipvs_is_not_offered_where_it_is_invalid() {
    let offers_ipvs = |real_server: &str| {
        let director = |own: u8, peer: u8| {
            let peers =
                format!("unicast_src_ip 192.0.2.{own}\nunicast_peer {{\n192.0.2.{peer}\n}}");
            instance("one", &peers, "192.0.2.80")
                + &format!(
                    "virtual_server 192.0.2.80 80 {{\nprotocol TCP\nlb_kind DR\nlb_algo rr\n\
                     real_server 192.0.2.21 80 {{\n}}\nreal_server {real_server} 80 {{\n}}\n}}"
                )
        };
        let (_, imported) =
            nodes::import(&[director(11, 12), director(12, 11)], Options::default());

        assert!(imported.yaml.contains("input rules"), "{}", imported.yaml);
        imported.yaml.contains("`engine: ipvs`")
    };

    assert!(offers_ipvs("192.0.2.22"));
    // With IPVS, a director cannot be a real server.
    assert!(!offers_ipvs("192.0.2.12"));
}

#[test]
fn rule_for_all_ports_lets_the_delivery_probes_pass() {
    let text = "virtual_server 192.0.2.80 0 {\nprotocol UDP\nlb_kind DR\nlb_algo rr\n\
                persistence_timeout 60\nreal_server 192.0.2.21 0 {\n}\n}";
    let yaml = keepalived(text).unwrap().yaml;
    assert!(
        yaml.contains("udp dport 1-65535 th dport != 7953 ip saddr"),
        "{yaml}"
    );
}
