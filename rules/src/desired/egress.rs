//! Rules for outgoing frames: lease renewals from the agent, source MAC masking, and guards for the
//! VIPs.

use super::slices::ports::has;
use super::terms::quick::prefilter_from_mac;
use super::{EGRESS, ND_ANNOUNCING, Plan, VIPS4, VIPS6, drop, is, is_in, is_not, rule};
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
        let mut rules = vec![self.renewal()];
        rules.extend(self.advertise_multicast_mac());
        if !self.vips4.is_empty() {
            rules.push(self.arp_guard());
        }
        if !self.vips6.is_empty() {
            rules.push(self.neighbour_discovery_guard());
        }
        rules.extend(self.unreachable_egress_rules());
        rules.extend(self.relay_guest_packets());

        rules.extend(self.clear_mask_mark());
        rules.push(self.mask_rule(
            "Rewrite the source: a frame from the cluster MAC would teach the switch a port for \
             it.",
        ));

        Chain {
            name: EGRESS.into(),
            hook: Some(
                HookPoint::Egress(self.wanted.interface.clone()).with_priority(EGRESS_PRIORITY),
            ),
            comment: "outgoing frames: hides the cluster MAC from the switch".into(),
            why: "Every frame that the service interface sends, after all other chains.".into(),
            rules,
        }
    }

    fn arp_guard(&self) -> Rule {
        let advertised = self.wanted.advertised_mac();
        let why = if self.wanted.is_relay_mode() {
            "Guard: never announce a VIP with the macvlan interface's MAC address."
        } else {
            "Guard: never announce a VIP with this host's own MAC address."
        };

        rule(
            why,
            "guard: VIP advertised with the wrong MAC",
            vec![
                has(ARP_HARDWARE_TYPE_HIGH, &[0]),
                is_in(Field::ArpSaddrIp, VIPS4),
                is_not(Field::ArpSaddrEther, Value::Mac(advertised)),
                Statement::Counter,
                drop(),
            ],
        )
    }

    fn neighbour_discovery_guard(&self) -> Rule {
        let advertised = self.wanted.advertised_mac();
        rule(
            "The same guard for neighbour discovery, which has the link-layer address in its \
             first option.",
            "guard: VIP advertised with the wrong MAC",
            vec![
                // Receivers ignore neighbour discovery with any other hop limit (RFC 4861,
                // 7.1).
                has(IP6_HOP_LIMIT, &[255]),
                is_in(Field::Icmpv6Type, ND_ANNOUNCING),
                is_in(Field::Ip6Saddr, VIPS6),
                is_not(ND_LINK_ADDRESS, Value::Raw(advertised.0.to_vec())),
                Statement::Counter,
                drop(),
            ],
        )
    }

    /// Builds a second masking chain, attached to the macvlan interface. From Linux 6.16 on,
    /// chains are bound to interface names, so renaming the service interface detaches the main
    /// masking chain until the agent recreates it. Earlier kernels would refuse a saved ruleset
    /// with this chain, because its interface does not exist at boot. They get it only if they cannot
    /// rewrite the frames that `mask_mark` marks.
    pub(super) fn mask(&self) -> Option<Chain> {
        if !self.wanted.second_mask {
            return None;
        }

        let mut rules = self.advertise_multicast_mac();
        rules.push(
            self.mask_rule(
                "Rewrite the source here too, in case the service interface is renamed.",
            ),
        );

        Some(Chain {
            name: "mask".into(),
            hook: Some(
                HookPoint::Egress(self.wanted.macvlan.clone()).with_priority(EGRESS_PRIORITY),
            ),
            comment: "hides the cluster MAC even if the service interface is renamed".into(),
            why: "Every frame that the macvlan interface sends, before it reaches the service \
                  interface."
                .into(),
            rules,
        })
    }

    fn mask_rule(&self, why: &str) -> Rule {
        rule(
            why,
            "replace the cluster MAC with this host's MAC",
            vec![
                prefilter_from_mac(self.shared_mac()),
                is(Field::EtherSaddr, Value::Mac(self.shared_mac())),
                Statement::SetMac(Field::EtherSaddr, self.wanted.interface_mac),
            ],
        )
    }
}
