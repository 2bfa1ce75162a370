//! Tests the shape of the graph that chains and verdict maps form.

use std::collections::BTreeSet;

use crate::common::*;
use onemac_rules::model::{Data, Set, Statement, Table, Verdict};
use onemac_rules::ruleset;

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

/// Linux 6.1 validates everything that a slice can reach once for each slice, and a slot map has
/// 1,021 elements.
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
