//! Tests importing VRRP instances, including their addresses, hosts, scripts and interfaces.

use super::*;

#[test]
fn merges_dual_stack_instances_with_their_script() {
    let peers = |net: &str| {
        format!(
            "unicast_src_ip {net}1\nunicast_peer {{\n{net}2\n{net}3\n}}\ntrack_script {{\nalive\n}}\nstate MASTER\npriority 110"
        )
    };
    let text =
        "vrrp_script alive {\nscript \"killall -0 proxy\"\ninterval 2\nuser bob\nweight -20\n}\n"
            .to_owned()
            + &instance("four", &peers("192.0.2.1"), "192.0.2.80/24")
            + &instance("six", &peers("2001:db8::1"), "2001:db8::80");
    let (config, notes) = read(keepalived, &text);
    assert_eq!(
        (
            config.hosts.len(),
            config.service_addresses().count(),
            notes.as_str()
        ),
        (3, 2, "")
    );
    let [service, rest] = &config.services[..] else {
        panic!("{:?}", config.services)
    };
    assert_eq!(rest.follows.as_deref(), Some("four"));
    assert_eq!((service.mode, service.preempt), (Mode::Single, true));
    let check = &service.check[0];
    let command = ["/usr/bin/env", "killall", "-0", "proxy"]
        .map(String::from)
        .to_vec();
    assert_eq!(
        check.kind,
        CheckKind::Exec {
            command,
            user: Some("bob".into())
        }
    );
}

#[test]
fn each_script_keeps_its_own_command_user_and_timing() {
    let script = |name: &str, interval: u8| {
        format!("vrrp_script {name} {{\nscript /bin/{name}\ninterval {interval}\nuser {name}\n}}\n")
    };
    let text =
        script("a", 30) + &script("b", 2) + &instance("i", "track_script {\na\nb\n}", "192.0.2.1");
    let (config, notes) = read(keepalived, &text);
    let checks = config.services[0]
        .check
        .iter()
        .map(|check| (check.kind.clone(), check.interval.as_secs()));
    let exec = |name: &str| CheckKind::Exec {
        command: vec![format!("/bin/{name}")],
        user: Some(name.into()),
    };
    assert_eq!(
        (checks.collect::<Vec<_>>(), notes.as_str()),
        (vec![(exec("a"), 30), (exec("b"), 2)], "")
    );
}

#[test]
fn crossed_priorities_give_each_vip_a_preferred_host() {
    let text = instance("north", "priority 150\npreempt_delay 60", "192.0.2.10")
        + &instance("south", "state BACKUP", "192.0.2.20");
    let (config, notes) = read(keepalived, &text);
    let order = |name: &str| {
        let service = config.service(name).unwrap();
        let hosts: Vec<&str> = service
            .hosts
            .iter()
            .map(|host| host.name.as_str())
            .collect();
        (
            service.vips[0].to_string(),
            hosts.join(" "),
            service.preempt,
        )
    };
    // A host list in the config's own order is normalised to an empty list.
    assert_eq!(order("north"), ("192.0.2.10".into(), String::new(), true));
    assert_eq!(
        config
            .service("north")
            .unwrap()
            .preempt_delay
            .unwrap()
            .as_secs(),
        60
    );
    assert_eq!(
        order("south"),
        ("192.0.2.20".into(), "director2 director1".into(), true)
    );
    assert_eq!(notes, "");
}

/// A weighted script only changes the priority. An unweighted one makes even the last node release
/// the VIPs.
#[test]
fn unweighted_script_sets_all_failed_silent() {
    for (weight, own, all_failed) in [
        ("", "", AllFailed::Silent),
        ("weight 0", "", AllFailed::Silent),
        ("", "weight -5", AllFailed::Serve),
    ] {
        let script = format!("vrrp_script s {{\nscript /bin/true\n{weight}\n}}\n");
        let text = script + &instance("one", &format!("track_script {{\ns {own}\n}}"), "192.0.2.1");
        let (config, notes) = read(keepalived, &text);
        let service = &config.services[0];

        assert_eq!(
            (
                service.all_failed,
                !service.check.is_empty(),
                notes.as_str()
            ),
            (all_failed, true, "")
        );
        assert_eq!(
            config.service("default").unwrap().follows.as_deref(),
            Some("one")
        );
    }
    let text = "vrrp_script s {\nscript /bin/true\n}\n".to_owned()
        + &instance("one", "preempt_delay 5\ntrack_script {\ns\n}", "192.0.2.1");
    let (config, notes) = read(keepalived, &text);
    assert!(
        config.services[0].preempt_delay.is_some(),
        "{:?}",
        config.services
    );
    assert!(
        notes.lines().count() == 1 && notes.contains("one onemac host keeps serving"),
        "{notes}"
    );
    let script = |name: &str, weight: &str| {
        format!("vrrp_script {name} {{\nscript /bin/true\n{weight}\n}}\n")
    };
    let both = instance("one", "track_script {\na\nb\n}", "192.0.2.1");
    let (config, notes) = read(
        keepalived,
        &(script("a", "") + &script("b", "weight 2") + &both),
    );
    assert_eq!(config.services[0].all_failed, AllFailed::Serve);
    assert!(
        notes.lines().count() == 1 && notes.contains("one onemac host keeps serving"),
        "{notes}"
    );
}

