//! Tests when the VIPs become `addresses`, which only the active host has.

use onemac_config::{Link, MAX_VIPS};

use super::*;
use crate::{GivenHost, Machine};

const VIP: &str = "192.0.2.80/24";
const SCRIPT: &str = "vrrp_script s {\nscript /bin/true\n}\n";
const TRACKED: &str = "track_script {\ns\n}";
const OWN_ADDRESS: &str = "unicast_src_ip 192.0.2.11";

/// Returns a file with one instance, which tracks a script.
fn checked(settings: &str, vips: &str) -> String {
    SCRIPT.to_owned() + &instance("one", &format!("{TRACKED}\n{settings}"), vips)
}

/// Lists the addresses of all services, and checks that the config has no `vips` beside them.
fn addresses(config: &ClusterConfig) -> Vec<String> {
    assert!(config.vips.is_empty(), "{}", config.to_yaml());

    let entries = config.service_addresses().map(|(service, it)| {
        format!(
            "{} {}/{} {}",
            service.name, it.address, it.prefix_length, it.interface
        )
    });
    entries.collect()
}

fn keeps_vips(texts: &[String], options: Options<'_>) -> bool {
    !nodes::import(texts, options).0.vips.is_empty()
}

#[test]
fn vips_keep_their_prefix_lengths() {
    let vips = "192.0.2.80/24\n192.0.2.81\n192.0.2.82/24 noprefixroute\n2001:db8::80/64";
    let (config, notes) = read(keepalived, &checked(OWN_ADDRESS, vips));

    assert_eq!(
        addresses(&config),
        [
            "one 192.0.2.80/24 eth0",
            "one 192.0.2.81/32 eth0",
            "one 192.0.2.82/32 eth0",
            "one 2001:db8::80/64 eth0"
        ]
    );
    assert_eq!((config.link, notes.as_str()), (Link::Relay, ""));
}

#[test]
fn instances_with_opposite_masters_have_their_own_addresses() {
    let text = checked("state MASTER", VIP) + &instance("two", TRACKED, "192.0.2.81/24");
    assert_eq!(
        addresses(&read(keepalived, &text).0),
        ["one 192.0.2.80/24 eth0", "two 192.0.2.81/24 eth0"]
    );
}

#[test]
fn heartbeat_network_is_not_taken_for_the_hosts_subnet() {
    let text = checked("unicast_src_ip 10.0.0.11", "192.0.2.80/24 dev eth1");
    assert_eq!(
        addresses(&read(keepalived, &text).0),
        ["one 192.0.2.80/24 eth1"]
    );
}

#[test]
fn some_setups_keep_vips() {
    let most_vips: String = (1..=MAX_VIPS).map(|n| format!("192.0.2.{n}\n")).collect();
    let texts = [
        instance("one", "", VIP),
        checked("", VIP) + &instance("unchecked", "", "192.0.2.81/24"),
        checked("", "192.0.2.1") + &virtual_server("", "TCP_CHECK {\n}"),
        checked("use_vmac", VIP),
        checked("notify_master \"aws ec2 replace-route\"", VIP),
        checked(OWN_ADDRESS, "198.51.100.7/24"),
        checked(
            "unicast_src_ip 2001:db8::11\nunicast_peer {\n2001:db8::12\n}",
            "2001:db8:1::80/64",
        ),
        checked("", &format!("{most_vips}10.0.0.80 dev eth1")),
    ];

    for text in texts {
        for link in [None, Some(Link::Relay)] {
            let options = Options {
                link,
                ..Options::default()
            };
            assert!(keeps_vips(std::slice::from_ref(&text), options), "{text}");
        }
    }
}

#[test]
fn some_options_keep_vips() {
    let foreign = [GivenHost {
        name: None,
        address: [198, 51, 100, 11].into(),
        interface: None,
    }];
    let (relay, unicast) = (Some(Link::Relay), Some(Link::Unicast));

    for (link, router, hosts, expected) in [
        (None, None, &[][..], false),
        (relay, Some(false), &[], false),
        (unicast, None, &[], true),
        (Some(Link::Multicast), None, &[], true),
        (None, Some(true), &[], true),
        (relay, Some(true), &[], true),
        (None, None, &foreign, true),
    ] {
        let options = Options {
            link,
            router,
            hosts,
            ..Options::default()
        };
        assert_eq!(
            keeps_vips(&[checked("", VIP)], options),
            expected,
            "{options:?}"
        );
    }
}

#[test]
fn hosts_may_have_different_interface_names() {
    let text = checked("", VIP);
    let renamed = text.replace("eth0", "ens3");
    let (config, _) = nodes::cluster(&[text, renamed]);
    assert_eq!(addresses(&config), ["one 192.0.2.80/24 eth0"]);
}

#[test]
fn master_and_backup_import_the_same_config() {
    let texts = [(150, 11), (100, 12)].map(|(priority, host)| {
        checked(
            &format!("priority {priority}\nunicast_src_ip 192.0.2.{host}"),
            VIP,
        )
    });
    let import_on = |name, addresses| {
        let options = Options {
            machine: Machine { name, addresses },
            ..Options::default()
        };
        nodes::import(&texts, options).1
    };

    let master = [[192, 0, 2, 11].into(), [192, 0, 2, 80].into()];
    let backup = [[192, 0, 2, 12].into()];
    assert_eq!(import_on("a", &master), import_on("b", &backup));
}

#[test]
fn notes_about_vips_need_vips() {
    let search = "notify_master \"/bin/sh -c 'ip address | grep 192.0.2.80'\"";
    let texts = [checked(search, "192.0.2.80\n10.0.0.80 dev eth1")];

    for link in [Link::Relay, Link::Unicast] {
        let options = Options {
            link: Some(link),
            ..Options::default()
        };
        let yaml = nodes::import(&texts, options).1.yaml;

        for note in ["every host has the VIP", "cannot reach the `vips`"] {
            assert_eq!(yaml.contains(note), link == Link::Unicast, "{yaml}");
        }
    }
}

#[test]
fn script_that_needs_the_vip_to_answer_is_reported() {
    for (script, settings, is_reported) in [
        ("\"curl http://192.0.2.80/\"", "", true),
        ("\"curl http://192.0.2.80/\"\nweight -20", "", false),
        ("\"curl http://192.0.2.80/\"", "use_vmac", false),
        ("\"curl http://127.0.0.1/\"", "", false),
        (
            "\"sh -c '! ip a | grep 192.0.2.80 || curl 192.0.2.80'\"",
            "",
            false,
        ),
    ] {
        let text = checked(settings, VIP).replace("/bin/true", script);
        assert_eq!(
            review_notes(&text).contains("names the VIP"),
            is_reported,
            "{text}"
        );
    }
}

#[test]
fn search_that_relies_on_a_label_is_reported() {
    for (search, is_reported) in [
        ("ip address | grep eth0:1", true),
        ("ifconfig | grep 192.0.2.80", true),
        ("ip address | grep 192.0.2.80", false),
    ] {
        let hook = format!("notify_master \"/bin/sh -c '{search}'\"");
        let (_, notes) = read(keepalived, &checked(&hook, "192.0.2.80 label eth0:1"));
        assert_eq!(
            notes.contains("the label"),
            is_reported,
            "{search}: {notes}"
        );
    }
}
