//! Tests of valid configs: a commented example, the shipped examples, and YAML syntax variants.

#![allow(clippy::unwrap_used, reason = "a test may stop at the first surprise")]

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::common::{TWO_HOSTS, accept};
use onemac_config::{
    Affinity, AllFailed, Backends, Check, CheckKind, ClusterConfig, Engine, Flag, Gateway, Host,
    Link, Method, Metrics, Netmask, Partition, PortRange, Protocol, Quorum, Rcode, RecordType,
    Scheduler, Server, ServerAddress, Service, ServiceHost, SorryServer, Timing, TlsOptions, Track,
    Tunnel, Xdp, parse,
};

const SMALL: &str = "\
cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53]
hosts:
  - { name: ns1, gossip: \"192.0.2.11:7946\", interface: eth0 }
";

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn check(kind: CheckKind, port: Option<u16>) -> Check {
    Check {
        port,
        interval: ms(1000),
        timeout: ms(500),
        fall: 3,
        rise: 2,
        ..Check::new(kind)
    }
}

fn dns_check(query: &str) -> CheckKind {
    CheckKind::Dns {
        query: query.into(),
        random_label: false,
        record: RecordType::A,
        rcode: vec![Rcode::NoError],
        answer: None,
    }
}

fn http_check(path: &str) -> CheckKind {
    CheckKind::Http {
        tls: None,
        path: path.into(),
        host: None,
        status: Vec::new(),
        header: None,
        body: None,
        digest: None,
    }
}

/// Both values are optional, and a missing one is chosen to suit the other.
#[test]
fn derives_missing_heartbeat_or_lease() {
    let timing = |text: &str| {
        let Timing {
            heartbeat, lease, ..
        } = accept(&format!("{SMALL}timing: {{ {text} }}\n")).timing;
        (heartbeat.as_millis(), lease.as_millis())
    };
    assert_eq!(timing("drain_timeout: 1m"), (100, 800));
    assert_eq!(timing("heartbeat: 160ms"), (160, 800));
    assert_eq!(timing("heartbeat: 200ms"), (200, 1600));
    assert_eq!(timing("heartbeat: 10s"), (10_000, 60_000));
    assert_eq!(timing("lease: 500ms"), (100, 500));
    assert_eq!(timing("lease: 300ms"), (37, 300));
    assert_eq!(timing("lease: 50ms"), (10, 50));
}

#[test]
fn single_mode_accepts_host_weights() {
    let service =
        "services: [{ name: dns, ports: [53], mode: single, hosts: [{ name: ns1, weight: 3 }] }]\n";
    assert_eq!(
        accept(&format!("{SMALL}{service}")).services[0].hosts[0].weight,
        Some(3)
    );
}

#[test]
fn parses_commented_example() {
    let dns = Service {
        name: "dns".into(),
        ports: vec![PortRange::single(53)],
        protocols: vec![Protocol::Tcp, Protocol::Udp],
        hosts: vec![
            ServiceHost {
                name: "ns1".into(),
                weight: None,
            },
            ServiceHost {
                name: "ns2".into(),
                weight: Some(3),
            },
        ],
        vips: vec![ip("192.0.2.53")],
        check: vec![check(dns_check("example.org"), None)],
        ..Service::default()
    };
    let web = Service {
        name: "web".into(),
        ports: vec![PortRange::single(80), PortRange::single(443)],
        protocols: vec![Protocol::Tcp],
        check: vec![check(http_check("/healthz"), Some(80))],
        ..Service::default()
    };
    let command = ["/usr/bin/wg", "show", "wg0"].map(String::from).into();
    let vpn = Service {
        name: "vpn".into(),
        ports: vec![PortRange::single(51820)],
        protocols: vec![Protocol::Udp],
        check: vec![check(
            CheckKind::Exec {
                command,
                user: Some("nobody".into()),
            },
            None,
        )],
        ..Service::default()
    };
    let mail = Service {
        name: "mail".into(),
        ports: vec![PortRange::single(25)],
        protocols: vec![Protocol::Tcp],
        backends: Some(contract_backends()),
        ..Service::default()
    };
    let host = |name: &str, gossip: &str| Host {
        name: name.into(),
        gossip: gossip.parse().unwrap(),
        interface: "eth0".into(),
        weight: 1,
        accept_apply: true,
    };
    let expected = ClusterConfig {
        cluster: "ns-ams".into(),
        secret_file: "secret.key".into(),
        vips: vec![ip("192.0.2.53"), ip("2001:db8::53")],
        vip_prefixes: std::collections::BTreeMap::new(),
        mac: "02:bf:c0:00:02:35".parse().unwrap(),
        link: Link::Unicast,
        slices: 1024,
        affinity: Affinity::Client,
        partition: Partition::Serve,
        router: false,
        timing: Timing {
            heartbeat: ms(100),
            lease: ms(800),
            drain_timeout: ms(600_000),
            reset_after: ms(5000),
            stop_timeout: None,
        },
        hosts: vec![
            host("ns1", "192.0.2.11:7946"),
            host("ns2", "192.0.2.12:7946"),
        ],
        metrics: Some(Metrics {
            listen: "127.0.0.1:9946".parse().unwrap(),
        }),
        sync: None,
        ipvs_timeouts: None,
        xdp: Xdp::Off,
        on_event: vec!["/usr/local/sbin/page-me".into()],
        services: vec![dns, web, vpn, mail],
    };
    let found = accept(include_str!("contract.yaml"));
    assert_eq!(found, expected);
    assert_eq!(accept(&found.to_yaml()), expected, "{}", found.to_yaml());
}

fn contract_backends() -> Backends {
    let server = |address| Server {
        name: None,
        address,
        port: None,
        weight: 1,
        u_threshold: 0,
        l_threshold: 0,
        check: None,
    };
    let at = |address| server(ServerAddress::Ip(ip(address)));
    Backends {
        method: Method::Nat,
        tunnel: Tunnel::Ipip,
        engine: Engine::Auto,
        scheduler: Scheduler::Mh,
        flags: vec![Flag::ShPort],
        persistence: Some(Duration::from_mins(5)),
        netmask: Some(Netmask::V4(24)),
        fwmark: Some(7),
        gateway: Some(Gateway {
            address: ip("10.0.0.254"),
            interface: "eth1".into(),
        }),
        snat: false,
        test_client: None,
        quorum: Quorum::Servers(1),
        sorry: Some(SorryServer {
            address: ServerAddress::Ip(ip("192.0.2.99")),
            port: None,
        }),
        slow_start: Some(Duration::from_secs(30)),
        inhibit_on_failure: true,
        servers: vec![
            Server {
                weight: 2,
                u_threshold: 5000,
                l_threshold: 4000,
                ..at("192.0.2.21")
            },
            Server {
                port: Some(2525),
                ..at("192.0.2.22")
            },
            server(ServerAddress::Local),
        ],
        check: Some(check(CheckKind::Smtp { host: None }, None)),
    }
}

#[test]
fn omitted_keys_use_documented_defaults() {
    let explicit = "\
cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53]
mac: auto
link: unicast
slices: 1024
affinity: client
partition: serve
timing: { heartbeat: 100ms, lease: 800ms, drain_timeout: 10m }
hosts:
  - { name: ns1, gossip: \"192.0.2.11:7946\", interface: eth0, weight: 1 }
services: []
";
    assert_eq!(accept(SMALL), accept(explicit));
}

fn examples(folder: &str) -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../examples")
        .join(folder);
    let mut files: Vec<PathBuf> = fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| {
            path.extension()
                .is_some_and(|extension| extension == "yaml")
        })
        .collect();
    files.sort();
    files
}

