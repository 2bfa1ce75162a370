//! Generates valid configs, and tests that each is read back unchanged after it has been printed.

#![allow(clippy::unwrap_used, reason = "a test may stop at the first surprise")]

mod backends;
mod checks;
mod services;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use onemac_config::{
    Affinity, ClusterConfig, ConnectionSync, Host, IpvsTimeouts, Keyword, Link, MacAddr, Metrics,
    Partition, Timing, Xdp, parse,
};
use proptest::collection::{btree_map, btree_set, vec};
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;

use self::checks::command;
use self::services::{choose_hosts, services};

fn keyword<W: Keyword>() -> impl Strategy<Value = W> {
    select(W::ALL)
}

fn millis(range: std::ops::RangeInclusive<u64>) -> impl Strategy<Value = Duration> {
    range.prop_map(Duration::from_millis)
}

fn address() -> impl Strategy<Value = IpAddr> {
    // Avoid all special-purpose address ranges.
    let v4 = (0x0b00_0000_u32..0x7f00_0000).prop_map(|bits| IpAddr::V4(Ipv4Addr::from_bits(bits)));
    let v6 = any::<u64>().prop_map(|low| {
        IpAddr::V6(Ipv6Addr::from_bits(
            (0x2001_0db8_u128 << 96) | u128::from(low),
        ))
    });
    prop_oneof![v4, v6]
}

/// Generates hosts with unique names and addresses in a single family, and at least one non-zero
/// weight.
fn hosts() -> BoxedStrategy<Vec<Host>> {
    let host = ("[!-~&&[^/:@%\"\\\\*]]{1,15}", 1..=u16::MAX, 0..=100_u8);
    (
        btree_map(
            "[a-z0-9]([a-z0-9-]{0,20}[a-z0-9])?(\\.[a-z0-9]{1,20})?",
            host,
            1..9,
        ),
        any::<bool>(),
    )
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
                    let reserved = ["lo", ".", "..", "all", "default", "onemac0"]
                        .contains(&interface.as_str());
                    let interface = if reserved {
                        "eth0".to_owned()
                    } else {
                        interface
                    };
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
            (
                Just(Duration::from_millis(heartbeat)),
                millis(heartbeat * 5..=60_000),
                millis(0..=86_400_000),
            )
        })
        .prop_flat_map(|times| {
            (
                Just(times),
                millis(0..=600_000),
                proptest::option::of(millis(0..=86_400_000)),
            )
        })
        .prop_map(
            |((heartbeat, lease, drain_timeout), reset_after, stop_timeout)| {
                let timing = Timing {
                    heartbeat,
                    lease,
                    drain_timeout,
                    reset_after,
                    stop_timeout: None,
                };
                Timing {
                    stop_timeout: stop_timeout.filter(|value| *value != timing.stop_timeout()),
                    ..timing
                }
            },
        )
        .boxed()
}

/// Top-level keys that are independent of all others.
type Extras = (
    Option<Metrics>,
    Xdp,
    Vec<String>,
    Option<ConnectionSync>,
    Option<IpvsTimeouts>,
);

fn extras() -> BoxedStrategy<Extras> {
    let metrics = option::of((address(), 1..=u16::MAX).prop_map(|(ip, port)| Metrics {
        listen: SocketAddr::new(ip, port),
    }));
    let sync = option::of(
        ("[a-z][a-z0-9.]{0,10}[0-9]", 1..=u8::MAX)
            .prop_map(|(interface, id)| ConnectionSync { interface, id }),
    );
    let timeout = || option::of((1..=1_728_000_u64).prop_map(Duration::from_secs));
    let timeouts = (timeout(), timeout(), timeout())
        .prop_map(|(tcp, tcpfin, udp)| IpvsTimeouts { tcp, tcpfin, udp })
        .prop_map(|timeouts| {
            Some(timeouts).filter(|timeouts| *timeouts != IpvsTimeouts::default())
        });
    (
        metrics,
        keyword::<Xdp>(),
        prop_oneof![Just(Vec::new()), command()],
        sync,
        timeouts,
    )
        .boxed()
}

/// Returns a valid prefix length for this VIP for about half of the values of `choice`, and `None`
/// for the rest.
fn prefix(vip: IpAddr, choice: u32) -> Option<(IpAddr, u8)> {
    (choice > 256).then_some((vip, if vip.is_ipv4() { 31 } else { 64 }))
}

fn config() -> impl Strategy<Value = ClusterConfig> {
    let vips = btree_set(address(), 1..6)
        .prop_map(|vips: BTreeSet<IpAddr>| vips.into_iter().collect::<Vec<_>>());
    (vips, keyword::<Link>())
        .prop_flat_map(|(vips, link)| (Just(vips.clone()), Just(link), mac(link), services(vips)))
        .prop_flat_map(|(vips, link, mac, services)| {
            (
                ("[a-z0-9-]{1,32}", "\\PC{0,40}[^\\pC\\pZ]"),
                (4..=12_u32).prop_map(|power| 1 << power),
                (keyword::<Affinity>(), keyword::<Partition>()),
                timing(),
                hosts(),
                vec(
                    vec((any::<prop::sample::Index>(), option::of(0..=100_u8)), 0..4),
                    5,
                ),
                extras(),
            )
                .prop_map(
                    move |(names, slices, words, timing, hosts, choices, extras)| {
                        let mut services = services.clone();
                        choose_hosts(&mut services, &hosts, &choices);
                        ClusterConfig {
                            cluster: names.0,
                            secret_file: names.1.into(),
                            vips: vips.clone(),
                            vip_prefixes: vips
                                .iter()
                                .step_by(2)
                                .filter_map(|vip| prefix(*vip, slices))
                                .collect(),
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
                    },
                )
        })
        .prop_filter("a VIP that is a host's address", |config| {
            !config
                .hosts
                .iter()
                .any(|host| config.vips.contains(&host.gossip.ip()))
        })
}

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
}
