//! Tests importing the files of several nodes, and the cases in which a single file is ambiguous.

use super::*;

const VIP: &str = "192.0.2.80";

pub(super) fn import(texts: &[String], options: Options<'_>) -> (ClusterConfig, Imported) {
    let names = ["a", "b", "c"].map(Some);
    let files: Vec<ConfigFile<'_>> = names
        .into_iter()
        .zip(texts)
        .map(|(name, text)| ConfigFile {
            name,
            text,
            directory: name,
        })
        .collect();
    let imported = keepalived_cluster(&files, options).unwrap();
    (parse(&imported.yaml), imported)
}

/// Returns the imported config and the notes that make the import exit with status 1.
pub(super) fn cluster(texts: &[String]) -> (ClusterConfig, String) {
    let (config, Imported { lost, unknown, .. }) = import(texts, Options::default());
    (
        config,
        lost.iter()
            .chain(&unknown)
            .map(|note| note.at("f"))
            .collect::<Vec<_>>()
            .join("\n"),
    )
}

pub(super) fn pair(settings: [&str; 2]) -> [String; 2] {
    settings.map(|settings| instance("one", settings, VIP))
}

/// The hosts of the first service, most preferred first.
fn order(config: &ClusterConfig) -> String {
    let names: Vec<&str> = match &config.services[0].hosts[..] {
        [] => config.hosts.iter().map(|host| host.name.as_str()).collect(),
        own => own.iter().map(|host| host.name.as_str()).collect(),
    };
    names.join(" ")
}

#[test]
fn priorities_decide_order_and_preemption() {
    for (settings, expected, preempt) in [
        (["priority 110", "priority 120"], "b a", true),
        (["state MASTER\npriority 90", ""], "b a", true),
        (["priority 254", "state MASTER"], "b a", true),
        (["priority 120\nnopreempt", ""], "a b", false),
        (["priority 120", "nopreempt"], "a b", true),
        (["state MASTER\npriority 120\nnopreempt", ""], "a b", true),
        (["", "state MASTER\npriority 100"], "b a", false),
        (
            ["unicast_src_ip 192.0.2.11", "unicast_src_ip 192.0.2.12"],
            "b a",
            false,
        ),
    ] {
        let (config, notes) = cluster(&pair(settings));
        let found = (order(&config), config.services[0].preempt, notes);
        assert_eq!(
            found,
            (expected.into(), preempt, String::new()),
            "{settings:?}"
        );
    }
}

#[test]
fn preempt_delay_comes_from_the_preferred_node() {
    for (settings, seconds) in [
        (
            ["preempt_delay 9", "priority 120\npreempt_delay 30"],
            Some(30),
        ),
        (["state MASTER\npreempt_delay 30", "preempt_delay 30"], None),
    ] {
        assert_eq!(
            cluster(&pair(settings)).0.services[0]
                .preempt_delay
                .map(|it| it.as_secs()),
            seconds
        );
    }
}

#[test]
fn mixed_preemption_is_reported() {
    let (_, notes) =
        cluster(&["priority 150", "", ""].map(|settings| instance("one", settings, VIP)));
    assert!(notes.contains("only some nodes preempt"), "{notes}");
}

#[test]
fn shared_file_is_read_for_each_host() {
    for (settings, expected) in [
        ("@x priority 110\n@y priority 140", "y x"),
        ("@y priority 140\n@x priority 110", "y x"),
        ("priority 100\n@x priority 90", "director2 x"),
        ("@^x priority 90\n@x priority 95", "x director2"),
    ] {
        let (config, notes) = cluster(&[instance("one", settings, VIP)]);
        assert_eq!(
            (order(&config).as_str(), notes.as_str()),
            (expected, ""),
            "{settings}"
        );
    }
    let shared = "@x priority 110\n@y priority 140";
    assert_eq!(order(&cluster(&pair([shared, shared])).0), "y x");
}

