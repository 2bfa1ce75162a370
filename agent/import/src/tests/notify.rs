//! Tests importing `notify*` scripts.

use super::*;

const SCRIPT: &str = "vrrp_script s {\nscript /bin/s\nweight -60\n}\n";

/// Imports a file, and returns the hooks of all services and the notes.
fn hooks(text: &str) -> (Vec<String>, String) {
    let (config, notes) = read(keepalived, text);
    let hooks = config
        .services
        .iter()
        .flat_map(|service| &service.role_hooks)
        .map(|hook| {
            let when: Vec<String> = hook.when.iter().map(ToString::to_string).collect();
            format!(
                "{} as {}: {}",
                when.join(","),
                hook.user.as_deref().unwrap_or_default(),
                hook.command.join(" ")
            )
        });
    (hooks.collect(), notes)
}

#[test]
fn each_script_gets_its_role_and_user() {
    let scripts = "notify_master \"/bin/up 1\" bob\nnotify_backup /bin/down\nnotify_fault /bin/page eve staff\nnotify_stop /bin/end";
    let (hooks, notes) = hooks(&instance("one", scripts, "192.0.2.1"));
    assert_eq!(
        hooks,
        [
            "active as bob: /bin/up 1",
            "standby as root: /bin/down",
            "fault as eve:staff: /bin/page",
            "stopped as root: /bin/end"
        ]
    );
    assert_eq!(notes, "");
}

/// keepalived lets a long script finish, and one that hangs delays no other.
#[test]
fn scripts_are_never_killed_and_only_briefly_waited_for() {
    let scripts = "notify_backup /bin/rebuild\nnotify /bin/webhook";
    let (config, _) = read(keepalived, &instance("one", scripts, "192.0.2.1"));

    let yaml = config.to_yaml();
    let hooks: Vec<&str> = yaml.lines().filter(|it| it.contains("when:")).collect();
    assert_eq!(hooks.len(), 5, "{yaml}");

    for hook in hooks {
        let expected = if hook.contains("when: [stopped]") {
            "timeout: 1s, kill: false"
        } else {
            "timeout: 100ms, kill: false"
        };
        assert!(hook.contains(expected), "{hook}");
    }
}

#[test]
fn general_script_gets_the_arguments_of_keepalived() {
    let (hooks, _) = hooks(&instance(
        "one",
        "priority 150\nnotify \"/bin/n -v\"",
        "192.0.2.1",
    ));
    assert_eq!(
        (hooks.len(), hooks[0].as_str()),
        (4, "active as root: /bin/n -v INSTANCE one MASTER 150")
    );
}

#[test]
fn scripts_of_a_sync_group_and_its_members_run_once() {
    let text = instance("one", "notify_master /bin/a", "192.0.2.1")
        + &instance("two", "notify_master /bin/b", "192.0.2.2")
        + "vrrp_sync_group g {\ngroup {\none\ntwo\n}\nnotify_master /bin/g\n}\n";
    assert_eq!(
        hooks(&text).0,
        ["a", "b", "g"].map(|name| format!("active as root: /bin/{name}"))
    );
}

#[test]
fn merged_instances_keep_all_scripts() {
    let text = instance("four", "notify_master /bin/a", "192.0.2.1")
        + &instance("six", "notify_master /bin/b", "2001:db8::1");
    assert_eq!(hooks(&text).0.len(), 2);
}

#[test]
fn weighted_failure_runs_the_backup_script() {
    let text = SCRIPT.to_owned()
        + &instance(
            "one",
            "track_script {\ns\n}\nnotify_backup /bin/down",
            "192.0.2.1",
        );
    assert_eq!(
        hooks(&text),
        (
            vec!["standby,fault as root: /bin/down".to_owned()],
            String::new()
        )
    );
}

#[test]
fn reports_scripts_that_behave_differently() {
    let one = |more| instance("one", more, "192.0.2.1");
    for (text, note) in [
        (one("notify_master /root/up.sh"), "uses /root"),
        (
            one("notify_master /bin/up --now"),
            "the role hooks of the service default had to be dropped",
        ),
        (
            SCRIPT.to_owned() + &one("track_script {\ns\n}\nnotify_fault /bin/page"),
            "runs the scripts for BACKUP",
        ),
        (
            one("") + &instance("two", "notify_master /bin/up", ""),
            "routed-clouds.md",
        ),
        (
            one("notify_master /bin/up") + &virtual_server("", ""),
            "every host is an active director",
        ),
    ] {
        let (_, notes) = hooks(&text);
        assert!(notes.contains(note), "{note}: {notes}");
    }
}

#[test]
fn first_of_repeated_scripts_counts() {
    let text = instance(
        "one",
        "notify_master /bin/first\nnotify_master /bin/second",
        "192.0.2.1",
    );
    assert_eq!(
        hooks(&text),
        (vec!["active as root: /bin/first".to_owned()], String::new())
    );
}

#[test]
fn check_of_a_server_that_hooks_start_runs_only_on_the_active_host() {
    for (script, on_master, on_backup, is_set, is_noted) in [
        (
            "pidof web",
            "systemctl start web.service",
            "systemctl stop web",
            true,
            true,
        ),
        (
            "pidof web",
            "service web restart",
            "/etc/init.d/web stop",
            true,
            true,
        ),
        (
            "curl localhost",
            "systemctl start web",
            "systemctl stop web",
            false,
            true,
        ),
        ("pidof web", "systemctl start web", "true", false, true),
        ("pidof web", "systemctl restart web", "true", false, false),
    ] {
        let settings = format!(
            "track_script {{\ns\n}}\nnotify_master \"{on_master}\"\nnotify_backup \"{on_backup}\""
        );
        let texts = nodes::pair([&format!("priority 110\n{settings}"), &settings]);
        let (config, notes) = nodes::cluster(
            &texts.map(|text| SCRIPT.replace("/bin/s", &format!("\"{script}\"")) + &text),
        );
        let service = &config.services[0];
        let found = (
            service.check[0].active_only,
            service.preempt,
            notes.contains("active_only"),
        );
        assert_eq!(
            found,
            (is_set, !is_set, is_noted),
            "{script}, {on_master}: {notes}"
        );
    }
}
