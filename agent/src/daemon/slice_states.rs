//! Conversion of slice states between the core and the rules. The kernel's side knows only the latter.

use std::collections::BTreeMap;

use onemac_config::Definition;
use onemac_core::slice_states::{ServiceSlices, SliceState as CoreState, SliceStates};
use onemac_rules::{MacAddr, Service, SliceState};

use crate::config::setup;

/// Returns all services of a definition, with the slice states that the core wants. No packet can be relayed to a host with an
/// unknown MAC address: such a slice is closed to all but its connections.
pub fn services(
    definition: &Definition,
    states: &SliceStates,
    mac_of: &dyn Fn(&str) -> Option<[u8; 6]>,
) -> Vec<Service> {
    let mut services = setup::kernel_services(definition);
    for service in &mut services {
        let Some(held) = states.get(&service.name) else { continue };
        let all = (0..definition.slices).map(|slice| (slice, state(held, slice, mac_of)));
        service.slices = all.filter(|(_, state)| *state != SliceState::Foreign).collect();
    }
    services
}

fn state(held: &ServiceSlices, slice: u32, mac_of: &dyn Fn(&str) -> Option<[u8; 6]>) -> SliceState {
    match held.state(slice) {
        CoreState::Foreign => SliceState::Foreign,
        CoreState::Own => SliceState::Own,
        CoreState::Shared => SliceState::Shared,
        CoreState::Heir => SliceState::Heir,
        CoreState::Taking => SliceState::Taking,
        CoreState::Moving => SliceState::Moving,
        CoreState::Incoming => SliceState::Incoming,
        CoreState::Relaying(to) => {
            mac_of(to).map_or(SliceState::Moving, |mac| SliceState::Relaying(MacAddr(mac)))
        }
    }
}

/// Returns the states that an earlier run left in the kernel, for the core of an agent that takes over. The target of a relayed
/// slice is no longer known: such a slice is closed to all but its connections.
pub fn for_core(services: &BTreeMap<String, BTreeMap<u32, SliceState>>) -> SliceStates {
    let mut states = SliceStates::new();
    for (name, slices) in services {
        let held = states.entry(name.clone()).or_default();
        for (&slice, state) in slices {
            match state {
                SliceState::Foreign => continue,
                SliceState::Own => held.accepted.insert(slice),
                SliceState::Shared | SliceState::Heir | SliceState::Taking => {
                    held.shared.insert(slice) && held.accepted.insert(slice)
                }
                SliceState::Moving | SliceState::Relaying(_) | SliceState::Incoming => {
                    held.moving.insert(slice)
                }
            };
        }
    }
    states
}

#[cfg(test)]
mod tests {
    const CORE: &str = include_str!("../../core/src/slice_states.rs");
    const RULES: &str = include_str!("../../../rules/src/wanted/service.rs");
    const PAGE: &str = include_str!("../../../docs/ruleset.md");

    /// Returns the names of the variants of the enum `SliceState` in a source file.
    fn states(source: &str) -> Vec<String> {
        let body = source.split_once("pub enum SliceState").unwrap().1.split_once("\n}").unwrap().0;
        let variants =
            body.lines().skip(1).map(str::trim).filter(|line| line.starts_with(char::is_uppercase));
        let name = |line: &str| line.split(['(', ',']).next().unwrap_or_default().to_lowercase();
        let mut states: Vec<String> = variants.map(name).collect();
        states.sort();
        states
    }

    #[test]
    fn the_manual_has_every_slice_state_of_the_core_and_of_the_rules() {
        let mut told: Vec<String> = PAGE
            .lines()
            .filter_map(|line| Some(line.strip_prefix("| *")?.split_once("* |")?.0.to_owned()))
            .collect();
        told.sort();
        assert_eq!(states(CORE), told, "the core's");
        assert_eq!(states(RULES), told, "the rules'");
    }
}
