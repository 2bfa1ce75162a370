//! Describes how the kernel treats each slice. While slices move, there are more states than just
//! owned and not owned.
//!
//! The table shows a planned move of a slice from host A to host B, in which no packet is lost or
//! served twice:
//!
//! | Step | A's kernel                            | B's kernel | Triggered by          |
//! |------|---------------------------------------|------------|-----------------------|
//! | 0    | accepts                               | drops      | –                     |
//! | 1    | accepts                               | *incoming* | agreement on the view |
//! | 2    | *relaying*                            | *incoming* | B's `ready`           |
//! | 3    | *relaying*                            | *taking*   | A's claims            |
//! | 4    | *moving*                              | *taking*   | B no longer `ready`   |
//! | 5    | *moving*, until no connection is left | *shared*   | A's `relayed`         |
//! | 6    | drops                                 | *own*      | A's `moving`          |
//!
//! - *incoming*: accepts packets sent to its own MAC, and known connections.
//! - *relaying*: accepts its own connections, and forwards the rest to B's MAC.
//! - *taking*: accepts, and drops duplicate packets.
//! - *moving*: accepts its own connections.
//! - *shared*: accepts, and silently drops unknown connections.
//! - *own*: accepts, and resets connections that no host knows.
//!
//! At any moment, exactly one host decides what happens to a flooded packet: A up to step 2, and B
//! from step 3 onwards. During step 2, A's decision is to let B serve the packet.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::report::{Claims, merge_claims};
use crate::slices::SliceSet;

/// How the kernel treats the slices of one service. Packets for slices that are in none of the sets
/// are dropped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceSlices {
    /// Slices in which new flows are accepted.
    pub accepted: SliceSet,
    /// The subset of `accepted` in which an unknown connection may belong to another host.
    pub shared: SliceSet,
    /// The subset of `shared` for which other hosts have listed their connections. All other
    /// unknown connections are reset.
    pub successor: SliceSet,
    /// The hosts that provided those lists, and the slices that each one listed.
    pub listed: BTreeMap<String, SliceSet>,
    /// The subset of `accepted` that the previous owner is still relaying to this host.
    pub taking: SliceSet,
    /// Slices being relayed, keyed by their new owner. Packets that may start a flow are relayed to
    /// that host, and local connections are accepted.
    pub relaying: BTreeMap<String, SliceSet>,
    /// Slices in which local connections and packets relayed by another host are accepted.
    pub incoming: SliceSet,
    /// Slices in which only local connections are accepted.
    pub moving: SliceSet,
}

/// The states of all slices, keyed by service.
pub type SliceStates = BTreeMap<String, ServiceSlices>;

/// How the kernel treats one slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SliceState<'a> {
    /// Packets are dropped.
    Foreign,
    /// Packets are accepted.
    Own,
    /// Packets are accepted, but those of unknown connections are silently dropped.
    Shared,
    /// Packets are accepted, but those of connections known to belong to another host are silently
    /// dropped.
    Successor,
    /// Like `Shared`, but duplicate packets are also dropped.
    Taking,
    /// Only local connections are accepted.
    Moving,
    /// Like `Moving`, but all other packets are relayed to the given host.
    Relaying(&'a str),
    /// Like `Moving`, but packets relayed by another host are also accepted.
    Incoming,
}

impl ServiceSlices {
    /// Returns the state of `slice`.
    pub fn state(&self, slice: u32) -> SliceState<'_> {
        if self.accepted.contains(slice) {
            self.accepted_state(slice)
        } else if let Some(new_owner) = self.relay_target(slice) {
            SliceState::Relaying(new_owner)
        } else if self.incoming.contains(slice) {
            SliceState::Incoming
        } else if self.moving.contains(slice) {
            SliceState::Moving
        } else {
            SliceState::Foreign
        }
    }

    fn accepted_state(&self, slice: u32) -> SliceState<'_> {
        if self.taking.contains(slice) {
            SliceState::Taking
        } else if self.successor.contains(slice) {
            SliceState::Successor
        } else if self.shared.contains(slice) {
            SliceState::Shared
        } else {
            SliceState::Own
        }
    }

    fn relay_target(&self, slice: u32) -> Option<&str> {
        self.relaying
            .iter()
            .find(|(_, slices)| slices.contains(slice))
            .map(|(host, _)| host.as_str())
    }

    /// Returns all slices that are being relayed to any host.
    pub fn all_relaying(&self) -> SliceSet {
        self.relaying
            .values()
            .fold(SliceSet::new(), |all, slices| all.union(slices))
    }

    /// Returns the slices that may have local connections even though the kernel does not accept
    /// new flows in them directly.
    pub fn connection_only_slices(&self) -> SliceSet {
        self.moving
            .union(&self.all_relaying())
            .union(&self.incoming)
            .difference(&self.accepted)
    }

    /// Returns the union of two states, which is an upper bound while it is unknown which of them
    /// the kernel has.
    pub fn union(&self, other: &ServiceSlices) -> ServiceSlices {
        ServiceSlices {
            accepted: self.accepted.union(&other.accepted),
            shared: self.shared.union(&other.shared),
            successor: self.successor.union(&other.successor),
            listed: union_by_host(&self.listed, &other.listed),
            taking: self.taking.union(&other.taking),
            relaying: union_by_host(&self.relaying, &other.relaying),
            incoming: self.incoming.union(&other.incoming),
            moving: self.moving.union(&other.moving),
        }
    }
}

