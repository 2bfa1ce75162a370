//! Shared test helpers: per-test network namespaces and common desired states.

#![allow(dead_code)]
#![allow(clippy::unwrap_used)] // clippy takes only functions marked #[test] for tests

pub mod addresses;
pub mod comparison;
pub mod frame;
pub mod input_rules;
pub mod lab;
pub mod link;
pub mod nameservers;
pub mod outcome;
pub mod ranges;

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    process::Command,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use onemac_rules::{
    Affinity, DesiredState, Forward, Forwarding, ForwardingGuard, Gateway, GuardedInterface, Lease,
    MacAddr, Persistence, PortRange, Probes, Protocol, RealServer, ServerLocation, Service,
    SliceState, Token, gateway_mac,
};
use onemac_testkit::{Netns, command};

/// Name of the service interface in the namespace.
pub const INTERFACE: &str = "eth0";

/// The service interface's own MAC address.
pub const INTERFACE_MAC: MacAddr = MacAddr([0x52, 0x54, 0, 0x12, 0x34, 0x56]);
/// The cluster MAC address.
pub const CLUSTER_MAC: MacAddr = MacAddr([0x02, 0xbf, 192, 0, 2, 53]);

/// Runs a closure in a namespace. Threads that it spawns stay in that namespace.
pub trait RunInNamespace {
    fn run<T: Send>(&self, job: impl FnOnce() -> T + Send) -> T;
}

impl RunInNamespace for Netns {
    fn run<T: Send>(&self, job: impl FnOnce() -> T + Send) -> T {
        self.within(|| Ok(job())).unwrap()
    }
}

/// Runs the test in a thread with a new network namespace that has [`INTERFACE`].
pub fn in_namespace<T: Send>(test: impl FnOnce() -> T + Send) -> T {
    Netns::new().unwrap().run(|| {
        run(
            "ip",
            &[
                "link", "add", INTERFACE, "type", "veth", "peer", "name", "far",
            ],
        );
        run("ip", &["link", "set", INTERFACE, "up"]);
        test()
    })
}

/// Runs a command in the current thread's namespace and returns its output. Panics if the command
/// fails.
pub fn run(program: &str, arguments: &[&str]) -> String {
    command::run(program, arguments).unwrap()
}

/// Loads a ruleset with `nft -f`, passing `options` before `-f`.
pub fn nft_load(text: &str, options: &[&str]) -> Result<String, String> {
    let mut nft = Command::new("nft");
    command::run_with_input(nft.args(options).args(["-f", "-"]), text).map_err(|e| format!("{e:#}"))
}

/// Returns the output of `nft list ruleset` without the elements' remaining times, which change
/// constantly.
pub fn listing() -> String {
    let text = run("nft", &["list", "ruleset"]);
    let mut words = Vec::new();
    for line in text.lines() {
        let mut rest = line;
        let mut kept = String::new();
        while let Some(at) = rest.find(" expires ") {
            kept.push_str(&rest[..at]);
            rest = rest[at + 9..].trim_start_matches(|c: char| c.is_ascii_alphanumeric());
        }
        kept.push_str(rest);
        words.push(kept);
    }
    words.join("\n")
}

/// Returns each line of a listing that differs after nft has loaded it, together with its new form.
pub fn changed_lines(saved: &str, loaded: &str) -> Vec<String> {
    assert_eq!(saved.lines().count(), loaded.lines().count());

    let lines = saved.lines().zip(loaded.lines());
    lines
        .filter(|(saved, loaded)| in_one_spelling(saved) != in_one_spelling(loaded))
        .map(|(saved, loaded)| format!("{saved}\n{loaded}"))
        .collect()
}

/// nft 1.1.3 finds names for some raw fields once it has loaded its own listing of them.
fn in_one_spelling(line: &str) -> String {
    let line = line
        .replace("@nh,50,14 0x0", "ip frag-off & 0x3fff == 0x0")
        .replace("meta l4proto tcp @th,109,2 != 0x0", "tcp flags syn,rst");

    let Some((before, rest)) = line.split_once("@th,16,16 0x") else {
        return line;
    };
    let (port, after) = rest.split_once(' ').unwrap();
    let port = u16::from_str_radix(port, 16).unwrap();
    format!("{before}th dport {port} {after}")
}

