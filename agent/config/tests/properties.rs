//! Property tests. Printed configs must round-trip, and no input may cause a panic or exceed the resource limits.

#![allow(clippy::unwrap_used, reason = "a test may stop at the first surprise")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use onemac_config::{
    Affinity, AllFailed, Backends, BytePattern, Check, CheckKind, ClusterConfig, ConnectionSync, Engine,
    Flag, Gateway, Host, IpvsTimeouts, Keyword, Link, MAX_TEXT_BYTES, MacAddr, Method, Metrics, Mode,
    Netmask, Partition, PortRange, Portless, Protocol, Quorum, Rcode, RecordType, Scheduler, Server,
    ServerAddress, Service, ServiceHost, SorryServer, Timing, TlsOptions, Track, Tunnel, Xdp, parse,
};
use proptest::collection::{btree_map, btree_set, vec};
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;

fn keyword<W: Keyword>() -> impl Strategy<Value = W> {
    select(W::ALL)
}

fn millis(range: std::ops::RangeInclusive<u64>) -> impl Strategy<Value = Duration> {
    range.prop_map(Duration::from_millis)
}

fn address() -> impl Strategy<Value = IpAddr> {
    // Avoid all special-purpose address ranges.
    let v4 = (0x0b00_0000_u32..0x7f00_0000).prop_map(|bits| IpAddr::V4(Ipv4Addr::from_bits(bits)));
    let v6 = any::<u64>()
        .prop_map(|low| IpAddr::V6(Ipv6Addr::from_bits((0x2001_0db8_u128 << 96) | u128::from(low))));
    prop_oneof![v4, v6]
}

/// Generates hosts with unique names and addresses in a single family, and at least one non-zero weight.
fn hosts() -> BoxedStrategy<Vec<Host>> {
    let host = ("[!-~&&[^/:@%\"\\\\*]]{1,15}", 1..=u16::MAX, 0..=100_u8);
    (btree_map("[a-z0-9]([a-z0-9-]{0,20}[a-z0-9])?(\\.[a-z0-9]{1,20})?", host, 1..9), any::<bool>())
        .prop_map(|(hosts, v4)| {
            let mut hosts: Vec<Host> = hosts
                .into_iter()
                .enumerate()
                .map(|(i, (name, (interface, port, weight)))| {
                    let i = u16::try_from(i).unwrap();
                    let ip = if v4 {
                        IpAddr::V4(Ipv4Addr::new(10, 0, 0, u8::try_from(i + 1).unwrap()))
                    } else {
                        IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, i + 1))
                    };
                    let reserved =
                        ["lo", ".", "..", "all", "default", "onemac0"].contains(&interface.as_str());
                    let interface = if reserved { "eth0".to_owned() } else { interface };
                    Host {
                        name,
                        gossip: SocketAddr::new(ip, port),
                        interface,
                        weight,
                        accept_apply: port % 2 == 0,
                    }
                })
                .collect();
            hosts[0].weight = hosts[0].weight.max(1);
            hosts
        })
        .boxed()
}

fn line_of_text() -> impl Strategy<Value = String> {
    "[^\\p{Cc}]{1,40}"
}

fn tls() -> BoxedStrategy<TlsOptions> {
    let path = || "\\PC{0,20}[^\\pC\\pZ]".prop_map(PathBuf::from);
    let trust = prop_oneof![
        Just(TlsOptions { verify: false, ..TlsOptions::default() }),
        option::of(path()).prop_map(|ca| TlsOptions { ca, ..TlsOptions::default() }),
    ];
    let client =
        (path(), option::of(path())).prop_map(|(cert, key)| onemac_config::ClientCertificate { cert, key });
    (trust, option::of(client)).prop_map(|(trust, client)| TlsOptions { client, ..trust }).boxed()
}

