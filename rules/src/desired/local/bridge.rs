//! Rules for bridges with `bridge-nf-call-iptables=1`, which Docker and Kubernetes set.
//!
//! Such a bridge runs the IP prerouting hooks, with conntrack and DNAT, before the ingress chain
//! has looked up the slice, and the kernel does not run them again afterwards. Every host would
//! translate every client's packets, and no host could tell whether it knows a connection.
//!
//! So the early pass is made harmless with `notrack`, and an accepted frame takes one turn through
//! the macvlan interface. That clears the bridge's state, and the frame arrives once more as it
//! would on a plain NIC. Frames that had no early pass skip the turn, so the sysctl may change at
//! any time.
//!
//! With flooding, the early pass recognises a frame by the cluster MAC. In relay mode, frames have
//! the host's own MAC address in both passes, so the ingress chain tags those that it delivers.
//!
//! Frames between the bridge's guests and a VIP are untracked in its forward chain as a result.

use super::hairpin::FROM_CLUSTER;
use crate::desired::{Plan, VIPS4, accept, chain, goto, hooked, is, is_in, is_not, join, rule};
use crate::model::*;

/// Packet priority that tags frames that went through the early pass. The turn through the macvlan
/// interface resets it.
const EARLY_PASS: u32 = u32::from_be_bytes(*b"brn0");
/// Packet priority that tags frames from the ingress chain to the prerouting hooks, in relay mode.
const PAST_INGRESS: u32 = u32::from_be_bytes(*b"brn1");
/// Hook priority ahead of defragmentation (-400). Otherwise this host would see a reassembled
/// packet with ports, while other hosts would see fragments without them.
const BEFORE_DEFRAGMENTATION: i32 = -450;
const REENTERED: &str = "reentered";

pub(crate) fn had_early_pass() -> Statement {
    is(Expr::Priority, Value::Number(EARLY_PASS))
}