/// Transfers slice states to the services that take over their traffic under a new config.
///
/// The hosts cannot agree until all of them have the new config. Until then, each host must accept
/// the same packets as before, and no connection may be lost.
///
/// A new service whose traffic comes from exactly one other service starts as a copy of that
/// service on every host. Any other service starts with only its own connections and those of its
/// sources. It accepts nothing new until the hosts agree, because a host that has not switched yet
/// still classifies some of its traffic using other slices. A service whose connections are not
/// `tracked` starts empty.
pub fn inherit(
    states: &mut SliceStates,
    sources: &BTreeMap<String, BTreeSet<String>>,
    tracked: &BTreeSet<String>,
) {
    let before = states.clone();
    for (service, source_names) in sources {
        let own_state = before.get(service);
        let source_states: Vec<&ServiceSlices> = source_names
            .iter()
            .filter_map(|source| before.get(source))
            .collect();

        let next = if own_state.is_none()
            && let [source] = source_states[..]
        {
            // The connection lists were built for the other service.
            ServiceSlices {
                successor: SliceSet::new(),
                listed: BTreeMap::new(),
                ..source.clone()
            }
        } else if tracked.contains(service) {
            connections_of(source_states.into_iter().chain(own_state))
        } else {
            ServiceSlices::default()
        };
        states.insert(service.clone(), next);
    }
}

/// Returns a state that accepts only the connections that any of the given states may have.
fn connections_of<'a>(states: impl Iterator<Item = &'a ServiceSlices>) -> ServiceSlices {
    let mut merged = ServiceSlices::default();
    for state in states {
        merged.moving.union_with(&state.accepted);
        merged.moving.union_with(&state.connection_only_slices());
    }
    merged
}

/// Returns the per-host union of two maps of slice sets.
fn union_by_host(one: &Claims, other: &Claims) -> Claims {
    let mut both = one.clone();
    merge_claims(&mut both, other);
    both
}

/// Extracts one slice set from the state of each service.
pub fn select_per_service(
    states: &SliceStates,
    set: impl Fn(&ServiceSlices) -> SliceSet,
) -> Claims {
    states
        .iter()
        .map(|(service, held)| (service.clone(), set(held)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(slices: &[u32]) -> SliceSet {
        slices.iter().copied().collect()
    }

    #[test]
    fn slice_state_follows_precedence() {
        let held = ServiceSlices {
            accepted: set(&[1, 2, 3, 7]),
            shared: set(&[2, 3, 7]),
            successor: set(&[7]),
            listed: BTreeMap::new(),
            taking: set(&[3]),
            relaying: BTreeMap::from([("b".into(), set(&[4]))]),
            incoming: set(&[5]),
            moving: set(&[4, 5, 6, 1]),
        };
        let states: [SliceState<'_>; 8] = core::array::from_fn(|slice| held.state(slice as u32));
        use SliceState::*;
        assert_eq!(
            states,
            [
                Foreign,
                Own,
                Shared,
                Taking,
                Relaying("b"),
                Incoming,
                Moving,
                Successor
            ]
        );
        assert_eq!(held.connection_only_slices(), set(&[4, 5, 6]));
    }

    #[test]
    fn new_service_copies_source_and_merged_service_keeps_only_connections() {
        let held = |accepted: &[u32], moving: &[u32]| ServiceSlices {
            accepted: set(accepted),
            shared: set(accepted),
            successor: set(accepted),
            moving: set(moving),
            ..ServiceSlices::default()
        };
        let sources = |to: &str, from: &[&str]| {
            BTreeMap::from([(to.into(), from.iter().map(|&name| name.into()).collect())])
        };
        let before: SliceStates = [
            ("default".into(), held(&[1, 2], &[3])),
            ("dns".into(), held(&[5], &[6])),
        ]
        .into();
        let followed: BTreeSet<String> = ["default", "dns", "web"].map(String::from).into();

        let mut states = before.clone();
        inherit(&mut states, &sources("web", &["default"]), &followed);
        let copy = ServiceSlices {
            successor: set(&[]),
            ..held(&[1, 2], &[3])
        };
        assert_eq!(
            (&states["web"], &states["default"]),
            (&copy, &before["default"])
        );

        let mut states = before.clone();
        inherit(&mut states, &sources("default", &["dns"]), &followed);
        let connections = ServiceSlices {
            moving: set(&[1, 2, 3, 5, 6]),
            ..ServiceSlices::default()
        };
        assert_eq!(
            (&states["default"], &states["dns"]),
            (&connections, &before["dns"])
        );

        let mut states = before.clone();
        inherit(
            &mut states,
            &sources("web", &["default", "dns"]),
            &BTreeSet::new(),
        );
        assert_eq!(
            states["web"],
            ServiceSlices::default(),
            "nobody follows its connections"
        );
    }
}