fn http_check() -> BoxedStrategy<CheckKind> {
    let header = ("[a-zA-Z0-9-]{1,10}", "[!-~]([ -~]{0,20}[!-~])?");
    let host = option::of(("[a-zA-Z0-9_-]{1,20}(\\.[a-zA-Z0-9_-]{1,20})?", option::of(1..=u16::MAX)));
    let body = (option::of(line_of_text()), option::of("[0-9a-f]{32}"));
    let demanded = (vec((100..600_u16, 0..50_u16), 0..3), option::of(header), body);
    (option::of(tls()), "/[!-~]{0,30}", host, demanded)
        .prop_map(|(tls, path, host, (status, header, (body, digest)))| {
            let name = host.as_ref().map(|(name, _)| name.clone());
            let host = host.map(|(name, port)| port.map_or(name.clone(), |port| format!("{name}:{port}")));
            let tls = tls.map(|tls| TlsOptions { name, ..tls });
            let status = status.into_iter().map(|(first, more)| first..=(first + more).min(599)).collect();
            CheckKind::Http { tls, path, host, status, header, body, digest }
        })
        .boxed()
}

fn dns_check() -> BoxedStrategy<CheckKind> {
    let query = prop_oneof!["[a-zA-Z0-9_-]{1,63}(\\.[a-zA-Z0-9_-]{1,63}){0,2}\\.?", Just(".".to_owned())];
    let answer = option::of((address(), line_of_text()));
    (query, keyword::<RecordType>(), vec(keyword::<Rcode>(), 1..3), answer)
        .prop_map(|(query, record, rcode, answer)| {
            let answer =
                answer.filter(|_| rcode == [Rcode::NoError]).map(|(address, text)| match (record, address) {
                    (RecordType::A, IpAddr::V4(v4)) => v4.to_string(),
                    (RecordType::A, IpAddr::V6(_)) => "192.0.2.1".to_owned(),
                    (RecordType::Aaaa, IpAddr::V6(v6)) => v6.to_string(),
                    (RecordType::Aaaa, IpAddr::V4(_)) => "2001:db8::1".to_owned(),
                    _ => text,
                });
            CheckKind::Dns { query, record, rcode, answer }
        })
        .boxed()
}

fn command() -> BoxedStrategy<Vec<String>> {
    ("/[!-~]{0,20}[!-.0-~]", vec("[^\\p{Cc}]{0,20}|[ -~\n\t]{0,20}", 0..4))
        .prop_map(|(program, mut words)| {
            words.insert(0, program);
            words
        })
        .boxed()
}

fn check_kind() -> BoxedStrategy<CheckKind> {
    let name = || option::of("[a-zA-Z0-9_-]{1,20}(\\.[a-zA-Z0-9_-]{1,20})?");
    prop_oneof![
        Just(CheckKind::Tcp),
        (name(), tls()).prop_map(|(name, tls)| CheckKind::Tls { tls: TlsOptions { name, ..tls } }),
        http_check(),
        dns_check(),
        ("([0-9a-f]{2}){0,9}", option::of("([0-9a-fx]{2}){0,9}")).prop_map(|(send, reply)| CheckKind::Udp {
            send: BytePattern::parse(&send).unwrap(),
            reply: reply.map(|reply| BytePattern::parse(&reply).unwrap()),
        }),
        name().prop_map(|host| CheckKind::Smtp { host }),
        (command(), option::of("[a-zA-Z0-9_][a-zA-Z0-9_.$-]{0,20}"))
            .prop_map(|(command, user)| CheckKind::Exec { command, user }),
    ]
    .boxed()
}

fn check(of_servers: bool) -> BoxedStrategy<Check> {
    (
        check_kind(),
        option::of(1..=u16::MAX),
        100..3_600_000_u64,
        10..3_600_000_u64,
        1..=100_u8,
        1..=100_u8,
        any::<bool>(),
    )
        .prop_map(move |(kind, port, interval, timeout, fall, rise, feedback)| Check {
            role: false,
            active_only: false,
            start_period: Duration::from_secs(30),
            feedback: feedback
                && of_servers
                && matches!(kind, CheckKind::Http { .. } | CheckKind::Exec { .. }),
            port: match kind {
                CheckKind::Exec { .. } => None,
                _ if !of_servers => Some(port.unwrap_or(1)),
                _ => port,
            },
            kind,
            interval: Duration::from_millis(interval),
            timeout: Duration::from_millis(timeout),
            fall,
            rise,
        })
        .boxed()
}

