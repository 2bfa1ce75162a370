//! Carries slice states, routes and real servers over from one configuration to the next.

use std::collections::{BTreeMap, BTreeSet};

use onemac_rules::{Forward, Service, SliceState};

/// Returns the `wanted` forwards, substituting the entry from `known` wherever the service and
/// method match.
pub(super) fn merge_forwards(mut known: Vec<Forward>, wanted: &[Forward]) -> Vec<Forward> {
    let same = |a: &Forward, b: &Forward| a.service == b.service && a.method == b.method;
    let one = |wanted: &Forward| match known.iter().position(|known| same(known, wanted)) {
        Some(place) => known.swap_remove(place),
        None => wanted.clone(),
    };
    wanted.iter().map(one).collect()
}

/// Gives a service the routes that it had before or, if it is new, those of a service whose traffic
/// it takes over.
pub(super) fn inherit_routes(
    before: &[Service],
    service: &mut Service,
    sources: Option<&BTreeSet<String>>,
) {
    let mut names = [&service.name]
        .into_iter()
        .chain(sources.into_iter().flatten());
    if let Some(former) = names.find_map(|name| before.iter().find(|s| s.name == *name)) {
        service.routes.clone_from(&former.routes);
    }
}

/// Returns a service's slice states after a configuration change. Mirrors
/// `onemac_core::slice_states::inherit`.
pub(super) fn inherited(
    before: &[Service],
    service: &Service,
    sources: Option<&BTreeSet<String>>,
) -> BTreeMap<u32, SliceState> {
    let of = |name: &String| before.iter().find(|s| s.name == *name);
    let former = of(&service.name);
    let Some(sources) = sources else {
        return former.map(|s| s.slices.clone()).unwrap_or_default();
    };
    let others: Vec<&Service> = sources.iter().filter_map(of).collect();
    match (former, &others[..]) {
        (None, [one]) => {
            let listed_no_more = |state: SliceState| match state {
                SliceState::Successor => SliceState::Shared,
                other => other,
            };
            one.slices
                .iter()
                .map(|(slice, state)| (*slice, listed_no_more(*state)))
                .collect()
        }
        _ if !service.tracked => BTreeMap::new(),
        _ => {
            let all = others.into_iter().chain(former).flat_map(|s| &s.slices);
            let lived = all.filter(|(_, state)| **state != SliceState::Foreign);
            lived
                .map(|(slice, _)| (*slice, SliceState::Moving))
                .collect()
        }
    }
}