impl Plan<'_> {
    /// Returns the mark for a frame that is looped through the macvlan interface, unless it already
    /// has the mark of a moving slice. The ingress chain removes it.
    fn reentry_mark(&self) -> u32 {
        self.conntrack_check_mark() ^ 1
    }

    /// Returns the same mark for another host's reply to a guest or a local client.
    fn reply_mark(&self) -> u32 {
        self.conntrack_check_mark() ^ 2
    }

    fn not_from_macvlan(&self) -> Statement {
        is_not(Expr::InputName, self.macvlan_name())
    }

    /// Builds the inet table's chain for the *early pass*: the bridge's run of the prerouting
    /// hooks. Returns `None` unless the service interface is a bridge or a VLAN on one.
    pub(crate) fn early_pass(&self) -> Option<Chain> {
        self.wanted.indexes.macvlan_on_bridge?;

        // The second argument of `rule` is the comment to store in the kernel, or "" for none.
        let mut rules = vec![rule(
            "Only the bridge shows a frame here that still has the cluster MAC.",
            "",
            vec![
                is(Field::EtherDaddr, Value::Mac(self.wanted.cluster_mac)),
                self.not_from_macvlan(),
                Statement::SetPriority(EARLY_PASS),
                Statement::NoTrack,
            ],
        )];
        rules.extend(self.early_pass_in_relay_mode());

        for version in self.versions() {
            rules.push(rule(
                "Another host's reply to a guest on the bridge would be invalid, because the \
                 request was not tracked.",
                "",
                vec![
                    version.match_from_vip(),
                    is_not(Field::EtherDaddr, Value::Mac(self.wanted.interface_mac)),
                    self.not_from_macvlan(),
                    Statement::NoTrack,
                ],
            ));
        }

        if self.forwards_guests() {
            rules.push(rule(
                "The bridge would undo the masquerading of a reply to a container, and then \
                 refuse to route it.",
                "",
                vec![
                    is_in(Field::IpSaddr, VIPS4),
                    is(Field::EtherDaddr, Value::Mac(self.wanted.interface_mac)),
                    Statement::SetPriority(EARLY_PASS),
                    Statement::NoTrack,
                ],
            ));
        }

        Some(hooked(
            "bridge_early_pass",
            HookPoint::Prerouting.with_priority(BEFORE_DEFRAGMENTATION),
            "keeps conntrack and NAT away from frames before the slice lookup",
            "With bridge-nf-call-iptables=1, frames come here before they reach the ingress chain.",
            rules,
        ))
    }

    /// Returns the rules for frames to a VIP that have not passed the ingress chain. DNAT would
    /// hide the VIP from that chain, and a published port would accept them on any host.
    fn early_pass_in_relay_mode(&self) -> Vec<Rule> {
        if !self.wanted.is_relay_mode() {
            return Vec::new();
        }

        let mut rules = vec![rule(
            "The ingress chain has accepted it. It keeps the tag, because IPsec in transport mode \
             passes it here again after decryption.",
            "",
            vec![is(Expr::Priority, Value::Number(PAST_INGRESS)), accept()],
        )];
        rules.extend(self.tagged_past_ingress_rules());
        for version in self.versions() {
            let is_early = [
                is(Expr::InputName, Value::Name(self.wanted.interface.clone())),
                version.match_vip(),
                Statement::SetPriority(EARLY_PASS),
                Statement::NoTrack,
            ];
            rules.push(rule(
                "Only the bridge shows any other frame for a VIP here.",
                "",
                join(self.prefilter_to_vip(&version), is_early),
            ));
        }
        rules
    }

    /// Returns the rule that tags a frame which is about to be delivered, in relay mode.
    fn tag_past_ingress(&self) -> Option<Rule> {
        self.wanted.is_relay_mode().then(|| {
            rule(
                "Table inet must not take it for a frame in the bridge's early pass.",
                "",
                vec![Statement::SetPriority(PAST_INGRESS)],
            )
        })
    }

    /// Returns the rules that loop an accepted frame through the macvlan interface.
    pub(crate) fn reenter(&self) -> Vec<Rule> {
        let Some(macvlan) = self.wanted.indexes.macvlan_on_bridge else {
            return Vec::new();
        };

        let is_unmarked = is_not(Expr::Mark, Value::Number(self.conntrack_check_mark()));
        let mut rules = vec![
            rule(
                "The mark identifies the frame when it comes back.",
                "",
                vec![
                    had_early_pass(),
                    is_unmarked,
                    Statement::SetMark(self.reentry_mark()),
                ],
            ),
            rule(
                "A frame that the macvlan interface sends to itself arrives at the bridge \
                 interface as a new one.",
                "bridge-nf-call: enter again",
                vec![
                    had_early_pass(),
                    Statement::SetMac(Field::EtherDaddr, self.shared_mac()),
                    Statement::ForwardTo(macvlan),
                ],
            ),
        ];
        rules.extend(self.tag_past_ingress());
        rules
    }

    /// Returns the rule that loops another host's reply through the macvlan interface.
    pub(crate) fn reenter_reply(&self) -> Option<Rule> {
        let macvlan = self.wanted.indexes.macvlan_on_bridge?;
        if !self.forwards_guests() {
            return None;
        }

        let statements = vec![
            had_early_pass(),
            Statement::SetMark(self.reply_mark()),
            Statement::SetMac(Field::EtherDaddr, self.shared_mac()),
            Statement::ForwardTo(macvlan),
        ];
        Some(rule(
            "Conntrack has yet to see it.",
            "bridge-nf-call: enter again",
            statements,
        ))
    }

    /// Returns the ingress rule for such a reply when it comes back.
    pub(crate) fn reply_back_from_reentry(&self) -> Option<Rule> {
        self.reenter_reply()?;

        let is_back = is(Expr::Mark, Value::Number(self.reply_mark()));
        let statements = vec![
            is_back,
            Statement::SetMark(0),
            Statement::SetPacketTypeHost,
            goto(FROM_CLUSTER),
        ];
        Some(rule(
            "The same reply, on its second arrival.",
            "",
            statements,
        ))
    }

    /// Returns the first rules of the ingress chain, which handle frames returning from the macvlan
    /// interface.
    pub(crate) fn back_from_reentry(&self) -> Vec<Rule> {
        if self.wanted.indexes.macvlan_on_bridge.is_none() {
            return Vec::new();
        }

        vec![
            rule(
                "Already accepted.",
                "",
                vec![
                    is(Expr::Mark, Value::Number(self.reentry_mark())),
                    Statement::SetMark(0),
                    goto(REENTERED),
                ],
            ),
            rule(
                "Already accepted, provided that conntrack knows the connection.",
                "",
                vec![
                    is(Expr::Mark, Value::Number(self.conntrack_check_mark())),
                    goto(REENTERED),
                ],
            ),
        ]
    }

    pub(crate) fn reentered(&self) -> Option<Chain> {
        self.wanted.indexes.macvlan_on_bridge?;

        let deliver = vec![
            Statement::SetMac(Field::EtherDaddr, self.wanted.interface_mac),
            Statement::SetPacketTypeHost,
            accept(),
        ];
        let mut rules = Vec::from_iter(self.tag_past_ingress());
        rules.push(rule(
            "Deliver it as if it had been sent to this host alone.",
            "",
            deliver,
        ));

        Some(chain(
            REENTERED,
            "accepted frames that have entered a second time",
            "Frames that are back from their turn through the macvlan interface.",
            rules,
        ))
    }

    /// Returns the rule for frames that another bridge on this host forwards between its guests and
    /// the cluster. They never reach the IP stack because they are for another MAC address. This
    /// does not hold for a multicast cluster MAC, which gets no such rule.
    pub(crate) fn on_other_bridge(&self) -> Option<Rule> {
        if self.wanted.cluster_mac.is_multicast() {
            return None;
        }

        Some(rule(
            "With bridge-nf-call-iptables=1, another bridge shows the frames here that it \
             only forwards.",
            "forwarded by another bridge",
            vec![
                self.not_from_macvlan(),
                is(Field::EtherDaddr, Value::Mac(self.wanted.cluster_mac)),
                // Without `notrack` the frame could be NATed to a container. Using it does not load
                // conntrack.
                Statement::NoTrack,
                accept(),
            ],
        ))
    }
}