fn server_address() -> impl Strategy<Value = ServerAddress> {
    prop_oneof![9 => address().prop_map(ServerAddress::Ip), 1 => Just(ServerAddress::Local)]
}

/// Generates distinct real servers. Those that are incompatible with the VIPs are filtered out later.
fn servers() -> BoxedStrategy<Vec<Server>> {
    let own = option::weighted(0.2, check(true));
    let one = (option::of(1..=u16::MAX), any::<u16>(), 0..=0x7fff_ffff_u32, any::<u32>(), own);
    btree_map(server_address(), one, 1..6)
        .prop_map(|servers| {
            let server = |(address, (port, weight, u_threshold, lower, check)): (_, (_, _, u32, u32, _))| {
                let l_threshold = lower.checked_rem(u_threshold).unwrap_or(0);
                Server { address, port, weight, u_threshold, l_threshold, check }
            };
            servers.into_iter().map(server).collect()
        })
        .boxed()
}

fn backends(vips: Vec<IpAddr>) -> BoxedStrategy<Backends> {
    let words = (
        keyword::<Method>(),
        keyword::<Engine>(),
        keyword::<Scheduler>(),
        btree_set(keyword::<Flag>(), 0..4),
    );
    let persistence = (
        option::of((1..=86_400_u64).prop_map(Duration::from_secs)),
        option::of(prop_oneof![(1..=32_u8).prop_map(Netmask::V4), (1..=128_u8).prop_map(Netmask::V6)]),
    );
    let gateway = option::of(
        (address(), "[a-z]{1,8}[0-9]").prop_map(|(address, interface)| Gateway { address, interface }),
    );
    let sorry = option::of((server_address(), option::of(1..=u16::MAX)))
        .prop_map(|sorry| sorry.map(|(address, port)| SorryServer { address, port }));
    let rest = (
        option::of(1..=u32::MAX),
        any::<(bool, u16)>(),
        option::of(millis(1_000..=3_600_000)),
        option::of(address()),
    );
    (words, persistence, gateway, sorry, rest, servers(), option::of(check(true)))
        .prop_filter_map(
            "no usable server",
            move |(
                words,
                (persistence, netmask),
                gateway,
                sorry,
                (fwmark, (snat, quorum), slow_start, test_client),
                servers,
                check,
            )| {
                let (method, engine, scheduler, flags) = words;
                let tunnel =
                    [Tunnel::Ipip, Tunnel::Gre, Tunnel::Gue { port: quorum | 1 }][usize::from(quorum % 3)];
                let family = |v4: bool| vips.iter().any(|vip| vip.is_ipv4() == v4);
                let usable = |address: &ServerAddress| match address {
                    ServerAddress::Local => true,
                    ServerAddress::Ip(ip) => !vips.contains(ip) && family(ip.is_ipv4()),
                };
                let mut servers: Vec<Server> =
                    servers.into_iter().filter(|server| usable(&server.address)).collect();
                servers.first_mut()?.weight |= 1;
                let hashes = matches!(scheduler, Scheduler::Sh | Scheduler::Mh);
                Some(Backends {
                    method,
                    tunnel: if method == Method::Tunnel { tunnel } else { Tunnel::Ipip },
                    engine: if method == Method::Tunnel { Engine::Auto } else { engine },
                    scheduler,
                    flags: flags.into_iter().filter(|flag| hashes || !flag.as_str().contains('h')).collect(),
                    persistence,
                    netmask: netmask
                        .filter(|mask| persistence.is_some() && family(matches!(mask, Netmask::V4(_)))),
                    fwmark,
                    gateway: gateway.filter(|gateway| !vips.contains(&gateway.address)),
                    snat: snat && method == Method::Nat,
                    test_client: test_client
                        .filter(|client| method == Method::Nat && !snat && !vips.contains(client)),
                    quorum: match quorum % 3 {
                        0 => Quorum::Weight {
                            weight: u32::from(quorum) + 1,
                            hysteresis: u32::from(quorum) / 2,
                        },
                        _ => Quorum::Servers(quorum % u16::try_from(servers.len()).unwrap() + 1),
                    },
                    sorry: sorry.filter(|sorry| usable(&sorry.address)),
                    slow_start,
                    inhibit_on_failure: quorum % 5 > 0,
                    servers,
                    check,
                })
            },
        )
        .boxed()
}

