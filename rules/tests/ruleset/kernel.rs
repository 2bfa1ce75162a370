//! Tests against the running kernel and the installed nft, each in its own network namespace.
//! Requires root.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use crate::common::*;
use nix::{errno::Errno, libc};
use onemac_rules::{
    Affinity, DesiredState, Lease, MacAddr, Probes, Protocol, Service, SliceState,
    model::{Rule, Ruleset},
    netlink::{Error, Netfilter},
    ruleset, sysctl,
};
use proptest::prelude::*;

/// Loading the text with nft produces exactly the same rules as `install`, both in the kernel's
/// representation and in nft's listing.
#[test]
#[ignore = "needs root"]
fn text_and_netlink_install_identical_rules() {
    for (name, mut wanted) in example_states() {
        // The lease must not expire before it is listed, even on a heavily loaded machine.
        wanted.lease = wanted.lease.map(|_| lease());
        wanted.longest_lease = MAX_LEASE;
        in_namespace(move || {
            create_interfaces(&wanted);
            assert_text_matches_netlink(name, &wanted);
        });
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "needs root"]
    fn text_and_netlink_match_for_random_states(wanted in any_desired_state()) {
        in_namespace(move || {
            if wanted.interface != INTERFACE {
                run("ip", &["link", "set", INTERFACE, "down"]);
                run("ip", &["link", "set", INTERFACE, "name", &wanted.interface]);
            }
            assert_text_matches_netlink("a random case", &wanted);
        });
    }

    /// Any state can be changed to any other in one transaction. No transaction is needed if the
    /// rules are the same, which can happen because an untracked cluster has no connection list and
    /// fewer slice states.
    #[test]
    #[ignore = "needs root"]
    fn any_state_change_is_one_transaction(former in any_desired_state(), wanted in any_desired_state(), kept in any::<[bool; 7]>()) {
        in_namespace(move || {
            // Keep some values unchanged.
            let keep = |n: usize| kept[n];
            let wanted = DesiredState {
                interface: INTERFACE.into(),
                interface_mac: if keep(0) { former.interface_mac } else { wanted.interface_mac },
                second_mask: false,
                cluster_mac: if keep(1) { former.cluster_mac } else { wanted.cluster_mac },
                vips: if keep(2) { former.vips.clone() } else { wanted.vips },
                slices: if keep(3) { former.slices } else { wanted.slices },
                seed: if keep(4) { former.seed } else { wanted.seed },
                services: if keep(5) { former.services.clone() } else { wanted.services },
                remote_connections: if keep(6) { former.remote_connections.clone() } else { wanted.remote_connections },
                internal_interfaces: wanted.internal_interfaces,
                lease: wanted.lease,
                ..former.clone()
            };
            let former = DesiredState { interface: INTERFACE.into(), ..former };
            let mut netfilter = Netfilter::open().unwrap();
            netfilter.install(&ruleset(&former)).unwrap();
            let before = netfilter.generation().unwrap();
            netfilter.install(&ruleset(&wanted)).unwrap();
            // Installing always restarts the lease.
            let differs = wanted.lease.is_some() || ruleset(&former) != ruleset(&wanted);
            let transactions = netfilter.generation().unwrap() - before;
            assert_eq!(transactions, u32::from(differs), "transactions");
            assert_eq!(netfilter.verify(&ruleset(&wanted)).unwrap(), []);
            assert!(!netfilter.needs_verification().unwrap());

            // Revert to the former state without reading the kernel's tables.
            if netfilter.update(&ruleset(&wanted), &ruleset(&former)).unwrap() {
                assert!(!netfilter.needs_verification().unwrap());
                assert_eq!(netfilter.verify(&ruleset(&former)).unwrap(), []);
            } else {
                assert_eq!(netfilter.verify(&ruleset(&wanted)).unwrap(), [], "it was not to be touched");
            }
        });
    }
}

