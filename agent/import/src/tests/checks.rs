//! Tests the notes about check scripts that test one node, or that several services run.

use super::*;
use crate::scripts::File;
use crate::{GivenHost, Machine, Note};

const LOST: &str = "failover is lost";
const OVERLAP: &str = "will run at once";

fn find_file(path: &str) -> Option<File> {
    let text = match path {
        "a/own" | "a/same" | "b/same" | "/check-a" => "#!/bin/sh\nnc -z 192.0.2.11 80\n",
        "b/own" | "/check-b" => "#!/bin/sh\nnc -z 192.0.2.12 80\n",
        "/restart" => "#!/bin/sh\npidof a || a\n",
        "/etc/passwd" => "root:x:0:0\n",
        _ => "",
    };
    Some(File {
        is_executable: true,
        text: Some(text.into()),
    })
}

fn script(command: &str) -> String {
    format!("vrrp_script s {{\nscript \"{command}\"\n}}\n")
}

fn tracking_instance(name: &str, settings: &str, vip: &str) -> String {
    instance(name, &format!("{settings}\ntrack_script {{\ns\n}}"), vip)
}

/// Imports one node for each command. The first is the master, and has the address 192.0.2.11.
fn import_commands(commands: &[&str]) -> Imported {
    let settings = [
        "state MASTER\npriority 110\nunicast_src_ip 192.0.2.11",
        "unicast_src_ip 192.0.2.12",
        "priority 90\nunicast_src_ip 192.0.2.13",
    ];
    let texts: Vec<String> = commands
        .iter()
        .zip(settings)
        .map(|(command, node)| script(command) + &tracking_instance("one", node, "192.0.2.80"))
        .collect();

    let options = Options {
        find_file: Some(find_file),
        ..Options::default()
    };
    nodes::import(&texts, options).1
}

fn containing<'a>(notes: &'a [Note], text: &str) -> Vec<&'a str> {
    let texts = notes.iter().map(|note| note.what.as_str());
    texts.filter(|what| what.contains(text)).collect()
}

/// Returns the only `differs` note for nodes with these commands.
fn difference(commands: &[&str]) -> String {
    let mut lost = import_commands(commands).lost;
    assert_eq!(lost.len(), 1, "{lost:?}");
    lost.remove(0).what
}

#[test]
fn commands_that_name_their_own_nodes_lose_failover() {
    const ADDRESS: &str = "names 192.0.2.11, the address of node a.";
    for (commands, reason) in [
        (
            ["curl http://192.0.2.11/", "curl http://192.0.2.12/"],
            ADDRESS,
        ),
        (["/check-a", "/check-b"], ADDRESS),
        (
            ["curl http://a/", "curl http://b/"],
            "names a, the host name of node a.",
        ),
    ] {
        let note = difference(&commands);
        assert!(note.starts_with("failover is lost: script s (`"), "{note}");
        assert!(note.contains(reason), "{note}");
    }
}

#[test]
fn commands_that_name_different_unknown_hosts_may_lose_failover() {
    for (own, other) in [
        ("10.9.0.11", "10.9.0.12"),
        ("[2001:db8::a]", "[2001:db8::b]"),
        ("ceph1", "ceph2"),
    ] {
        let [first, second] = [own, other].map(|host| format!("curl http://{host}:1967/health"));
        let note = difference(&[&first, &second]);

        let host = own.trim_matches(['[', ']']);
        let start = format!("{LOST} if {host} belongs to node a,");
        assert!(note.starts_with(&start), "{note}");
    }
}

#[test]
fn note_on_lost_failover_has_the_commands_of_all_nodes() {
    let note = difference(&["/c 192.0.2.11", "/c 192.0.2.12", "/c 192.0.2.13"]);
    assert!(note.contains("script s (`/c 192.0.2.11`)"), "{note}");
    assert!(
        note.ends_with(". Node b runs `/c 192.0.2.12`. Node c runs `/c 192.0.2.13`"),
        "{note}"
    );
}

#[test]
fn other_differences_get_the_general_advice() {
    let note = difference(&["/c 1", "/c 2"]);
    let advice = "can succeed on every host, and that it tests the host on which it runs.";
    assert!(note.contains(advice), "{note}");
}

#[test]
fn file_name_is_not_taken_for_a_host_in_other_words() {
    for commands in [["/p.sh a", "/p.sh b"], ["/p.sh a"; 2], ["/restart"; 2]] {
        let imported = import_commands(&commands);
        assert!(!imported.yaml.contains(LOST), "{}", imported.yaml);
    }
}

