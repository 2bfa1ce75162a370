//! Lets the TCP connections that IPVS forwards end behind a stateful firewall.
//!
//! Their segments pass through conntrack, so that the firewall's state rules apply. But IPVS
//! discards each new entry, so conntrack calls every FIN and reset invalid, and most firewalls would
//! drop them.
//!
//! Conntrack calls the other segments new, so the operator must exempt the service from a rule that
//! drops new segments without SYN.

use crate::desired::terms::quick::{compare_bits, word};
use crate::desired::terms::sets::fixed;
use crate::desired::tracking::AFTER_CONNTRACK;
use crate::desired::{Plan, Service, hooked, is_in, rule};
use crate::model::*;

const IPVS_PORTS: &str = "ipvs_ports";

/// The SYN flag in the fourth word of the TCP header.
const SYN: u32 = 0x02 << 16;

impl Plan<'_> {
    /// Whether the host's firewall has the segments of any IPVS service tracked.
    pub(crate) fn tracks_ipvs_segments(&self) -> bool {
        self.wanted.host_firewall.uses_conntrack
            && self.all().any(|service| service.tracks_ipvs_for_firewall)
    }

    pub(crate) fn ipvs_ports_set(&self) -> Option<Set> {
        let ports = self.ipvs_ports();
        if ports.is_empty() {
            return None;
        }

        Some(fixed(
            IPVS_PORTS,
            KeyType::ProtocolPort,
            self.port_keys(KeyType::ProtocolPort, ports),
            "TCP ports that IPVS forwards",
            "Ports of IPVS services whose segments are tracked for the host's firewall.",
        ))
    }

    pub(crate) fn ipvs_segments_chain(&self) -> Option<Chain> {
        if self.ipvs_ports().is_empty() {
            return None;
        }

        let rules = self.versions().map(|version| {
            rule(
                "After conntrack, `notrack` changes only the state `invalid`. A SYN keeps that too.",
                "",
                vec![
                    version.match_vip(),
                    is_in(Expr::ProtocolPort, IPVS_PORTS),
                    compare_bits(word(Base::Transport, 12), SYN, Op::Eq, 0),
                    Statement::NoTrack,
                ],
            )
        });
        Some(hooked(
            "ipvs_segments",
            HookPoint::Prerouting.with_priority(AFTER_CONNTRACK),
            "keeps the FINs and resets of IPVS connections from being invalid",
            "Directly after conntrack, which does not know these connections.",
            rules.collect(),
        ))
    }

    /// Returns the TCP ports that are tracked only for the host's firewall.
    fn ipvs_ports(&self) -> Vec<(Protocol, PortRange)> {
        if !self.tracks_ipvs_segments() || !self.uses_conntrack() {
            return Vec::new();
        }

        self.exempt_ports(|service: &Service, protocol| {
            protocol == Protocol::Tcp && service.tracks_ipvs_for_firewall
        })
    }
}