fn any_desired_state() -> impl Strategy<Value = DesiredState> {
    let vip = prop_oneof![
        any::<[u8; 4]>().prop_map(IpAddr::from),
        any::<[u8; 16]>().prop_map(IpAddr::from),
        Just(IpAddr::V6(Ipv6Addr::LOCALHOST)),
    ];
    let client = (
        prop_oneof![
            any::<[u8; 4]>().prop_map(IpAddr::from),
            any::<[u8; 16]>().prop_map(IpAddr::from)
        ],
        any::<u16>(),
    );
    let lease = (any::<u32>(), any::<u64>()).prop_map(|(ms, deadline_unix_ns)| Lease {
        // Long enough to be listed, short enough for nft 1.0.6 to print.
        timeout: Duration::from_millis(60_000 + u64::from(ms)),
        // Keep the year to four digits.
        deadline_unix_ns: deadline_unix_ns % 10_000_000_000_000_000_000,
    });
    (
        prop::sample::select(vec!["eth0", "br-lan.7", "x", "enp0s31f6np0v99"]),
        any::<([u8; 6], [u8; 6], u32)>(),
        prop::collection::vec(vip, 1..5),
        (4u32..=12).prop_map(|power| 1 << power),
        (any::<u64>(), any::<bool>(), 0usize..3),
        (
            prop::option::of(lease),
            prop::collection::btree_set(client, 0..20),
            prop::collection::btree_set("veth[0-9a-f]{1,11}", 0..5),
        ),
    )
        .prop_map(
            |(
                device,
                (device_mac, cluster_mac, seed),
                vips,
                slices,
                (which, tracked, more),
                (lease, remote_connections, internal_interfaces),
            )| DesiredState {
                table: onemac_rules::TABLE,
                internal_interfaces,
                just_moved: seed % 3 == 0,
                nameservers: Default::default(),
                compared: Vec::new(),
                watched: BTreeSet::new(),
                has_local_dnat: seed % 5 < 2,
                host_firewall: onemac_rules::HostFirewall {
                    uses_conntrack: seed % 3 != 0,
                    ..Default::default()
                },
                is_network_routed: false,
                counts_reverse_path_failures: seed % 7 < 3,
                serves_directors: which & 32 == 0,
                test_clients: remote_connections
                    .iter()
                    .take(2)
                    .map(|(client, _)| *client)
                    .collect(),
                probes: (which & 8 == 0).then(|| Probes {
                    port: seed as u16,
                    hosts: [MacAddr(cluster_mac)].into(),
                    relaying: Default::default(),
                    traced: seed % 2 == 0,
                }),
                gossip: remote_connections.first().map(|&end| SocketAddr::from(end)),
                interface: device.into(),
                interface_mac: device_mac.into(),
                indexes: Default::default(),
                prefixes: Default::default(),
                macvlan: "onemac0".into(),
                second_mask: false,
                has_former_maps: false,
                forwarding_guard: Default::default(),
                cluster_mac: cluster_mac.into(),
                vips,
                router: false,
                slices,
                seed,
                services: services()
                    .into_iter()
                    .skip(more)
                    .map(|service| Service {
                        slices: (0..slices)
                            .map(|n| {
                                (
                                    n,
                                    ALL_STATES[which.rotate_left(n) as usize % ALL_STATES.len()],
                                )
                            })
                            .collect(),
                        tracked: tracked && (which & 1 == 0 || service.name != "web"),
                        datagrams_tracked: which & 6 == 6 && service.name != "web",
                        tracks_ipvs_for_firewall: which & 1 == 1 && service.name == "web",
                        tracks_for_firewall: !(seed as usize / 3 + service.name.len())
                            .is_multiple_of(3),
                        affinity: [Affinity::Client, Affinity::Network, Affinity::ClientPort]
                            [(which as usize / 8 + service.name.len()) % 3],
                        ..service
                    })
                    .collect(),
                forwards: if more == 0 && which & 16 == 0 {
                    forwards()
                } else {
                    Vec::new()
                },
                connections: 0,
                gateway: None,
                remote_connections,
                lease,
                addresses: Vec::new(),
                longest_lease: Duration::from_secs(1 << 23),
                token: token(),
            },
        )
}