#[test]
fn single_file_suffices_only_for_master_of_a_pair() {
    let script = "vrrp_script s {\nscript /bin/true\nweight -20\n}\n";
    for (settings, is_enough) in [
        ("state MASTER\npriority 150", true),
        ("state BACKUP\npriority 150", false),
        ("state BACKUP\nnopreempt", false),
        ("state MASTER\npriority 150\ntrack_script {\ns\n}", false),
        (
            "state MASTER\nunicast_peer {\n192.0.2.12\n192.0.2.13\n}",
            false,
        ),
    ] {
        let (_, notes) = cluster(&[script.to_owned() + &instance("one", settings, VIP)]);
        assert_eq!(
            notes.contains("Pass the files of all nodes"),
            !is_enough,
            "{settings}: {notes}"
        );
    }
}

#[test]
fn missing_third_file_is_reported() {
    let node = |own, peer| {
        format!("unicast_src_ip 192.0.2.{own}\nunicast_peer {{\n192.0.2.{peer}\n192.0.2.13\n}}")
    };
    let (config, notes) = cluster(&pair([&node(11, 12), &node(12, 11)]));
    assert!(
        config.hosts.len() == 3 && notes.contains("more nodes than there are files"),
        "{notes}"
    );
}

#[test]
fn hosts_get_their_own_address_and_interface() {
    let [a, b] = pair([
        "unicast_peer {\n192.0.2.22\n}",
        "unicast_peer {\n192.0.2.21\n}",
    ]);
    let (config, notes) = cluster(&[a, b.replace("eth0", "ens3")]);
    let hosts: Vec<String> = config
        .hosts
        .iter()
        .map(|it| format!("{} {}", it.gossip.ip(), it.interface))
        .collect();
    assert_eq!(
        (hosts.join(", ").as_str(), notes.as_str()),
        ("192.0.2.21 eth0, 192.0.2.22 ens3", "")
    );
}

#[test]
fn weights_are_compared_with_the_priority_gap() {
    for (weight, backup, note) in [
        (-51, "", ""),
        (51, "", ""),
        (-50, "", "only lowers the priority to 100"),
        (
            20,
            "",
            "only lowers the priority to 150, and the next node has 120",
        ),
        (-60, "nopreempt", "with `nopreempt`"),
    ] {
        let script = format!("vrrp_script s {{\nscript /bin/true\nweight {weight}\n}}\n");
        let texts = ["priority 150", backup].map(|own| {
            script.clone() + &instance("one", &format!("{own}\ntrack_script {{\ns\n}}"), VIP)
        });
        let (config, notes) = cluster(&texts);
        assert!(
            notes.contains(note) && notes.is_empty() == note.is_empty(),
            "{weight}: {notes}"
        );
        assert!(config.services[0].cut_connections);
    }
}

#[test]
fn differences_between_nodes_are_reported_in_the_right_file() {
    let plain = instance("one", "", VIP);
    let balanced = |server: &str| {
        instance("one", "", "192.0.2.1")
            + &virtual_server("", &format!("}}\nreal_server {server} 80 {{"))
    };
    for (texts, note) in [
        (
            [
                plain.clone(),
                instance("other", "", "192.0.2.80\n192.0.2.81"),
            ],
            "f:8: instance other: only some nodes have the VIP",
        ),
        (
            [plain.clone(), instance("one", "", "192.0.2.81")],
            "f:8: instance one: no other node has its VIPs",
        ),
        (
            [
                plain.clone(),
                instance("one", "track_interface {\neth1\n}", VIP),
            ],
            "f:1: instance one: the nodes track different",
        ),
        (
            [plain, instance("one", "notify /bin/x", VIP)],
            "f:1: instance one: the nodes have different notify",
        ),
        (
            [instance("one", "", VIP), instance("one", "no_accept", VIP)],
            "f:10: `no_accept`",
        ),
        (
            [balanced("10.0.0.2"), balanced("10.0.0.3")],
            "f:24: this virtual server differs",
        ),
        (
            [instance("one", "", "192.0.2.1"), balanced("10.0.0.3")],
            "f:15: only some nodes have this virtual server",
        ),
    ] {
        let (_, notes) = cluster(&texts);
        assert!(notes.contains(note), "{note}: {notes}");
    }
    assert_eq!(cluster(&[balanced("10.0.0.2"), balanced("10.0.0.2")]).1, "");
}

