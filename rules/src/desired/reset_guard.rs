//! The reset guard, a table that keeps the kernel from resetting other hosts' connections while
//! `nft flush ruleset` has removed our other tables.
//!
//! Without those, the segments of relayed connections, and of local clients that another host
//! serves, reach this host's TCP stack. It answers each with a *bare reset*, one without the ACK
//! flag. Table inet tags the VIPs' bare resets, and the guard drops those that lack the tag. A
//! closed port and a socket that is destroyed send resets with ACK, which it never touches.
//!
//! The tag is in the urgent pointer, which means nothing in a reset, so the packet keeps its mark
//! and its priority. All this happens before conntrack, which would take a local client's
//! connection for closed.
//!
//! In relay mode, client packets are addressed to the NIC, and so bypass the tc filters on the
//! macvlan interface. Each way to guard the NIC itself would harm the host:
//!
//! - A tc filter needs a `clsact` or `ingress` qdisc, beside which the operator's own
//!   `tc qdisc add` for ingress fails. It would also outlive a rollback.
//! - An xfrm policy could block packets without a mark from our rules. But any inbound policy adds
//!   a lookup for all local traffic, which cost small datagrams 14 % more CPU time on a veth pair.
//!   After a rollback, it would block the VIP.
//! - A routing rule could send the VIP's resets through the macvlan interface, but the agent adds
//!   no routing rules.
//! - An eBPF program on the VIP's route or on a cgroup needs `CAP_BPF` and the `bpf` system call,
//!   and the unit has neither.

use std::time::Duration;

use super::slices::ports::{has, verdicts};
use super::terms::quick::{compare_bits, word};
use super::terms::sets::fixed;
use super::tracking::RAW;
use super::{DesiredState, Plan, chain, drop, goto, hooked, is, is_in, is_not, rule};
use crate::model::*;

/// The word of the TCP header that holds the flags, and their bits in it.
const TCP_FLAGS: RawField = word(Base::Transport, 12);
const RST: u32 = 0x04 << 16;
const ACK: u32 = 0x10 << 16;
const URGENT_POINTER: RawField = RawField {
    base: Base::Transport,
    offset: 18,
    len: 2,
};
const TAG: u16 = u16::from_be_bytes(*b"ok");
const TCP: Key = Key::Named(6, "tcp");

/// The map and the chain of table inet that set the tag.
const TAGGED: &str = "tagged_resets";
const TAG_RESET: &str = "tag_reset";
/// Set of the guard that contains TCP while the tag does not count.
const RESTORING: &str = "restoring";
const BARE_RESET: &str = "bare_reset";

/// Builds the guard.
pub(crate) fn table(wanted: &DesiredState) -> Table {
    let plan = Plan::new(wanted);
    let is_tcp = is(Expr::L4Proto, super::terms::ip::TCP);
    let output = hooked(
        "output",
        HookPoint::Output.with_priority(RAW + 1),
        "finds the resets for unknown connections",
        "After table inet has set the tag, and before conntrack.",
        vec![rule(
            "A reset without ACK.",
            "",
            vec![is_bare_reset(), is_tcp, goto(BARE_RESET)],
        )],
    );

    Table {
        family: Family::Inet,
        name: guard_table_name(wanted.table),
        comment: "onemac: drops wrong resets after a flush; see docs/internals/ruleset.md".into(),
        sets: plan.guard_sets(),
        chains: vec![output, plan.bare_reset_chain()],
    }
}

/// Returns the edit that makes the guard drop tagged resets too, for this long or until the next
/// edit.
pub(crate) fn hold(timeout: Option<Duration>) -> Edit {
    Edit {
        set: RESTORING.into(),
        key: KeyType::Protocol,
        flush: true,
        out: Vec::new(),
        into: vec![Element {
            timeout,
            ..Element::plain(TCP)
        }],
    }
}

/// Returns the rule that removes the tag again. It is not in the guard, because the copy of the
/// guard that a saved ruleset creates must still see the tag.
pub(super) fn remove_tag_rule() -> Rule {
    rule(
        "This reset has passed the reset guard.",
        "",
        vec![
            has(URGENT_POINTER, &TAG.to_be_bytes()),
            is_bare_reset(),
            Statement::SetUrgentPointer(0),
        ],
    )
}

impl Plan<'_> {
    /// Adds the rules that set the tag to table inet. They share a base chain if there is one at
    /// the right place, because each adds a cost to every packet that the host sends.
    pub(super) fn with_reset_tags(&self, mut table: Table) -> Table {
        // A flush empties all maps at the same instant, so the tag ends with the slice lookup.
        let about = (
            "lets resets pass the reset guard",
            "A map, so that a flush removes the tag together with the slices.",
        );
        let entries = vec![(TCP, Verdict::Jump(TAG_RESET.into()))];
        let map = verdicts(TAGGED, KeyType::Protocol, about, entries);
        table.sets.push(map);

        let lookup = rule(
            "A reset without ACK, which the reset guard drops unless it is tagged.",
            "",
            vec![
                is_bare_reset(),
                Statement::Vmap(Expr::L4Proto, TAGGED.into()),
            ],
        );
        let hook = HookPoint::Output.with_priority(RAW);
        let mut chains = table.chains.iter_mut();
        match chains.find(|chain| chain.hook.as_ref() == Some(&hook)) {
            Some(shared) => shared.rules.insert(0, lookup),
            None => table.chains.push(hooked(
                "resets_out",
                hook,
                "finds the resets for unknown connections",
                "Just before the reset guard.",
                vec![lookup],
            )),
        }

        table.chains.push(self.tag_chain());
        table
    }

    fn tag_chain(&self) -> Chain {
        let rules = self.versions().map(|version| {
            let statements = vec![version.match_from_vip(), Statement::SetUrgentPointer(TAG)];
            rule("The chain local_clients removes the tag.", "", statements)
        });
        chain(
            TAG_RESET,
            "tags the VIPs' resets for the reset guard",
            "The rules are in place, so this host is right to reset the connection.",
            rules.collect(),
        )
    }

    fn guard_sets(&self) -> Vec<Set> {
        let vips = self.wanted.vips.iter().copied().collect();
        let mut sets = Vec::new();
        for version in self.versions() {
            let keys = version.address_keys(&vips);
            let why = "The VIPs of one IP version.";
            sets.push(fixed(version.vips, version.address_key, keys, "VIPs", why));
        }

        let comment = "has an element while the agent restores its rules";
        sets.push(Set {
            timeout: Timeout::Some,
            ..fixed(RESTORING, KeyType::Protocol, Vec::new(), comment, comment)
        });
        sets
    }

    fn bare_reset_chain(&self) -> Chain {
        let lacks_tag = is_not(URGENT_POINTER, Value::Raw(TAG.to_be_bytes().to_vec()));
        let reasons = [
            (lacks_tag, "the rules are missing"),
            (is_in(Expr::L4Proto, RESTORING), "the rules were missing"),
        ];

        let mut rules = Vec::new();
        for (condition, reason) in reasons {
            for version in self.versions() {
                let statements = vec![
                    condition.clone(),
                    version.match_from_vip(),
                    Statement::Counter,
                    drop(),
                ];
                rules.push(rule(reason, reason, statements));
            }
        }

        chain(
            BARE_RESET,
            "drops the resets of connections that may be on another host",
            "Resets without ACK.",
            rules,
        )
    }
}

/// Matches TCP resets without ACK, and some packets of other protocols. The kernel evaluates this
/// inline.
fn is_bare_reset() -> Statement {
    compare_bits(TCP_FLAGS, RST | ACK, Op::Eq, RST)
}