fn assert_text_matches_netlink(name: &str, wanted: &DesiredState) {
    let rules = ruleset(wanted);
    let mut netfilter = Netfilter::open().unwrap();
    nft_load(&rules.to_nft(), &[]).unwrap_or_else(|e| panic!("{name}: nft refuses the text: {e}"));
    let by_text = listing();
    let code_by_text = bytecode(&mut netfilter, &rules);

    run("nft", &["flush", "ruleset"]);
    netfilter.install(&rules).unwrap();
    let by_netlink = listing();
    let code_by_netlink = bytecode(&mut netfilter, &rules);
    assert_eq!(by_text, by_netlink, "{name}");

    // nft's syntax cannot express the renewal of the lease, or the test for a saved copy.
    let lease_rule = "table netdev onemac, chain egress, rule 1".to_owned();
    let inexpressible = saved_copy_rule(&rules).into_iter().chain([lease_rule]);
    let expected: Vec<String> = inexpressible
        .flat_map(|place| [place.clone(), place])
        .collect();
    let differences: BTreeSet<_> = code_by_text
        .symmetric_difference(&code_by_netlink)
        .collect();
    let places: Vec<_> = differences.iter().map(|(place, _)| place.clone()).collect();
    assert_eq!(places, expected, "{name}: {differences:#?}");

    run("nft", &["flush", "ruleset"]);
    nft_load(&by_netlink, &[])
        .unwrap_or_else(|e| panic!("{name}: nft refuses its own listing: {e}"));
    let changes = changed_lines(&by_netlink, &listing()).join("\n");
    assert!(
        changes.is_empty(),
        "{name}: the listing changes when it is loaded:\n{changes}"
    );
}

/// Returns the place of the forwarding guard's test for a saved copy, if there is a guard.
fn saved_copy_rule(rules: &Ruleset) -> Option<String> {
    let mut chains = rules.tables.iter().flat_map(|table| &table.chains);
    let guard = chains.find(|chain| chain.name == "forwarding_guard")?;

    let is_the_test = |rule: &Rule| rule.to_nft().starts_with("meta length != 0");
    let position = guard.rules.iter().position(is_the_test);
    let number = position.expect("the guard tests for a saved copy") + 1;
    Some(format!(
        "table inet onemac, chain forwarding_guard, rule {number}"
    ))
}

/// Returns the place and the kernel's expressions of each installed rule, and checks that the sets
/// and hooks are those of `rules`.
fn bytecode(netfilter: &mut Netfilter, rules: &Ruleset) -> BTreeSet<(String, String)> {
    // Compared with empty chains, every rule is reported as a difference.
    let mut empty = rules.clone();
    for chain in empty.tables.iter_mut().flat_map(|table| &mut table.chains) {
        chain.rules.clear();
    }

    let mut code = BTreeSet::new();
    for difference in netfilter.verify(&empty).unwrap() {
        assert!(difference.place.contains(", rule "), "{difference}");
        // After a key of 12 bytes, nft 1.1.3 puts a map's data into the very next register, and
        // nft 1.0.6 into the next one of 16 bytes.
        let found = difference.found.unwrap();
        let expressions = found
            .replace("reg 10; immediate reg 11 ", "reg 10; immediate reg 2 ")
            .replace("sreg_data 11", "sreg_data 2");
        code.insert((difference.place, expressions));
    }
    code
}

