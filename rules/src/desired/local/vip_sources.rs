//! Decides which IPv4 packets from a VIP enter through the macvlan interface.
//!
//! The kernel refuses a local source address on the service interface, and accepts it on the macvlan
//! interface. But the host's firewall rules for the service interface do not match there, and any
//! remote machine can use a VIP as its source. So only these packets are moved:
//!
//! - Those from a peer's MAC address, and all of them in a routed network, which hides that address.
//! - The fragments of a reply that a local client expects. A peer may send it through a router.
//! - TCP segments other than a SYN, and ICMP errors about a packet to a VIP. They open nothing, so
//!   the kernel gives them only to a socket that is already talking to that VIP.
//! - The replies of real servers that have the VIP themselves.
//! - Replies to guests, and to the local clients of a forwarded service. Only the inet table can
//!   recognise them, so all other packets are moved with a tag. `guest_replies` and
//!   `forwarded_replies` drop them later.
//!
//! The rest stays on the service interface, as all IPv6 packets do. That includes a datagram that a
//! peer sends through a router when `hairpin` no longer expects a reply, because nothing tells it
//! from a forged one.

use std::collections::BTreeSet;

use super::clients::REMOTE;
use super::hairpin::expected_replies;
use crate::desired::director::forward::SERVERS;
use crate::desired::ranges::union;
use crate::desired::relay::chains::{back, from_peer};
use crate::desired::slices::ports::has;
use crate::desired::terms::fields::QUOTED_DADDR;
use crate::desired::terms::ip::{TCP, V4};
use crate::desired::terms::sets::fixed;
use crate::desired::{
    Forward, Forwarding, Plan, ServerLocation, VIPS4_RAW, accept, chain, drop, goto, is_in, is_not,
    join, rule,
};
use crate::model::*;

/// Chain for the IPv4 packets from a VIP that are not put on `lo`.
pub(super) const VIP_SOURCE: &str = "vip_source";
const TO_MACVLAN: &str = "to_macvlan";
/// Set of the MAC addresses of the real servers with direct routing.
const SERVER_MACS: &str = "server_macs";
/// Set of the ports of the IPVS services.
const IPVS_PORTS: &str = "ipvs_ports";

