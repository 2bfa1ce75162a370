//! Carries slice states, routes, early takeovers and real servers over from one configuration to the
//! next.

use std::collections::{BTreeMap, BTreeSet};

use onemac_rules::{Forward, Service, SliceState};

/// Returns the `wanted` forwards, substituting the entry from `known` wherever the service and
/// method match.
pub(super) fn merge_forwards(mut known: Vec<Forward>, wanted: &[Forward]) -> Vec<Forward> {
    let mut merged = Vec::new();
    for forward in wanted {
        let position = known
            .iter()
            .position(|old| old.service == forward.service && old.method == forward.method);
        match position {
            Some(index) => merged.push(known.swap_remove(index)),
            None => merged.push(forward.clone()),
        }
    }
    merged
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
    if let Some(former) = names.find_map(|name| find_service(before, name)) {
        service.routes.clone_from(&former.routes);
    }
}

/// Gives a service with early takeover the state that it had before, if any.
pub(super) fn inherit_early_takeover(before: &[Service], service: &mut Service) {
    let former = find_service(before, &service.name).and_then(|former| former.early.as_ref());
    if let Some((early, former)) = service.early.as_mut().zip(former) {
        early.clone_from(former);
    }
}

/// Returns a service's slice states after a configuration change. Mirrors
/// `onemac_core::slice_states::inherit`.
///
/// `sources` names the services in `before` whose traffic it takes over. With `None`, it keeps its
/// own states. A slice that is missing from the result is `Foreign`.
pub(super) fn inherited(
    before: &[Service],
    service: &Service,
    sources: Option<&BTreeSet<String>>,
) -> BTreeMap<u32, SliceState> {
    let former = find_service(before, &service.name);
    let Some(sources) = sources else {
        return former
            .map(|former| former.slices.clone())
            .unwrap_or_default();
    };
    let sources: Vec<&Service> = sources
        .iter()
        .filter_map(|name| find_service(before, name))
        .collect();

    // A new service with a single source takes its states, but not its lists of connections.
    // `Successor` needs those to tell which connections to reset, whereas `Shared` resets none.
    if former.is_none()
        && let [source] = sources[..]
    {
        let mut slices = source.slices.clone();
        for state in slices.values_mut() {
            if *state == SliceState::Successor {
                *state = SliceState::Shared;
            }
        }
        return slices;
    }

    // Without conntrack, the rules cannot tell existing connections from new ones.
    if !service.tracked {
        return BTreeMap::new();
    }

    // Keep the existing connections of every slice that may have some. `Moving` accepts no new
    // ones, which a host that still has the old configuration may be accepting.
    let predecessors = sources.into_iter().chain(former);
    predecessors
        .flat_map(|predecessor| &predecessor.slices)
        .filter(|(_, state)| **state != SliceState::Foreign)
        .map(|(slice, _)| (*slice, SliceState::Moving))
        .collect()
}

fn find_service<'a>(services: &'a [Service], name: &str) -> Option<&'a Service> {
    services.iter().find(|service| service.name == name)
}