/// Returns the picked addresses in their original order, or an empty list if all are picked.
fn some_of(vips: &[IpAddr], picked: &[prop::sample::Index]) -> Vec<IpAddr> {
    let picked: BTreeSet<usize> = picked.iter().map(|index| index.index(vips.len())).collect();
    if picked.len() == vips.len() { Vec::new() } else { picked.into_iter().map(|i| vips[i]).collect() }
}

/// Assigns each service a subset of the hosts in arbitrary order, some with weights, and never only hosts with weight
/// 0.
fn choose_hosts(
    services: &mut [Service],
    hosts: &[Host],
    choices: &[Vec<(prop::sample::Index, Option<u8>)>],
) {
    for (service, choice) in services.iter_mut().zip(choices) {
        let mut taken = BTreeSet::new();
        for (index, weight) in choice {
            let host = &hosts[index.index(hosts.len())];
            if taken.insert(host.name.clone()) {
                let weight = weight.filter(|_| service.mode != Mode::Single).map(|weight| weight.min(100));
                service.hosts.push(ServiceHost { name: host.name.clone(), weight });
            }
        }
        let own = |name: &str| hosts.iter().find(|host| host.name == name).map(|host| host.weight);
        // A host's own weight of 0 applies to every service.
        let nobody = service.hosts.iter().all(|host| host.weight == Some(0) || own(&host.name) == Some(0));
        let same = service.hosts.iter().all(|host| host.weight.is_none())
            && service.hosts.iter().map(|host| &host.name).eq(hosts.iter().map(|host| &host.name));
        if nobody || same {
            service.hosts.clear();
        }
    }
}

/// Generates services whose port ranges come from a single sorted set, so that they never overlap.
fn services(vips: Vec<IpAddr>) -> BoxedStrategy<Vec<Service>> {
    let protocols = btree_set(keyword::<Protocol>(), 1..3);
    let words =
        (keyword::<Mode>(), keyword::<Track>(), keyword::<Affinity>(), keyword::<AllFailed>(), any::<bool>());
    let own_vips = vec(any::<prop::sample::Index>(), 0..4).prop_map({
        let vips = vips.clone();
        move |picked| some_of(&vips, &picked)
    });
    let one = (protocols, words, own_vips, vec(check(false), 0..3), option::of(backends(vips)));
    let names = btree_map("[a-z0-9-]{1,32}", one, 0..5);
    (names, btree_set(1..=u16::MAX, 20), any::<bool>())
        .prop_map(|(names, ports, with_default)| {
            let ports: Vec<u16> = ports.into_iter().collect();
            let mut ranges =
                ports.chunks(2).map(|pair| PortRange { first: pair[0], last: pair[pair.len() - 1] });
            let mut services: Vec<Service> = names
                .into_iter()
                .filter(|(name, _)| name != "default")
                .map(
                    |(
                        name,
                        (protocols, (mode, track, affinity, all_failed, preempt), vips, check, backends),
                    )| {
                        Service {
                            name,
                            ports: ranges.by_ref().take(2).collect(),
                            protocols: protocols.into_iter().collect(),
                            portless: Vec::new(),
                            mode,
                            hosts: Vec::new(),
                            preempt: preempt && mode == Mode::Single,
                            preempt_delay: (preempt
                                && mode == Mode::Single
                                && all_failed == AllFailed::Serve
                                && backends.is_none())
                            .then_some(Duration::from_secs(60)),
                            affinity,
                            cut_connections: preempt && mode == Mode::Single,
                            follows: None,
                            track_interfaces: Vec::new(),
                            addresses: Vec::new(),
                            role_hooks: Vec::new(),
                            track,
                            vips,
                            all_failed,
                            check: check.into_iter().take(if backends.is_some() { 1 } else { 3 }).collect(),
                            backends,
                        }
                    },
                )
                .collect();
            let mut marks = BTreeSet::new();
            for service in &mut services {
                if let Some(backends) = &mut service.backends {
                    // The backends were generated for the full set of VIPs.
                    service.vips.clear();
                    backends.fwmark = backends.fwmark.filter(|mark| marks.insert(*mark));
                }
            }
            if with_default && let Some(last) = services.last_mut() {
                last.name = "default".to_owned();
                last.ports.clear();
                last.protocols.clear();
                last.vips.clear();
                last.cut_connections = false;
            }
            let takes_more = |service: &&mut Service| {
                !service.ports.is_empty()
                    && service.backends.is_none()
                    && service.affinity != Affinity::ClientPort
            };
            if let Some(service) = services.iter_mut().find(takes_more) {
                service.portless = vec![Portless::Esp, Portless::Gre];
            }
            services
        })
        .boxed()
}