#[test]
fn ignored_script_is_left_out() {
    let group = |more: &str| format!("vrrp_sync_group g {{\ngroup {{\none\n}}\n{more}\n}}\n");
    for (weight, priority, group, asked) in [
        (-20, 255, String::new(), 1),
        (-20, 100, group(""), 1),
        (-20, 100, group("sync_group_tracking_weight"), 0),
        (0, 100, group(""), 0),
        (-20, 100, String::new(), 0),
    ] {
        let text = format!("vrrp_script s {{\nscript /bin/true\nweight {weight}\n}}\n{group}")
            + &instance(
                "one",
                &format!("priority {priority}\ntrack_script {{\ns\n}}"),
                "192.0.2.1",
            );
        assert_eq!(
            review_notes(&text).matches("script s was left out").count(),
            asked,
            "{text}"
        );
        assert_eq!(
            read(keepalived, &text).0.services[0].check.len(),
            1 - asked,
            "{text}"
        );
    }
}

/// Directors share their virtual servers, while the instance's remaining VIPs are served by one
/// host at a time.
#[test]
fn vips_without_virtual_server_are_active_standby() {
    let script = "vrrp_script s {\nscript /bin/true\nuser bob\nweight 2\n}\n";
    let tracked = "state MASTER\npriority 110\ntrack_script {\ns\n}";
    let all = script.to_owned() + &instance("one", tracked, "192.0.2.1") + &virtual_server("", "");
    let (config, notes) = read(keepalived, &all);
    assert_eq!(config.services.len(), 1);
    assert!(
        notes.lines().count() == 1 && notes.starts_with("f:6: `track_script`"),
        "{notes}"
    );
    let (config, notes) = read(
        keepalived,
        &all.replace("192.0.2.1\n}\n}", "192.0.2.1\n192.0.2.2\n}\n}"),
    );
    let rest = config.service("one").unwrap();
    assert_eq!((rest.mode, !rest.check.is_empty()), (Mode::Single, true));
    assert!(
        notes.lines().count() == 1 && notes.contains("does not apply to the service http"),
        "{notes}"
    );
}

#[test]
fn sync_group_across_interfaces_is_a_router_only_if_the_operator_says_so() {
    let inner = instance("in", "", "10.0.0.7/24").replace("eth0", "eth1");
    let text = instance("out", "", "192.0.2.7")
        + &inner
        + "vrrp_sync_group both {\ngroup {\nout\nin\n}\n}\n";
    let import = |router| {
        nodes::import(
            std::slice::from_ref(&text),
            Options {
                router,
                ..Options::default()
            },
        )
    };
    let mentions =
        |notes: &[crate::Note], text: &str| notes.iter().any(|note| note.what.contains(text));
    let (config, imported) = import(None);
    assert!(
        !config.router && mentions(&imported.unknown, "--no-router"),
        "{imported:?}"
    );
    let (config, imported) = import(Some(false));
    assert!(!config.router && imported.lost.is_empty(), "{imported:?}");
    let (config, imported) = import(Some(true));
    assert_eq!(
        config.vips,
        ["10.0.0.7".parse::<std::net::IpAddr>().unwrap()]
    );
    assert!(config.router && config.hosts[0].interface == "eth1" && imported.lost.is_empty());
    assert_eq!(config.services[0].addresses[0].interface, "eth0");
}