/// Uses tables with similar names: other tables in our families, and the same name in another
/// family.
#[test]
#[ignore = "needs root"]
fn foreign_tables_are_untouched() {
    in_namespace(|| {
        let foreign = "table netdev onemac2 {\n\tset owned {\n\t\ttype mark\n\t\telements = { 0x00000001 }\n\t}\n\n\
                       \tchain ingress {\n\t\ttype filter hook ingress device \"eth0\" priority filter; policy accept;\n\
                       \t\tcounter packets 0 bytes 0\n\t}\n}\n\
                       table bridge onemac {\n\tchain ingress {\n\t\taccept\n\t}\n}\n\
                       table ip onemac2 {\n\tset owned {\n\t\ttype ipv4_addr\n\t}\n}\n";
        nft_load(foreign, &[]).unwrap();
        let before = run("nft", &["list", "ruleset"]);

        let mut netfilter = Netfilter::open().unwrap();
        assert!(!netfilter.exists().unwrap());
        assert!(!netfilter.remove().unwrap(), "there was nothing of ours");
        netfilter.install(&ruleset(&dual_stack())).unwrap();
        netfilter
            .install(&ruleset(&DesiredState {
                seed: 1,
                ..dual_stack()
            }))
            .unwrap();
        let other = DesiredState {
            seed: 1,
            ..dual_stack()
        };
        let to = DesiredState {
            services: vec![other.services[0].owning([1])],
            remote_connections: remote_connections(),
            ..other.clone()
        };
        netfilter.change(&other, &to).unwrap();
        netfilter.drop_lease().unwrap();
        assert!(netfilter.exists().unwrap());
        assert!(
            run("nft", &["list", "ruleset"]).starts_with(before.trim_end()),
            "install changed foreign tables"
        );
        assert!(netfilter.remove().unwrap());
        assert!(!netfilter.exists().unwrap());
        assert_eq!(
            run("nft", &["list", "ruleset"]),
            before,
            "remove changed foreign tables"
        );
    });
}

/// The kernel rounds timeouts to jiffies.
#[test]
#[ignore = "needs root"]
fn installs_lease_of_any_length() {
    in_namespace(|| {
        let mut netfilter = Netfilter::open().unwrap();
        for ms in [249, 250, 251, 333, 1001, 59_999] {
            let longest_lease = Duration::from_millis(ms);
            netfilter
                .install(&ruleset(&DesiredState {
                    longest_lease,
                    lease: None,
                    ..dual_stack()
                }))
                .unwrap();
        }
    });
}

/// A table left by an earlier run is replaced, whatever it contains.
#[test]
#[ignore = "needs root"]
fn install_replaces_stale_table() {
    in_namespace(|| {
        let left = "table netdev onemac {\n\tset owned {\n\t\ttype ipv4_addr\n\t}\n\tchain old {\n\t\tdrop\n\t}\n\
                    \tchain ingress {\n\t\ttype filter hook ingress device \"far\" priority -7; policy drop;\n\
                    \t\tgoto old\n\t}\n}\n";
        nft_load(left, &[]).unwrap();
        let mut netfilter = Netfilter::open().unwrap();
        netfilter.install(&ruleset(&dual_stack())).unwrap();
        assert_eq!(netfilter.verify(&ruleset(&dual_stack())).unwrap(), []);
    });
}

/// The ARP table is removed when the cluster has no IPv4 VIP, and restored when it has one again.
#[test]
#[ignore = "needs root"]
fn removes_unneeded_tables() {
    in_namespace(|| {
        let without_v4 = wanted(&["2001:db8::53"]);
        let mut netfilter = Netfilter::open().unwrap();
        for (wanted, tables) in [
            (
                dual_stack(),
                "table netdev onemac\ntable inet onemac\ntable arp onemac\n",
            ),
            (without_v4, "table netdev onemac\ntable inet onemac\n"),
            (
                dual_stack(),
                "table netdev onemac\ntable inet onemac\ntable arp onemac\n",
            ),
        ] {
            let before = netfilter.generation().unwrap();
            netfilter.install(&ruleset(&wanted)).unwrap();
            assert_eq!(netfilter.generation().unwrap(), before + 1, "not at once");
            assert_eq!(run("nft", &["list", "tables"]), tables);
        }
    });
}

