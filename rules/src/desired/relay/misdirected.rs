//! Handles VIP traffic that is sent to one host's own MAC address in the link modes that flood,
//! which means that a router has a wrong neighbour entry or route.
//!
//! The host records the sender for a warning, and sends the packet on to the cluster MAC. Every
//! host then treats it like any flooded packet, so this needs no knowledge of owners and works
//! during handovers. It cannot loop, because frames for the cluster MAC and frames from other hosts
//! are never sent on.
//!
//! The agent fills the set `relaying_hosts` only once it knows the MAC addresses of all hosts that
//! could hand a slice over to this one. Until then, the host sends nothing on.

use std::time::Duration;

use super::chains::{back, from_peer};
use crate::desired::director::peer_directors::from_director;
use crate::desired::priority_tags::drop_stacked_tags_first;
use crate::desired::{
    PACKET_HOST, PACKET_OTHER, Plan, chain, drop, goto, is, is_in, is_not, join, jump, rule,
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
    pub(crate) fn misdirected_set(&self) -> Set {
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
    pub(crate) fn misdirected_rule(&self) -> Option<Rule> {
        if self.wanted.is_relay_mode() {
            return None;
        }

        let cluster = Value::Raw(self.wanted.cluster_mac.0[2..].to_vec());
        let statements = vec![is_not(DESTINATION_END, cluster), jump(OTHER_MAC)];
        Some(rule("Not sent to the cluster MAC.", "", statements))
    }

    pub(crate) fn misdirected_chains(&self) -> Vec<Chain> {
        if self.wanted.is_relay_mode() {
            return Vec::new();
        }

        let for_vip = self.versions().map(|version| {
            let prefilter = self.prefilter_to_vip(&version);
            let statements = join(prefilter, [version.match_vip(), goto(RELAY)]);
            rule("For a VIP.", "", statements)
        });
        let mut other_mac = vec![drop_stacked_tags_first()];
        other_mac.extend(self.own_traffic_shortcuts());
        other_mac.extend(for_vip);

        let relay = if self.wanted.probes.is_some() {
            self.relay_misdirected()
        } else {
            Vec::new()
        };

        let why =
            "Frames that are not addressed to the cluster MAC. Most are the host's own traffic.";
        vec![
            chain(OTHER_MAC, "finds misdirected VIP traffic", why, other_mac),
            chain(
                RELAY,
                "sends misdirected packets on to the cluster MAC",
                "Packets for a VIP that are not addressed to the cluster MAC. The slice lookup \
                 follows.",
                relay,
            ),
        ]
    }

    /// Returns the rules for a VIP packet that was not sent to the cluster MAC. Only the host that
    /// it is addressed to relays it, and only if that host is in [`RELAYING_HOSTS`].
    fn relay_misdirected(&self) -> Vec<Rule> {
        let to_this_host = is(Expr::PacketType, PACKET_HOST);
        let to_other_host = is(Expr::PacketType, PACKET_OTHER);
        let to_relaying_host = is_in(Field::EtherDaddr, RELAYING_HOSTS);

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
                vec![to_other_host, to_relaying_host.clone(), drop()],
            ),
            rule(
                "Record the sender, so that the agent can warn about it.",
                "sent to this host's own MAC address",
                vec![
                    to_this_host.clone(),
                    Statement::Update(MISDIRECTED.into(), Expr::Field(Field::EtherSaddr)),
                ],
            ),
            rule(
                "Send a copy to the other hosts, and treat the original as if it had been flooded.",
                "relay to the cluster MAC",
                vec![
                    to_this_host,
                    to_relaying_host,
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
