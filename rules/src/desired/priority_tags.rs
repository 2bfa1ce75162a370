//! Drops frames that have several priority tags, which are VLAN tags with ID 0.
//!
//! The kernel removes one tag before the ingress hook, and further priority tags only after it. The
//! rules cannot see the addresses in such a frame, so it would bypass the slices and the lease.

use super::terms::quick::{compare_bits, word};
use super::{drop, is, rule};
use crate::model::*;

const DOT1Q: u32 = 0x8100 << 16;
const DOT1AD: u32 = 0x88a8 << 16;
const VLAN_ID: u32 = 0x0fff;
/// The ID of a tag, and the bits that both of its types have in common.
const TYPE_AND_ID: u32 = (0xffff_0000 & !(DOT1Q ^ DOT1AD)) | VLAN_ID;

/// Offsets in the Ethernet header, in which nftables restores the removed tag.
const OUTER_TAG: u32 = 12;
const INNER_TAG: u32 = 16;

/// Returns the ingress rule, in a form that works anywhere in a chain.
pub(super) fn drop_stacked_tags() -> Rule {
    rule(
        "Two VLAN tags with ID 0 hide a packet from these rules, but not from the IP stack.",
        "several priority tags",
        vec![
            is_priority_tag(OUTER_TAG),
            is_priority_tag(INNER_TAG),
            Statement::Counter,
            drop(),
        ],
    )
}

/// Returns a cheaper form, which first finds the inner ID where the IP header would be. It must
/// precede every test of `meta protocol`, after which Linux 7.3 skips that tag.
pub(super) fn drop_stacked_tags_first() -> Rule {
    let inner_id = Expr::Masked32(word(Base::Network, 0), VLAN_ID << 16);
    let mut rule = drop_stacked_tags();
    rule.statements.insert(0, is(inner_id, Value::Zero4));
    rule
}

fn is_priority_tag(offset: u32) -> Statement {
    compare_bits(word(Base::Link, offset), TYPE_AND_ID, Op::Eq, DOT1Q)
}