/// A node whose only real server is `server`.
fn director(settings: &str, server: &str, check: &str) -> String {
    instance("one", settings, "192.0.2.1") + &virtual_server("", check).replace("10.0.0.1", server)
}

#[test]
fn nodes_that_list_only_themselves_import_as_active_standby() {
    for (sources, servers) in [
        (
            ["unicast_src_ip 10.0.0.1", "unicast_src_ip 10.0.0.2"],
            ["10.0.0.1", "10.0.0.2"],
        ),
        (["", ""], ["10.0.0.1", "10.0.0.2"]),
        (["", ""], ["127.0.0.1", "127.0.0.1"]),
    ] {
        let texts = [
            director(sources[0], servers[0], ""),
            director(&format!("priority 120\n{}", sources[1]), servers[1], ""),
        ];
        let (config, notes) = cluster(&texts);
        assert_eq!((order(&config).as_str(), notes.as_str()), ("b a", ""));
        assert!(
            config
                .services
                .iter()
                .all(|it| it.mode == Mode::Single && it.backends.is_none())
        );
    }
    let (config, notes) =
        cluster(&["10.0.0.1", "10.0.0.2"].map(|own| director("", own, "TCP_CHECK {\n}")));
    assert!(
        !config.services[0].check.is_empty() && notes.contains("onemac fails over"),
        "{notes}"
    );
    // One server that both nodes forward to is a different setup.
    let (config, notes) = cluster(&["10.0.0.9"; 2].map(|server| director("", server, "")));
    assert_eq!(
        (backends(&config.services[0]).servers.len(), notes.as_str()),
        (1, "")
    );
}

#[test]
fn single_real_server_in_one_file_is_ambiguous() {
    for (source, note) in [
        ("unicast_src_ip 10.0.0.1", "is this node itself"),
        ("", "may be this node"),
        ("unicast_src_ip 10.0.0.7", ""),
    ] {
        let (_, notes) = cluster(&[director(&format!("state MASTER\n{source}"), "10.0.0.1", "")]);
        assert!(
            notes.contains(note) && notes.is_empty() == note.is_empty(),
            "{source}: {notes}"
        );
    }
}

#[test]
fn possible_gateway_requires_router_option() {
    for (name, settings, vip) in [
        ("one", "track_interface {\neth1\n}", VIP),
        ("one", "", "192.0.2.254"),
        ("one", "", "192.0.2.65/26"),
        ("one", "", "2001:db8::1/64"),
        ("VI_LAN", "", VIP),
    ] {
        let texts = [instance(name, &format!("state MASTER\n{settings}"), vip)];
        let (config, notes) = cluster(&texts);
        assert!(
            !config.router && notes.contains("--router"),
            "{texts:?}: {notes}"
        );
        for router in [true, false] {
            let (config, imported) = import(
                &texts,
                Options {
                    router: Some(router),
                    ..Options::default()
                },
            );
            assert_eq!(
                (config.router, imported.lost, imported.unknown),
                (router, vec![], vec![])
            );
        }
    }
}

#[test]
fn gateway_for_each_vip_is_reported() {
    let text = instance("one", "state MASTER", VIP) + &instance("two", "", "192.0.2.81");
    let (_, imported) = import(
        &[text],
        Options {
            router: Some(true),
            ..Options::default()
        },
    );
    assert!(
        imported
            .lost
            .iter()
            .any(|note| note.what.contains("cannot be divided")),
        "{:?}",
        imported.lost
    );
}