#[test]
fn weights_in_a_sync_group_follow_keepalived() {
    let tracked = "track_script {\ns weight -60\n}";
    for (in_group, in_members, reason) in [
        (tracked, ["", ""], ""),
        ("", [tracked, tracked], ""),
        ("sync_group_tracking_weight", [tracked, tracked], ""),
        (
            "sync_group_tracking_weight",
            [tracked, ""],
            "only move together",
        ),
        ("track_interface {\neth1 weight -60\n}", ["", ""], ""),
    ] {
        let text = format!(
            "vrrp_script s {{\nscript /bin/s\n}}\nvrrp_sync_group g {{\ngroup {{\na\nb\n}}\n{in_group}\n}}\n"
        ) + &instance("a", in_members[0], "192.0.2.7")
            + &instance("b", in_members[1], "192.0.2.8");
        let (config, notes) = read(keepalived, &text);
        assert!(
            notes.contains(reason) && notes.is_empty() == reason.is_empty(),
            "{text}{notes}"
        );
        assert_eq!(config.services[0].all_failed, AllFailed::Serve, "{text}");
    }
}

#[test]
fn udp_is_tracked_only_if_the_firewall_needs_it() {
    for text in [
        instance("one", "", "192.0.2.7"),
        tracking("script /bin/a", "s"),
    ] {
        assert_eq!(
            read(keepalived, &text).0.services[0].track,
            onemac_config::Track::Auto
        );
    }
}

fn on_interface(text: &str, interface: &str) -> Result<Imported, crate::ImportErrors> {
    keepalived_cluster(
        &[ConfigFile {
            name: None,
            text,
            directory: None,
        }],
        Options {
            interface: Some(interface),
            ..Options::default()
        },
    )
}

#[test]
fn each_interface_gets_its_own_config() {
    let second = instance("b", "", "198.51.100.1").replace("eth0", "eth0.8");
    let text = instance("a", "", "192.0.2.1") + &second + &virtual_server("", "");
    let (usual, notes) = read(keepalived, &text);
    assert!(
        notes.lines().count() == 1 && notes.contains("`--interface eth0.8`"),
        "{notes}"
    );
    let (chosen, notes) = read(|text| on_interface(text, "eth0"), &text);
    assert_eq!((&chosen, notes.as_str()), (&usual, ""));
    let (further, notes) = read(|text| on_interface(text, "eth0.8"), &text);
    assert_eq!(
        (format!("{:?}", further.vips).as_str(), notes.as_str()),
        ("[198.51.100.1]", "")
    );
    assert_eq!(further.hosts[0].interface, "eth0.8");
    assert_ne!(further.hosts[0].gossip.port(), usual.hosts[0].gossip.port());
    assert!(
        further
            .services
            .iter()
            .all(|service| service.backends.is_none())
    );
    assert!(faults(|text| on_interface(text, "eth9"), &text).contains("is on eth9"));
}

/// The first address of an IPv6 instance is link-local.
#[test]
fn skips_link_local_vip_and_keeps_the_rest() {
    let six = instance("six", "priority 50", "fe80::1\n2001:db8::1");
    let (config, notes) = read(
        keepalived,
        &(instance("four", "state MASTER", "192.0.2.1") + &six),
    );
    assert_eq!(
        config.service("six").unwrap().vips,
        ["2001:db8::1".parse::<std::net::IpAddr>().unwrap()]
    );
    assert!(
        notes.lines().count() == 1
            && notes.contains("fe80::1 is skipped: it is a link-local address"),
        "{notes}"
    );
}

#[test]
fn imports_tracked_interfaces() {
    let text = instance(
        "one",
        "track_interface {\neth0\neth1 weight -20\n}\n",
        "192.0.2.1",
    );
    let group = "vrrp_sync_group g {\ngroup {\none\n}\ntrack_interface {\neth2\n}\n}\n";
    let (config, notes) = read(keepalived, &(text + group));
    assert_eq!(config.services[0].track_interfaces, ["eth1", "eth2"]);
    assert_eq!(
        (
            config.services[0].check.len(),
            config.services[0].cut_connections
        ),
        (0, true)
    );
    // In a sync group keepalived drops the weight of an interface.
    assert_eq!(
        (config.services[0].all_failed, notes.as_str()),
        (AllFailed::Silent, "")
    );
}

#[test]
fn reversed_interface_becomes_a_check() {
    let text = instance(
        "one",
        "track_interface {\neth1 weight -20 reverse\n}\n",
        "192.0.2.1",
    );
    let (config, _) = read(keepalived, &text);
    assert!(config.services[0].track_interfaces.is_empty());
    assert!(command(&config.services[0]).contains("! /bin/grep"));
}

