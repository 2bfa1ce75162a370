//! Drops packets and ARP requests for the VIPs that arrive on an interface other than the service
//! interface, because they have bypassed the slice and lease checks.
//!
//! A second NIC on the same segment would otherwise answer ARP with its own MAC address, and one
//! host would receive all clients. The rules also cover interfaces that are created later, even
//! while no agent is running.
//!
//! Internal interfaces are exempt, but ARP for a VIP is not answered on them, so containers reach
//! it through their default gateway. If the host is itself a container, its second NIC is a veth,
//! and may be mistaken for an internal interface.

use std::net::IpAddr;

use super::local::hairpin::LOOPBACK;
use super::terms::sets::fixed;
use super::tracking::RAW;
use super::{
    ND_ADVERT, ND_SOLICIT, Plan, VIPS4, VIPS6, accept, chain, drop, goto, hooked, is, is_in,
    is_not, join, rule,
};
use crate::model::*;

/// Name of the set of internal interfaces, which lead only to this host's own containers, VMs and
/// similar.
pub(crate) const INTERNAL_INTERFACES: &str = "guest_interfaces";
/// Maximum number of internal interfaces. Any further ones remain blocked.
pub const MAX_INTERNAL_INTERFACES: usize = 1024;
const OTHER_INTERFACE: &str = "other_device";