/// Installs the largest cluster (4,096 slices and 32 VIPs), and then a ruleset that far exceeds
/// both the default send buffer (208 KiB) and a page of libnftnl's own batches (128 KiB).
#[test]
#[ignore = "needs root"]
fn large_ruleset_installs_in_one_transaction() {
    in_namespace(|| {
        let mut netfilter = Netfilter::open().unwrap();
        let (_, base) = example_states().pop().unwrap();
        let largest = DesiredState {
            slices: 4096,
            services: vec![catch_all().owning(0..4096)],
            ..base
        };
        let relayed = (0..4096).map(|n| (n, SliceState::Relaying(PEER)));
        let relayed = Service {
            slices: relayed.collect(),
            ..catch_all()
        };
        let relayed = DesiredState {
            services: vec![relayed],
            ..largest.clone()
        };
        let nothing = with_services(&largest, [catch_all()]);
        let held = |netfilter: &mut Netfilter| netfilter.read_back().unwrap().unwrap().services;
        netfilter.install(&ruleset(&largest)).unwrap();
        assert_eq!(held(&mut netfilter)["default"], largest.services[0].slices);
        netfilter.change(&largest, &relayed).unwrap();
        assert_eq!(held(&mut netfilter)["default"], relayed.services[0].slices);
        netfilter.change(&relayed, &nothing).unwrap();
        assert_eq!(held(&mut netfilter)["default"], [].into());
        netfilter.change(&nothing, &largest).unwrap();
        assert_eq!(netfilter.verify(&ruleset(&largest)).unwrap(), []);
        run("nft", &["list", "ruleset"]);

        let started = Instant::now();
        for _ in 0..100 {
            netfilter
                .renew(&DesiredState {
                    lease: Some(lease()),
                    ..largest.clone()
                })
                .unwrap();
        }
        println!(
            "one renewal beside 4,096 slices: {:?} on average",
            started.elapsed() / 100
        );

        let before = netfilter.generation().unwrap();
        let vips = (0..20_000u128)
            .map(|n| IpAddr::V6(Ipv6Addr::from((0x2001_0db8 << 96) | n)))
            .collect();
        let beyond = DesiredState { vips, ..largest };
        netfilter.install(&ruleset(&beyond)).unwrap();
        assert_eq!(netfilter.verify(&ruleset(&beyond)).unwrap(), []);
        assert_eq!(
            netfilter.generation().unwrap(),
            before + 1,
            "more than one transaction"
        );
    });
}

/// A change is split to limit the memory for a listener's notifications.
#[test]
#[ignore = "needs root"]
fn only_large_slice_changes_are_split() {
    in_namespace(|| {
        let mut netfilter = Netfilter::open().unwrap();
        let named = |n: u16| Service {
            ports: Some(vec![(Protocol::Tcp, n.into())]),
            ..Service::catch_all(&format!("s{n}"), true)
        };
        let services: Vec<Service> = (1..=8).map(named).chain([catch_all()]).collect();
        let nothing = DesiredState {
            slices: 4096,
            services,
            lease: None,
            ..dual_stack()
        };
        let owning = |slices: u32| {
            let services = nothing
                .services
                .iter()
                .map(|service| service.owning(0..slices))
                .collect();
            DesiredState {
                services,
                ..nothing.clone()
            }
        };
        netfilter.install(&ruleset(&nothing)).unwrap();
        let mut from = nothing.clone();
        let mut transactions = |slices: u32| {
            let before = netfilter.generation().unwrap();
            let to = owning(slices);
            netfilter.change(&from, &to).unwrap();
            assert_eq!(netfilter.verify(&ruleset(&to)).unwrap(), []);
            from = to;
            netfilter.generation().unwrap() - before
        };

        // A slice that changes has an old and a new element in each of two maps, and a
        // transaction has at most 16,384 elements.
        let mut assert_split = |slices: u32, changed_slices: u32| {
            let fewest = (9 * changed_slices * 4).div_ceil(16_384);
            let count = transactions(slices);
            assert!(
                (fewest..2 * fewest).contains(&count),
                "{count} for {slices}"
            );
        };
        assert_split(100, 100);
        assert_split(1024, 924);
        assert_split(0, 1024);
        assert_split(4096, 4096);
    });
}