#[test]
fn given_host_name_is_recognised_in_any_argument() {
    let hosts = [("a", "192.0.2.11"), ("b", "192.0.2.12")].map(|(name, address)| GivenHost {
        name: Some(name.into()),
        address: address.parse().unwrap(),
        interface: None,
    });
    let options = Options {
        hosts: &hosts,
        ..Options::default()
    };
    let texts = [("a", "priority 110"), ("b", "")].map(|(name, settings)| {
        script(&format!("nc -z {name} 80")) + &tracking_instance("one", settings, "192.0.2.80")
    });

    let lost = nodes::import(&texts, options).1.lost;
    assert_eq!(containing(&lost, "names a, the host name").len(), 1);
}

#[test]
fn own_address_without_a_known_difference_is_only_for_review() {
    for commands in [
        &["nc -z 192.0.2.11 80"][..],
        &["/check-a"],
        &["nc -z 192.0.2.11 80", "nc -z 192.0.2.11 80"],
        &["/etc/keepalived/same", "/etc/keepalived/same"],
    ] {
        let imported = import_commands(commands);
        let notes = containing(&imported.to_review, LOST);
        assert_eq!(notes.len(), 1, "{commands:?}");
        assert!(notes[0].contains("192.0.2.11"), "{notes:?}");
        assert_eq!((imported.lost, imported.unknown), (vec![], vec![]));
    }
}

#[test]
fn single_file_is_compared_with_this_machine() {
    let addresses = ["192.0.2.11", "192.0.2.80"].map(|address| address.parse().unwrap());
    let options = Options {
        machine: Machine {
            name: "lb1",
            addresses: &addresses,
        },
        ..Options::default()
    };

    for (target, count) in [("192.0.2.11", 1), ("lb1", 1), ("192.0.2.80", 0)] {
        let text = script(&format!("nc -z {target} 80"))
            + &tracking_instance("one", "state MASTER", "192.0.2.80");
        let notes = nodes::import(&[text], options).1.to_review;
        assert_eq!(containing(&notes, LOST).len(), count, "{target}");
    }
}

#[test]
fn single_file_may_belong_to_any_given_host() {
    let hosts = [("lb1", "192.0.2.11"), ("lb2", "192.0.2.12")].map(|(name, address)| GivenHost {
        name: Some(name.into()),
        address: address.parse().unwrap(),
        interface: None,
    });
    let options = Options {
        hosts: &hosts,
        ..Options::default()
    };

    for target in ["192.0.2.12", "lb2"] {
        let text =
            script(&format!("nc -z {target} 80")) + &tracking_instance("one", "", "192.0.2.80");
        let notes = nodes::import(&[text], options).1.to_review;
        assert_eq!(containing(&notes, LOST).len(), 1, "{target}");
    }
}

#[test]
fn other_addresses_do_not_lose_failover() {
    for commands in [
        &["nc -z 192.0.2.110 80"][..],
        &["nc -z 192.0.2.80 80"],
        &["nc -z 127.0.0.1 80"],
        &["nc -z 192.0.2.80 80", "nc -z 127.0.0.1 80"],
        &["nc -z 192.0.2.12 80", "nc -z 192.0.2.11 80"],
        &["curl http://b/", "curl http://a/"],
        &["curl http://db/1", "curl http://db/2"],
        &["curl http://localhost/", "curl http://db/"],
        &["nc -z ::1 80", "nc -z ::1 81"],
        &["nc -z 2001:db8::1 80", "nc -z 2001:db8::1 81"],
        &["/any 192.0.2.11 192.0.2.12", "/any 192.0.2.11 192.0.2.12"],
        &["/etc/keepalived/own", "/etc/keepalived/own"],
    ] {
        let imported = import_commands(commands);
        assert!(!imported.yaml.contains(LOST), "{}", imported.yaml);
    }
}

/// Imports a pair whose instances `one` and `two` have these settings on the two nodes.
fn overlap_notes(one: [&str; 2], two: [&str; 2], rest: &str) -> Vec<String> {
    let texts = [0, 1].map(|node| {
        script("/check")
            + &tracking_instance("one", one[node], "192.0.2.1")
            + &instance("two", two[node], "192.0.2.2")
            + rest
    });
    let imported = nodes::import(&texts, Options::default()).1;
    assert_eq!(containing(&imported.lost, OVERLAP), [""; 0]);

    let notes = containing(&imported.to_review, OVERLAP);
    notes.into_iter().map(str::to_owned).collect()
}

const FIRST: [&str; 2] = ["priority 150", ""];
const TRACKS: &str = "track_script {\ns\n}";
const TRACKS_AS_MASTER: &str = "priority 150\ntrack_script {\ns\n}";

#[test]
fn script_of_instances_with_different_rules_overlaps() {
    for two in [
        [TRACKS, TRACKS_AS_MASTER],
        ["priority 150\nnopreempt\ntrack_script {\ns\n}", TRACKS],
        ["track_script {\ns weight 0 reverse\n}"; 2],
    ] {
        let notes = overlap_notes(FIRST, two, "");
        assert_eq!(notes.len(), 1, "{two:?}");
        assert!(notes[0].starts_with("2 copies of script s will run at once"));
        assert!(notes[0].contains("(one, two)"), "{notes:?}");
    }
}