#[test]
fn shipped_examples_are_valid() {
    let files = [examples("."), examples("lvs")].concat();
    assert!(files.len() >= 10, "{files:?}");
    for file in files {
        let config = accept(&fs::read_to_string(&file).unwrap());
        assert_eq!(accept(&config.to_yaml()), config, "{}", file.display());
    }
}

/// Like the next test, but with all the keys that were added later.
#[test]
fn printed_form_is_stable_with_all_keys() {
    let text = include_str!("printed-all.yaml");
    assert_eq!(accept(text).to_yaml(), text);
}

/// Hosts compare a digest of this text and do not serve together if it differs. Any change to the
/// output for the same config, even in whitespace or line order, would split a cluster that runs
/// mixed versions.
#[test]
fn printed_form_is_stable() {
    let text = include_str!("printed.yaml");
    assert_eq!(accept(text).to_yaml(), text);
}

#[test]
fn auto_engine_uses_nftables_unless_ipvs_is_required() {
    let chosen = |backends: &str| {
        let service = format!(
            "services: [{{ name: web, ports: [80], backends: {{ {backends}, servers: [{{ address: \
             192.0.2.21 }}] }} }}]\n"
        );
        accept(&format!("{SMALL}{service}")).services[0]
            .backends
            .as_ref()
            .unwrap()
            .effective_engine()
    };
    for backends in [
        "method: direct",
        "method: nat, scheduler: wrr",
        "method: nat, persistence: 300s",
    ] {
        assert_eq!(chosen(backends), Engine::Nft, "{backends}");
    }
    for backends in [
        "method: tunnel",
        "method: nat, scheduler: wlc",
        "method: direct, flags: [ops]",
        "method: direct, persistence: 300s, netmask: 255.255.0.0",
    ] {
        assert_eq!(chosen(backends), Engine::Ipvs, "{backends}");
    }
}