fn mac(link: Link) -> impl Strategy<Value = MacAddr> {
    any::<[u8; 6]>().prop_map(move |mut octets| {
        match link {
            Link::Unicast | Link::Relay => octets[0] = octets[0] & 0xfe | 2,
            Link::Multicast => octets[0] = octets[0] & 0x7f & !0x30 | 3,
            Link::Igmp => octets[..4].copy_from_slice(&[1, 0, 0x5e, 0x7f]),
        }
        MacAddr::new(octets)
    })
}

fn timing() -> BoxedStrategy<Timing> {
    (10..=10_000_u64)
        .prop_flat_map(|heartbeat| {
            (Just(Duration::from_millis(heartbeat)), millis(heartbeat * 5..=60_000), millis(0..=86_400_000))
        })
        .prop_flat_map(|times| {
            (Just(times), millis(0..=600_000), proptest::option::of(millis(0..=86_400_000)))
        })
        .prop_map(|((heartbeat, lease, drain_timeout), reset_after, stop_timeout)| {
            let timing = Timing { heartbeat, lease, drain_timeout, reset_after, stop_timeout: None };
            Timing { stop_timeout: stop_timeout.filter(|value| *value != timing.stop_timeout()), ..timing }
        })
        .boxed()
}

/// Top-level keys that are independent of all others.
type Extras = (Option<Metrics>, Xdp, Vec<String>, Option<ConnectionSync>, Option<IpvsTimeouts>);

fn extras() -> BoxedStrategy<Extras> {
    let metrics = option::of(
        (address(), 1..=u16::MAX).prop_map(|(ip, port)| Metrics { listen: SocketAddr::new(ip, port) }),
    );
    let sync = option::of(
        ("[a-z][a-z0-9.]{0,10}[0-9]", 1..=u8::MAX)
            .prop_map(|(interface, id)| ConnectionSync { interface, id }),
    );
    let timeout = || option::of((1..=1_728_000_u64).prop_map(Duration::from_secs));
    let timeouts = (timeout(), timeout(), timeout())
        .prop_map(|(tcp, tcpfin, udp)| IpvsTimeouts { tcp, tcpfin, udp })
        .prop_map(|timeouts| Some(timeouts).filter(|timeouts| *timeouts != IpvsTimeouts::default()));
    (metrics, keyword::<Xdp>(), prop_oneof![Just(Vec::new()), command()], sync, timeouts).boxed()
}

/// Returns a valid prefix length for this VIP for about half of the values of `choice`, and `None` for the rest.
fn prefix(vip: IpAddr, choice: u32) -> Option<(IpAddr, u8)> {
    (choice > 256).then_some((vip, if vip.is_ipv4() { 31 } else { 64 }))
}

