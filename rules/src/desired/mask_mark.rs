//! Marks what the macvlan interface sends, on kernels without the chain `mask`.
//!
//! The agent's tc filters on that interface drop frames from the cluster MAC, so that a host without
//! rules answers for no VIP. The mark tells them to rewrite the source instead, so that ARP,
//! neighbour discovery and membership reports get out.

use super::egress::EGRESS_PRIORITY;
use super::{ND_ADVERT, ND_SOLICIT, Plan, hooked, is, rule};
use crate::model::*;

/// The packet mark ("mask") of a frame whose source a tc filter is going to rewrite.
pub const WILL_BE_MASKED: u32 = 0x6d61_736b;

impl Plan<'_> {
    pub(super) fn arp_mask_mark_chain(&self) -> Option<Chain> {
        let advertise = Vec::from_iter(self.advertise_in_arp());
        self.mask_mark_chain(HookPoint::ArpOutput, advertise)
    }

    pub(super) fn inet_mask_mark_chain(&self) -> Option<Chain> {
        let advertise = [ND_SOLICIT, ND_ADVERT]
            .into_iter()
            .filter_map(|kind| self.advertise_in_nd(is(Field::Icmpv6Type, kind)));
        self.mask_mark_chain(HookPoint::Postrouting, advertise.collect())
    }

    /// Builds the chain for the last hook that one family's packets pass. It begins with the rules
    /// that advertise a multicast cluster MAC, so a marked frame does not need the chain `egress`.
    fn mask_mark_chain(&self, hook: HookPoint, mut rules: Vec<Rule>) -> Option<Chain> {
        if self.wanted.second_mask {
            return None;
        }

        rules.push(rule(
            "Let a tc filter hide the cluster MAC, instead of dropping this frame.",
            "",
            vec![
                is(Expr::OutputName, self.macvlan_name()),
                Statement::SetMark(WILL_BE_MASKED),
            ],
        ));
        Some(hooked(
            "to_be_masked",
            hook.with_priority(EGRESS_PRIORITY),
            "lets the macvlan interface's frames pass its tc filter",
            "Every outgoing packet, after all other chains.",
            rules,
        ))
    }

    /// Builds the rule that removes the mark on the service interface.
    pub(super) fn clear_mask_mark(&self) -> Option<Rule> {
        if self.wanted.second_mask {
            return None;
        }

        Some(rule(
            "A tunnel's outer packet would inherit the mark for the tc filters.",
            "",
            vec![
                is(Expr::Mark, Value::Number(WILL_BE_MASKED)),
                Statement::SetMark(0),
            ],
        ))
    }
}
