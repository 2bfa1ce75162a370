//! Directors that are also each other's real servers, using
//! [`Forwarding::Direct`](crate::desired::Forwarding::Direct).
//!
//! A frame for a VIP can arrive at a host's own MAC address for two reasons. If it was relayed, the
//! host looks up its slice again. If another director forwarded it to this host as a real server,
//! it must be served locally regardless of its slice, or it would loop. The source address
//! distinguishes the two cases: each host has a second MAC address that it uses only for forwarding
//! to other directors.

use super::direct::LOCAL;
use crate::desired::{Forwarding, PACKET_HOST, Plan, goto, is, rule};
use crate::model::*;

/// Prefix of the second MAC addresses. It is locally administered and differs from the prefix of
/// the shared MAC addresses.
const FIRST: [u8; 2] = [0x0a, 0xbf];
const SOURCE: RawField = RawField {
    base: Base::Link,
    offset: 6,
    len: 2,
};

/// Returns the source MAC address that the host with MAC address `own` uses when forwarding to
/// other directors.
pub fn director_source_mac(own: MacAddr) -> MacAddr {
    let [_, _, c, d, e, f] = own.0;
    MacAddr([FIRST[0], FIRST[1], c, d, e, f])
}

/// Matches frames that another director has forwarded to this host as a real server.
pub(crate) fn from_director() -> Statement {
    is(SOURCE, Value::Raw(FIRST.to_vec()))
}

impl Plan<'_> {
    /// Returns the rule that runs before the fast path if other directors may forward their clients
    /// to this host.
    pub(crate) fn peer_director_rule(&self) -> Option<Rule> {
        if !self.wanted.serves_directors || !self.uses(Forwarding::Direct) {
            return None;
        }

        Some(rule(
            "Another director uses this host as a real server. Serve the packet and do not \
             forward it again.",
            "for this host as a real server",
            vec![
                // This is cheaper than comparing the MAC address, and no client frame has this
                // packet type.
                is(Expr::PacketType, PACKET_HOST),
                from_director(),
                goto(LOCAL),
            ],
        ))
    }
}
