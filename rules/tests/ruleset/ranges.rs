//! Tests large ranges of ports, which stay ranges in the kernel. `services` tests their packets.

use crate::common::{ranges::*, *};
use onemac_rules::model::{Data, Statement, Table};
use onemac_rules::{DesiredState, Protocol, netlink::Netfilter, ruleset};

/// Counts the elements of all sets, and the rules of all chains.
fn size(wanted: &DesiredState) -> (usize, usize) {
    let tables = ruleset(wanted).tables;
    let sets = tables.iter().flat_map(|table| &table.sets);
    let chains = tables.iter().flat_map(|table| &table.chains);
    (
        sets.map(|set| set.elements.len()).sum(),
        chains.map(|chain| chain.rules.len()).sum(),
    )
}

/// Counts the elements and rules that lead to a chain. Linux 6.1 validates it once for each.
fn references(table: &Table, chain: &str) -> usize {
    let elements = table.sets.iter().flat_map(|set| &set.elements);
    let in_maps = elements.filter_map(|element| match &element.data {
        Some(Data::Verdict(verdict)) => Some(verdict),
        _ => None,
    });

    let rules = table.chains.iter().flat_map(|chain| &chain.rules);
    let statements = rules.flat_map(|rule| &rule.statements);
    let in_rules = statements.filter_map(|statement| match statement {
        Statement::Verdict(verdict) => Some(verdict),
        _ => None,
    });

    in_maps
        .chain(in_rules)
        .filter(|verdict| verdict.to_nft().ends_with(&format!(" {chain}")))
        .count()
}

/// Returns a state in which the service `dns` has these UDP ports.
fn with_dns_ports(ports: impl IntoIterator<Item = (u16, u16)>) -> DesiredState {
    let mut services = services();
    let ranges = ports.into_iter().map(|(first, last)| range(first, last));
    services[0].ports = Some(ranges.map(|ports| (Protocol::Udp, ports)).collect());
    DesiredState {
        services,
        lease: None,
        ..dual_stack()
    }
}

/// Returns `count` ranges of 50 ports, with gaps between them.
fn scattered(count: u16) -> impl Iterator<Item = (u16, u16)> {
    (0..count).map(|n| (1000 + 100 * n, 1049 + 100 * n))
}

fn table_handles() -> Vec<String> {
    let listing = run("nft", &["--handle", "--terse", "list", "ruleset"]);
    let tables = listing.lines().filter(|line| line.starts_with("table"));
    tables.map(str::to_owned).collect()
}

#[test]
fn size_does_not_depend_on_the_length_of_ranges() {
    for (name, wanted) in states_with_single_ports() {
        let short = with_ranges(&wanted, 100);
        let long = with_ranges(&wanted, 10_000);
        assert_eq!(size(&short), size(&long), "{name}");
    }
}

#[test]
fn adjacent_ports_make_one_range() {
    let listed = with_dns_ports((1000..1064).rev().map(|port| (port, port)));
    assert_eq!(ruleset(&listed), ruleset(&with_dns_ports([(1000, 1063)])));
}

#[test]
fn small_ranges_use_the_same_hashes_as_single_ports() {
    let text = ruleset(&with_dns_ports([(8000, 8009)])).to_nft();
    assert!(text.contains("vmap @ports") && !text.contains("interval"));
}

#[test]
fn many_ranges_of_a_service_are_validated_once() {
    let table = &ruleset(&with_dns_ports(scattered(64))).tables[0];
    assert_eq!(references(table, "udp_dns"), 1);
    // ICMP has one layout of a quoted packet, and ICMPv6 has two.
    assert_eq!(references(table, "errors_dns"), 3);
}

/// An agent that starts reads the kernel's tables, whereas a reload compares two rulesets.
#[test]
#[ignore = "needs root"]
fn ranges_change_within_the_existing_tables() {
    let states = [
        with_dns_ports([(53, 53)]),
        with_dns_ports([(53, 53), (30_000, 31_000)]),
        with_dns_ports([(53, 53), (30_000, u16::MAX)]),
        with_dns_ports([(1, 442), (444, 29_999)]),
        with_dns_ports(scattered(64)),
        with_dns_ports(scattered(63)),
        with_dns_ports([(53, 53)]),
    ];
    let rulesets = states.map(|wanted| ruleset(&wanted));

    for reads_kernel in [true, false] {
        in_namespace(|| {
            let mut netfilter = Netfilter::open().unwrap();
            netfilter.install(&rulesets[0]).unwrap();
            let handles = table_handles();

            for [old, new] in rulesets.array_windows() {
                if reads_kernel {
                    netfilter.install(new).unwrap();
                } else {
                    assert!(netfilter.update(old, new).unwrap());
                }
                assert_eq!(netfilter.verify(new).unwrap(), []);
                assert_eq!(table_handles(), handles);
            }
        });
    }
}

#[test]
#[ignore = "needs root"]
fn shortened_range_is_reported_and_restored() {
    in_namespace(|| {
        let rules = ruleset(&with_dns_ports([(30_000, 31_000)]));
        let mut netfilter = Netfilter::open().unwrap();
        netfilter.install(&rules).unwrap();

        let element = "element netdev onemac ranges_ports";
        nft_load(&format!("delete {element} {{ 30000-31000 }}"), &[]).unwrap();
        let shorter = format!("add {element} {{ 30000-30999 : jump udp_dns }}");
        nft_load(&shorter, &[]).unwrap();

        let differences = format!("{:?}", netfilter.verify(&rules).unwrap());
        assert!(
            differences.contains("30000-31000") && differences.contains("30000-30999"),
            "{differences}"
        );
        netfilter.install(&rules).unwrap();
    });
}
