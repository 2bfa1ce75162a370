//! Keeps the [`Details`] in the peers' reports, and provides this host's.

use alloc::string::String;

use super::Node;
use super::loads::marks_differ;
use crate::compat::Capability;
use crate::report::{Details, PROTOCOL_VERSION};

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
            ..Details::UNKNOWN
        }
    }

    /// Returns the details in a peer's latest report, or empty ones if it has not been heard yet.
    /// Only [`Self::protocol_of`] tells that from release 0.1.0.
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

    /// Returns whether a peer is known to have a capability. This is false until its first report,
    /// as just after this agent has restarted.
    pub fn supports(&self, peer: &str, capability: Capability) -> bool {
        self.protocol_of(peer)
            .is_some_and(|protocol| capability.is_in(protocol))
    }

    pub(super) fn set_details(&mut self, peer: String, details: Details) {
        let before = self.details_of(&peer);
        self.agreement.stale |= before.protocol != details.protocol
            || before.grade != details.grade
            || marks_differ(&before.loads, &details.loads);
        self.membership.details.insert(peer, details);
    }
}
