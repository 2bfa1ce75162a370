//! Counts the packets for a VIP that fail a strict reverse path check. The kernel's own counter
//! includes the packets for all other addresses.

use super::{Plan, VIPS4, hooked, is, is_in, rule};
use crate::model::*;

/// Name of the chain with the counter.
pub(crate) const REVERSE_PATH: &str = "reverse_path";
/// After conntrack, whose rules drop the packets of other hosts' connections, and before DNAT
/// replaces the VIP.
const BEFORE_DNAT: i32 = -120;

impl Plan<'_> {
    pub(super) fn reverse_path_chain(&self) -> Option<Chain> {
        if !self.wanted.counts_reverse_path_failures || self.vips4.is_empty() {
            return None;
        }

        let count = rule(
            "The route to this client uses another interface.",
            "",
            vec![
                is_in(Field::IpDaddr, VIPS4),
                is(Expr::InputName, Value::Name(self.wanted.interface.clone())),
                is(Expr::ReversePath, Value::NoRoute),
                Statement::Counter,
            ],
        );
        Some(hooked(
            REVERSE_PATH,
            HookPoint::Prerouting.with_priority(BEFORE_DNAT),
            "counts the VIP traffic that a strict rp_filter drops",
            "Before the routing decision, in which the kernel applies rp_filter.",
            vec![count],
        ))
    }
}