fn config() -> impl Strategy<Value = ClusterConfig> {
    let vips =
        btree_set(address(), 1..6).prop_map(|vips: BTreeSet<IpAddr>| vips.into_iter().collect::<Vec<_>>());
    (vips, keyword::<Link>())
        .prop_flat_map(|(vips, link)| (Just(vips.clone()), Just(link), mac(link), services(vips)))
        .prop_flat_map(|(vips, link, mac, services)| {
            (
                ("[a-z0-9-]{1,32}", "\\PC{0,40}[^\\pC\\pZ]"),
                (4..=12_u32).prop_map(|power| 1 << power),
                (keyword::<Affinity>(), keyword::<Partition>()),
                timing(),
                hosts(),
                vec(vec((any::<prop::sample::Index>(), option::of(0..=100_u8)), 0..4), 5),
                extras(),
            )
                .prop_map(move |(names, slices, words, timing, hosts, choices, extras)| {
                    let mut services = services.clone();
                    choose_hosts(&mut services, &hosts, &choices);
                    ClusterConfig {
                        cluster: names.0,
                        secret_file: names.1.into(),
                        vips: vips.clone(),
                        vip_prefixes: vips.iter().step_by(2).filter_map(|vip| prefix(*vip, slices)).collect(),
                        mac,
                        link,
                        slices,
                        affinity: words.0,
                        partition: words.1,
                        router: extras.4.is_some(),
                        timing,
                        metrics: extras.0,
                        sync: extras.3,
                        ipvs_timeouts: extras.4,
                        xdp: extras.1,
                        on_event: extras.2,
                        hosts,
                        services,
                    }
                })
        })
        .prop_filter("a VIP that is a host's address", |config| {
            !config.hosts.iter().any(|host| config.vips.contains(&host.gossip.ip()))
        })
}

/// The specification's example, used as a base for mutations.
const CONTRACT: &str = include_str!("contract.yaml");

proptest! {
    #[test]
    fn printed_config_round_trips(mut config in config()) {
        // Settings that are valid on their own may conflict with each other.
        while let Some((key, _)) = config.contradictions().into_iter().next() {
            let service = key.strip_prefix("services[").and_then(|key| key.split_once(']'));
            match (&*key, service) {
                ("link", _) => config.link = Link::Unicast,
                (_, Some((place, _))) => drop(config.services.remove(place.parse().unwrap())),
                ("sync", _) => config.sync = None,
                ("ipvs_timeouts", _) => config.ipvs_timeouts = None,
                ("router", _) => config.router = false,
                _ => panic!("nothing takes the contradiction at `{key}` away"),
            }
        }
        let text = config.to_yaml();
        prop_assert!(crate::validator::accepts(&crate::validator::to_json(&text)), "the JSON Schema rejects:\n{}", text);
        match parse("printed", &text) {
            Ok(read) => prop_assert_eq!(read, config),
            Err(problems) => prop_assert!(false, "{}\n{}", problems, text),
        }
    }

    #[test]
    fn arbitrary_text_does_not_panic(text in "\\PC{0,300}|[ -~\n\t]{0,300}") {
        assert_problems_are_well_formed(&text);
    }

    #[test]
    fn random_yaml_tokens_do_not_panic(
        tokens in vec(select(vec![
            "cluster", "vips", "hosts", "services", "timing", ": ", "- ", "\n", "\n  ", "\n    ", "[", "]",
            "{", "}", ", ", "&a ", "*a", "!!str ", "\"", "'", "|", ">", "? ", "~", "192.0.2.1", "::1", "#",
            "<<", "---\n", "...\n", "\t", "\u{feff}", "\r\n", "%YAML 1.2\n", "1024", "100ms",
        ]), 0..60)
    ) {
        assert_problems_are_well_formed(&tokens.concat());
    }

    #[test]
    fn mutated_config_does_not_panic(
        cuts in vec((any::<prop::sample::Index>(), 0..20_usize, "[ -~\n\t\u{fc}]{0,8}"), 1..4)
    ) {
        let mut text: Vec<char> = CONTRACT.chars().collect();
        for (at, length, patch) in cuts {
            let at = at.index(text.len());
            let end = (at + length).min(text.len());
            text.splice(at..end, patch.chars());
        }
        assert_problems_are_well_formed(&text.into_iter().collect::<String>());
    }
}

