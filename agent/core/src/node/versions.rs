//! Hosts that speak another version of the protocol: only the sender of their reports, and its part in serving, can be
//! read.
//!
//! Hosts that cannot read each other's reports cannot agree, so hosts of two versions never serve side by side:
//!
//! 1. A joining host waits for as long as a host of another version serves, or one of a newer version is about to.
//! 2. A host that hears another version serves only after it has been a candidate for an expiry.
//! 3. A leaving host that has handed over takes nothing again once a host of another version is about to serve.
//! 4. Where both serve, since they could not hear each other before, the older version gives way.

use alloc::string::String;
use alloc::vec::Vec;

use serde::Serialize;

use super::{Node, Phase};
use crate::report::{Part, Stamp};
use crate::time::Time;

/// A host of another version.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Foreign {
    /// Its last report; only later ones are accepted.
    stamp: Stamp,
    /// Arrival of that report; `None` after an expiry.
    pub heard: Option<Time>,
    part: Part,
    newer: bool,
}

impl Node {
    /// Takes a report of another version.
    pub(super) fn hear_foreign(&mut self, now: Time, host: String, stamp: Stamp, part: Part, newer: bool) {
        let known = self.foreign.get(&host);
        if host == self.me
            || !self.cluster.hosts.contains_key(&host)
            || known.is_some_and(|known| known.stamp >= stamp)
        {
            return;
        }
        self.foreign.insert(host, Foreign { stamp, heard: Some(now), part, newer });
    }

    /// Forgets the arrival of reports older than an expiry, but keeps their numbers.
    pub(super) fn expire_foreign(&mut self, now: Time) {
        let expiry = self.expiry();
        for foreign in self.foreign.values_mut() {
            foreign.heard = foreign.heard.filter(|&heard| now.since(heard) < expiry);
        }
    }

    /// Configured hosts that speak another version now and fulfil `is_such`.
    pub(super) fn other_version(&self, is_such: impl Fn(&Foreign) -> bool) -> Vec<String> {
        let such = self.foreign.iter().filter(|(_, foreign)| foreign.heard.is_some() && is_such(foreign));
        such.map(|(host, _)| host.clone()).collect()
    }

    /// The hosts that a joining host has to wait for.
    pub(super) fn foreign_first(&self) -> Vec<String> {
        self.other_version(|f| f.part == Part::Serves || f.newer && f.part == Part::Candidate)
    }

    /// Whether hosts of another version serve, or are about to.
    pub(super) fn is_foreign_served(&self) -> bool {
        !self.other_version(|f| f.part != Part::None).is_empty()
    }

    /// Keeps a leaving host without slices from serving as the last one: hosts of another version do not wait for it.
    pub(super) fn yield_to_other_version(&mut self) {
        let yields = self.is_foreign_served();
        if let Phase::Leaving(leave) = &mut self.phase {
            leave.yields |= yields;
        }
    }

    /// The hosts of a newer version that serve too, and to which a host that serves gives way.
    pub(super) fn newer_served(&self) -> Vec<String> {
        self.other_version(|f| f.newer && f.part == Part::Serves)
    }
}
