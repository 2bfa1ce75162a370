//! Tests loading a saved ruleset. Operators save the output of `nft list ruleset`, including our
//! tables, to the file that is loaded at boot. That happens before the agent starts, and possibly
//! before the interface exists. Requires root.

use crate::common::{frame::*, link::*, outcome::CLIENT4, *};
use onemac_linux::release::{Feature, Release};
use onemac_rules::netlink::Netfilter;
use onemac_rules::{DesiredState, Lease, SharedMap, ruleset};
use onemac_testkit::Netns;

const FIREWALL: &str = "table inet host {\n\tchain in {\n\t\ttype filter hook input priority filter; policy drop;\n\t}\n}\n";

/// Returns the ruleset listing of a host that is relaying and has its own firewall.
fn saved(lease: Option<Lease>) -> String {
    in_namespace(move || {
        let all = ALL_STATES
            .iter()
            .enumerate()
            .map(|(n, state)| (n as u32, *state))
            .collect();
        let services = vec![onemac_rules::Service {
            slices: all,
            ..catch_all()
        }];
        let wanted = DesiredState {
            services,
            remote_connections: remote_connections(),
            lease,
            ..dual_stack()
        };
        Netfilter::open()
            .unwrap()
            .install(&ruleset(&wanted))
            .unwrap();
        nft_load(FIREWALL, &[]).unwrap();
        run("nft", &["list", "ruleset"])
    })
}

fn is_loaded(name: &str) -> bool {
    run("nft", &["list", "tables"])
        .lines()
        .any(|line| line.ends_with(name))
}

#[test]
#[ignore = "needs root"]
fn saved_ruleset_loads_and_accepts_no_vip_traffic() {
    // By the next boot, both the timeout and the deadline of the lease have passed.
    let over = Lease {
        timeout: std::time::Duration::from_millis(1),
        deadline_unix_ns: 1,
    };
    let text = saved(Some(over));
    in_namespace(move || {
        nft_load(&text, &[]).unwrap();
        assert!(is_loaded("netdev onemac") && is_loaded("inet onemac") && is_loaded("inet host"));
        // The lease has expired, so packets for a VIP are dropped in every slice state.
        let wanted = dual_stack();
        let mut wire = Link::new(&wanted);
        for n in 0..64 {
            let client = std::net::Ipv4Addr::new(198, 51, 100, n);
            let packet = ip4(client, VIP4, UDP, 0, &udp(5000, 53, &[]));
            assert!(!wire.passes_in(&for_cluster(ETH_IP, &packet)), "{client}");
        }
        let other = ip4(
            CLIENT4,
            "192.0.2.200".parse().unwrap(),
            UDP,
            0,
            &udp(5000, 53, &[]),
        );
        let own = ethernet(INTERFACE_MAC.0, PROBE_MAC, ETH_IP, &other);
        assert!(wire.passes_in(&own), "the host's own traffic");
    });
}

/// Only the chains' hooks refer to the interface. Kernels before 6.16 require it to exist, and
/// docs/reference/firewalls.md describes the workaround.
///
/// On those kernels, a saved ruleset therefore fails at boot if the service interface is a bond, a
/// VLAN or a bridge. It also fails if a service has a `gateway` or `addresses`.
#[test]
#[ignore = "needs root"]
fn saved_ruleset_loads_without_the_interface() {
    let text = saved(None);
    Netns::new().unwrap().run(|| match nft_load(&text, &[]) {
        Ok(_) => assert!(is_loaded("inet host") && is_loaded("netdev onemac")),
        Err(error) => {
            let should_load = Release::running().has(Feature::HooksWithoutInterface);
            assert!(!should_load, "{error}");
            let at_fault = error.lines().filter(|line| line.contains("Error: "));
            at_fault.for_each(|line| assert!(line.contains("Could not process rule"), "{line}"));
        }
    });
}

/// The agent adds the chain `mask` by this probe, so a wrong answer costs either that protection or
/// the saved ruleset.
#[test]
#[ignore = "needs root"]
fn probe_tells_whether_a_chain_needs_its_interface() {
    in_namespace(|| {
        let has_hooks_by_name = Netfilter::open().unwrap().has_hooks_by_name();
        assert_eq!(run("nft", &["list", "tables"]), "");

        let chain =
            "table netdev t { chain c { type filter hook ingress device absent priority 0; }; }\n";
        assert_eq!(has_hooks_by_name, nft_load(chain, &[]).is_ok());
    });
}

/// At boot, only `lo` and the service interface exist.
#[test]
#[ignore = "needs root"]
fn every_ruleset_loads_with_only_the_service_interface() {
    for (name, wanted) in example_states() {
        let (text, has_hooks_by_name) = in_namespace(|| {
            let mut netfilter = Netfilter::open().unwrap();
            let wanted = DesiredState {
                lease: None,
                second_mask: netfilter.has_hooks_by_name(),
                forwarding_guard: forwarding_guard(),
                ..wanted.clone()
            };
            create_interfaces(&wanted);
            netfilter.install(&ruleset(&wanted)).unwrap();
            (listing(), wanted.second_mask)
        });

        let has_other_hooks =
            wanted.gateway.is_some() || wanted.addresses.iter().any(|it| it.index.is_some());
        let outcome = in_namespace(|| nft_load(&text, &[]));
        assert_eq!(
            outcome.is_ok(),
            has_hooks_by_name || !has_other_hooks,
            "{name}: {outcome:?}"
        );
    }
}