#[test]
fn virtual_interfaces_are_not_used_as_service_interface() {
    for (device, arriving) in [
        ("lo", "eth0"),
        ("tunl0", "eth0"),
        ("dummy1", "eth0"),
        ("eth1", "eth1"),
    ] {
        let tracked = format!("track_interface {{\n{arriving}\n}}");
        let text = instance("one", &tracked, &format!("192.0.2.1 dev {device}"));
        let (config, notes) = read(keepalived, &text);
        assert_eq!(
            (config.hosts[0].interface.as_str(), notes.as_str()),
            (arriving, ""),
            "{device}"
        );
    }
}

#[test]
fn reports_and_skips_vip_on_another_interface() {
    let other = instance("in", "", "10.0.0.1/24").replace("eth0", "eth1");
    let (config, notes) = read(keepalived, &(instance("out", "", "192.0.2.1") + &other));
    assert_eq!(config.vips.len(), 1);
    assert!(
        notes.contains("f:12: 10.0.0.1 is on the interface eth1"),
        "{notes}"
    );
}

/// Builds a config with a script `s` that has these settings, and an instance with this entry in
/// its `track_script`.
pub(super) fn tracking(script: &str, entry: &str) -> String {
    format!("vrrp_script s {{\n{script}\n}}\n")
        + &instance("one", &format!("track_script {{\n{entry}\n}}"), "192.0.2.1")
}

pub(super) fn command(service: &Service) -> String {
    let Some(CheckKind::Exec { command, .. }) = service.check.first().map(|check| &check.kind)
    else {
        panic!("{service:?}")
    };
    command.join(" ")
}

#[test]
fn reverse_inverts_script_result() {
    for (weight, entry, expected) in [
        ("", "s weight 5 reverse", "/bin/sh -c ! /bin/busy"),
        ("weight 0 reverse", "s", "/bin/sh -c ! /bin/busy"),
        ("weight 5 reverse", "s weight 5 noreverse", "/bin/busy"),
    ] {
        let (config, notes) = read(
            keepalived,
            &tracking(&format!("script /bin/busy\n{weight}"), entry),
        );
        assert_eq!(
            (command(&config.services[0]).as_str(), notes.as_str()),
            (expected, "")
        );
    }
}

#[test]
fn scripts_with_shell_syntax_run_in_bash() {
    for (script, by_shell) in [
        ("ss -ltn | grep -q :25", true),
        ("</dev/tcp/::1/25", true),
        ("[[ -e /run/hold ]] && exit 1 || exit 0", true),
        ("/bin/probe 2>/dev/null", true),
        ("/bin/sh -c 'a | b'", false),
        ("/bin/probe /x?a=1&b=2", false),
        ("/bin/probe -f {{.Up}}", false),
    ] {
        let text = tracking(&format!("script \"{script}\""), "s");
        let (config, notes) = read(keepalived, &text);
        assert_eq!(
            command(&config.services[0]) == format!("/bin/bash -c {script}"),
            by_shell,
            "{script}"
        );
        assert_eq!(
            (notes.contains("uses shell syntax"), notes.lines().count()),
            (by_shell, by_shell.into()),
            "{script}"
        );
    }
}

#[test]
fn reports_words_that_keepalived_ignores() {
    let script = "script /bin/probe";
    for (text, part) in [
        (
            instance("one", "", "192.0.2.1 192.0.2.2/24"),
            "`192.0.2.2/24`",
        ),
        (
            instance("one", "unicast_peer { 192.0.2.7 192.0.2.8 }", "192.0.2.1"),
            "`192.0.2.8`",
        ),
        (
            instance("one", "priority 90 nopreempt", "192.0.2.1"),
            "`nopreempt`",
        ),
        (tracking(script, "s t"), "`t`"),
        (tracking("script /bin/probe --deep", "s"), "in quotes"),
        (
            virtual_server("", "TCP_CHECK {\nconnect_tmeout 3\n}"),
            "unknown keyword",
        ),
    ] {
        assert!(review_notes(&text).contains(part), "{text}");
    }
    let (_, notes) = read(keepalived, &instance("one", "track_script s", "192.0.2.1"));
    assert!(
        notes.lines().count() == 1 && notes.contains("in braces"),
        "{notes}"
    );
    let text =
        tracking(&format!("{script}\nuser bob bob"), "s").replace("2.1", "2.1/24 brd 192.0.2.255");
    assert_eq!(read(keepalived, &text).1, "");
}

#[test]
fn script_keeps_its_group() {
    let (config, notes) = read(
        keepalived,
        &tracking("script /bin/probe\nuser bob staff", "s"),
    );
    assert_eq!(notes, "");

    let yaml = config.to_yaml();
    assert!(yaml.contains("user: \"bob:staff\""), "{yaml}");
}

