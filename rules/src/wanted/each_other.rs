//! Directors that are each other's real servers, by [`Forwarding::Direct`](super::Forwarding::Direct).
//!
//! A frame for a shared address that comes to a host's own MAC address may be relayed: then the host judges it anew.
//! One that another director sends to it as to a real server must be served here, in any slice, or it would loop. The
//! two are told apart by the source: each host has a second MAC address, from which it sends nothing else.

use super::{Forwarding, PACKET_HOST, Plan, direct::HERE, goto, rule};
use crate::model::*;

/// First bytes of the second addresses: locally administered, and not those of the shared ones.
const FIRST: [u8; 2] = [0x0a, 0xbf];
const SOURCE: RawField = RawField { base: Base::Link, offset: 6, len: 2 };

/// The address from which a host with this one sends clients to other directors.
pub fn directing_mac(own: MacAddr) -> MacAddr {
    let [_, _, c, d, e, f] = own.0;
    MacAddr([FIRST[0], FIRST[1], c, d, e, f])
}

impl Plan<'_> {
    /// Rule before the first look, where other hosts may send their clients here.
    pub(super) fn sent_by_directors(&self) -> Option<Rule> {
        let is_one = self.wanted.serves_directors && self.forwards(Forwarding::Direct).next().is_some();
        is_one.then(|| {
            rule(
                "Another director uses this host as a real server. Serve the packet and do not forward it \
                 again.",
                "for this host as a real server",
                vec![
                    // Cheaper than the address, and no client's frame has it.
                    Statement::Compare(Expr::PacketType, Op::Eq, PACKET_HOST),
                    Statement::Compare(Expr::Raw(SOURCE), Op::Eq, Value::Raw(FIRST.to_vec())),
                    goto(HERE),
                ],
            )
        })
    }
}
