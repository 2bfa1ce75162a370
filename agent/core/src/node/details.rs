//! Keeps the [`Details`] in the peers' reports, and provides this host's.

use alloc::collections::BTreeMap;
use alloc::string::String;

use super::Node;
use super::loads::marks_differ;
use crate::report::{Details, PROTOCOL_VERSION};
use crate::view::Member;

impl Node {
    /// Returns the details for this host's reports, except the config keys and the faults, which
    /// the core does not know.
    pub fn own_details(&self) -> Details {
        Details {
            protocol: PROTOCOL_VERSION,
            generation: self.generation,
            probe_results: self.probe_results.clone(),
            grade: self.own_grade(),
            loads: self.loads.clone(),
            staying: self.staying.clone(),
            barred: self.barred.clone(),
            ..Details::UNKNOWN
        }
    }

    /// Returns the details in a peer's latest report, or empty ones if it has not been heard yet.
    pub fn details_of(&self, peer: &str) -> &Details {
        static UNKNOWN: Details = Details::UNKNOWN;
        self.membership.details.get(peer).unwrap_or(&UNKNOWN)
    }

    /// Returns whether a peer counts as alive only because the previous agent's checkpoint says so.
    /// This agent has not heard it yet, and knows neither its release nor its claims.
    pub fn awaits_first_report(&self, peer: &str) -> bool {
        let peer = self.membership.peers.get(peer);
        peer.is_some_and(|peer| peer.alive && peer.is_placeholder)
    }

    /// Returns a peer's protocol version, or `None` if it has not been heard yet.
    pub fn protocol_of(&self, peer: &str) -> Option<u8> {
        Some(self.membership.details.get(peer)?.protocol)
    }

    /// Returns whether this agent has had a report from a peer, and so knows its details. Just after
    /// a restart, that is false even for a live peer.
    pub fn is_heard(&self, peer: &str) -> bool {
        self.membership.details.contains_key(peer)
    }

    /// Returns whether all other members [have been heard](Self::is_heard), so that an ownership
    /// rule may rely on their details.
    pub fn all_heard(&self, members: &BTreeMap<String, Member>) -> bool {
        let mut peers = members.keys().filter(|host| **host != self.me);
        peers.all(|peer| self.is_heard(peer))
    }

    /// Returns whether a peer is known to have the current protocol version. A rule or a message
    /// that the previous release lacks may only be used with such peers.
    pub fn has_current_protocol(&self, peer: &str) -> bool {
        self.details_of(peer).protocol >= PROTOCOL_VERSION
    }

    pub(super) fn set_details(&mut self, peer: String, details: Details) {
        let before = self.details_of(&peer);
        self.agreement.stale |= before.protocol != details.protocol
            || before.grade != details.grade
            || before.staying != details.staying
            || before.barred != details.barred
            || marks_differ(&before.loads, &details.loads);
        self.membership.details.insert(peer, details);
    }
}
