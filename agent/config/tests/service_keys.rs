//! Tests the values that a service's keys imply. Their errors are in `broken/`.

use onemac_config::{CheckKind, Rcode, Service, Track, parse};

use crate::common::{TWO_HOSTS, accept};

fn config(keys: &str) -> String {
    format!("{TWO_HOSTS}services: [{{ name: a, ports: [53], {keys} }}]")
}

/// Parses a service, and checks that it survives printing.
fn service(keys: &str) -> Service {
    let mut config = accept(&config(keys));
    assert_eq!(accept(&config.to_yaml()), config);
    config.services.remove(0)
}

#[test]
fn every_key_survives_printing() {
    let config = accept(include_str!("every-key.yaml"));
    assert_eq!(accept(&config.to_yaml()), config);
}

#[test]
fn forwarded_service_tracks_udp() {
    assert_eq!(service("forwarded: true").track, Track::Always);
    assert_eq!(
        service("forwarded: true, track: sessions").track,
        Track::Sessions
    );
}

#[test]
fn untracked_udp_can_be_balanced() {
    service("protocols: [udp], track: never, balance: load, slow_start: 10s");
}

#[test]
fn servers_can_share_a_name() {
    let servers = "[{ name: a, address: 10.0.0.1 }, { name: a, address: 10.0.0.2 }]";
    service(&format!("backends: {{ method: nat, servers: {servers} }}"));
}

#[test]
fn route_destinations_are_normalised() {
    for (keys, expected) in [
        ("to: default, via: 10.0.0.1", "0.0.0.0/0"),
        ("to: default, interface: ppp0", "0.0.0.0/0"),
        ("to: default, via: 'fe80::1', interface: eth1", "::/0"),
        ("to: '::/0', interface: ppp0", "::/0"),
        ("to: 10.1.0.7, via: 10.0.0.1", "10.1.0.7/32"),
    ] {
        let route = &service(&format!("mode: single, routes: [{{ {keys} }}]")).routes[0];
        assert_eq!(format!("{}/{}", route.to, route.prefix_length), expected);
    }
}

#[test]
fn random_label_accepts_nxdomain_by_default() {
    for (keys, expected) in [
        ("", vec![Rcode::NoError, Rcode::NxDomain]),
        ("rcode: NOERROR", vec![Rcode::NoError]),
    ] {
        let check = format!("check: {{ type: dns, query: ., random_label: true, {keys} }}");
        let kind = &service(&check).check[0].kind;
        std::assert_matches!(kind, CheckKind::Dns { rcode, .. } if *rcode == expected);
    }
}

#[test]
fn random_label_needs_room_in_the_name() {
    for (last_label, fits) in [("bb", true), ("bb.", true), ("bbb", false)] {
        let query = "a.".repeat(117) + last_label;
        let check = format!("check: {{ type: dns, query: {query}, random_label: true }}");
        assert_eq!(parse("", &config(&check)).is_ok(), fits, "{last_label}");
    }
}

#[test]
fn early_takeover_applies_to_active_active_nameservers() {
    let dns = "protocols: [udp, tcp], check: { type: dns, query: example.org }";
    for (keys, applies) in [
        ("", true),
        ("early_takeover: true", true),
        ("early_takeover: false", false),
        ("mode: single", false),
        ("mode: off, early_takeover: true", false),
        ("track: sessions", false),
    ] {
        let service = service(&format!("{dns}, {keys}"));
        assert_eq!(service.takes_over_early(), applies, "{keys}");
    }
    assert!(!service("protocols: [udp], early_takeover: true").takes_over_early());
}

#[test]
fn early_takeover_is_printed_only_when_false() {
    let dns = "protocols: [udp], check: { type: dns, query: example.org }";
    let printed = |keys: &str| accept(&config(keys)).to_yaml();

    assert!(!printed(&format!("{dns}, early_takeover: true")).contains("early_takeover"));
    assert!(printed("mode: single, early_takeover: false").contains("early_takeover: false"));
}