/// Returns the desired state of a host with these VIPs that owns every third slice and holds a long
/// lease.
pub fn wanted(vips: &[&str]) -> DesiredState {
    DesiredState {
        table: onemac_rules::TABLE,
        interface: INTERFACE.into(),
        interface_mac: INTERFACE_MAC,
        indexes: Default::default(),
        prefixes: Default::default(),
        macvlan: "onemac0".into(),
        second_mask: false,
        has_former_maps: false,
        forwarding_guard: Default::default(),
        cluster_mac: CLUSTER_MAC,
        vips: vips.iter().map(|a| a.parse::<IpAddr>().unwrap()).collect(),
        router: false,
        slices: 64,
        seed: 0x5eed_0dec,
        services: vec![catch_all().owning((0..64).step_by(3))],
        addresses: Vec::new(),
        forwards: Vec::new(),
        gateway: None,
        serves_directors: false,
        test_clients: BTreeSet::new(),
        remote_connections: BTreeSet::new(),
        just_moved: false,
        nameservers: Default::default(),
        compared: Vec::new(),
        watched: Default::default(),
        has_local_dnat: false,
        host_firewall: Default::default(),
        is_network_routed: false,
        counts_reverse_path_failures: false,
        internal_interfaces: Default::default(),
        gossip: Some(SocketAddr::from(([192, 0, 2, 11], 7946))),
        probes: Some(Probes {
            port: 7946,
            hosts: [MacAddr([0x52, 0x54, 0, 0x12, 0x34, 0x57])].into(),
            relaying: Default::default(),
            traced: false,
        }),
        lease: Some(lease()),
        connections: 0,
        longest_lease: MAX_LEASE,
        token: token(),
    }
}

/// Returns a copy of `wanted` with different services and no lease, so that applying it leaves the
/// running lease alone.
pub fn with_services(wanted: &DesiredState, services: impl Into<Vec<Service>>) -> DesiredState {
    DesiredState {
        services: services.into(),
        lease: None,
        ..wanted.clone()
    }
}

/// Returns a catch-all service with connection tracking that owns no slices.
pub fn catch_all() -> Service {
    Service::catch_all("default", true)
}

/// Returns a catch-all service with all slices in the given state.
pub fn all(state: SliceState, tracked: bool) -> Service {
    let slices = (0..64).map(|n| (n, state)).collect();
    Service {
        slices,
        ..Service::catch_all("default", tracked)
    }
}

/// Returns a DNS, a web and a catch-all service. Each has one slice in every state, starting at a
/// different slice.
pub fn services() -> Vec<Service> {
    let slices = |first: u32| {
        (0..)
            .zip(ALL_STATES)
            .map(|(n, state)| ((first + n) % 16, state))
            .collect()
    };
    vec![
        Service {
            ports: Some(vec![(Protocol::Udp, 53.into())]),
            slices: slices(0),
            ..Service::catch_all("dns", false)
        },
        Service {
            ports: Some(vec![
                (Protocol::Tcp, 80.into()),
                (Protocol::Tcp, 443.into()),
                (Protocol::Udp, 443.into()),
            ]),
            slices: slices(5),
            ..Service::catch_all("web", true)
        },
        Service {
            slices: slices(10),
            ..catch_all()
        },
    ]
}

/// Returns real servers for two of the [`services`], one using direct routing and one using NAT.
pub fn forwards() -> Vec<Forward> {
    let server = |name: &str, id, at| RealServer {
        name: name.into(),
        id,
        at,
    };
    let address = |address: &str, port, masquerade| ServerLocation::Address {
        address: address.parse().unwrap(),
        port,
        masquerade,
    };
    vec![
        Forward {
            service: "dns".into(),
            method: Forwarding::Direct,
            by: Affinity::ClientPort,
            servers: vec![
                server("192.0.2.21", 1, ServerLocation::Mac(PEER)),
                server("local", 2, ServerLocation::Local),
                server("192.0.2.22", 3, ServerLocation::Unknown),
                server("192.0.2.12", 4, ServerLocation::Director(PEER)),
                server("192.0.2.23", 5, ServerLocation::Down(PEER)),
            ],
            slots4: vec![0, 1, 0, 2],
            slots6: vec![1, 0],
            vacated: Vec::new(),
            persistence: None,
        },
        Forward {
            service: "web".into(),
            method: Forwarding::Nat,
            by: Affinity::Client,
            servers: vec![
                server("10.0.0.1_8080", 1, address("10.0.0.1", Some(8080), true)),
                server("10.0.0.2", 2, address("10.0.0.2", None, false)),
                server("local", 3, ServerLocation::Local),
                server(
                    "2001.db8.1..1_8080",
                    4,
                    address("2001:db8:1::1", Some(8080), true),
                ),
                server("2001.db8.1..2", 5, address("2001:db8:1::2", None, false)),
                server("local_8080", 6, ServerLocation::LocalPort(8080)),
            ],
            slots4: vec![0, 1, 2, 1, 5],
            slots6: vec![3, 2, 4],
            vacated: vec![1, 4],
            persistence: Some(Persistence {
                time: Duration::from_mins(5),
                keeping: vec![0, 2, 3],
            }),
        },
    ]
}

