//! Tests importing `virtual_routes`.

use super::*;

fn routes(entries: &str) -> String {
    format!("virtual_routes {{\n{entries}\n}}")
}

#[test]
fn converts_every_spelling() {
    for (entry, expected) in [
        ("default via :: dev eth1", "to: '::/0', interface: eth1"),
        (
            "0.0.0.0/0 gw 192.0.2.1 no_track",
            "to: default, via: 192.0.2.1",
        ),
        (
            "default via inet6 fe80::1 dev eth1",
            "to: default, via: 'fe80::1', interface: eth1",
        ),
        (
            "10.0.0.1 dev eth1 scope link table main",
            "to: 10.0.0.1, interface: eth1",
        ),
        (
            "src 192.0.2.7 to 10.0.0.0/8 via 192.0.2.1 metric 5 table 9",
            "to: 10.0.0.0/8, via: 192.0.2.1, source: 192.0.2.7, metric: 5, table: 9",
        ),
    ] {
        let plain = keepalived(&instance("one", "", "192.0.2.7")).unwrap().yaml;
        let expected = parse(&format!("{plain}    routes: [{{ {expected} }}]"));
        let found = read(keepalived, &instance("one", &routes(entry), "192.0.2.7"));
        assert_eq!(found, (expected, String::new()), "{entry}");
    }
}

#[test]
fn unsupported_route_does_not_affect_the_others() {
    for entry in [
        "blackhole 10.0.0.0/8",
        "10.0.0.1/8 dev eth1",
        "10.0.0.0/33 dev eth1",
        "10.0.0.0/8 via 192.0.2.1 or 192.0.2.2",
        "10.0.0.0/8 dev eth1 table isp",
        "10.0.0.0/8 via",
    ] {
        let list = routes(&format!("{entry}\ndefault via 192.0.2.1"));
        let (config, notes) = read(keepalived, &instance("one", &list, "192.0.2.7"));
        assert_eq!(config.services[0].routes.len(), 1, "{entry}");
        assert!(notes.contains("cannot express"), "{entry}: {notes}");
    }
}

#[test]
fn sync_group_has_the_routes_of_all_members() {
    let text = instance("lan", "", "192.0.2.7")
        + &instance(
            "wan",
            &routes("default via 198.51.100.1"),
            "198.51.100.7/24 dev eth1",
        )
        + "vrrp_sync_group g {\ngroup {\nlan\nwan\n}\n}\n";
    assert_eq!(read(keepalived, &text).0.services[0].routes.len(), 1);
}

#[test]
fn reports_routes_that_are_left_out() {
    let one = routes("default dev eth1");
    let other = routes("default dev eth2");
    for (texts, expected) in [
        (nodes::pair([&one, &other]).to_vec(), "not the same on all"),
        (
            vec![instance("a", &one, "192.0.2.1") + &virtual_server("", "")],
            "active director",
        ),
        (
            vec![instance("a", "", "192.0.2.7") + &instance("b", &one, "")],
            "no VIP of this",
        ),
    ] {
        let (config, notes) = nodes::cluster(&texts);
        assert!(config.services.iter().all(|it| it.routes.is_empty()));
        assert!(notes.contains(expected), "{notes}");
    }
}