/// Simulates normal operation, with slices changing and the lease being renewed while another
/// process uses nftables.
#[test]
#[ignore = "needs root"]
fn changes_succeed_during_concurrent_commits() {
    in_namespace(|| {
        let mut wanted = dual_stack();
        let mut netfilter = Netfilter::open().unwrap();
        netfilter.install(&ruleset(&wanted)).unwrap();
        assert!(!netfilter.needs_verification().unwrap());

        let stop = AtomicBool::new(false);
        thread::scope(|scope| {
            // Stop the thread even if a change fails, because the scope waits for it.
            let _stop = OnDrop(|| stop.store(true, Ordering::Relaxed));
            // A thread inherits the namespace of the thread that spawns it.
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    run(
                        "nft",
                        &["add table ip foreign; add chain ip foreign c; delete table ip foreign"],
                    );
                }
            });
            let started = Instant::now();
            for n in 0..300u64 {
                let slice = (n % 64) as u32;
                let mut to = wanted.clone();
                to.services[0]
                    .slices
                    .insert(slice, ALL_STATES[n as usize % ALL_STATES.len()]);
                to.remote_connections = remote_connections()
                    .into_iter()
                    .filter(|(_, port)| u64::from(*port) % 3 == n % 3)
                    .collect();
                to.lease = Some(lease());
                netfilter
                    .change(&wanted, &to)
                    .unwrap_or_else(|e| panic!("change {n}: {e}"));
                wanted = to;
                if n % 30 == 0 {
                    // Commits by other processes must never show up as differences, however
                    // frequent they are, but they may make a read fail.
                    match netfilter.verify(&ruleset(&wanted)) {
                        Ok(differences) => assert_eq!(differences, []),
                        Err(Error::ConcurrentModification { .. }) => {}
                        Err(error) => panic!("verification {n}: {error}"),
                    }
                    netfilter
                        .install(&ruleset(&wanted))
                        .unwrap_or_else(|e| panic!("install {n}: {e}"));
                    netfilter
                        .renew(&wanted)
                        .unwrap_or_else(|e| panic!("renewal {n}: {e}"));
                }
            }
            println!("one change: {:?} on average", started.elapsed() / 300);
            // Wait until a commit by the other process is detected.
            let patience = Instant::now() + Duration::from_mins(1);
            while !netfilter.needs_verification().unwrap() {
                assert!(Instant::now() < patience, "nobody else seems to commit");
                thread::sleep(Duration::from_millis(5));
            }
        });
        assert_eq!(netfilter.verify(&ruleset(&wanted)).unwrap(), []);
        assert!(
            !netfilter.needs_verification().unwrap(),
            "verification takes note of what others did"
        );
        netfilter.renew(&wanted).unwrap();
        assert!(
            !netfilter.needs_verification().unwrap(),
            "our own commits do not disturb"
        );
        run("nft", &["flush", "ruleset"]);
        assert!(netfilter.needs_verification().unwrap());
    });
}

/// Calls a function on drop, also after a panic.
struct OnDrop<F: Fn()>(F);

impl<F: Fn()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}

