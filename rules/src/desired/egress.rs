//! Rules for outgoing frames: lease renewals from the agent, source MAC masking, and guards for the
//! VIPs.

use super::ports::has;
use super::{EGRESS, ND_ANNOUNCING, Plan, VIPS4, VIPS6, drop, rule};
use crate::model::*;

/// Run after the chains of other software, so that their changes are masked too.
pub(super) const EGRESS_PRIORITY: i32 = 500;

/// Link-layer address in the first option of a neighbour advertisement (RFC 4861, 4.6.1), after 2
/// bytes of type and length.
pub(super) const ND_LINK_ADDRESS: RawField = RawField {
    base: Base::Network,
    offset: 66,
    len: 6,
};

// The kernel compares these bytes inline, so testing them first lets most frames skip a guard's
// slower matches.
const ARP_HARDWARE_TYPE_HIGH: RawField = RawField {
    base: Base::Network,
    offset: 0,
    len: 1,
};
const IP6_HOP_LIMIT: RawField = RawField {
    base: Base::Network,
    offset: 7,
    len: 1,
};

impl Plan<'_> {
    pub(super) fn egress(&self) -> Chain {
        let advertised = self.wanted.advertised_mac();
        let mut rules = vec![self.renewal()];
        rules.extend(self.advertise_multicast_mac());
        if !self.vips4.is_empty() {
            rules.push(rule(
                match self.wanted.is_relay_mode() {
                    true => "Guard: never announce a VIP with the macvlan interface's MAC address.",
                    false => "Guard: never announce a VIP with this host's own MAC address.",
                },
                "guard: VIP advertised with the wrong MAC",
                vec![
                    has(ARP_HARDWARE_TYPE_HIGH, &[0]),
                    Statement::In(Expr::Field(Field::ArpSaddrIp), VIPS4.into()),
                    Statement::Compare(
                        Expr::Field(Field::ArpSaddrEther),
                        Op::Ne,
                        Value::Mac(advertised),
                    ),
                    Statement::Counter,
                    drop(),
                ],
            ));
        }
        if !self.vips6.is_empty() {
            rules.push(rule(
                "The same guard for neighbour discovery, which has the link-layer address in its \
                 first option.",
                "guard: VIP advertised with the wrong MAC",
                vec![
                    // Receivers ignore neighbour discovery with any other hop limit (RFC 4861,
                    // 7.1).
                    has(IP6_HOP_LIMIT, &[255]),
                    Statement::In(Expr::Field(Field::Icmpv6Type), ND_ANNOUNCING.into()),
                    Statement::In(Expr::Field(Field::Ip6Saddr), VIPS6.into()),
                    Statement::Compare(
                        Expr::Raw(ND_LINK_ADDRESS),
                        Op::Ne,
                        Value::Raw(advertised.0.to_vec()),
                    ),
                    Statement::Counter,
                    drop(),
                ],
            ));
        }
        rules.extend(self.relay_guest_packets());
        rules.push(self.mask_rule(
            "Rewrite the source: a frame from the cluster MAC would teach the switch a port for \
             it.",
        ));
        Chain {
            name: EGRESS.into(),
            hook: Some(Hook {
                place: HookPoint::Egress(self.wanted.interface.clone()),
                priority: EGRESS_PRIORITY,
            }),
            comment: "every frame out: the switch must not learn the shared MAC".into(),
            why: "Every frame that the service interface sends, after all other chains.".into(),
            rules,
        }
    }

    /// Builds a second masking chain, attached to the macvlan interface. On Linux 6.18 (but not
    /// 6.12) chains are bound to interface names, so renaming the service interface detaches the
    /// main masking chain until the agent recreates it.
    pub(super) fn mask(&self) -> Option<Chain> {
        self.wanted.second_mask.then(|| Chain {
            name: "mask".into(),
            hook: Some(Hook {
                place: HookPoint::Egress(self.wanted.macvlan.clone()),
                priority: EGRESS_PRIORITY,
            }),
            comment: "every frame out of the shared device: masked whatever the service device is \
                      called"
                .into(),
            why: "Every frame that the macvlan interface sends, before it reaches the service \
                  interface."
                .into(),
            rules: self
                .advertise_multicast_mac()
                .into_iter()
                .chain([self.mask_rule(
                    "Rewrite the source here too, in case the service interface is renamed.",
                )])
                .collect(),
        })
    }

    fn mask_rule(&self, why: &str) -> Rule {
        rule(
            why,
            "replace the cluster MAC with this host's MAC",
            vec![
                Statement::Compare(
                    Expr::Field(Field::EtherSaddr),
                    Op::Eq,
                    Value::Mac(self.shared_mac()),
                ),
                Statement::SetMac(Field::EtherSaddr, self.wanted.interface_mac),
            ],
        )
    }
}
