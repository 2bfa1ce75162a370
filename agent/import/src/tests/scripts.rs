//! Tests the notes about scripts and routes, and the conversion of `track_process`.

use super::vrrp::{command, tracking};
use super::*;
use crate::scripts::File;

fn find_file(path: &str) -> Option<File> {
    let text = match path {
        "/stops" => "#!/bin/sh\npidof nginx || systemctl stop keepalived\n",
        "/sockets" => "#!/bin/sh\nss -ltnp | grep -q nginx\n",
        "/etc/passwd" => "root:x:0:0\nkeepalived_script:x:9:9\n",
        "/needs" => "#!/bin/sh\npidof keepalived",
        "/bare" => "\n#!/bin/sh\nfalse\n",
        "/windows" => "#!/bin/sh\r\nfalse\r\n",
        "b/probe" => "#!/bin/sh\npidof keepalived",
        "/etc/keepalived/probe" | "/fine" | "/plain" | "/bin/sh" => "",
        _ => return None,
    };
    Some(File {
        is_executable: path != "/plain",
        text: Some(text.into()),
    })
}

#[test]
fn reports_scripts_that_would_not_work() {
    for (script, expected) in [
        ("/fine", ""),
        ("/bare", "a valid `#!` line"),
        ("\"/bin/sh /bare\"", ""),
        ("/windows", "a Windows line end"),
        ("/fine\nuser bob", "bob, which is not in"),
        ("/needs", "tests whether keepalived is running"),
        ("/gone", "/gone does not exist on this machine"),
        (
            "\"killall -0 haproxy\"",
            "killall does not exist on this machine",
        ),
        ("/plain", "`chmod +x /plain`"),
        ("/stops", "replace that command with `exit 1`"),
        ("/sockets", "runs `ss -p`, which the sandbox"),
    ] {
        let text = tracking(&format!("script {script}"), "s")
            .replace("192.0.2.1", "192.0.2.7")
            .replace("eth0", "eth0\nstate MASTER");
        let (_, imported) = nodes::import(
            &[text],
            Options {
                find_file: Some(find_file),
                ..Options::default()
            },
        );
        let notes: Vec<&str> = imported
            .lost
            .iter()
            .chain(&imported.unknown)
            .map(|note| note.what.as_str())
            .collect();
        assert!(
            notes.len() == usize::from(!expected.is_empty()) && notes.concat().contains(expected),
            "{script}: {notes:?}"
        );
    }
}

fn import_pair(script: &str) -> (ClusterConfig, Imported) {
    let text = tracking(&format!("script {script}"), "s");
    nodes::import(
        &[text.clone(), text],
        Options {
            find_file: Some(find_file),
            ..Options::default()
        },
    )
}

#[test]
fn each_node_has_its_own_copy_of_a_script() {
    let lost = import_pair("/etc/keepalived/probe").1.lost;
    assert!(
        lost.len() == 1
            && lost[0].line == Some(14)
            && lost[0].what.contains("whether keepalived is running"),
        "{lost:?}"
    );
}

#[test]
fn script_that_is_not_executable_is_left_out() {
    assert_eq!(import_pair("/plain").0.services[0].check, []);
}

#[test]
fn default_user_is_keepalived_script_if_it_exists() {
    assert!(import_pair("/fine").1.yaml.contains("keepalived_script"));
}

#[test]
fn reports_weights_that_add_up() {
    let text = "vrrp_script t {\nscript /bin/b\nweight 5\n}\n".to_owned()
        + &tracking("script /bin/a\nweight 20", "s\nt");
    assert!(
        read(keepalived, &text)
            .1
            .contains("the weights of script s and script t no longer add up")
    );
}

#[test]
fn unsupported_routes_come_with_hooks_that_parse() {
    let route = "virtual_routes {\nsrc 192.0.2.7 to 10.0.0.0/8 gw 192.0.2.1 mtu 900 no_track\n}";
    let imported = keepalived(&instance("one", route, "192.0.2.7")).unwrap();
    let hooks: Vec<&str> = imported.lost[0]
        .what
        .split('`')
        .filter(|part| part.starts_with('{'))
        .collect();
    let config = parse(&format!(
        "{}    role_hooks: [{}]\n",
        imported.yaml,
        hooks.join(", ")
    ));
    let add = &config.services[0].role_hooks[0].command[2];
    assert!(
        add.ends_with("; ip route prepend src 192.0.2.7 to 10.0.0.0/8 via 192.0.2.1 mtu 900"),
        "{add}"
    );
}

fn import_process(settings: &str) -> (Service, String) {
    let text = format!("vrrp_track_process p {{\n{settings}\n}}\n")
        + &instance("one", "track_process {\np\n}", "192.0.2.7");
    let (mut config, notes) = read(keepalived, &text);
    (config.services.remove(0), notes)
}

#[test]
fn tracked_process_becomes_a_check() {
    for (settings, expected) in [
        ("process haproxy", "/usr/bin/env pgrep -x haproxy"),
        ("process php-fpm8.2", r"/usr/bin/env pgrep -x php-fpm8\.2"),
        (
            "process /sbin/a\nfull_command",
            "/usr/bin/env pgrep -f ^/sbin/a( |$)",
        ),
        ("process a -c b", "/usr/bin/env pgrep -f ^a -c b$"),
        (
            "process a -c\nparam_match partial",
            "/usr/bin/env pgrep -f ^a -c( |$)",
        ),
        (
            "process a -c\nparam_match initial",
            "/usr/bin/env pgrep -f ^a -c",
        ),
        (
            "process a\nquorum 2\nquorum_max 4",
            "/bin/sh -c n=$(pgrep -c -x a); test $n -ge 2 -a $n -le 4",
        ),
    ] {
        let (service, notes) = import_process(settings);
        assert_eq!((command(&service).as_str(), notes.as_str()), (expected, ""));
        assert_eq!(service.all_failed, AllFailed::Silent);
    }
}

#[test]
fn delays_of_a_tracked_process_become_thresholds() {
    let (service, _) = import_process("process a\ndelay 2\nfork_delay 0.5");
    assert_eq!((service.check[0].fall, service.check[0].rise), (3, 2));
    assert_eq!(
        import_process("process a\nweight -20").0.all_failed,
        AllFailed::Serve
    );
}