/// Each chain on a hook adds a cost to every packet on the host.
#[test]
#[ignore = "needs root"]
fn temporary_chains_exist_only_while_needed() {
    in_namespace(|| {
        let mut netfilter = Netfilter::open().unwrap();
        let mut from = DesiredState {
            services: vec![all(SliceState::Own, true)],
            lease: None,
            ..dual_stack()
        };
        netfilter.install(&ruleset(&from)).unwrap();
        let mut becomes = |state, just_moved, traced| {
            let probes = from
                .probes
                .clone()
                .map(|probes| Probes { traced, ..probes });
            let to = DesiredState {
                services: vec![all(state, true)],
                just_moved,
                probes,
                ..from.clone()
            };
            let before = netfilter.generation().unwrap();
            netfilter
                .change(&std::mem::replace(&mut from, to), &from)
                .unwrap();
            assert!(
                netfilter.generation().unwrap() - before <= 1,
                "{state:?}: one transaction"
            );
            assert_eq!(netfilter.verify(&ruleset(&from)).unwrap(), [], "{state:?}");
            let listed = listing();
            ["connections", "probes"].map(|chain| listed.contains(&format!("chain {chain} {{")))
        };
        for state in ALL_STATES {
            let moves = !matches!(state, SliceState::Own | SliceState::Foreign);
            assert_eq!(becomes(state, false, false), [moves, false], "{state:?}");
            assert_eq!(
                becomes(SliceState::Own, false, false),
                [false, false],
                "after {state:?}"
            );
        }
        assert_eq!(becomes(SliceState::Foreign, true, true), [true, true]);
        assert_eq!(becomes(SliceState::Foreign, false, false), [false, false]);
    });
}

#[test]
#[ignore = "needs root"]
fn only_large_installs_are_batched() {
    in_namespace(|| {
        let mut netfilter = Netfilter::open().unwrap();
        let mut transactions = |slices, more: u16| {
            let service = |n: u16| Service {
                ports: Some(vec![(Protocol::Tcp, (1000 + n).into())]),
                ..Service::catch_all(&format!("s{n}"), true).owning(0..16)
            };
            let services = (0..more).map(service).chain(services()).collect();
            let rules = ruleset(&DesiredState {
                slices,
                services,
                forwards: forwards(),
                lease: None,
                ..dual_stack()
            });
            let before = netfilter.generation().unwrap();
            netfilter.install_in_batches(&rules).unwrap();
            assert_eq!(netfilter.verify(&rules).unwrap(), []);
            netfilter.generation().unwrap() - before
        };
        assert_eq!(transactions(1024, 0), 1);
        assert!(transactions(1024, 20) > 2, "new maps are filled first");
        assert_eq!(
            transactions(4096, 3),
            1,
            "packets must not find the maps empty"
        );
        run("nft", &["flush", "ruleset"]);
        assert!(transactions(4096, 3) > 2);
    });
}

/// If one part of a change fails, none of it is applied, and the error names the part.
#[test]
#[ignore = "needs root"]
fn rejected_change_is_rolled_back() {
    in_namespace(|| {
        let mut netfilter = Netfilter::open().unwrap();
        let without = DesiredState {
            lease: None,
            ..dual_stack()
        };
        netfilter.install(&ruleset(&without)).unwrap();
        let to = DesiredState {
            services: vec![catch_all().owning([1, 64])],
            remote_connections: remote_connections(),
            ..dual_stack()
        };
        let error = netfilter.change(&without, &to).unwrap_err();
        let Error::Rejected { what, errno, .. } = &error else {
            panic!("{error:?}")
        };
        assert_eq!(
            (what.as_str(), *errno),
            (
                "remove elements from set netdev onemac settled",
                Errno::ENOENT
            )
        );
        assert_eq!(netfilter.verify(&ruleset(&without)).unwrap(), [], "{error}");

        run("nft", &["flush", "ruleset"]);
        let error = netfilter.renew(&dual_stack()).unwrap_err();
        assert!(
            matches!(
                error,
                Error::Rejected {
                    errno: Errno::ENOENT,
                    ..
                }
            ),
            "{error:?}"
        );
        assert_eq!(run("nft", &["list", "ruleset"]), "");
    });
}

