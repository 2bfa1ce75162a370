//! The tc action that replaces a frame's source MAC address.
//!
//! Classic BPF cannot change a frame, so this is a `pedit` action. The netlink library has no type
//! for it.

use onemac_linux::netlink::attributes::Writer;
use onemac_rules::MacAddr;

/// Attributes from linux/pkt_cls.h and linux/tc_act/tc_pedit.h. In a list of actions, the type of
/// an attribute is its position.
const FIRST_ACTION: u16 = 1;
const TCA_ACT_KIND: u16 = 1;
const TCA_ACT_OPTIONS: u16 = 2;
const TCA_PEDIT_PARMS: u16 = 2;
/// Lets later filters decide.
const TC_ACT_UNSPEC: i32 = -1;

/// A change to four bytes of a frame.
struct Edit {
    /// The bits that stay.
    keep: [u8; 4],
    value: [u8; 4],
    /// Counted from the network header.
    offset: i32,
}

/// Encodes the list of actions for a filter.
pub(super) fn actions(source: MacAddr) -> Vec<u8> {
    let mut list = Writer::default();
    list.nested(FIRST_ACTION, |action| {
        action.text(TCA_ACT_KIND, "pedit");
        action.nested(TCA_ACT_OPTIONS, |options| {
            options.bytes(TCA_PEDIT_PARMS, &parameters(&edits(source)));
        });
    });
    list.0
}

/// The source address is followed by the EtherType, and then by the network header.
fn edits(MacAddr([a, b, c, d, e, f]): MacAddr) -> [Edit; 2] {
    [
        Edit {
            keep: [0; 4],
            value: [a, b, c, d],
            offset: -8,
        },
        Edit {
            keep: [0, 0, 0xff, 0xff],
            value: [e, f, 0, 0],
            offset: -4,
        },
    ]
}

/// Encodes a `struct tc_pedit_sel` with its keys.
fn parameters(edits: &[Edit]) -> Vec<u8> {
    // The kernel chooses the action's index, and counts its references.
    let mut bytes = vec![0; 8];
    bytes.extend(TC_ACT_UNSPEC.to_ne_bytes());
    bytes.extend([0; 8]);
    bytes.extend([edits.len() as u8, 0, 0, 0]);

    for edit in edits {
        bytes.extend(edit.keep);
        bytes.extend(edit.value);
        bytes.extend(edit.offset.to_ne_bytes());
        // No part of the offset comes from the frame.
        bytes.extend([0; 12]);
    }
    bytes
}
