//! Tests the warnings that `onemac check` prints for valid configs.

use crate::common::{TWO_HOSTS, accept};

/// Verifies the advice that `check` gives for each service.
#[test]
fn warns_about_missing_companion_ports() {
    let told = |services: &str| {
        let config = accept(&format!("{TWO_HOSTS}services: [{services}]\n"));
        let told = config
            .companions()
            .into_iter()
            .map(|it| format!("{}: {}", it.service, it.advice));
        told.collect::<Vec<_>>()
    };
    assert_eq!(
        told("{ name: ftp, ports: [20, 21] }"),
        [
            "ftp: set `mode: single` for ftp, and add `- { name: default, follows: ftp }` to \
             `services`"
        ]
    );
    assert_eq!(
        told("{ name: ftp, ports: [990] }, { name: default, mode: single }"),
        ["ftp: add `follows: default` to ftp"]
    );
    assert_eq!(
        told("{ name: web, ports: [80, 443] }, { name: dns, ports: [53], protocols: [udp, tcp] }"),
        [""; 0]
    );
    let ipsec = |protocols: &str| {
        format!("{{ name: ipsec, ports: [500, 4500], protocols: [{protocols}] }}")
    };
    assert_eq!(
        told(&ipsec("udp")),
        ["ipsec: add `esp` to the `protocols` of ipsec"]
    );
    assert_eq!(told(&ipsec("udp, esp")), [""; 0]);
    for right in [
        "{ name: ftp, ports: [21], mode: single }, { name: default, follows: ftp }",
        "{ name: ftp, ports: [20, 21], follows: default }",
        "{ name: ftp, ports: [20, 21, 40000-40100] }",
        "{ name: ftp, ports: [20, 21] }, { name: data, ports: [40000-40100], follows: ftp }",
        "{ name: ftp, ports: [20, 21], mode: 'off' }",
        "{ name: all, ports: [1-65535], protocols: [tcp, udp], mode: single }",
        "{ name: vpn, ports: [500, 4500], protocols: [udp], mode: single }, { name: default, \
         follows: vpn }",
        "{ name: vpn, ports: [500, 4500], protocols: [udp], mode: single }, { name: default, \
         mode: single }",
    ] {
        assert_eq!(told(right), [""; 0], "{right}");
    }
    let vpn = "{ name: vpn, ports: [1194], protocols: [udp], mode: single }";
    assert_eq!(
        told(vpn),
        ["vpn: add `- { name: default, follows: vpn }` to `services`"]
    );
}

#[test]
fn unchecked_services_share_one_warning() {
    let told = |services: &str| {
        let config = accept(&format!("{TWO_HOSTS}services: [{services}]\n"));
        config
            .notes()
            .into_iter()
            .map(|note| note.what)
            .collect::<Vec<_>>()
    };
    let web = "{ name: web, ports: [80], check: { type: tcp } }";
    assert_eq!(told(web), [""; 0]);
    let some = format!(
        "{web}, {{ name: a, ports: [81] }}, {{ name: b, ports: [82] }}, {{ name: c, ports: [83], \
         mode: 'off' }}"
    );
    assert!(
        matches!(&told(&some)[..], [one] if one.starts_with("no health check for a, b:")),
        "{:?}",
        told(&some)
    );
    assert_eq!(accept(TWO_HOSTS).notes().len(), 1);
    let alone: String = TWO_HOSTS
        .lines()
        .take(5)
        .map(|line| format!("{line}\n"))
        .collect();
    assert_eq!(accept(&alone).notes(), []);
}

#[test]
fn warns_about_router_without_uplink_check() {
    let told = |more: &str| {
        let notes = accept(&format!("{TWO_HOSTS}router: true\n{more}")).notes();
        notes
            .into_iter()
            .map(|note| note.advice)
            .collect::<Vec<_>>()
    };
    for unchecked in ["", "services: [{ name: default, track: sessions }]\n"] {
        assert!(
            matches!(&told(unchecked)[..], [one] if one.contains("give the service `default` a `check`")),
            "{unchecked}"
        );
    }
    let checked = "services: [{ name: default, check: { type: exec, command: [/usr/bin/ping, \
                   198.51.100.1] } }]\n";
    assert_eq!(told(checked), [""; 0]);
}