#[test]
fn prefix_is_kept_where_it_provides_the_route() {
    for (source, vip, expected) in [
        (
            "unicast_src_ip 192.0.2.11",
            "198.51.100.10/24",
            "[198.51.100.10/24]",
        ),
        ("", "2001:db8::80/64", "[\"2001:db8::80/64\"]"),
        ("unicast_src_ip 192.0.2.11", "192.0.2.80/24", "[192.0.2.80]"),
        ("", "192.0.2.80/24 noprefixroute", "[192.0.2.80]"),
        ("", "192.0.2.80/32", "[192.0.2.80]"),
        ("", "192.0.2.255/24", "[192.0.2.255]"),
    ] {
        let yaml = keepalived(&instance("one", source, vip)).unwrap().yaml;
        assert!(yaml.contains(&format!("\nvips: {expected}\n")), "{yaml}");
    }
}

#[test]
fn address_owner_is_reported() {
    let (_, notes) = cluster(&[instance(
        "one",
        "priority 255\nunicast_src_ip 192.0.2.80",
        VIP,
    )]);
    assert!(
        notes.contains("both a VIP and a node's own address"),
        "{notes}"
    );
}

#[test]
fn paths_hidden_by_the_sandbox_are_reported() {
    for (command, is_hidden) in [
        ("/root/check.sh", true),
        ("/bin/test -f /tmp/up", true),
        ("/opt/tmp/check /rooted", false),
    ] {
        let script = format!("vrrp_script s {{\nscript \"{command}\"\n}}\n");
        let (_, notes) =
            cluster(&[script + &instance("one", "state MASTER\ntrack_script {\ns\n}", VIP)]);
        assert_eq!(
            notes.contains("which the sandbox"),
            is_hidden,
            "{command}: {notes}"
        );
    }
}

#[test]
fn unknown_address_becomes_a_placeholder_that_the_parser_rejects() {
    let (_, imported) = import(
        &pair(["unicast_src_ip 192.0.2.11", "priority 90"]),
        Options::default(),
    );
    let problems = onemac_config::parse("a", &imported.yaml).unwrap_err();
    assert!(
        problems.iter().count() == 1 && problems.to_string().contains("ADDRESS-OF-b"),
        "{problems}"
    );
}

#[test]
fn arguments_that_differ_between_the_nodes_are_named() {
    let (_, notes) = cluster(&pair([
        "priority 110\nnotify_master \"/bin/up 1\"",
        "notify_master \"/bin/up 2\"",
    ]));
    assert!(
        notes.contains("runs `/bin/up 2` as root where another runs `/bin/up 1`"),
        "{notes}"
    );
    let node = |n| {
        format!("vrrp_script s {{\nscript \"/bin/ping peer{n}\"\n}}\n")
            + &instance(
                "one",
                &format!("priority 10{n}\ntrack_script {{\ns\n}}"),
                VIP,
            )
    };
    let (_, notes) = cluster(&[node(2), node(1)]);
    assert!(
        notes.contains("(`/bin/ping peer1`) where another tracks script s (`/bin/ping peer2`)"),
        "{notes}"
    );
}

#[test]
fn current_master_stays_first_without_preemption() {
    let [own, vip] = ["192.0.2.12", VIP].map(|text| text.parse().unwrap());
    for (first, second, name, addresses, expected) in [
        (
            "nopreempt",
            "unicast_src_ip 192.0.2.12",
            "",
            &[own, vip][..],
            "b a",
        ),
        ("nopreempt", "", "b.example.org", &[vip], "b a"),
        ("nopreempt", "", "b", &[own], "a b"),
        ("nopreempt\npreempt", "", "b", &[vip], "a b"),
    ] {
        let options = Options {
            machine: crate::Machine { name, addresses },
            ..Options::default()
        };
        let (config, imported) =
            import(&pair([&format!("priority 150\n{first}"), second]), options);
        assert_eq!(order(&config), expected);
        assert_eq!(
            imported.yaml.contains("current master"),
            first == "nopreempt"
        );
    }
}