/// An upgrade keeps a director's connections by keeping the maps that hold them.
#[test]
#[ignore = "needs root"]
fn maps_of_the_previous_release_stay_in_use() {
    let (_, director) = example_states()
        .into_iter()
        .find(|(name, _)| *name == "director")
        .unwrap();
    let upgraded = DesiredState {
        lease: None,
        has_former_maps: true,
        ..director.clone()
    };

    in_namespace(move || {
        let mut netfilter = Netfilter::open().unwrap();
        assert!(!netfilter.has_former_maps().unwrap());

        // nft gives the maps the same type as release 0.11.0 did.
        nft_load(&ruleset(&upgraded).to_nft(), &[]).unwrap();
        for map in ["connections4", "inherited4"] {
            let element = "{ 0xc6336401c0000235 . 0x13880035 : 1 }";
            nft_load(&format!("add element netdev onemac {map} {element}\n"), &[]).unwrap();
        }
        assert!(netfilter.has_former_maps().unwrap());

        netfilter.install(&ruleset(&upgraded)).unwrap();
        let connections = netfilter.forwarded_connections().unwrap().connections;
        let inherited = netfilter.shared_elements(SharedMap::Direct, false).unwrap();
        assert_eq!(connections.len(), 1);
        assert_eq!(inherited.unwrap().len(), 1);

        netfilter.install(&ruleset(&director)).unwrap();
        assert!(!netfilter.has_former_maps().unwrap());
    });
}

/// A director that has run since release 0.11.0 is recognised by these names.
#[test]
fn new_sets_do_not_take_the_former_names_of_the_connection_maps() {
    let former_maps = ["connections", "more_connections", "inherited"];

    for (name, wanted) in example_states() {
        for set in ruleset(&wanted).tables.iter().flat_map(|table| &table.sets) {
            let stem = set.name.strip_suffix(['4', '6']);
            let is_taken = stem.is_some_and(|stem| former_maps.contains(&stem));
            assert!(!is_taken, "{name}: {}", set.name);
        }
    }
}

/// nft 1.0.2 splits an element by the type's ID, which has six bits for each part, and aborts unless
/// every part has a size.
#[test]
fn every_concatenated_key_has_parts_of_known_size() {
    let size_of = |part| match part {
        // An IPv4 address, a protocol, a port and a mark, each padded to four bytes.
        7 | 12 | 13 | 19 => Some(4),
        // An IPv6 address.
        8 => Some(16),
        _ => None,
    };

    let mut concatenations = 0;
    for (name, wanted) in example_states() {
        let rules = ruleset(&wanted);
        let sets = rules.tables.iter().flat_map(|table| &table.sets);
        for set in sets.filter(|set| set.declaration().contains(" . ")) {
            let parts = (0..32)
                .step_by(6)
                .map(|shift| set.key.number() >> shift & 63);
            let size: Option<u32> = parts.filter(|part| *part != 0).map(size_of).sum();
            assert_eq!(size, Some(set.key.len()), "{name}: {}", set.name);
            concatenations += 1;
        }
    }
    assert!(concatenations > 0);
}

/// nft lists some expressions differently from how we write them, and their types must still match
/// the sets and maps that they are used with. `test-env/debian13-nft` runs this with another nft.
#[test]
#[ignore = "needs root"]
fn nft_listing_round_trips() {
    let mut changes = Vec::new();
    for (name, wanted) in example_states() {
        let (saved, loaded) = in_namespace(move || {
            let wanted = DesiredState {
                lease: None,
                second_mask: false,
                ..wanted
            };
            create_interfaces(&wanted);
            Netfilter::open()
                .unwrap()
                .install(&ruleset(&wanted))
                .unwrap();
            let saved = listing();
            run("nft", &["flush", "ruleset"]);
            nft_load(&saved, &[]).unwrap_or_else(|error| panic!("{name}: {error}"));
            (saved, listing())
        });

        let lines = changed_lines(&saved, &loaded);
        changes.extend(lines.iter().map(|change| format!("{name}:\n{change}")));
    }
    assert!(changes.is_empty(), "{}", changes.join("\n"));
}

/// Replacing a table would empty the sets that packets have filled since it was loaded.
#[test]
#[ignore = "needs root"]
fn loaded_tables_are_repaired_rather_than_replaced() {
    let tables_with_handles = || -> Vec<String> {
        let text = run("nft", &["--handle", "list", "ruleset"]);
        let tables = text.lines().filter(|line| line.starts_with("table "));
        tables.map(str::to_owned).collect()
    };

    in_namespace(move || {
        let rules = ruleset(&dual_stack());
        let mut netfilter = Netfilter::open().unwrap();
        netfilter.install(&rules).unwrap();
        nft_load(&format!("flush ruleset\n{}\n", listing()), &[]).unwrap();
        let loaded = tables_with_handles();

        netfilter.install(&rules).unwrap();
        assert_eq!(netfilter.verify(&rules).unwrap(), []);
        assert_eq!(tables_with_handles(), loaded);
    });
}

/// From version 1.1 on, nft refuses a file in which a rule adds another type to a set than the set
/// has.
#[test]
#[ignore = "needs root"]
fn lease_renewal_is_listed_with_the_type_of_its_set() {
    let text = saved(None);
    assert!(
        text.contains("typeof meta time") && text.contains("add @lease { meta time }"),
        "{text}"
    );
}
