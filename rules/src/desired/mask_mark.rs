//! Marks what the macvlan interface sends, on kernels without the chain `mask`.
//!
//! The agent's tc filter on that interface drops frames from the cluster MAC, in case the rules are
//! gone. Without `mask`, the source is only rewritten after that filter. The mark tells the filter
//! that this will happen, so that ARP, neighbour discovery and membership reports get out.

use super::egress::EGRESS_PRIORITY;
use super::{Plan, hooked, rule};
use crate::model::*;

/// The packet mark ("mask") of a frame whose source the chain `egress` is going to rewrite.
pub const WILL_BE_MASKED: u32 = 0x6d61_736b;

const MASK_MARKS: &str = "mask_marks";

impl Plan<'_> {
    /// The mark comes from a map, because a flush empties all maps before it removes any chain. No
    /// frame is therefore marked once `egress` is gone. That needs Linux 6.9 or a backport, which late
    /// 6.1 releases have.
    pub(super) fn mask_mark_map(&self) -> Option<Set> {
        let name = Key::InterfaceName(self.wanted.macvlan.clone());
        let map = Set {
            name: MASK_MARKS.into(),
            key: KeyType::InterfaceName,
            size: Some(1),
            timeout: Timeout::Never,
            data: Some(DataType::Mark),
            filled: ElementSource::ByCommits,
            comment: "mark for the frames of the macvlan interface".into(),
            why: "The macvlan interface, whose frames come from the cluster MAC.".into(),
            elements: vec![Element::with_data(name, Data::Mark(WILL_BE_MASKED))],
        };
        (!self.wanted.second_mask).then_some(map)
    }

    /// Builds the chain for the last hook that one family's packets pass.
    pub(super) fn mask_mark_chain(&self, hook: HookPoint) -> Option<Chain> {
        let mark = rule(
            "The chain egress will hide the cluster MAC, so the tc filter may pass this frame.",
            "",
            vec![Statement::SetMarkFromMap(
                Expr::OutputName,
                MASK_MARKS.into(),
            )],
        );
        let chain = hooked(
            "to_be_masked",
            hook.with_priority(EGRESS_PRIORITY),
            "lets the macvlan interface's frames pass its tc filter",
            "Every outgoing packet, after all other chains.",
            vec![mark],
        );
        (!self.wanted.second_mask).then_some(chain)
    }
}
