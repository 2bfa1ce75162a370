//! Handles VIP traffic that is sent to one host's own MAC address in the link modes that flood,
//! which means that a router has a wrong neighbour entry or route.
//!
//! The host records the sender for a warning, and sends the packet on to the cluster MAC. Every
//! host then treats it like any flooded packet, so this needs no knowledge of owners and works
//! during handovers. It cannot loop, because frames for the cluster MAC and frames from other hosts
//! are never sent on.

use std::time::Duration;

use super::{
    PACKET_HOST, PACKET_OTHER, Plan, chain, drop, goto, jump,
    peer_directors::from_director,
    relay::{back, from_peer},
    rule,
};
use crate::model::*;

/// Set of the MAC addresses of machines that have sent such packets.
pub(crate) const MISDIRECTED: &str = "misdirected";
/// How long a sender stays in the set.
pub(crate) const MISDIRECTED_RETENTION: Duration = Duration::from_secs(10);
const MACHINES_MAX: u32 = 64;
/// Set of the MAC addresses of the hosts that relay such packets.
pub(crate) const RELAYING_HOSTS: &str = "relaying_hosts";

const OTHER_MAC: &str = "other_mac";
const RELAY: &str = "relay_misdirected";
/// The last four bytes of the destination MAC address, which the kernel compares faster than all
/// six.
const DESTINATION_END: RawField = RawField {
    base: Base::Link,
    offset: 2,
    len: 4,
};

impl Plan<'_> {
    pub(super) fn misdirected_set(&self) -> Set {
        Set {
            name: MISDIRECTED.into(),
            key: KeyType::Mac,
            size: Some(MACHINES_MAX),
            timeout: Timeout::All(MISDIRECTED_RETENTION),
            data: None,
            filled: ElementSource::ByPackets,
            comment: "machines that send VIP traffic to this host's own MAC address".into(),
            why: "Machines that have sent VIP traffic to this host's own MAC address.".into(),
            elements: Vec::new(),
        }
    }

    /// Returns the ingress rule that runs before the slice lookup.
    pub(super) fn misdirected_rule(&self) -> Option<Rule> {
        let cluster = Value::Raw(self.wanted.cluster_mac.0[2..].to_vec());
        let statements = vec![
            Statement::Compare(Expr::Raw(DESTINATION_END), Op::Ne, cluster),
            jump(OTHER_MAC),
        ];
        (!self.wanted.is_relay_mode()).then(|| rule("Not sent to the cluster MAC.", "", statements))
    }

    pub(super) fn misdirected_chains(&self) -> Vec<Chain> {
        if self.wanted.is_relay_mode() {
            return Vec::new();
        }
        let for_vip = self.versions().map(|of| {
            let prefilter = if of.is_v4 {
                self.prefilter_to_vip4()
            } else {
                self.prefilter_to_vip6()
            };
            rule(
                "For a VIP.",
                "",
                prefilter
                    .into_iter()
                    .chain([of.match_vip(), goto(RELAY)])
                    .collect(),
            )
        });
        let why =
            "Frames that are not addressed to the cluster MAC. Most are the host's own traffic.";
        let relay = self
            .wanted
            .probes
            .iter()
            .flat_map(|_| self.relay_misdirected())
            .collect();
        vec![
            chain(
                OTHER_MAC,
                "finds misdirected VIP traffic",
                why,
                for_vip.collect(),
            ),
            chain(
                RELAY,
                "sends misdirected packets on to the cluster MAC",
                "Packets for a VIP that are not addressed to the cluster MAC. The slice lookup \
                 follows.",
                relay,
            ),
        ]
    }

    fn relay_misdirected(&self) -> Vec<Rule> {
        let is_type = |kind| Statement::Compare(Expr::PacketType, Op::Eq, kind);
        let to_relaying_host =
            || Statement::In(Expr::Field(Field::EtherDaddr), RELAYING_HOSTS.into());
        vec![
            rule(
                "Another host has relayed it during a handover.",
                "",
                vec![from_peer(), back()],
            ),
            rule(
                "Another director has forwarded it.",
                "",
                vec![from_director(), back()],
            ),
            rule(
                "The switch has flooded a frame for another host, which will send it to the \
                 cluster MAC.",
                "the host that it is addressed to will relay it",
                vec![is_type(PACKET_OTHER), to_relaying_host(), drop()],
            ),
            rule(
                "Record the sender, so that the agent can warn about it.",
                "sent to this host's own MAC address",
                vec![
                    is_type(PACKET_HOST),
                    Statement::Update(MISDIRECTED.into(), Expr::Field(Field::EtherSaddr)),
                ],
            ),
            rule(
                "Send a copy to the other hosts, and treat the original as if it had been flooded.",
                "relay to the cluster MAC",
                vec![
                    is_type(PACKET_HOST),
                    to_relaying_host(),
                    Statement::SetMac(Field::EtherDaddr, self.wanted.cluster_mac),
                    Statement::SetMac(Field::EtherSaddr, self.wanted.interface_mac),
                    Statement::Counter,
                    Statement::DuplicateToIngress,
                    Statement::SetPacketTypeOther,
                ],
            ),
        ]
    }
}