#[test]
fn ignores_bom_crlf_and_comments() {
    let expected = accept(SMALL);
    assert_eq!(accept(&format!("\u{feff}{SMALL}")), expected);
    assert_eq!(accept(&SMALL.replace('\n', "\r\n")), expected);
    assert_eq!(accept(&format!("---\n{SMALL}...\n")), expected);
    let comments = "# one line of many\n".repeat(500);
    assert_eq!(
        accept(&format!(
            "{comments}{}",
            SMALL.replace('\n', &format!("\n{comments}"))
        )),
        expected
    );
}

#[test]
fn positions_are_correct_with_bom_crlf_and_multibyte_characters() {
    for (text, place) in [
        ("\u{feff}klusta: x\n", (1, 1)),
        ("# ü\r\nlink: unicast\r\nmac: nö\r\n", (3, 6)),
        ("secret_file: \"ключ\"\nlink: \"ü\"\n", (2, 7)),
    ] {
        let problems = parse("f", text).unwrap_err();
        let places: Vec<(usize, usize)> = problems.iter().map(|p| (p.line, p.column)).collect();
        assert!(places.contains(&place), "{places:?} of {text:?}");
    }
}

#[test]
fn accepts_quoted_and_unquoted_addresses() {
    for vips in [
        "[192.0.2.53, 2001:db8::53]",
        "[\"192.0.2.53\", '2001:db8::53']",
        "\n  - 192.0.2.53\n  - 2001:db8::53",
        "\n- \"192.0.2.53\"\n- 2001:0DB8:0:0::53",
    ] {
        let text = SMALL.replace("[192.0.2.53]", vips);
        assert_eq!(
            accept(&text).vips,
            [ip("192.0.2.53"), ip("2001:db8::53")],
            "{vips}"
        );
    }
}

#[test]
fn names_are_not_coerced_to_booleans_or_numbers() {
    let text = SMALL
        .replace("ns-ams", "no")
        .replace("ns1", "007")
        .replace("eth0", "off");
    let config = accept(&text);
    assert_eq!(config.cluster, "no");
    assert_eq!(config.hosts[0].name, "007");
    assert_eq!(config.hosts[0].interface, "off");
    assert_eq!(accept(&config.to_yaml()), config);
}

