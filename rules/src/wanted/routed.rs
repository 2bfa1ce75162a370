//! Packets that clients send to the shared MAC address for other addresses, where it is their router's.

use super::{PACKET_HOST, Plan, chain, drop, fields::*, goto, rule};
use crate::model::*;

const ROUTED: &str = "routed";

impl Plan<'_> {
    /// Rule that leads what is left for the shared MAC address to the chain below.
    pub(super) fn for_router(&self) -> Option<Rule> {
        let for_cluster =
            Statement::Compare(Expr::Field(Field::EtherDaddr), Op::Eq, Value::Mac(self.wanted.cluster_mac));
        self.wanted.router.then(|| {
            rule(
                "The shared address is a router's: one host forwards what is for other addresses.",
                "to other addresses",
                vec![Statement::Compare(Expr::PacketType, Op::Ne, PACKET_HOST), for_cluster, goto(ROUTED)],
            )
        })
    }

    /// Chain for packets to other addresses. They belong to the service that takes the rest, whatever their ports, so that
    /// a client has one way out. Its connections are known to conntrack, like those that end here.
    pub(super) fn routed(&self) -> Option<Chain> {
        let mut rules = Vec::new();
        for (of, error) in self.versions().zip(self.icmp_errors()) {
            let (whole, quoted, source) = match of.is_v4 {
                true => (WHOLE4, QUOTED4_CLIENT, SOURCE4),
                false => (WHOLE6, QUOTED6_CLIENT, SOURCE6),
            };
            let why = "An error of any router is about a packet to the client.";
            rules.push(rule(
                why,
                "the destination of the quoted packet says whose",
                self.judge(vec![error, whole], quoted),
            ));
            rules.push(rule(
                "By the client.",
                "the source says whose",
                self.judge(vec![of.is_this()], source),
            ));
        }
        rules.push(rule(
            "No IP, or of a version without a shared address.",
            "",
            vec![Statement::Counter, drop()],
        ));
        let why = "What clients send to their router, for other addresses.";
        self.wanted.router.then(|| chain(ROUTED, "for other addresses: one host forwards it", why, rules))
    }
}