#[test]
fn warns_about_too_many_slices() {
    let advice = |services: u16, slices: u32| {
        let service = |n| format!("  - {{ name: s{n}, ports: [{}] }}\n", 10_000 + n);
        let services: String = (0..services).map(service).collect();
        let notes = accept(&format!(
            "{TWO_HOSTS}slices: {slices}\nservices:\n{services}"
        ))
        .notes();
        notes
            .into_iter()
            .find(|note| note.what.contains("slices each"))
            .map(|note| note.advice)
    };
    assert_eq!((advice(64, 1024), advice(16, 4096)), (None, None));
    assert!(advice(17, 4096).is_some_and(|advice| advice.contains("`slices: 2048`")));
    assert!(advice(64, 2048).is_some_and(|advice| advice.contains("`slices: 1024`")));
}

#[test]
fn warns_about_too_many_real_servers() {
    let is_told = |each: u8| {
        let servers: Vec<String> = (1..=each)
            .map(|n| format!("{{ address: 10.0.0.{n} }}"))
            .collect();
        let backends = format!("{{ method: direct, servers: [{}] }}", servers.join(", "));
        let service = |n| {
            format!(
                "  - {{ name: s{n}, ports: [{}], backends: {backends} }}\n",
                10_000 + n
            )
        };
        let services: String = (0..64).map(service).collect();
        let notes = accept(&format!("{TWO_HOSTS}services:\n{services}")).notes();
        notes.iter().any(|note| {
            note.what
                .starts_with(&format!("{} real servers", 64 * u32::from(each)))
        })
    };
    assert_eq!((is_told(10), is_told(11)), (false, true));
}

#[test]
fn majority_with_two_hosts_suggests_a_witness() {
    let note = |text: String| {
        accept(&text)
            .notes()
            .into_iter()
            .find(|note| note.advice.contains("witness"))
    };
    let pair = format!("partition: majority\n{TWO_HOSTS}");
    assert!(note(pair.clone()).is_some_and(|note| note.what.contains("the loss of ns1")));
    // The tie is broken by name, not by the order in the file.
    assert!(
        note(pair.replace("ns1", "ns3")).is_some_and(|note| note.what.contains("the loss of ns2"))
    );
    let witness = "- { name: ns3, gossip: \"192.0.2.13:7946\", interface: eth0, weight: 0 }\n";
    assert_eq!(note(pair + witness), None);
    assert_eq!(note(TWO_HOSTS.to_owned()), None);
}

#[test]
fn warns_about_signal_check_without_user() {
    let is_noted = |keys: &str| {
        let service =
            format!("services: [{{ name: web, ports: [80], check: {{ type: exec, {keys} }} }}]\n");
        accept(&format!("{TWO_HOSTS}{service}"))
            .notes()
            .iter()
            .any(|note| note.advice.contains("`user: root`"))
    };
    assert!(is_noted("command: [/usr/bin/killall, -0, haproxy]"));
    assert!(is_noted(
        "command: [/bin/sh, -c, 'kill -0 $(cat /run/haproxy.pid)']"
    ));
    assert!(!is_noted(
        "command: [/usr/bin/killall, -0, haproxy], user: root"
    ));
    assert!(!is_noted("command: [/usr/bin/curl, -0, localhost]"));
    assert!(!is_noted("command: [/usr/bin/pgrep, haproxy]"));
}

#[test]
fn warns_about_fragmented_radius_requests() {
    let note = |keys: &str| {
        let service = format!("{{ {keys} name: radius, ports: [1812-1813], protocols: [udp] }}");
        let config = accept(&format!("{TWO_HOSTS}services: [{service}]\n"));
        String::from_iter(config.companions().iter().map(ToString::to_string))
    };
    assert!(note("").contains("IP fragments"));
    assert!(note("").ends_with("add `follows: default` to radius"));
    assert!(note("slow_start: 10s,").contains("name: default, follows: radius"));
    assert_eq!(note("follows: default,"), "");
}

#[test]
fn advised_check_uses_a_protocol_of_the_service() {
    for (protocols, check_type) in [("udp", "udp"), ("tcp", "tcp"), ("udp, tcp", "tcp")] {
        let notes = |check: &str| {
            let config = accept(&format!(
                "{TWO_HOSTS}services: [{{ name: logs, ports: [514], protocols: [{protocols}], \
                 mode: single, role_hooks: [{{ when: [active], command: [/bin/x] }}], {check} }}]\n"
            ));
            String::from_iter(config.notes().iter().map(ToString::to_string))
        };

        let check = format!("check: {{ type: {check_type}, active_only: true }}");
        assert!(notes("").contains(&check), "{}", notes(""));
        assert!(!notes(&check).contains("no health check"));
    }
}