#[test]
fn reports_strict_mode_when_it_drops_packets() {
    for (global, own, lines) in [
        ("vrrp_strict", "", 1),
        ("", "strict_mode", 1),
        ("vrrp_strict", "strict_mode off", 0),
        ("vrrp_strict", "accept", 1),
        ("vrrp_strict", "accept\nversion 3", 0),
        ("vrrp_strict", "priority 255", 0),
        ("vrrp_strict\nvrrp_iptables", "", 0),
    ] {
        let text = format!("global_defs {{\n{global}\n}}\n") + &instance("one", own, "192.0.2.1");
        assert_eq!(read(keepalived, &text).1.lines().count(), lines, "{text}");
    }
}

#[test]
fn flags_behaviour_differences_for_review() {
    let with = |script: &str, own: &str| {
        tracking(&format!("script /bin/a\n{script}"), "s").replace("eth0", &format!("eth0\n{own}"))
    };
    for (text, part) in [
        (with("", "state MASTER\nnopreempt"), "ignores `nopreempt`"),
        (
            instance("one", "", "192.0.2.9 label eth0:1"),
            "`label eth0:1` is dropped",
        ),
        (virtual_server("", ""), "director-mode.md"),
        (
            instance("one", "", "192.0.2.9") + &virtual_server("", ""),
            "192.0.2.1 is not in any `virtual_ipaddress`",
        ),
    ] {
        assert!(
            review_notes(&text).contains(part),
            "{text}{}",
            review_notes(&text)
        );
    }
    assert!(
        read(keepalived, &with("weight -9", "nopreempt"))
            .1
            .contains("a lower priority moves nothing")
    );
}

#[test]
fn sync_group_vips_fail_over_together() {
    let text = "vrrp_sync_group g {\ngroup {\ntwo\none\n}\n}\n".to_owned()
        + &instance("two", "", "192.0.2.2")
        + &tracking("script /bin/a", "s")
        + &instance("three", "state MASTER", "192.0.2.3");
    let (config, notes) = read(keepalived, &text);
    let group = config.service("two").unwrap();
    assert_eq!(
        (group.vips.len(), command(group).as_str(), notes.as_str()),
        (2, "/bin/a", "")
    );
    assert_eq!(config.service("three").unwrap().check, []);
}

#[test]
fn tracked_script_becomes_director_check() {
    let checked = virtual_server("", "TCP_CHECK {\n}");
    let (config, notes) = read(keepalived, &(tracking("script /bin/a", "s") + &checked));
    assert_eq!(
        (command(&config.services[0]).as_str(), notes.as_str()),
        ("/bin/a", "")
    );
    // With `all_failed: silent`, a script that only lowered the priority would silence the service.
    let (config, notes) = read(
        keepalived,
        &(tracking("script /bin/a", "s weight -5") + &checked),
    );
    assert!(
        config.services[0].check.is_empty() && notes.contains("`all_failed`"),
        "{notes}"
    );
}

#[test]
fn duplicate_vip_does_not_drop_a_service() {
    let text = instance("one", "state MASTER", "192.0.2.1\n192.0.2.1")
        + &instance("two", "", "192.0.2.1\n192.0.2.2");
    let (config, notes) = read(keepalived, &text);
    assert_eq!(
        ["one", "two"].map(|name| config.service(name).unwrap().vips.len()),
        [1, 1]
    );
    assert_eq!(
        notes.matches("192.0.2.1 is listed twice").count(),
        2,
        "{notes}"
    );
}

#[test]
fn reports_extra_vip_on_server_network() {
    let inner = instance("in", "", "10.0.0.254\n10.0.0.253").replace("eth0", "eth1");
    let text = instance("out", "", "192.0.2.1") + &inner + &virtual_server("lb_kind NAT", "");
    let (_, notes) = read(keepalived, &text);
    assert!(
        notes.lines().count() == 1 && notes.contains("10.0.0.253 on eth1"),
        "{notes}"
    );
}

#[test]
fn detects_crossed_priorities_above_the_default() {
    let two = |state: &str| {
        instance(
            "north",
            &format!("state {state}\npriority 200"),
            "192.0.2.10",
        ) + &instance("south", "priority 150", "192.0.2.20")
    };
    let (config, _) = read(keepalived, &two("MASTER"));
    assert_eq!(config.service("south").unwrap().hosts[0].name, "director2");
    for state in ["MASTER", "BACKUP"] {
        assert!(
            !keepalived(&two(state)).unwrap().unknown.is_empty(),
            "{state}"
        );
    }
}
