//! Handles packets that clients send to the cluster MAC for other destinations, because they use a
//! VIP as their router.

use std::time::Duration;

use super::terms::fields::*;
use super::{
    FastLookup, PACKET_HOST, Plan, SlowLookup, Source, chain, drop, goto, is, is_not, rule,
};
use crate::model::*;

const ROUTED: &str = "routed";
/// `RTN_UNICAST` (linux/rtnetlink.h).
pub(super) const OTHER_MACHINE: Value = Value::Named4(1, "unicast");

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
        if self.wanted.router {
            return Vec::new();
        }

        let sets = self.versions().map(|version| Set {
            name: version.pick(TRANSIT).into(),
            key: version.address_key,
            size: Some(TRANSIT_MAX),
            timeout: Timeout::All(TRANSIT_KEPT),
            data: None,
            filled: ElementSource::ByPackets,
            comment: "destinations of packets that were dropped because router is off".into(),
            why: "Addresses for which clients have recently used a VIP as their gateway.".into(),
            elements: Vec::new(),
        });
        sets.collect()
    }

    /// Returns the rules that record packets which only a router would accept, so that the agent
    /// can warn about them.
    pub(super) fn note_transit(&self) -> Vec<Rule> {
        if self.wanted.router {
            return Vec::new();
        }

        let rules = self.versions().map(|version| {
            rule(
                "A client uses a VIP as its gateway although `router` is off.",
                "",
                vec![
                    is_not(Expr::PacketType, PACKET_HOST),
                    version.match_protocol(),
                    is(Field::EtherDaddr, Value::Mac(self.wanted.cluster_mac)),
                    Statement::Update(version.pick(TRANSIT).into(), Expr::Field(version.daddr)),
                ],
            )
        });
        rules.collect()
    }

    /// Returns the rule that sends the remaining frames for the cluster MAC to the `routed` chain.
    pub(super) fn for_router(&self) -> Option<Rule> {
        if !self.wanted.router || self.wanted.is_relay_mode() {
            return None;
        }

        let for_cluster = is(Field::EtherDaddr, Value::Mac(self.wanted.cluster_mac));
        Some(rule(
            "The VIP is a gateway, so one host forwards each packet for another address.",
            "to other addresses",
            vec![
                is_not(Expr::PacketType, PACKET_HOST),
                for_cluster,
                goto(ROUTED),
            ],
        ))
    }

    /// Returns the same rule for relay mode and one IP version. Clients send to this host's own MAC
    /// address there, so only the destination tells their packets from the host's own traffic.
    ///
    /// The NIC's ingress hook also sees the frames of its VLAN interfaces, which have the same MAC
    /// address. `meta protocol` looks past a VLAN tag, but the frame's own EtherType does not.
    pub(super) fn for_relaying_router(&self, protocol: Value) -> Option<Rule> {
        if !self.wanted.router || !self.wanted.is_relay_mode() {
            return None;
        }

        let untagged: u16 = if protocol == IP { 0x0800 } else { 0x86dd };
        Some(rule(
            "The VIP is a gateway, so one host forwards each untagged packet that is not for \
             a local address.",
            "to other addresses",
            vec![
                is(Expr::Protocol, protocol),
                is(ETHERTYPE, Value::Raw(untagged.to_be_bytes().into())),
                is(Expr::DestinationType, OTHER_MACHINE),
                goto(ROUTED),
            ],
        ))
    }

    /// Builds the chain for packets to other destinations. They belong to the catch-all service
    /// regardless of port, so that all of a client's traffic leaves through one host. Conntrack
    /// tracks these connections like those that terminate locally.
    pub(super) fn routed(&self) -> Option<Chain> {
        if !self.wanted.router {
            return None;
        }

        let mut rules = Vec::new();
        for version in self.versions() {
            let by_quote = SlowLookup {
                why: "An ICMP error can come from any router, and quotes a packet to the client.",
                comment: "ICMP error: look up the slice by the quoted destination",
                matching: vec![version.match_icmp_error(), version.unfragmented.clone()],
                client: version.quoted.by_address(self.catch_all.affinity),
            };
            rules.push(self.slow_lookup(&self.catch_all, by_quote));

            rules.extend(self.fast_lookups([FastLookup {
                why: "Hash the client's address.",
                comment: "look up the slice by source",
                matching: vec![version.match_protocol()],
                service: &self.catch_all,
                source: Source::address(&version),
            }]));
        }
        rules.push(rule(
            "Not IP, or an IP version that has no VIP.",
            "",
            vec![Statement::Counter, drop()],
        ));

        let why = "Packets that clients send to their gateway for other addresses.";
        Some(chain(
            ROUTED,
            "looks up the slice of packets that clients route through a VIP",
            why,
            rules,
        ))
    }
}