#[test]
fn expands_yaml_aliases() {
    let text = "\
cluster: x
secret_file: secret.key
vips: [192.0.2.53]
hosts:
  - { name: a, gossip: \"192.0.2.1:1\", interface: &wire bond0 }
  - { name: b, gossip: \"192.0.2.2:1\", interface: *wire }
";
    assert_eq!(accept(text).hosts[1].interface, "bond0");
}

#[test]
fn accepts_loopback_gossip_and_unusual_real_servers() {
    let text = "\
cluster: x
secret_file: /etc/onemac/secret.key
vips: [\"2001:db8::53\"]
hosts:
  - { name: a, gossip: \"127.0.0.1:1\", interface: veth0 }
  - { name: b, gossip: \"127.0.0.1:2\", interface: veth1, weight: 0 }
services:
  - { name: s, ports: [1, 100-200], backends: { method: nat, servers: [{ address: 2001:db8::1 }, { address: 2001:db8::1, port: 5 }] } }
  - { name: t, ports: [1, 150], protocols: [udp] }
  - { name: default, check: { type: tcp, port: 22, interval: 200ms } }
";
    let config = accept(text);
    assert_eq!(
        config.mac.to_string(),
        "02:bf:00:00:00:53",
        "from the IPv6 VIP"
    );
    assert_eq!(
        config.services[2].check[0].timeout,
        ms(200),
        "never above the interval"
    );
    assert_eq!(config.host("A").unwrap().name, "a");
    assert_eq!(config.host("c"), None);
}

#[test]
fn limits_are_inclusive() {
    let timing = |heartbeat: &str, lease: &str, drain: &str| {
        SMALL.replace(
            "hosts:",
            &format!(
                "timing: {{ heartbeat: {heartbeat}, lease: {lease}, drain_timeout: {drain} \
                 }}\nhosts:"
            ),
        )
    };
    accept(&timing("10ms", "50ms", "0s"));
    accept(&timing("10s", "60s", "24h"));
    assert!(parse("f", &timing("10ms", "49ms", "0s")).is_err());
    for slices in [16, 4096] {
        assert_eq!(
            accept(&SMALL.replace("hosts:", &format!("slices: {slices}\nhosts:"))).slices,
            slices
        );
    }
    let many: String = (1..=64)
        .map(|i| {
            format!(
                "  - {{ name: n{i}, gossip: \"192.0.2.{}:7946\", interface: eth0, weight: 100 }}\n",
                100 + i
            )
        })
        .collect();
    let head = SMALL.split("  - {").next().unwrap();
    assert_eq!(accept(&format!("{head}{many}")).hosts.len(), 64);
}

/// Hosts compare the printed config, so an unused key must not make the output differ between
/// versions.
#[test]
fn track_is_printed_only_when_not_default() {
    let printed = |line: &str| {
        let text = format!("{SMALL}services:\n  - name: dns\n    ports: [53]\n{line}");
        let config = parse("track.yaml", &text).unwrap();
        (config.services[0].track, config.to_yaml())
    };
    let without = printed("");
    assert!(!without.1.contains("track"), "{}", without.1);
    assert_eq!(printed("    track: auto\n"), without);
    for (word, track) in [
        ("always", Track::Always),
        ("sessions", Track::Sessions),
        ("never", Track::Never),
    ] {
        let (read, text) = printed(&format!("    track: {word}\n"));
        assert_eq!(read, track);
        assert!(text.contains(&format!("    track: {word}\n")), "{text}");
    }
}

/// Parses the given services as part of a config with three hosts and two VIPs.
fn services(services: &str) -> Vec<Service> {
    let text = with_services(services);
    let config = accept(&text);
    assert_eq!(accept(&config.to_yaml()), config, "{}", config.to_yaml());
    config.services
}

fn with_services(services: &str) -> String {
    format!(
        "cluster: c\nsecret_file: secret.key\nvips: [192.0.2.53, 192.0.2.54]\naffinity: network\nhosts:\n\
         - {{ name: ns1, gossip: \"192.0.2.11:7946\", interface: eth0 }}\n\
         - {{ name: Ns2, gossip: \"192.0.2.12:7946\", interface: eth0, weight: 5 }}\n\
         - {{ name: ns3, gossip: \"192.0.2.13:7946\", interface: eth0, weight: 0 }}\n\
         services:\n{services}"
    )
}

#[test]
fn service_hosts_keep_preference_order() {
    let read = services(
        "- { name: a, ports: [1], mode: single, preempt: true, hosts: [ns3, NS2] }\n\
         - { name: b, ports: [2], hosts: [ns2, { name: ns1, weight: 0 }, { name: ns3 }] }\n\
         - { name: c, ports: [3], hosts: [ns1, ns2, ns3], preempt: false }\n\
         - { name: d, ports: [4], hosts: [ns1, ns2, { name: ns3, weight: 0 }] }\n",
    );
    let host = |name: &str, weight| ServiceHost {
        name: name.into(),
        weight,
    };
    assert_eq!(
        read[0].hosts,
        [host("ns3", None), host("Ns2", None)],
        "spelt as in `hosts`"
    );
    assert!(read[0].preempt && !read[1].preempt && !read[2].preempt);
    assert_eq!(
        read[1].hosts,
        [host("Ns2", None), host("ns1", Some(0)), host("ns3", None)]
    );
    assert_eq!(
        read[2].hosts,
        [],
        "all in the definition's order is the same as none"
    );
    assert_eq!(
        read[3].hosts.len(),
        3,
        "a weight of its own stays, since weights change at run time"
    );
}

#[test]
fn service_affinity_defaults_to_cluster_affinity() {
    let read = services(
        "- { name: a, ports: [1] }\n\
         - { name: b, ports: [2], affinity: client-port, all_failed: silent }\n\
         - { name: c, ports: [3], affinity: network, all_failed: serve }\n",
    );
    let found: Vec<_> = read
        .iter()
        .map(|service| (service.affinity, service.all_failed))
        .collect();
    assert_eq!(
        found,
        [
            (Affinity::Network, AllFailed::Serve),
            (Affinity::ClientPort, AllFailed::Silent),
            (Affinity::Network, AllFailed::Serve)
        ]
    );
}

#[test]
fn ports_are_unique_per_vip() {
    let read = services(
        "- { name: a, ports: [53], vips: [192.0.2.54] }\n\
         - { name: b, ports: [53], vips: [192.0.2.53] }\n\
         - { name: c, ports: [54], vips: [192.0.2.54, 192.0.2.53] }\n",
    );
    assert_eq!(read[0].vips, [ip("192.0.2.54")]);
    assert_eq!(
        read[2].vips,
        Vec::<IpAddr>::new(),
        "all of them is the same as none"
    );
    for clash in ["[192.0.2.54]", "[192.0.2.53, 192.0.2.54]"] {
        let second = format!(
            "- {{ name: a, ports: [50-60], vips: [192.0.2.54] }}\n- {{ name: b, ports: [53], \
             vips: {clash} }}\n"
        );
        assert!(parse("f", &with_services(&second)).is_err(), "{clash}");
    }
}

#[test]
fn parses_every_check_type() {
    let read = |text: &str| {
        let read = services(&format!("- name: s\n  ports: [1]\n  check: {text}\n"));
        read.into_iter().next().unwrap().check.remove(0).kind
    };
    let tls = |name: Option<&str>| TlsOptions {
        name: name.map(Into::into),
        ..TlsOptions::default()
    };
    assert_eq!(read("{ type: tls }"), CheckKind::Tls { tls: tls(None) });
    assert_eq!(
        read("{ type: tls, host: ns.example.org, ca: ca.pem }"),
        CheckKind::Tls {
            tls: TlsOptions {
                ca: Some("ca.pem".into()),
                ..tls(Some("ns.example.org"))
            }
        }
    );
    for (host, name) in [
        ("www.example.org:8443", "www.example.org"),
        ("\"[2001:db8::1]:443\"", "2001:db8::1"),
        ("192.0.2.1", "192.0.2.1"),
    ] {
        let text = format!(
            "{{ type: https, host: {host}, verify: false, header: \"X-Id:  a: b \", body: \
             \"ok\\\"\" }}"
        );
        assert_eq!(
            read(&text),
            CheckKind::Http {
                tls: Some(TlsOptions {
                    verify: false,
                    ..tls(Some(name))
                }),
                path: "/".into(),
                host: Some(host.trim_matches('"').into()),
                status: Vec::new(),
                header: Some(("X-Id".into(), "a: b".into())),
                body: Some("ok\"".into()),
                digest: None,
            }
        );
    }
    for (text, statuses) in [
        ("200", vec![200..=200]),
        ("200-299", vec![200..=299]),
        ("[204, 300-399]", vec![204..=204, 300..=399]),
    ] {
        let CheckKind::Http { status, .. } = read(&format!("{{ type: http, status: {text} }}"))
        else {
            panic!()
        };
        assert_eq!(status, statuses);
    }
    assert_eq!(
        read("{ type: dns, query: v6.example.org, record: AAAA, answer: \"2001:DB8:0::1\" }"),
        CheckKind::Dns {
            query: "v6.example.org".into(),
            random_label: false,
            record: RecordType::Aaaa,
            rcode: vec![Rcode::NoError],
            answer: Some("2001:db8::1".into()),
        }
    );
    assert_eq!(
        read("{ type: dns, query: no.example.org, rcode: [NXDOMAIN, REFUSED] }"),
        CheckKind::Dns {
            query: "no.example.org".into(),
            random_label: false,
            record: RecordType::A,
            rcode: vec![Rcode::NxDomain, Rcode::Refused],
            answer: None
        }
    );
    assert_eq!(read("{ type: smtp }"), CheckKind::Smtp { host: None });
    assert_eq!(
        read("{ type: smtp, host: mx.example.org }"),
        CheckKind::Smtp {
            host: Some("mx.example.org".into())
        }
    );
    assert_eq!(
        read("{ type: exec, command: [/bin/sh, -c, \"a\\n\\tb\", 80, \"\"], user: nobody }"),
        CheckKind::Exec {
            command: ["/bin/sh", "-c", "a\n\tb", "80", ""].map(Into::into).into(),
            user: Some("nobody".into()),
        }
    );
    let default =
        services("- { name: default, check: { type: exec, command: [/bin/true], user: 65534 } }\n");
    assert_eq!(default[0].check[0].port, None, "a command needs no port");
}

#[test]
fn user_may_name_a_group() {
    for user in ["app:staff", "0:33", "root:ssl-cert"] {
        let service = &services(&format!(
            "- {{ name: db, ports: [1], mode: single, \
             check: {{ type: exec, command: [/bin/true], user: {user} }}, \
             role_hooks: [{{ when: [active], command: [/bin/true], user: {user} }}] }}\n"
        ))[0];

        let expected = CheckKind::Exec {
            command: vec!["/bin/true".into()],
            user: Some(user.into()),
        };
        assert_eq!(service.check[0].kind, expected);
        assert_eq!(service.role_hooks[0].user.as_deref(), Some(user));
    }
}

#[test]
fn healthy_interval_is_optional_and_may_equal_the_interval() {
    for (keys, expected) in [
        ("interval: 2s", None),
        ("healthy_interval: 15s", Some(ms(15_000))),
        ("interval: 2s, healthy_interval: 2s", Some(ms(2000))),
    ] {
        let entry = format!("- {{ name: web, ports: [80], check: {{ type: tcp, {keys} }} }}\n");
        let check = &services(&entry)[0].check[0];

        assert_eq!(check.healthy_interval, expected);
        assert_eq!(check.to_yaml().contains("healthy"), expected.is_some());
    }
}

#[test]
fn parses_ipv4_and_ipv6_persistence_masks() {
    let masked = |mask: &str| {
        let text = format!(
            "{}services:\n- name: s\n  ports: [1]\n  backends: {{ method: nat, persistence: 1s, netmask: {mask}, servers: [{{ address: local }}] }}\n",
            SMALL.replace("[192.0.2.53]", "[192.0.2.53, 2001:db8::53]")
        );
        let config = parse("f", &text).ok()?;
        assert_eq!(accept(&config.to_yaml()), config);
        config.services[0].backends.as_ref()?.netmask
    };
    assert_eq!(masked("255.255.255.255"), Some(Netmask::V4(32)));
    assert_eq!(masked("128.0.0.0"), Some(Netmask::V4(1)));
    assert_eq!(masked("64"), Some(Netmask::V6(64)));
    for wrong in [
        "0.0.0.0",
        "255.0.255.0",
        "0.0.0.255",
        "0",
        "129",
        "+64",
        "064",
        "/24",
    ] {
        assert_eq!(masked(wrong), None, "{wrong}");
    }
}

#[test]
fn follower_inherits_settings_without_printing_them() {
    let text = format!(
        "{}services:\n  - {{ name: default, follows: vpn }}\n  - {{ name: vpn, ports: [1194], protocols: [udp], mode: single, hosts: [ns2, ns1] }}\n\
         \x20 - {{ name: web, ports: [80] }}\n  - {{ name: ftp, ports: [21], follows: web }}\n",
        TWO_HOSTS
    );
    let config = accept(&text);
    let [rest, vpn, web, ftp] = &config.services[..] else {
        panic!("{config:?}")
    };
    assert_eq!((rest.mode, &rest.hosts), (vpn.mode, &vpn.hosts));
    assert_eq!((ftp.mode, ftp.affinity), (web.mode, web.affinity));
    let printed = config.to_yaml();
    assert!(
        printed.contains("  - name: default\n    follows: vpn\n  - name: vpn"),
        "{printed}"
    );
    assert_eq!(accept(&printed), config);
}

#[test]
fn quoted_string_may_continue_on_indented_lines() {
    let check = |command: &str| {
        let service = "services:\n- name: web\n  ports: [\n    80\n  ]\n  check:\n    type: exec";
        accept(&format!("{SMALL}{service}\n    command:{command}\n"))
    };
    let on_one_line = check(" [/bin/sh, -c, 'a b']");

    for command in [
        "\n    - /bin/sh\n    - -c\n    - 'a\n     b'",
        " &anchor\n    - /bin/sh\n    - -c\n    - \"a\n     b\"",
        " &anchor\n      - /bin/sh\n      - -c\n      - \"a\r\n       b\"",
        " [/bin/sh, -c, 'a\n     b']",
        "\n    - /bin/sh\n    - -c\n    - # comment\n      'a\n      b'",
        "\n    - /bin/sh\n    - -c\n    - \"a \\\nb\"",
    ] {
        assert_eq!(check(command), on_one_line, "{command}");
    }

    let closed_below_the_dash = "\n    - /bin/sh\n    - '\n      a\n    '";
    assert_eq!(check(closed_below_the_dash), check(" [/bin/sh, ' a ']"));

    let folded_name = SMALL.replace("secret.key", "\"secret\\\n .key\"");
    assert_eq!(accept(&folded_name), accept(SMALL));
}
