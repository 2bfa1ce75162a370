//! Converts slice states between the core's representation and that of the rules. The kernel layer
//! only uses the latter.

use std::collections::BTreeMap;

use onemac_config::ClusterConfig;
use onemac_core::slice_states::{ServiceSlices, SliceState as CoreState, SliceStates};
use onemac_decisions::early_takeover::EarlyTakeovers;
use onemac_decisions::nameservers::early_addresses;
use onemac_rules::{EarlyTakeover, MacAddr, Service, SliceState};

use crate::config::setup;

/// Returns all configured services with the slice states that the core requests. Packets cannot be
/// relayed to a host whose MAC address is unknown, so such a slice accepts only its existing
/// connections.
pub fn services(
    config: &ClusterConfig,
    states: &SliceStates,
    mac_of: &dyn Fn(&str) -> Option<[u8; 6]>,
) -> Vec<Service> {
    let mut services = setup::kernel_services(config);
    for service in &mut services {
        let Some(held) = states.get(&service.name) else {
            continue;
        };

        let all = (0..config.slices).map(|slice| (slice, state(held, slice, mac_of)));
        service.slices = all
            .filter(|(_, state)| *state != SliceState::Foreign)
            .collect();
    }
    services
}

fn state(held: &ServiceSlices, slice: u32, mac_of: &dyn Fn(&str) -> Option<[u8; 6]>) -> SliceState {
    match held.state(slice) {
        CoreState::Foreign => SliceState::Foreign,
        CoreState::Own => SliceState::Own,
        CoreState::Shared => SliceState::Shared,
        CoreState::Successor => SliceState::Successor,
        CoreState::Taking => SliceState::Taking,
        CoreState::Moving => SliceState::Moving,
        CoreState::Incoming => SliceState::Incoming,
        CoreState::Relaying(to) => {
            mac_of(to).map_or(SliceState::Moving, |mac| SliceState::Relaying(MacAddr(mac)))
        }
    }
}

/// Converts the state of early takeover for the rules.
pub fn early_takeovers(
    config: &ClusterConfig,
    takeovers: &EarlyTakeovers,
) -> BTreeMap<String, EarlyTakeover> {
    let mut converted = BTreeMap::new();
    for (name, takeover) in takeovers {
        let service = config.service(name);
        let Some(addresses) = service.and_then(|service| early_addresses(config, service)) else {
            continue;
        };

        let mut early = EarlyTakeover::default();
        early.slices.extend(takeover.slices.iter());
        for (&mac, slices) in &takeover.passed_on {
            let routes = slices.iter().map(|slice| (slice, MacAddr(mac)));
            early.passed_on.extend(routes);
        }
        if !takeover.covered.is_empty() {
            early.covered.extend(takeover.covered.iter());
            let ports = addresses.iter().map(|address| address.port());
            early.closed_ports.extend(ports);
        }
        converted.insert(name.clone(), early);
    }
    converted
}

/// Converts the slice states that a previous run left in the kernel for the core of a resuming
/// agent. The target of a relayed slice is no longer known, so such a slice accepts only its
/// existing connections.
pub fn for_core(services: &BTreeMap<String, BTreeMap<u32, SliceState>>) -> SliceStates {
    let mut states = SliceStates::new();
    for (name, slices) in services {
        let held = states.entry(name.clone()).or_default();

        for (&slice, state) in slices {
            match state {
                SliceState::Foreign => {}
                SliceState::Own => {
                    held.accepted.insert(slice);
                }
                SliceState::Shared | SliceState::Successor | SliceState::Taking => {
                    if held.shared.insert(slice) {
                        held.accepted.insert(slice);
                    }
                }
                SliceState::Moving | SliceState::Relaying(_) | SliceState::Incoming => {
                    held.moving.insert(slice);
                }
            }
        }
    }
    states
}

#[cfg(test)]
mod tests {
    const CORE: &str = include_str!("../../../core/src/slice_states.rs");
    const RULES: &str = include_str!("../../../../rules/src/desired/slices/service.rs");
    const PAGE: &str = include_str!("../../../../docs/internals/ruleset.md");

    /// Returns the variant names of the `SliceState` enum in a source file.
    fn states(source: &str) -> Vec<String> {
        let body = source
            .split_once("pub enum SliceState")
            .unwrap()
            .1
            .split_once("\n}")
            .unwrap()
            .0;
        let variants = body
            .lines()
            .skip(1)
            .map(str::trim)
            .filter(|line| line.starts_with(char::is_uppercase));
        let name = |line: &str| {
            line.split(['(', ','])
                .next()
                .unwrap_or_default()
                .to_lowercase()
        };
        let mut states: Vec<String> = variants.map(name).collect();
        states.sort();
        states
    }

    #[test]
    fn docs_list_every_slice_state() {
        let mut documented: Vec<String> = PAGE
            .lines()
            .filter_map(|line| Some(line.strip_prefix("| *")?.split_once("* |")?.0.to_owned()))
            .collect();
        documented.sort();
        assert_eq!(states(CORE), documented, "the core's");
        assert_eq!(states(RULES), documented, "the rules'");
    }
}