/// Returns IPVS services that are identified by firewall marks.
pub fn ipvs_mark_forwards(marks: &[(&str, u32)]) -> Vec<Forward> {
    let forward = |(service, mark): &(&str, u32)| Forward {
        service: (*service).into(),
        method: Forwarding::Ipvs { mark: Some(*mark) },
        by: Affinity::Client,
        servers: Vec::new(),
        slots4: Vec::new(),
        slots6: Vec::new(),
        vacated: Vec::new(),
        persistence: None,
    };
    marks.iter().map(forward).collect()
}

/// Returns a gateway on the interface facing the real servers.
pub fn gateway() -> Gateway {
    Gateway {
        interface: "eth1".into(),
        interface_mac: MacAddr([2, 0, 0, 0, 1, 1]),
        macvlan: "onemac1".into(),
        mac: gateway_mac(CLUSTER_MAC),
        addresses: vec![
            "10.0.0.254".parse().unwrap(),
            "2001:db8:1::fe".parse().unwrap(),
        ],
    }
}

/// Creates the interfaces that the rules refer to, other than the service interface.
pub fn create_interfaces(wanted: &DesiredState) {
    let pair = |one: &str, other: &str| {
        run(
            "ip",
            &["link", "add", one, "type", "veth", "peer", "name", other],
        )
    };
    let others: BTreeSet<_> = wanted
        .addresses
        .iter()
        .filter(|it| it.index.is_some())
        .map(|it| &it.interface)
        .collect();
    for (n, name) in others.into_iter().enumerate() {
        pair(name, &format!("other{n}"));
    }
    if wanted.second_mask {
        pair(&wanted.macvlan, "behind");
    }
    if let Some(gateway) = &wanted.gateway {
        pair(&gateway.macvlan, &gateway.interface);
    }
}

/// Returns a state with two DNS services on different VIPs, and a mail service on one VIP.
pub fn by_address() -> DesiredState {
    let service = |name: &str, ports: &[(Protocol, PortRange)], tracked, vips: &[&str]| Service {
        ports: Some(ports.to_vec()),
        vips: vips.iter().map(|vip| vip.parse().unwrap()).collect(),
        ..Service::catch_all(name, tracked)
    };
    let dns = [(Protocol::Udp, 53.into()), (Protocol::Tcp, 53.into())];
    let services = vec![
        service("dns", &dns, true, &["192.0.2.53", "2001:db8::53"]),
        service("ns", &dns, false, &["192.0.2.54", "192.0.2.55"]),
        service(
            "mail",
            &[(Protocol::Tcp, 25.into())],
            false,
            &["192.0.2.54"],
        ),
        catch_all(),
    ];
    let vips = [
        "192.0.2.53",
        "192.0.2.54",
        "192.0.2.55",
        "2001:db8::53",
        "2001:db8::54",
    ];
    DesiredState {
        services,
        ..wanted(&vips)
    }
}

/// MAC address of another host.
pub const PEER: MacAddr = MacAddr([0x52, 0x54, 0, 0x12, 0x34, 0x99]);

/// One slice in each state, starting at slice 0.
pub const ALL_STATES: [SliceState; 8] = [
    SliceState::Own,
    SliceState::Shared,
    SliceState::Successor,
    SliceState::Taking,
    SliceState::Moving,
    SliceState::Relaying(PEER),
    SliceState::Incoming,
    SliceState::Foreign,
];

/// Returns IPv4 and IPv6 connections that are on another host.
pub fn remote_connections() -> BTreeSet<(IpAddr, u16)> {
    let clients = ["198.51.100.7", "198.51.100.8", "2001:db8:1::7"];
    clients
        .iter()
        .flat_map(|a| [(a.parse().unwrap(), 4000), (a.parse().unwrap(), 61_001)])
        .collect()
}