#[test]
fn script_of_a_director_overlaps_between_its_virtual_servers() {
    let web = virtual_server("", "TCP_CHECK {\n}");
    let both = web.clone() + &web.replace(" 80", " 81").replace("10.0.0.1", "10.0.0.2");

    assert_eq!(overlap_notes(FIRST, FIRST, &both).len(), 1);
    assert_eq!(overlap_notes(FIRST, FIRST, &web), [""; 0]);
}

#[test]
fn script_that_runs_once_does_not_overlap() {
    let crossed = [TRACKS, TRACKS_AS_MASTER];
    let sync_group = "vrrp_sync_group g {\ngroup {\none\ntwo\n}\n}\n";

    for (two, rest) in [
        ([TRACKS_AS_MASTER, TRACKS], ""),
        (["", "priority 150"], ""),
        (crossed, sync_group),
    ] {
        assert_eq!(overlap_notes(FIRST, two, rest), [""; 0], "{two:?}");
    }
}

/// Imports a pair with crossed priorities, whose instances track the scripts with these names.
fn import_crossed(scripts: &str, names: [&str; 2]) -> Imported {
    let texts = [[150, 100], [100, 150]].map(|priorities| {
        let [one, two] = [0, 1].map(|index| {
            let (priority, name) = (priorities[index], names[index]);
            format!("priority {priority}\ntrack_script {{\n{name}\n}}")
        });
        scripts.to_owned()
            + &instance("one", &one, "192.0.2.1")
            + &instance("two", &two, "192.0.2.2")
    });
    nodes::import(&texts, Options::default()).1
}

#[test]
fn remedy_for_overlap_is_a_valid_command_with_a_lock_of_its_own() {
    const NEW_FILE: &str = "/etc/onemac-s.lock";
    for (command, lock) in [
        ("/opt/check.sh 80 'a, b'", "/opt/check.sh"),
        ("/bin/bash /opt/check.sh", "/opt/check.sh"),
        ("/usr/bin/curl -o /run/page http://[::1]/", NEW_FILE),
        ("killall -HUP haproxy", NEW_FILE),
        ("/usr/bin/pidof haproxy || echo 'is down' >/run/x", NEW_FILE),
    ] {
        let imported = import_crossed(&script(command), ["s", "s"]);
        let note = containing(&imported.to_review, OVERLAP)[0];
        assert_eq!(note.contains("Create it"), lock == NEW_FILE, "{note}");

        let setting = note.split('`').find(|part| part.starts_with("command: "));
        let (start, _) = imported.yaml.split_once("\nservices:").unwrap();
        let remedied = format!(
            "{start}\nvips: [192.0.2.1]\n\
             services: [{{ name: s, ports: [80], check: {{ type: exec, {} }} }}]\n",
            setting.unwrap()
        );

        let mut expected = ["/usr/bin/flock", "--close", lock]
            .map(String::from)
            .to_vec();
        expected.extend(first_command(&imported.yaml));
        assert_eq!(first_command(&remedied), expected);
    }
}

fn first_command(yaml: &str) -> Vec<String> {
    match &parse(yaml).services[0].check[0].kind {
        onemac_config::CheckKind::Exec { command, .. } => command.clone(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn search_for_a_process_gets_no_note_on_overlap() {
    for command in [
        "killall -0 haproxy",
        "/bin/pidof haproxy",
        "pgrep -x nginx",
        "pgrep -f ^nginx",
        "pgrep -f '[n]ginx'",
    ] {
        let imported = import_crossed(&script(command), ["s", "s"]);
        assert_eq!(containing(&imported.to_review, OVERLAP), [""; 0]);
    }
}

#[test]
fn pgrep_that_can_find_its_own_copies_is_told_to_anchor_its_pattern() {
    for command in [
        "pgrep -f haproxy",
        "pgrep -fl haproxy",
        "pgrep -f -unginx worker",
        "pgrep --full haproxy",
    ] {
        let imported = import_crossed(&script(command), ["s", "s"]);
        let notes = containing(&imported.to_review, OVERLAP);

        assert_eq!(notes.len(), 1, "{command}: {notes:?}");
        assert!(
            notes[0].contains("`^`") && !notes[0].contains("flock"),
            "{notes:?}"
        );
    }
}

#[test]
fn command_that_keepalived_also_runs_twice_gets_no_note_on_overlap() {
    let scripts = script("/check") + &script("/check").replace("script s", "script t");
    let imported = import_crossed(&scripts, ["s", "t"]);
    assert_eq!(containing(&imported.to_review, OVERLAP), [""; 0]);
}
