//! The maps that give each slice of a service its verdict.
//!
//! Linux 6.1 follows each `goto` element once for every path to its map, whenever any program adds
//! a rule, and runs nothing else meanwhile. So no rule refers to a map that has a `goto` for each
//! slice. `settled` decides own and foreign slices without one, `states` has every slice's state as
//! data, and `chains` has one `goto` for each state.

use super::ports::verdicts;
use crate::desired::{
    FOREIGN, INCOMING, LEASED, MOVING, Plan, RELAYING, SHARED, SUCCESSOR, Service, SliceState,
    TAKING,
};
use crate::model::*;

/// Name prefix of the map from own and foreign slices to a verdict without a chain.
pub(crate) const SETTLED: &str = "settled";
/// Name prefix of the map from every slice to the code of its state.
pub(crate) const STATES: &str = "states";
/// Name prefix of the map from those codes to the chains of the states.
pub(crate) const CHAINS: &str = "chains";

/// What the rules do with the packets of a slice. The numbers are the codes in the map `states`.
/// They must stay the same across releases, because a starting agent reads them, and a packet can
/// meet an upgrade between two lookups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Handling {
    Drop = 1,
    Own = 2,
    Shared = 3,
    Successor = 4,
    Taking = 5,
    Moving = 6,
    Relaying = 7,
    Incoming = 8,
    /// In relay mode, they go to the owner.
    ToOwner = 9,
    /// In relay mode, they also go to other hosts that may have connections in the slice.
    ToOwnerAndHolders = 10,
}

impl Handling {
    /// The rules keep the code in the frame's destination address, so it has that form.
    fn code(self) -> MacAddr {
        MacAddr([0, 0, 0, 0, 0, self as u8])
    }
}

impl Service {
    pub(crate) fn settled_map(&self) -> String {
        self.object_name(SETTLED)
    }

    pub(crate) fn states_map(&self) -> String {
        self.object_name(STATES)
    }

    pub(crate) fn chains_map(&self) -> String {
        self.object_name(CHAINS)
    }

    /// Returns a slice's element in `settled`, unless its packets need more than the lease check or
    /// the way to their owner.
    pub(crate) fn settled_element(&self, slice: u32) -> Option<Element> {
        if self.is_early(slice) {
            return None;
        }

        let verdict = match self.handling(slice) {
            Handling::Own => Verdict::Continue,
            Handling::Drop => Verdict::Drop,
            Handling::ToOwner => Verdict::Return,
            _ => return None,
        };
        Some(Element::with_verdict(Key::Slice(slice), verdict))
    }

    /// Returns a slice's element in `states`. Settled slices have one too, because a slice can
    /// settle between a packet's two lookups.
    pub(crate) fn state_element(&self, slice: u32) -> Element {
        let code = self.handling(slice).code();
        Element::with_data(Key::Slice(slice), Data::Mac(code))
    }

    /// Returns the slice state that a code in `states` represents.
    pub(crate) fn state_of_code(code: MacAddr, relay: Option<MacAddr>) -> SliceState {
        let relaying = relay.map_or(SliceState::Foreign, SliceState::Relaying);
        let states = [
            (Handling::Own, SliceState::Own),
            (Handling::Shared, SliceState::Shared),
            (Handling::Successor, SliceState::Successor),
            (Handling::Taking, SliceState::Taking),
            (Handling::Moving, SliceState::Moving),
            (Handling::Incoming, SliceState::Incoming),
            (Handling::Relaying, relaying),
        ];

        let found = states.iter().find(|(handling, _)| handling.code() == code);
        found.map_or(SliceState::Foreign, |&(_, state)| state)
    }

    pub(crate) fn handling(&self, slice: u32) -> Handling {
        match (self.state(slice), self.tracked) {
            (SliceState::Foreign, _) | (SliceState::Moving, false) => self.foreign_handling(slice),
            (SliceState::Own, _) | (SliceState::Shared | SliceState::Successor, false) => {
                Handling::Own
            }
            (SliceState::Shared, true) => Handling::Shared,
            (SliceState::Successor, true) => Handling::Successor,
            (SliceState::Moving, true) => Handling::Moving,
            (SliceState::Taking, _) => Handling::Taking,
            (SliceState::Relaying(_), _) if self.cut => Handling::Drop,
            (SliceState::Relaying(_), _) => Handling::Relaying,
            (SliceState::Incoming, _) => Handling::Incoming,
        }
    }

    fn foreign_handling(&self, slice: u32) -> Handling {
        if self.routes.is_none() {
            Handling::Drop
        } else if self.copy_targets(slice).is_empty() {
            Handling::ToOwner
        } else {
            Handling::ToOwnerAndHolders
        }
    }

    /// Returns every result that [`Self::handling`] can have for this service.
    fn handlings(&self) -> Vec<Handling> {
        use Handling::*;

        let mut all = vec![Drop, Own, Taking, Relaying, Incoming];
        if self.tracked {
            all.extend([Shared, Successor, Moving]);
        }
        if self.routes.is_some() {
            all.push(ToOwner);
            all.extend(self.tracked.then_some(ToOwnerAndHolders));
        }
        all
    }

    fn verdict(&self, handling: Handling) -> Verdict {
        let state = match handling {
            Handling::Drop => return Verdict::Drop,
            Handling::Own => return Verdict::Goto(self.object_name(LEASED)),
            Handling::ToOwner => return Verdict::Goto(self.object_name(FOREIGN)),
            Handling::ToOwnerAndHolders => FOREIGN,
            Handling::Shared => SHARED,
            Handling::Successor => SUCCESSOR,
            Handling::Taking => TAKING,
            Handling::Moving => MOVING,
            Handling::Relaying => RELAYING,
            Handling::Incoming => INCOMING,
        };

        if self.routes.is_some() {
            Verdict::Goto(self.via(state))
        } else {
            Verdict::Goto(self.object_name(state))
        }
    }
}

impl Plan<'_> {
    /// Builds the maps that every service has.
    pub(crate) fn service_maps(&self, service: &Service) -> [Set; 4] {
        [
            self.slice_map(
                service.settled_map(),
                DataType::Verdict,
                "slices that are not in a handover: continue if this host owns it",
                "Own and foreign slices. `continue` runs the rest of the rule that looks them up.",
                |slice| service.settled_element(slice),
            ),
            self.slice_map(
                service.states_map(),
                DataType::Mac,
                "state of each slice, as a key of the map chains",
                "The state of each slice. Packets of a missing slice are counted and dropped.",
                |slice| Some(service.state_element(slice)),
            ),
            chains_map(service),
            self.slice_map(
                service.relays_map(),
                DataType::Mac,
                "MAC address to which each slice is relayed",
                "The MAC address of the new owner of each slice that is being handed over.",
                |slice| service.relay_element(slice),
            ),
        ]
    }
}

fn chains_map(service: &Service) -> Set {
    let mut entries = Vec::new();
    for handling in service.handlings() {
        entries.push((Key::Mac(handling.code()), service.verdict(handling)));
    }

    let about = (
        "chain of each slice state",
        "The verdict for each state. Its keys are numbers in the form of MAC addresses.",
    );
    verdicts(&service.chains_map(), KeyType::Mac, about, entries)
}
