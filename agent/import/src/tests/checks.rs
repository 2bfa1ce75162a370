//! Tests the notes about check scripts that test one node, or that several services run.

use super::*;
use crate::scripts::File;
use crate::{GivenHost, Machine, Note};

const LOST: &str = "failover is lost";
const OVERLAP: &str = "at the same time";

fn find_file(path: &str) -> Option<File> {
    let text = match path {
        "a/own" | "a/same" | "b/same" | "/check-a" => "#!/bin/sh\nnc -z 192.0.2.11 80\n",
        "b/own" | "/check-b" => "#!/bin/sh\nnc -z 192.0.2.12 80\n",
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

#[test]
fn commands_that_name_their_own_nodes_lose_failover() {
    for (commands, start) in [
        (
            ["curl http://192.0.2.11:80/", "curl http://192.0.2.12:80/"],
            ": every host will check 192.0.2.11,",
        ),
        (["nc -z a 80", "nc -z b 80"], ": every host will check a,"),
        (
            ["/check-a", "/check-b"],
            ": every host will check 192.0.2.11,",
        ),
        (
            ["nc -z 2001:db8::a 80", "nc -z 2001:db8::b 80"],
            " if 2001:db8::a is a node's own address",
        ),
    ] {
        let lost = import_commands(&commands).lost;
        assert_eq!(lost.len(), 1, "{lost:?}");
        assert!(
            lost[0].what.starts_with(&format!("{LOST}{start}")),
            "{lost:?}"
        );
    }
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
        &["nc -z 192.0.2.110 80", "nc -z 192.0.2.120 80"],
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
        assert!(notes[0].starts_with("script s will run 2 times"));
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