impl Plan<'_> {
    /// Builds the inet table, which packets reach after the per-interface chains.
    pub(super) fn inet_table(&self) -> Table {
        Table {
            family: Family::Inet,
            name: self.wanted.table.into(),
            comment: "onemac: other interfaces, local clients and connection tracking; see \
                      docs/internals/ruleset.md"
                .into(),
            sets: self.inet_sets(),
            chains: self.inet_chains(),
        }
    }

    fn inet_sets(&self) -> Vec<Set> {
        let mut sets = self.vip_set_copies();
        sets.push(self.internal_interface_set());
        sets.extend(self.probe_sets("the input rules"));
        sets.extend(self.untracked_set());
        sets.extend(self.service_vip_sets());
        sets.extend(self.marking_sets());
        sets.extend(self.nat_sets());
        sets.extend(self.untranslated_sets());
        sets.extend(self.local_client_sets());
        sets.extend(self.single_writer_sets());
        sets.extend(self.guest_reply_sets());
        sets.extend(self.forwarded_reply_set());
        sets.extend(self.served_sets());
        sets
    }

    fn inet_chains(&self) -> Vec<Chain> {
        let mut chains = vec![
            hooked(
                "arrival",
                HookPoint::Prerouting.with_priority(RAW),
                "checks the input interface of VIP traffic, and exempts packets from conntrack",
                "Before conntrack: check the input interface, and exempt packets from tracking.",
                [
                    self.input_interface_checks(),
                    Vec::from_iter(self.track_unchecked_rule()),
                    self.untracked_in(),
                ]
                .concat(),
            ),
            chain(
                OTHER_INTERFACE,
                "VIP traffic that has bypassed the slice and lease checks",
                "Packets for a VIP that arrive on another interface, where other hosts may \
                 receive them too.",
                self.other_interface_rules(),
            ),
        ];
        chains.extend(self.probe_trace_chain());
        chains.extend(self.reverse_path_chain());

        chains.extend(self.connections());
        if self.tracked {
            chains.push(self.known_connections_chain());
        }
        chains.extend(self.untracked_out());
        chains.extend(self.untracked_local());
        chains.extend(self.ipvs_segments_chain());

        chains.extend(self.marking());
        chains.extend(self.known_replies_chain());
        chains.extend(self.nat_chains());
        chains.extend(self.admission_inet_chains());
        chains.extend(self.server_originated_chain());
        chains.extend(self.untranslated());
        chains.extend(self.forwarding_guard_chain());

        chains.extend(self.local_client_chains());
        chains.extend(self.single_writer_chains());
        chains.extend(self.guest_chains());
        chains.extend(self.forwarded_reply_chain());
        chains.extend(self.early_pass());
        chains.extend(self.served_chains());
        chains.extend(self.inet_mask_mark_chain());
        chains
    }

    pub(super) fn macvlan_name(&self) -> Value {
        Value::Name(self.wanted.macvlan.clone())
    }

    /// Returns the exceptions for VIP packets from other interfaces, followed by the rule that
    /// drops the rest. The first rules also tag guests' packets that another host serves (see
    /// `guests`), and apply the exemptions from conntrack.
    fn other_interface_rules(&self) -> Vec<Rule> {
        let mut rules = [self.tag_guest_packets(), self.untracked_in()].concat();
        rules.push(rule(
            "Local clients and health checks.",
            "",
            vec![is(Expr::InputName, Value::Name(LOOPBACK.into())), accept()],
        ));

        if !self.vips6.is_empty() {
            for kind in [ND_SOLICIT, ND_ADVERT] {
                rules.push(rule(
                    "Neighbour discovery has passed the ingress chain on its way to the macvlan \
                     interface.",
                    "",
                    vec![
                        is(Expr::InputName, self.macvlan_name()),
                        is(Expr::Field(Field::Icmpv6Type), kind),
                        accept(),
                    ],
                ));
            }
        }

        rules.extend(self.on_other_bridge());
        rules.extend(self.server_access_rules());
        rules.extend([
            rule(
                "Local containers, if the reply is routed through the same interface.",
                "local containers and VMs",
                join(from_guest(), [self.local_verdict()]),
            ),
            rule(
                "Any other interface may lead to a network on which several hosts receive the \
                 packet.",
                "arrived on another interface",
                vec![Statement::Counter, drop()],
            ),
        ]);
        rules
    }

    /// Builds the ARP table. No other family can filter ARP on all interfaces.
    pub(super) fn arp_table(&self) -> Option<Table> {
        if self.vips4.is_empty() {
            return None;
        }

        let mut sets = self.vip_set_copies();
        sets.retain(|set| set.name == VIPS4);

        let mut chains = vec![self.arp_input_chain(), self.arp_output_chain()];
        chains.extend(self.arp_mask_mark_chain());

        Some(Table {
            family: Family::Arp,
            name: self.wanted.table.into(),
            comment: "onemac: only one interface answers ARP for the VIPs; see \
                      docs/internals/ruleset.md"
                .into(),
            sets,
            chains,
        })
    }

    fn arp_input_chain(&self) -> Chain {
        let rules = vec![
            rule(
                "Only the macvlan interface answers ARP requests for a VIP.",
                "",
                vec![
                    is(Expr::InputName, Value::Name(self.wanted.interface.clone())),
                    is_in(Field::ArpDaddrIp, VIPS4),
                    drop(),
                ],
            ),
            rule(
                "No other interface may answer for a VIP.",
                "arrived on another interface",
                vec![
                    is_not(Expr::InputName, self.macvlan_name()),
                    is_in(Field::ArpDaddrIp, VIPS4),
                    Statement::Counter,
                    drop(),
                ],
            ),
        ];

        hooked(
            "arp_in",
            HookPoint::ArpInput.with_priority(0),
            "only the macvlan interface answers ARP for a VIP",
            "Every incoming ARP packet, on all interfaces.",
            rules,
        )
    }

    fn arp_output_chain(&self) -> Chain {
        let mut rules = self.subnet_arp_requests();
        rules.push(rule(
            "Guard: no interface may announce a VIP with another MAC address.",
            "guard: VIP advertised with the wrong MAC",
            vec![
                is_in(Field::ArpSaddrIp, VIPS4),
                is_not(Field::ArpSaddrEther, Value::Mac(self.shared_mac())),
                Statement::Counter,
                drop(),
            ],
        ));

        hooked(
            "arp_out",
            HookPoint::ArpOutput.with_priority(0),
            "a VIP is advertised only with the cluster MAC",
            "Every ARP packet that the kernel sends, on all interfaces.",
            rules,
        )
    }

    fn input_interface_checks(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        for version in self.versions() {
            // Most of the host's own traffic leaves the rule at the first comparison.
            let prefilter = self.prefilter_to_vip(&version);
            let divert = [
                is_not(Expr::InputName, Value::Name(self.wanted.interface.clone())),
                version.match_vip(),
                goto(OTHER_INTERFACE),
            ];
            let why = "Packets from the service interface have already passed the slice lookup.";
            rules.push(rule(why, "", join(prefilter, divert)));
        }

        rules.extend(self.wanted.test_clients.iter().map(to_test_client));
        rules
    }

    fn internal_interface_set(&self) -> Set {
        let names = self.wanted.internal_interfaces.iter();
        let elements = names
            .take(MAX_INTERNAL_INTERFACES)
            .map(|name| Element::plain(Key::InterfaceName(name.clone())))
            .collect();

        Set {
            name: INTERNAL_INTERFACES.into(),
            key: KeyType::InterfaceName,
            // Use a fixed size. The elements change with the host's interfaces, and resizing a set
            // means recreating it.
            size: Some(MAX_INTERNAL_INTERFACES as u32),
            timeout: Timeout::Never,
            data: None,
            filled: ElementSource::ByCommits,
            comment: "interfaces of local containers, VMs and VPN clients".into(),
            why: "Interfaces of local containers, VMs and VPN peers, which cannot reach other \
                  hosts directly."
                .into(),
            elements,
        }
    }

    /// Builds copies of the VIP sets, because a set cannot be shared between tables.
    fn vip_set_copies(&self) -> Vec<Set> {
        let mut sets = Vec::new();
        if !self.vips4.is_empty() {
            let vips = self.vips4.iter().map(|a| Key::Ipv4(*a)).collect();
            let why = "The IPv4 VIPs. Each table needs its own copy of the set.";
            sets.push(fixed(VIPS4, KeyType::Ipv4, vips, "IPv4 VIPs", why));
        }
        if !self.vips6.is_empty() {
            let vips = self.vips6.iter().map(|a| Key::Ipv6(*a)).collect();
            let why = "The IPv6 VIPs. Each table needs its own copy of the set.";
            sets.push(fixed(VIPS6, KeyType::Ipv6, vips, "IPv6 VIPs", why));
        }
        sets
    }
}

/// Matches packets from an internal interface through which their source is routed.
pub(super) fn from_guest() -> [Statement; 2] {
    [
        is_in(Expr::InputName, INTERNAL_INTERFACES),
        is(Expr::ReversePath, Value::Exists),
    ]
}

fn to_test_client(client: &IpAddr) -> Rule {
    let to_client = match client {
        IpAddr::V4(v4) => is(Expr::Field(Field::IpDaddr), Value::Ipv4(*v4)),
        IpAddr::V6(v6) => is(Expr::Field(Field::Ip6Daddr), Value::Ipv6(*v6)),
    };
    rule(
        "Replies to the agent's probes of real servers, which it has already read from the \
         interface.",
        "replies to the agent's forwarding checks",
        vec![to_client, drop()],
    )
}
