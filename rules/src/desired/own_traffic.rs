//! A shortcut for the host's own traffic, which skips the lookups of the ingress chain. A packet
//! that misses it gets the same verdict from the later rules.

use super::terms::ip::{IpTerms, V4, V6};
use super::{IPPROTO_ICMPV6, PACKET_HOST, Plan, accept, is, is_not, rule};
use crate::model::*;

impl Plan<'_> {
    pub(super) fn own_traffic_shortcuts(&self) -> Vec<Rule> {
        // A router's clients send to other addresses than the VIPs.
        if self.wanted.router {
            return Vec::new();
        }

        [V4, V6]
            .iter()
            .filter_map(|version| self.own_traffic_shortcut(version))
            .collect()
    }

    fn own_traffic_shortcut(&self, version: &IpTerms) -> Option<Rule> {
        let has_vips = self.wanted.vips.iter().any(|vip| version.includes(*vip));
        let mut statements = vec![version.match_header()];
        if has_vips {
            statements.extend(self.exclude_vips(version)?);
        }

        // Any neighbour solicitation may be for a VIP.
        if has_vips && !version.is_v4 {
            statements.push(is_not(Expr::L4Proto, IPPROTO_ICMPV6));
        }

        statements.extend([is(Expr::PacketType, PACKET_HOST), accept()]);
        Some(rule(
            "A packet of this IP version for this host's own MAC address, and neither to nor from a VIP.",
            "shortcut for this host's own addresses",
            statements,
        ))
    }
}
