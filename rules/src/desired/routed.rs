//! Handles packets that clients send to the cluster MAC for other destinations, because they use a
//! VIP as their router.

use std::time::Duration;

use super::{PACKET_HOST, Plan, chain, drop, fields::*, goto, rule};
use crate::model::*;

const ROUTED: &str = "routed";
/// `RTN_UNICAST` (linux/rtnetlink.h).
const OTHER_MACHINE: Value = Value::Named4(1, "unicast");

const ETHERTYPE: RawField = RawField {
    base: Base::Link,
    offset: 12,
    len: 2,
};

/// Sets of the IPv4 and IPv6 destinations of packets that were dropped because `router` is off.
pub(crate) const TRANSIT: [&str; 2] = ["not_routed4", "not_routed6"];
const TRANSIT_KEPT: Duration = Duration::from_secs(3);
const TRANSIT_MAX: u32 = 16;

impl Plan<'_> {
    pub(super) fn transit_sets(&self) -> Vec<Set> {
        let set = |is_v4: bool| Set {
            name: TRANSIT[usize::from(!is_v4)].into(),
            key: if is_v4 { KeyType::Ipv4 } else { KeyType::Ipv6 },
            size: Some(TRANSIT_MAX),
            timeout: Timeout::All(TRANSIT_KEPT),
            data: None,
            filled: ElementSource::ByPackets,
            comment: "destinations of packets that were dropped because router is off".into(),
            why: "Addresses for which clients have recently used a VIP as their gateway.".into(),
            elements: Vec::new(),
        };
        self.versions()
            .filter(|_| !self.wanted.router)
            .map(|version| set(version.is_v4))
            .collect()
    }

    /// Returns the rules that record packets which only a router would accept, so that the agent
    /// can warn about them.
    pub(super) fn note_transit(&self) -> Vec<Rule> {
        let note = |is_v4: bool| {
            let destination = if is_v4 {
                Field::IpDaddr
            } else {
                Field::Ip6Daddr
            };
            rule(
                "A client uses a VIP as its gateway although `router` is off.",
                "",
                vec![
                    Statement::Compare(Expr::PacketType, Op::Ne, PACKET_HOST),
                    Statement::Compare(Expr::Protocol, Op::Eq, if is_v4 { IP } else { IP6 }),
                    Statement::Compare(
                        Expr::Field(Field::EtherDaddr),
                        Op::Eq,
                        Value::Mac(self.wanted.cluster_mac),
                    ),
                    Statement::Update(
                        TRANSIT[usize::from(!is_v4)].into(),
                        Expr::Field(destination),
                    ),
                ],
            )
        };
        self.versions()
            .filter(|_| !self.wanted.router)
            .map(|version| note(version.is_v4))
            .collect()
    }

    /// Returns the rule that sends the remaining frames for the cluster MAC to the `routed` chain.
    pub(super) fn for_router(&self) -> Option<Rule> {
        let for_cluster = Statement::Compare(
            Expr::Field(Field::EtherDaddr),
            Op::Eq,
            Value::Mac(self.wanted.cluster_mac),
        );
        (self.wanted.router && !self.wanted.is_relay_mode()).then(|| {
            rule(
                "The VIP is a gateway, so one host forwards each packet for another address.",
                "to other addresses",
                vec![
                    Statement::Compare(Expr::PacketType, Op::Ne, PACKET_HOST),
                    for_cluster,
                    goto(ROUTED),
                ],
            )
        })
    }

    /// Returns the same rule for relay mode and one IP version. Clients send to this host's own MAC
    /// address there, so only the destination tells their packets from the host's own traffic.
    ///
    /// The NIC's ingress hook also sees the frames of its VLAN interfaces, which have the same MAC
    /// address. `meta protocol` looks past a VLAN tag, but the frame's own EtherType does not.
    pub(super) fn for_relaying_router(&self, protocol: Value) -> Option<Rule> {
        let untagged: u16 = if protocol == IP { 0x0800 } else { 0x86dd };
        (self.wanted.router && self.wanted.is_relay_mode()).then(|| {
            rule(
                "The VIP is a gateway, so one host forwards each untagged packet that is not for \
                 a local address.",
                "to other addresses",
                vec![
                    Statement::Compare(Expr::Protocol, Op::Eq, protocol),
                    Statement::Compare(
                        Expr::Raw(ETHERTYPE),
                        Op::Eq,
                        Value::Raw(untagged.to_be_bytes().into()),
                    ),
                    Statement::Compare(Expr::DestinationType, Op::Eq, OTHER_MACHINE),
                    goto(ROUTED),
                ],
            )
        })
    }

    /// Builds the chain for packets to other destinations. They belong to the catch-all service
    /// regardless of port, so that all of a client's traffic leaves through one host. Conntrack
    /// tracks these connections like those that terminate locally.
    pub(super) fn routed(&self) -> Option<Chain> {
        let mut rules = Vec::new();
        for (of, error) in self.versions().zip(self.icmp_errors()) {
            let (whole, quoted, source) = match of.is_v4 {
                true => (UNFRAGMENTED4, QUOTED4_CLIENT, SOURCE4),
                false => (UNFRAGMENTED6, QUOTED6_CLIENT, SOURCE6),
            };
            let why = "An ICMP error can come from any router, and quotes a packet to the client.";
            rules.push(rule(
                why,
                "ICMP error: look up the slice by the quoted destination",
                self.slice_lookup(vec![error, whole], quoted),
            ));
            rules.push(rule(
                "Hash the client's address.",
                "look up the slice by source",
                self.slice_lookup(vec![of.match_protocol()], source),
            ));
        }
        rules.push(rule(
            "Not IP, or an IP version that has no VIP.",
            "",
            vec![Statement::Counter, drop()],
        ));
        let why = "Packets that clients send to their gateway for other addresses.";
        self.wanted.router.then(|| {
            chain(
                ROUTED,
                "for other addresses: one host forwards it",
                why,
                rules,
            )
        })
    }
}
