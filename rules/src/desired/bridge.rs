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

use super::{Plan, VIPS4, VIPS6, accept, chain, goto, hairpin::FROM_CLUSTER, hooked, rule};
use crate::model::*;

/// Packet priority that tags frames that went through the early pass. The turn through the macvlan
/// interface resets it.
const EARLY_PASS: u32 = u32::from_be_bytes(*b"brn0");
/// Hook priority ahead of defragmentation (-400). Otherwise this host would see a reassembled
/// packet with ports, while other hosts would see fragments without them.
const BEFORE_DEFRAGMENTATION: i32 = -450;
const REENTERED: &str = "reentered";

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

    /// Builds the inet table's chain for the early pass.
    pub(super) fn early_pass(&self) -> Option<Chain> {
        self.wanted.indexes.macvlan_on_bridge?;
        let destination =
            |op, mac| Statement::Compare(Expr::Field(Field::EtherDaddr), op, Value::Mac(mac));
        let not_macvlan = || {
            Statement::Compare(
                Expr::InputName,
                Op::Ne,
                Value::Name(self.wanted.macvlan.clone()),
            )
        };
        let mut rules = vec![rule(
            "Only the bridge shows a frame here that still has the cluster MAC.",
            "",
            vec![
                destination(Op::Eq, self.wanted.cluster_mac),
                not_macvlan(),
                Statement::SetPriority(EARLY_PASS),
                Statement::NoTrack,
            ],
        )];
        rules.extend(self.versions().map(|version| {
            let (source, vips) = if version.is_v4 {
                (Field::IpSaddr, VIPS4)
            } else {
                (Field::Ip6Saddr, VIPS6)
            };
            rule(
                "Another host's reply to a guest on the bridge would be invalid, because the \
                 request was not tracked.",
                "",
                vec![
                    Statement::In(Expr::Field(source), vips.into()),
                    destination(Op::Ne, self.wanted.interface_mac),
                    not_macvlan(),
                    Statement::NoTrack,
                ],
            )
        }));
        if self.forwards_guests() {
            rules.push(rule(
                "The bridge would undo the masquerading of a reply to a container, and then \
                 refuse to route it.",
                "",
                vec![
                    Statement::In(Expr::Field(Field::IpSaddr), VIPS4.into()),
                    destination(Op::Eq, self.wanted.interface_mac),
                    Statement::SetPriority(EARLY_PASS),
                    Statement::NoTrack,
                ],
            ));
        }
        Some(hooked(
            "bridge_early_pass",
            Hook {
                place: HookPoint::Prerouting,
                priority: BEFORE_DEFRAGMENTATION,
            },
            "keeps conntrack and NAT away from frames before the slice lookup",
            "With bridge-nf-call-iptables=1, frames come here before they reach the ingress chain.",
            rules,
        ))
    }

    /// Returns the rules that loop an accepted frame through the macvlan interface.
    pub(super) fn reenter(&self) -> Vec<Rule> {
        let Some(macvlan) = self.wanted.indexes.macvlan_on_bridge else {
            return Vec::new();
        };
        let had_early_pass =
            || Statement::Compare(Expr::Priority, Op::Eq, Value::Number(EARLY_PASS));
        let is_unmarked = Statement::Compare(
            Expr::Mark,
            Op::Ne,
            Value::Number(self.conntrack_check_mark()),
        );
        vec![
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
        ]
    }

    /// Returns the rule that loops another host's reply through the macvlan interface.
    pub(super) fn reenter_reply(&self) -> Option<Rule> {
        let macvlan = self
            .wanted
            .indexes
            .macvlan_on_bridge
            .filter(|_| self.forwards_guests())?;
        let statements = vec![
            Statement::Compare(Expr::Priority, Op::Eq, Value::Number(EARLY_PASS)),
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
    pub(super) fn reply_back_from_reentry(&self) -> Option<Rule> {
        let is_back = Statement::Compare(Expr::Mark, Op::Eq, Value::Number(self.reply_mark()));
        let statements = vec![
            is_back,
            Statement::SetMark(0),
            Statement::SetPacketTypeHost,
            goto(FROM_CLUSTER),
        ];
        self.reenter_reply()
            .map(|_| rule("The same reply, on its second arrival.", "", statements))
    }

    /// Returns the first rules of the ingress chain, which handle frames returning from the macvlan
    /// interface.
    pub(super) fn back_from_reentry(&self) -> Vec<Rule> {
        if self.wanted.indexes.macvlan_on_bridge.is_none() {
            return Vec::new();
        }
        let has = |mark| Statement::Compare(Expr::Mark, Op::Eq, Value::Number(mark));
        vec![
            rule(
                "Already accepted.",
                "",
                vec![
                    has(self.reentry_mark()),
                    Statement::SetMark(0),
                    goto(REENTERED),
                ],
            ),
            rule(
                "Already accepted, provided that conntrack knows the connection.",
                "",
                vec![has(self.conntrack_check_mark()), goto(REENTERED)],
            ),
        ]
    }

    pub(super) fn reentered(&self) -> Option<Chain> {
        self.wanted.indexes.macvlan_on_bridge?;
        let deliver = vec![
            Statement::SetMac(Field::EtherDaddr, self.wanted.interface_mac),
            Statement::SetPacketTypeHost,
            accept(),
        ];
        Some(chain(
            REENTERED,
            "accepted frames that have entered a second time",
            "Frames that are back from their turn through the macvlan interface.",
            vec![rule(
                "Deliver it as if it had been sent to this host alone.",
                "",
                deliver,
            )],
        ))
    }

    /// Returns the rule for frames that another bridge on this host forwards between its guests and
    /// the cluster. They never reach the IP stack because they are for another MAC address. This
    /// does not hold for a multicast cluster MAC, which gets no such rule.
    pub(super) fn on_other_bridge(&self) -> Option<Rule> {
        (!self.wanted.cluster_mac.is_multicast()).then(|| {
            rule(
                "With bridge-nf-call-iptables=1, another bridge shows the frames here that it \
                 only forwards.",
                "forwarded by another bridge",
                vec![
                    Statement::Compare(
                        Expr::InputName,
                        Op::Ne,
                        Value::Name(self.wanted.macvlan.clone()),
                    ),
                    Statement::Compare(
                        Expr::Field(Field::EtherDaddr),
                        Op::Eq,
                        Value::Mac(self.wanted.cluster_mac),
                    ),
                ]
                .into_iter()
                // Without `notrack` the frame could be NATed to a container. Using it does not load
                // conntrack.
                .chain([Statement::NoTrack, accept()])
                .collect(),
            )
        })
    }
}
