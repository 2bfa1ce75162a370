//! Keeps the peers that are in doubt because their acknowledgements are missing.
//!
//! A doubt outlasts the peer's membership. Between declaring a peer down and acquiring its slices,
//! the hosts have to agree, and without a quorum they wait for more than a second.

use std::collections::BTreeMap;

use onemac_core::time::Time;

use super::HOLD;

#[derive(Clone, Copy, Debug)]
enum Doubt {
    /// The peer is late, or its slices have yet to be taken over.
    Ongoing,
    /// The cause has ended, and the doubt will at this time.
    HeldUntil(Time),
}

#[derive(Debug, Default)]
pub(super) struct Doubts(BTreeMap<String, Doubt>);

impl Doubts {
    pub fn update<'a>(
        &mut self,
        now: Time,
        late_peers: impl Iterator<Item = &'a String>,
        is_takeover_pending: impl Fn() -> bool,
    ) {
        for doubt in self.0.values_mut() {
            if matches!(doubt, Doubt::Ongoing) && !is_takeover_pending() {
                *doubt = Doubt::HeldUntil(now + HOLD);
            }
        }

        for peer in late_peers {
            self.0.insert(peer.clone(), Doubt::Ongoing);
        }

        self.0
            .retain(|_, doubt| doubt.end().is_none_or(|end| now < end));
    }

    pub fn peers(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    pub fn next_end(&self) -> Option<Time> {
        self.0.values().filter_map(|doubt| doubt.end()).min()
    }
}

impl Doubt {
    fn end(self) -> Option<Time> {
        match self {
            Doubt::Ongoing => None,
            Doubt::HeldUntil(end) => Some(end),
        }
    }
}