impl Plan<'_> {
    pub(crate) fn vip_source_sets(&self) -> Vec<Set> {
        if self.vips4.is_empty() {
            return Vec::new();
        }

        let mut sets = Vec::from_iter(self.server_mac_set());
        sets.extend(self.ipvs_port_set());
        sets
    }

    pub(super) fn vip_source_chains(&self) -> Vec<Chain> {
        if self.vips4.is_empty() {
            return Vec::new();
        }

        let enter = vec![
            Statement::SetMac(Field::EtherDaddr, self.shared_mac()),
            Statement::SetMac(Field::EtherSaddr, self.shared_mac()),
            Statement::Counter,
            accept(),
        ];
        let why = "The interface's tc filter passes this source MAC address.";

        vec![
            chain(
                VIP_SOURCE,
                "keeps packets with a forged VIP as their source from bypassing the firewall",
                "IPv4 packets from a VIP. Those that return stay on the service interface.",
                self.vip_source_rules(),
            ),
            chain(
                TO_MACVLAN,
                "delivers a packet from a VIP through the macvlan interface",
                "IPv4 packets from a VIP that may enter.",
                vec![rule(why, "", enter)],
            ),
        ]
    }

    fn vip_source_rules(&self) -> Vec<Rule> {
        if self.wanted.is_network_routed {
            let why = "In a routed network, a peer's packets have the router's MAC address.";
            return vec![admit(why, [])];
        }

        let mut rules = Vec::new();
        if self.wanted.probes.is_some() {
            rules.push(admit("Another host has sent it.", [from_peer()]));
        }

        rules.push(admit(
            "A later fragment has no ports, and is useless without the first one.",
            [is_not(Expr::Ip4FragmentOffset, Value::Zero)],
        ));
        for is_expected in expected_replies(&V4) {
            let why = "The first fragment of an expected reply.";
            rules.push(admit(why, [is_expected]));
        }

        rules.push(admit(
            "It can only continue a connection, however long that has been idle.",
            [Statement::TcpNotSyn],
        ));
        rules.push(admit(
            "An ICMP error about a packet to a VIP.",
            [V4.match_icmp_error(), self.quotes_packet_to_vip()],
        ));

        rules.extend(self.real_server_rules());
        rules.extend(self.unknown_sender_rules());
        rules
    }

    fn quotes_packet_to_vip(&self) -> Statement {
        match self.only_vip(&self.vips4) {
            Some(vip) => has(QUOTED_DADDR, &vip.octets()),
            None => is_in(QUOTED_DADDR, VIPS4_RAW),
        }
    }

    fn real_server_rules(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        if self.uses(Forwarding::Direct) {
            let from_server = is_in(Field::EtherSaddr, SERVER_MACS);
            rules.push(admit("A real server has sent it.", [from_server]));
        }

        // IPVS forwards the packets of local clients too. Their ports are not recorded, and a
        // server behind a tunnel replies through a router.
        if self.ipvs_forwards().next().is_some() {
            let from_service_port =
                (!self.ipvs_has_all_ports()).then(|| is_in(Expr::ProtocolSourcePort, IPVS_PORTS));
            rules.push(admit(
                "It may be a real server's reply to a local client of IPVS. A SYN is not.",
                join([is_not(Expr::L4Proto, TCP)], from_service_port),
            ));
        }
        rules
    }

    fn unknown_sender_rules(&self) -> Vec<Rule> {
        if self.forwards_guests() || self.expects_forwarded_replies() {
            return vec![admit(
                "It may be a reply. The tag makes table inet check that.",
                [Statement::SetPriority(REMOTE)],
            )];
        }

        vec![
            rule(
                "Reverse-path checks and the firewall's rules for the service interface apply.",
                "",
                vec![V4.unfragmented.clone(), back()],
            ),
            rule(
                "A later fragment would take the whole packet to the macvlan interface.",
                "guard: fragment from a VIP",
                vec![Statement::Counter, drop()],
            ),
        ]
    }

    fn server_mac_set(&self) -> Option<Set> {
        if !self.uses(Forwarding::Direct) {
            return None;
        }

        let mut macs = BTreeSet::new();
        for forward in self.forwards(Forwarding::Direct) {
            for server in &forward.servers {
                if let ServerLocation::Mac(mac) | ServerLocation::Down(mac) = server.at {
                    macs.insert(mac);
                }
            }
        }

        let keys = macs.into_iter().take(SERVERS as usize).map(Key::Mac);
        let set = fixed(
            SERVER_MACS,
            KeyType::Mac,
            keys.collect(),
            "MAC addresses of the real servers",
            "The MAC addresses of the real servers, which reply from a VIP.",
        );
        Some(Set {
            size: Some(SERVERS),
            ..set
        })
    }

    fn ipvs_port_set(&self) -> Option<Set> {
        if self.ipvs_forwards().next().is_none() || self.ipvs_has_all_ports() {
            return None;
        }

        let ports = self
            .ipvs_forwards()
            .filter_map(|forward| self.port_service_of(forward))
            .flat_map(|service| service.listed_ports());
        let set = fixed(
            IPVS_PORTS,
            KeyType::ProtocolPort,
            self.port_keys(KeyType::ProtocolPort, union(ports)),
            "ports of the IPVS services",
            "The ports from which the real servers of IPVS reply.",
        );
        Some(Set {
            size: set.size.max(Some(SERVERS)),
            ..set
        })
    }

    fn ipvs_forwards(&self) -> impl Iterator<Item = &Forward> {
        let forwards = self.wanted.forwards.iter();
        forwards.filter(|forward| matches!(forward.method, Forwarding::Ipvs { .. }))
    }

    fn ipvs_has_all_ports(&self) -> bool {
        self.ipvs_forwards().any(|forward| {
            self.port_service_of(forward)
                .is_none_or(|service| service.matches_all_ports())
        })
    }
}

/// Builds a rule that moves a packet to the macvlan interface after these statements.
fn admit(why: &str, statements: impl IntoIterator<Item = Statement>) -> Rule {
    rule(why, "", join(statements, [goto(TO_MACVLAN)]))
}