/// The kernel expires the lease on its own. A later renewal restarts it, even if expired elements
/// remain.
#[test]
#[ignore = "needs root"]
fn lease_expires_and_can_be_renewed() {
    in_namespace(|| {
        let mut netfilter = Netfilter::open().unwrap();
        let without = DesiredState {
            lease: None,
            longest_lease: Duration::from_millis(400),
            ..dual_stack()
        };
        netfilter.install(&ruleset(&without)).unwrap();
        assert_eq!(netfilter.lease_left().unwrap(), None);
        for _ in 0..3 {
            netfilter
                .renew(&DesiredState {
                    lease: Some(lease_for(without.longest_lease)),
                    ..without.clone()
                })
                .unwrap();
            let left = netfilter
                .lease_left()
                .unwrap()
                .expect("a lease that was just renewed");
            assert!(left <= without.longest_lease, "{left:?}");
            let patience = Instant::now() + Duration::from_mins(1);
            while netfilter.lease_left().unwrap().is_some() {
                assert!(Instant::now() < patience, "the lease does not end");
                thread::sleep(Duration::from_millis(5));
            }
        }
        netfilter
            .renew(&DesiredState {
                lease: Some(lease_for(without.longest_lease)),
                ..without.clone()
            })
            .unwrap();
        netfilter.drop_lease().unwrap();
        assert_eq!(netfilter.lease_left().unwrap(), None);
        assert_eq!(netfilter.verify(&ruleset(&without)).unwrap(), []);
    });
}

/// If the interface is missing, nothing is created and the error names the interface.
#[test]
#[ignore = "needs root"]
fn error_names_missing_interface() {
    in_namespace(|| {
        let mut netfilter = Netfilter::open().unwrap();
        // Without a lease, no rule needs the interface's index, so newer kernels would accept the
        // chains.
        let absent = DesiredState {
            interface: "eth7".into(),
            lease: None,
            ..dual_stack()
        };
        let error = netfilter.install(&ruleset(&absent)).unwrap_err();
        assert!(
            matches!(&error, Error::NoInterface { device } if device == "eth7"),
            "{error:?}"
        );
        assert!(error.to_string().contains("eth7"), "{error}");
        assert_eq!(run("nft", &["list", "ruleset"]), "");
    });
}

/// Without privileges, nothing is created and the error names the required capability.
#[test]
#[ignore = "needs root"]
fn error_names_missing_capability() {
    in_namespace(|| {
        // The raw system call affects only this thread. Changing the user also drops its
        // capabilities.
        // SAFETY: the call takes only integers and accesses no memory.
        let result = unsafe { libc::syscall(libc::SYS_setresuid, 65534, 65534, 65534) };
        assert_eq!(result, 0);
        let mut netfilter = Netfilter::open().unwrap();
        for error in [
            netfilter.install(&ruleset(&dual_stack())).unwrap_err(),
            netfilter.renew(&dual_stack()).unwrap_err(),
            netfilter.exists().unwrap_err(),
        ] {
            std::assert_matches!(error, Error::NotPermitted { .. });
            assert!(error.to_string().contains("CAP_NET_ADMIN"), "{error}");
        }
    });
}

/// Every sysctl in the table exists for a macvlan interface on this kernel and keeps the value
/// written to it.
#[test]
#[ignore = "needs root"]
fn all_sysctls_exist() {
    in_namespace(|| {
        run(
            "ip",
            &[
                "link", "add", "onemac0", "link", INTERFACE, "type", "macvlan", "mode", "private",
            ],
        );
        // Loads conntrack.
        Netfilter::open()
            .unwrap()
            .install(&ruleset(&dual_stack()))
            .unwrap();
        let mut seen = BTreeSet::new();
        for (v4, v6) in [(true, false), (false, true), (true, true)] {
            for setting in sysctl::for_interfaces(INTERFACE, "onemac0", v4, v6, true) {
                let path = format!("/proc/sys/{}", setting.path);
                std::fs::write(&path, setting.value.to_string())
                    .unwrap_or_else(|e| panic!("{path}: {e}"));
                assert_eq!(
                    std::fs::read_to_string(&path).unwrap().trim(),
                    setting.value.to_string(),
                    "{path}"
                );
                if let Some(all) = &setting.combined_with {
                    assert!(
                        std::path::Path::new("/proc/sys").join(all).exists(),
                        "{all}"
                    );
                }
                seen.insert(setting.path);
            }
        }
        assert!(seen.len() > 10, "{seen:?}");
    });
}
