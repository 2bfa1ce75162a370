//! Tests the shape of the graph that chains and verdict maps form.

use std::collections::BTreeSet;

use crate::common::*;
use onemac_rules::model::{Data, Expr, Key, KeyType, Set, Statement, Table, Verdict};
use onemac_rules::{DesiredState, MacAddr, Route, ruleset};

fn verdicts(map: &Set) -> impl Iterator<Item = &Verdict> {
    map.elements
        .iter()
        .filter_map(|element| match &element.data {
            Some(Data::Verdict(verdict)) => Some(verdict),
            _ => None,
        })
}

/// Returns the names of the verdict maps that a packet can reach from a chain.
fn maps_reachable_from<'a>(table: &'a Table, chain: &'a str) -> BTreeSet<&'a str> {
    let (mut pending, mut seen, mut maps) = (vec![chain], BTreeSet::new(), BTreeSet::new());
    while let Some(name) = pending.pop() {
        if !seen.insert(name) {
            continue;
        }
        for statement in table
            .chain(name)
            .unwrap()
            .rules
            .iter()
            .flat_map(|rule| &rule.statements)
        {
            let next = match statement {
                Statement::Verdict(verdict) => vec![verdict],
                Statement::Vmap(_, map) if maps.insert(map.as_str()) => {
                    verdicts(table.set(map).unwrap()).collect()
                }
                _ => Vec::new(),
            };
            pending.extend(next.into_iter().filter_map(|verdict| match verdict {
                Verdict::Goto(chain) | Verdict::Jump(chain) => Some(chain.as_str()),
                _ => None,
            }));
        }
    }
    maps
}

/// Linux 6.1 validates everything that a slice state can reach once for each path to it, and a slot
/// map has 1,021 elements.
#[test]
fn slices_do_not_lead_to_slot_maps() {
    let (_, director) = example_states()
        .into_iter()
        .find(|(name, _)| *name == "director")
        .unwrap();
    let table = &ruleset(&director).tables[0];
    let has_slots = |chain| {
        maps_reachable_from(table, chain)
            .iter()
            .any(|map| map.starts_with("slots"))
    };
    assert!(has_slots("dispatch"));
    for chain in [
        "leased",
        "leased_dns",
        "taking_dns",
        "incoming_dns",
        "relaying_dns",
    ] {
        assert!(!has_slots(chain), "{chain}");
    }
}

/// Returns each example with its slices in all states, with flooding and in relay mode.
fn examples_in_all_states() -> Vec<(&'static str, DesiredState)> {
    let mut examples = Vec::new();
    for (name, mut wanted) in example_states() {
        for is_relay_mode in [false, true] {
            for service in &mut wanted.services {
                service.slices = (0..wanted.slices)
                    .zip(ALL_STATES.into_iter().cycle())
                    .collect();

                // The first slice in each state has connections on a third host.
                let route = Route {
                    owner: Some(PEER),
                    holders: vec![MacAddr([2, 0, 0, 0, 0, 3])],
                };
                let routes = (0..ALL_STATES.len() as u32).map(|slice| (slice, route.clone()));
                service.routes = is_relay_mode.then(|| routes.collect());
            }
            examples.push((name, wanted.clone()));
        }
    }
    examples
}

fn statements(table: &Table) -> impl Iterator<Item = &Statement> {
    let rules = table.chains.iter().flat_map(|chain| &chain.rules);
    rules.flat_map(|rule| &rule.statements)
}

/// Linux 6.1 would follow each such element once for every path to the map, and stall for seconds.
/// Few paths lead to the maps of real servers and of their gateway, and few rules follow them.
#[test]
fn no_rule_looks_up_slices_in_a_map_with_a_goto() {
    let exempt = ["slots", "answers", "outgoing"];

    for (name, wanted) in examples_in_all_states() {
        for table in &ruleset(&wanted).tables {
            for statement in statements(table) {
                let Statement::Vmap(_, map) = statement else {
                    continue;
                };
                let map = table.set(map).unwrap();
                let is_exempt = exempt.iter().any(|kind| map.name.starts_with(kind));
                if is_exempt || !matches!(map.key, KeyType::Slice { .. }) {
                    continue;
                }

                let has_goto =
                    verdicts(map).any(|it| matches!(it, Verdict::Goto(_) | Verdict::Jump(_)));
                assert!(!has_goto, "{name}: {}", map.name);
            }
        }
    }
}

/// A starting agent takes over what `states` says, so the fast path must be doing just that.
#[test]
fn maps_of_a_service_agree_on_every_slice() {
    for (name, wanted) in examples_in_all_states() {
        let table = &ruleset(&wanted).tables[0];
        for suffix in table
            .sets
            .iter()
            .filter_map(|set| set.name.strip_prefix("states"))
        {
            let data = |kind: &str, key: &Key| {
                let map = table.set(&format!("{kind}{suffix}")).unwrap();
                let element = map.elements.iter().find(|element| element.key == *key);
                element.and_then(|element| element.data.clone())
            };

            for slice in (0..16).map(Key::Slice) {
                let Some(Data::Mac(code)) = data("states", &slice) else {
                    panic!("{name}: no state for {slice:?}");
                };
                let Some(Data::Verdict(applied)) = data("chains", &Key::Mac(code)) else {
                    panic!("{name}: no verdict for {slice:?}");
                };

                let settled = match applied.to_nft().trim_end_matches(suffix) {
                    "goto leased" => Some(Verdict::Continue),
                    "goto foreign" => Some(Verdict::Return),
                    "drop" => Some(Verdict::Drop),
                    _ => None,
                };
                assert_eq!(
                    data("settled", &slice),
                    settled.map(Data::Verdict),
                    "{name}"
                );
            }
        }
    }
}

/// nft 1.1.3 lists a mask with gaps as another field, and may then refuse its own listing.
#[test]
fn masks_have_no_gaps() {
    for (name, wanted) in example_states() {
        for statement in ruleset(&wanted).tables.iter().flat_map(statements) {
            let mask = match statement {
                Statement::Compare(Expr::Masked32(_, mask), ..) => *mask,
                Statement::Compare(Expr::Masked16(_, mask), ..) => u32::from(*mask),
                _ => continue,
            };
            let bits = format!("{mask:b}");
            assert!(!bits.contains("01"), "{name}: {statement:?}");
        }
    }
}