/// Duplicating a line repeats a key, name, address or port, which must be reported as an error.
#[test]
fn rejects_duplicated_lines() {
    for i in 0..CONTRACT.lines().count() {
        let mut lines: Vec<&str> = CONTRACT.lines().collect();
        lines.insert(i, lines[i]);
        assert!(parse("f", &lines.join("\n")).is_err(), "{}", lines[i]);
    }
}

/// Parses the text and asserts that every problem points into the file and is safe to print on a terminal.
fn assert_problems_are_well_formed(text: &str) {
    let Err(problems) = parse("f", text) else { return };
    assert!(problems.len() > 0);
    let mut last = (0, 0);
    for problem in &problems {
        assert!((problem.line, problem.column) >= last, "{problems}");
        last = (problem.line, problem.column);
        assert!(problem.line >= 1 && problem.column >= 1, "{problem}");
        assert!(problem.line <= text.matches(['\n', '\r']).count() + 1, "{problem}\n{text:?}");
    }
    for problem in &problems {
        assert!(problem.message().chars().count() < 600, "{}", problem.message());
    }
    let told = problems.to_string();
    assert!(!told.chars().any(|c| c.is_control() && c != '\n'), "{told:?}");
}

/// Tests inputs that are designed to be expensive. The limits apply to the text size, the number of nodes after alias
/// expansion and the nesting depth, rather than to time. Without them, each input would take minutes or overflow the
/// stack.
#[test]
fn yaml_bombs_hit_resource_limits() {
    let mut bombs: BTreeMap<&str, String> = BTreeMap::new();
    let levels = |last: char| -> String {
        ('b'..=last)
            .map(|c| format!("{c}: &{c} [{}]\n", vec![format!("*{}", char::from(c as u8 - 1)); 10].join(",")))
            .collect()
    };
    bombs.insert("aliases", format!("a: &a [x,x,x,x,x,x,x,x,x,x]\n{}", levels('z')));
    bombs.insert("flow nesting", "[".repeat(500_000));
    bombs.insert("mapping nesting", "{a: ".repeat(200_000));
    bombs.insert("block nesting", "- ".repeat(500_000));
    bombs.insert("stairs", (0..1000).map(|i| format!("{}a:\n", " ".repeat(i))).collect());
    bombs.insert(
        "nested anchors",
        (0..30).map(|i| format!("{}- &a{i}\n", " ".repeat(i))).collect::<String>()
            + &" ".repeat(40)
            + "["
            + &"x,".repeat(50_000)
            + "]",
    );
    bombs.insert(
        "alias chain",
        "a:\n- &a0 x\n".to_owned()
            + &(1..20_000).map(|i| format!("- &a{i} [*a{}]\n", i - 1)).collect::<String>(),
    );
    bombs.insert("too large", "#".repeat(MAX_TEXT_BYTES + 1));
    bombs.insert("too many values", format!("vips: [{}]", "x,".repeat(200_000)));
    for (name, text) in bombs {
        let problems = parse("bomb", &text).unwrap_err();
        let told = problems.to_string();
        assert!(
            ["at most", "reasonable size", "nested 32 deep"].iter().any(|budget| told.contains(budget)),
            "{name}: {told:.300}"
        );
        assert_eq!(problems.len(), 1, "{name}: nothing is read past a spent budget");
    }
}

/// Very large inputs that stay within all limits are parsed completely.
#[test]
fn report_of_large_invalid_input_is_bounded() {
    let keys: String = (0..30_000).map(|i| format!("key{i}: x\n")).collect();
    assert_eq!(parse("f", &keys).unwrap_err().len(), 100 + 1, "the first errors, and a line about the rest");
    let long = format!("cluster: {}\n", "x".repeat(1_000_000));
    assert!(parse("f", &long).unwrap_err().to_string().len() < 2_000, "values and lines are cut");
}
