//! Tests the choice of the link mode.

use onemac_config::Link;

use super::*;

#[test]
fn relay_is_chosen_where_it_is_safe() {
    let own = "unicast_src_ip 192.0.2.11";
    for (text, link, note) in [
        (
            instance("one", own, "192.0.2.80/24\n198.51.100.7"),
            Link::Relay,
            "",
        ),
        (
            instance("one", "", "192.0.2.80/24"),
            Link::Relay,
            "an address of its own",
        ),
        (
            instance("one", own, "198.51.100.7/24 dev eth1"),
            Link::Relay,
            "an address of its own",
        ),
        (
            instance("one", own, "198.51.100.7/24"),
            Link::Unicast,
            "outside the hosts' subnet",
        ),
        (
            instance("one", "", "192.0.2.80/24\n198.51.100.7/24"),
            Link::Unicast,
            "outside the hosts' subnet",
        ),
        (
            instance("one", "use_vmac", "192.0.2.80"),
            Link::Unicast,
            "constant MAC",
        ),
        (
            instance("one", "", "192.0.2.1") + &virtual_server("", ""),
            Link::Unicast,
            "virtual servers",
        ),
        (
            instance(
                "one",
                &format!("{own}\nnotify_master \"aws ec2 replace-route\""),
                "198.51.100.7/24",
            ),
            Link::Relay,
            "routed-clouds.md",
        ),
    ] {
        let notes = review_notes(&text);
        assert_eq!(read(keepalived, &text).0.link, link, "{text}");
        assert!(
            notes.contains(note) && notes.contains("`link") != note.is_empty(),
            "{text}{notes}"
        );
    }
}

#[test]
fn gateway_floods_unless_the_operator_chooses() {
    for link in [None, Some(Link::Relay), Some(Link::Multicast)] {
        let options = Options {
            router: Some(true),
            link,
            ..Options::default()
        };
        let (config, imported) = nodes::import(&nodes::pair(["", ""]), options);
        assert_eq!(
            (config.link, imported.yaml.contains("floods")),
            (link.unwrap_or(Link::Unicast), link.is_none())
        );
    }
}