/// The maximum lease duration used by [`wanted`].
pub const MAX_LEASE: Duration = Duration::from_hours(1);

/// Returns a lease that outlives any test.
pub fn lease() -> Lease {
    lease_for(MAX_LEASE)
}

/// Returns a lease that starts now.
pub fn lease_for(timeout: Duration) -> Lease {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    Lease {
        timeout,
        deadline_unix_ns: (now + timeout).as_nanos() as u64,
    }
}

/// Returns the token that identifies the host's own renewal frames.
pub fn token() -> Token {
    Token::new(0xf123_4567_89ab_cdefu64.to_be_bytes())
}

/// Returns a lease with a fixed deadline at the end of 2096, so that it always renders the same.
fn fixed_lease() -> Lease {
    Lease {
        timeout: MAX_LEASE,
        deadline_unix_ns: 4_007_750_399_123_456_789,
    }
}

/// Returns named states that together use every feature of the ruleset.
pub fn example_states() -> Vec<(&'static str, DesiredState)> {
    let mut states = states_with_single_ports();
    states.extend(ranges::examples(&states));
    states.extend(input_rules::examples(&states));
    states.extend(nameservers::examples());
    states.extend(comparison::examples());
    states
}

pub fn states_with_single_ports() -> Vec<(&'static str, DesiredState)> {
    let many: Vec<String> = (1..=24)
        .map(|n| format!("198.51.100.{n}"))
        .chain((1..=8).map(|n| format!("2001:db8:0:{n}::53")))
        .collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    vec![
        (
            "v4",
            DesiredState {
                lease: None,
                services: vec![Service::catch_all("default", false)],
                ..wanted(&["192.0.2.53"])
            },
        ),
        ("service-addresses", addresses::example()),
        (
            "bridge",
            DesiredState {
                slices: 16,
                services: vec![catch_all().owning([1, 6, 11])],
                lease: None,
                indexes: onemac_rules::Indexes {
                    interface: 2,
                    macvlan_on_bridge: Some(5),
                    macvlan: 5,
                },
                ..wanted(&["192.0.2.53", "2001:db8::53"])
            },
        ),
        (
            "guests",
            DesiredState {
                slices: 16,
                lease: None,
                internal_interfaces: ["docker0".into(), "wg0".into()].into(),
                has_local_dnat: true,
                is_network_routed: true,
                counts_reverse_path_failures: true,
                indexes: onemac_rules::Indexes {
                    interface: 2,
                    macvlan_on_bridge: Some(5),
                    macvlan: 5,
                },
                services: vec![Service {
                    routes: Some(Default::default()),
                    cut: true,
                    ..Service::catch_all("default", false)
                }],
                ..wanted(&["192.0.2.53", "2001:db8::53"])
            },
        ),
        (
            "relay",
            DesiredState {
                slices: 16,
                router: true,
                lease: Some(fixed_lease()),
                services: vec![Service {
                    routes: Some(Default::default()),
                    ..catch_all().owning([1, 6, 11])
                }],
                ..wanted(&["192.0.2.53", "2001:db8::53"])
            },
        ),
        // Every kind of fast lookup in relay mode, and VIPs whose common bits are not adjacent.
        (
            "relay-services",
            DesiredState {
                slices: 16,
                router: true,
                lease: Some(fixed_lease()),
                services: services()
                    .into_iter()
                    .map(|service| Service {
                        affinity: Affinity::ClientPort,
                        routes: Some(Default::default()),
                        ..service
                    })
                    .collect(),
                ..wanted(&["192.0.2.1", "192.0.2.5", "2001:db8::1", "2001:db8::5"])
            },
        ),
        // Few slices keep the expected listing short.
        (
            "v4-v6",
            DesiredState {
                second_mask: true,
                slices: 16,
                services: vec![Service {
                    slices: [
                        (1, SliceState::Own),
                        (6, SliceState::Own),
                        (11, SliceState::Own),
                        (12, SliceState::Moving),
                    ]
                    .into(),
                    ..catch_all()
                }],
                lease: Some(Lease {
                    timeout: Duration::from_millis(800),
                    ..fixed_lease()
                }),
                longest_lease: Duration::from_millis(800),
                ..wanted(&["192.0.2.53", "2001:db8::53"])
            },
        ),
        (
            "v6",
            DesiredState {
                lease: Some(fixed_lease()),
                gossip: Some("[2001:db8::11]:7946".parse().unwrap()),
                ..wanted(&["2001:db8::53"])
            },
        ),
        (
            "services",
            DesiredState {
                slices: 16,
                services: services(),
                remote_connections: remote_connections(),
                lease: Some(fixed_lease()),
                ..wanted(&["192.0.2.53", "2001:db8::53"])
            },
        ),
        // A VIP that is served by a dedicated host.
        (
            "whole-address",
            DesiredState {
                lease: Some(fixed_lease()),
                slices: 16,
                services: vec![
                    Service {
                        ports: Some(Vec::new()),
                        vips: vec![
                            "192.0.2.54".parse().unwrap(),
                            "2001:db8::53".parse().unwrap(),
                        ],
                        slices: (0..16).map(|slice| (slice, SliceState::Own)).collect(),
                        ..Service::catch_all("second", true)
                    },
                    catch_all(),
                ],
                ..wanted(&["192.0.2.53", "192.0.2.54", "2001:db8::53"])
            },
        ),
        // Services with different affinities.
        (
            "affinity",
            DesiredState {
                lease: Some(fixed_lease()),
                slices: 16,
                services: services()
                    .into_iter()
                    .zip([
                        Affinity::Network,
                        Affinity::ClientPort,
                        Affinity::ClientPort,
                    ])
                    .map(|(service, affinity)| Service {
                        affinity,
                        ..service
                    })
                    .collect(),
                ..wanted(&["192.0.2.53", "192.0.2.54", "2001:db8::53", "2001:db8::54"])
            },
        ),
        // One service that is fully tracked, one that is untracked, and the catch-all service.
        (
            "track",
            DesiredState {
                lease: Some(fixed_lease()),
                slices: 16,
                services: vec![
                    Service {
                        ports: Some(vec![(Protocol::Udp, 53.into())]),
                        datagrams_tracked: true,
                        ..Service::catch_all("dns", false)
                    },
                    Service {
                        ports: Some(vec![
                            (Protocol::Tcp, 25.into()),
                            (Protocol::Udp, 500.into()),
                        ]),
                        ..Service::catch_all("mail", false)
                    },
                    catch_all(),
                ],
                ..wanted(&["192.0.2.53", "2001:db8::53"])
            },
        ),
        // UDP sessions that are preserved like connections, and protocols without ports.
        (
            "sessions",
            DesiredState {
                lease: Some(fixed_lease()),
                slices: 16,
                remote_connections: remote_connections(),
                services: vec![
                    Service {
                        ports: Some(vec![(Protocol::Udp, 500.into())]),
                        portless: vec![(50, "esp"), (47, "gre")],
                        datagrams_tracked: true,
                        sessions: true,
                        ..Service::catch_all("vpn", true)
                    },
                    catch_all(),
                ],
                ..wanted(&["192.0.2.53", "2001:db8::53"])
            },
        ),
        (
            "addresses",
            DesiredState {
                lease: Some(fixed_lease()),
                slices: 16,
                ..by_address()
            },
        ),
        (
            "forwarded",
            DesiredState {
                lease: Some(fixed_lease()),
                slices: 16,
                services: vec![Service {
                    forwarded: true,
                    ..Service::catch_all("default", true)
                }],
                ..wanted(&["192.0.2.53", "192.0.2.54"])
            },
        ),
        // A multicast cluster MAC, which no interface can have.
        (
            "igmp",
            DesiredState {
                second_mask: true,
                slices: 16,
                lease: Some(fixed_lease()),
                cluster_mac: MacAddr([0x01, 0x00, 0x5e, 0x7f, 2, 53]),
                ..wanted(&["192.0.2.53", "2001:db8::53"])
            },
        ),
        (
            "director",
            DesiredState {
                lease: Some(fixed_lease()),
                slices: 16,
                services: services(),
                forwards: forwards(),
                serves_directors: true,
                ..wanted(&["192.0.2.53", "2001:db8::53"])
            },
        ),
        (
            "gateway",
            DesiredState {
                second_mask: true,
                lease: Some(fixed_lease()),
                slices: 16,
                // Use a single port, so that a reply identifies the port that its client connected
                // to. A `dns` server replies from the same port.
                services: services()
                    .into_iter()
                    .map(|service| match service.name.as_str() {
                        "web" => Service {
                            ports: Some(vec![(Protocol::Tcp, 80.into())]),
                            ..service
                        },
                        _ => service,
                    })
                    .collect(),
                forwards: vec![
                    forwards().remove(1),
                    Forward {
                        service: "dns".into(),
                        servers: vec![RealServer {
                            name: "10.0.0.3_80".into(),
                            id: 7,
                            at: ServerLocation::Address {
                                address: [10, 0, 0, 3].into(),
                                port: Some(80),
                                masquerade: false,
                            },
                        }],
                        slots4: vec![0],
                        slots6: Vec::new(),
                        vacated: Vec::new(),
                        persistence: None,
                        ..forwards().remove(1)
                    },
                ],
                gateway: Some(gateway()),
                forwarding_guard: forwarding_guard(),
                test_clients: ["192.0.0.8", "100::8"]
                    .map(|client| client.parse().unwrap())
                    .into(),
                ..wanted(&["192.0.2.53", "2001:db8::53"])
            },
        ),
        // The same setup with IPVS, which tracks the connections itself.
        (
            "gateway-ipvs",
            DesiredState {
                lease: Some(fixed_lease()),
                slices: 16,
                services: services(),
                forwards: forwards()
                    .into_iter()
                    .skip(1)
                    .map(|forward| Forward {
                        method: Forwarding::Ipvs { mark: None },
                        ..forward
                    })
                    .collect(),
                gateway: Some(gateway()),
                ..wanted(&["192.0.2.53", "2001:db8::53"])
            },
        ),
        // The same port on different VIPs: forwarded by each method, and also served locally.
        (
            "director-addresses",
            DesiredState {
                lease: Some(fixed_lease()),
                slices: 16,
                services: by_address().services,
                forwards: forwards()
                    .into_iter()
                    .zip(["dns", "ns"])
                    .map(|(forward, service)| Forward {
                        service: service.into(),
                        ..forward
                    })
                    .collect(),
                ..by_address()
            },
        ),
        // Marks for a service on some of the VIPs, and for the catch-all service.
        (
            "marks",
            DesiredState {
                lease: Some(fixed_lease()),
                slices: 16,
                forwards: ipvs_mark_forwards(&[("ns", 7), ("default", 8)]),
                ..by_address()
            },
        ),
        // All ports are forwarded.
        (
            "director-all",
            DesiredState {
                lease: Some(fixed_lease()),
                slices: 16,
                services: services(),
                forwards: [Forwarding::Direct, Forwarding::Nat]
                    .map(|method| Forward {
                        service: "default".into(),
                        method,
                        by: Affinity::Network,
                        persistence: Some(Persistence {
                            time: Duration::from_hours(1),
                            keeping: vec![0, 1],
                        }),
                        ..forwards().remove(0)
                    })
                    .into_iter()
                    .take(1)
                    .collect(),
                ..wanted(&["192.0.2.53"])
            },
        ),
        (
            "32-vips",
            DesiredState {
                lease: Some(fixed_lease()),
                slices: 1024,
                services: vec![catch_all().owning((0..1024).step_by(4))],
                ..wanted(&many)
            },
        ),
    ]
}

/// Returns a state with one IPv4 and one IPv6 VIP.
pub fn dual_stack() -> DesiredState {
    wanted(&["192.0.2.53", "2001:db8::53"])
}

/// Returns a guard for a NIC and a bridge, of which only the first exists at boot.
pub fn forwarding_guard() -> ForwardingGuard {
    let nic = GuardedInterface {
        name: INTERFACE.into(),
        is_v4: false,
        bridge_mac: None,
    };
    let bridge = GuardedInterface {
        name: "br1".into(),
        is_v4: true,
        bridge_mac: Some(INTERFACE_MAC),
    };
    ForwardingGuard {
        interfaces: [nic, bridge].into(),
        has_other_instances: false,
        has_ipvs: true,
    }
}

/// Reads the connections on other hosts from the kernel.
pub fn installed_remote_connections(
    netfilter: &mut onemac_rules::netlink::Netfilter,
) -> BTreeSet<(IpAddr, u16)> {
    let mut found = BTreeSet::new();
    let mut insert = |client| assert!(found.insert(client));
    netfilter.visit_remote_connections(&mut insert).unwrap();
    found
}
