//! Forwards the IPv4 packets of this host's guests (containers, virtual machines and VPN clients)
//! to the cluster while another host serves them.
//!
//! The kernel would deliver them locally, because every host has the VIPs. So their destination is
//! replaced with a placeholder for the routing decision, and restored right after it. Conntrack and
//! the host's forward and masquerade rules see only the VIP, while the DNAT rules of published
//! ports see only the placeholder. The replies take the path in `hairpin`.
//!
//! A host without guests has none of these rules.

use std::net::Ipv4Addr;

use super::{
    Plan, VIPS4, accept, chain, drop,
    fields::IP4_DADDR,
    forward::{TCP, UDP, V4},
    goto, hooked, is, is_in, is_not, join, jump,
    local_clients::{CHOOSE_HOST, REMOTE, is_remote},
    other_interfaces::{INTERNAL_INTERFACES, from_guest},
    ports::has,
    rule,
    tracking::ICMP,
};
use crate::model::*;

/// After conntrack and the mangle chains, and before DNAT (linux/netfilter_ipv4.h).
const BEFORE_DNAT: i32 = -110;
/// Before the forward chains of other software.
const FIRST: i32 = -450;
/// Number of bits in a placeholder that select the VIP.
const VIP_BITS: u8 = 8;

const REQUEST: &str = "guest_request";
const CONNECTION: &str = "guest_connection";
const HIDE_VIP: &str = "hide_vip";
const RESTORE_VIP: &str = "restore_vip";
const REPLY: &str = "guest_reply";

/// Returns the address and prefix length of the placeholders, which need a route through the
/// service interface with this index. They are in 0.0.0.0/8, where no machine has an address, and
/// differ between the agents of a host.
pub fn placeholder_network(interface: u32) -> (Ipv4Addr, u8) {
    // The first network contains 0.0.0.0, which cannot be routed.
    let networks = (1 << (24 - VIP_BITS)) - 1;
    (
        Ipv4Addr::from_bits((interface % networks + 1) << VIP_BITS),
        32 - VIP_BITS,
    )
}

impl Plan<'_> {
    pub(super) fn forwards_guests(&self) -> bool {
        !self.vips4.is_empty() && !self.wanted.internal_interfaces.is_empty()
    }

    /// Returns the rules that tag a guest's packet before conntrack.
    pub(super) fn tag_guest_packets(&self) -> Vec<Rule> {
        if !self.forwards_guests() {
            return Vec::new();
        }

        let request = join(from_guest(), [to_vip(), jump(REQUEST)]);
        vec![
            rule("A guest is served like a local client.", "", request),
            rule(
                "Masquerading needs conntrack, also for UDP.",
                "",
                vec![is_remote(), is_internal(Expr::InputInterface), accept()],
            ),
        ]
    }

    /// Returns the egress rule for relay mode, where no host listens for the cluster MAC.
    pub(super) fn relay_guest_packets(&self) -> Option<Rule> {
        if !self.forwards_guests() || !self.wanted.is_relay_mode() {
            return None;
        }

        let matching = join(self.prefilter_to_vip(&V4), [is_remote()]);
        Some(rule(
            "A guest's packet is relayed like that of a local client.",
            "relay for guests",
            join(matching, self.send_to_cluster()),
        ))
    }

    pub(super) fn guest_chains(&self) -> Vec<Chain> {
        if !self.forwards_guests() {
            return Vec::new();
        }

        let by_protocol = [TCP, UDP, ICMP].map(|protocol| {
            let is_protocol = is(Expr::L4Proto, protocol);
            rule(
                "Other protocols stay on this host.",
                "",
                vec![is_protocol, goto(CHOOSE_HOST)],
            )
        });

        let mut chains = vec![chain(
            REQUEST,
            "chooses the host for a guest",
            "IPv4 packets from guests to a VIP.",
            by_protocol.into(),
        )];
        chains.extend(self.chains_before_routing());
        chains.extend(self.chains_after_routing());
        chains
    }

    /// Returns each VIP with its placeholder.
    fn placeholders(&self) -> impl Iterator<Item = (Ipv4Addr, Ipv4Addr)> {
        let (first, _) = placeholder_network(self.wanted.indexes.interface);
        let placeholders = (first.to_bits()..)
            .take(1 << VIP_BITS)
            .map(Ipv4Addr::from_bits);
        self.vips4.iter().copied().zip(placeholders)
    }

    fn chains_before_routing(&self) -> Vec<Chain> {
        let entry = [is_internal(Expr::InputInterface), to_vip(), goto(HIDE_VIP)];
        let guests = hooked(
            "guests",
            HookPoint::Prerouting.with_priority(BEFORE_DNAT),
            "sends containers, VMs and VPN clients to a host that is serving",
            "After conntrack, and before DNAT and routing.",
            vec![rule(
                "From a guest to a VIP.",
                "",
                join(self.prefilter_to_vip(&V4), entry),
            )],
        );

        let mut chains = vec![guests, self.hide_vip_chain()];
        if self.tracks_guest_connections() {
            chains.push(self.guest_connection_chain());
        }
        chains
    }

    /// The connections of guests are only looked up if that does not activate conntrack.
    fn tracks_guest_connections(&self) -> bool {
        self.tracked || self.wanted.has_local_dnat
    }

    fn hide_vip_chain(&self) -> Chain {
        let mut rules = Vec::new();
        if self.tracks_guest_connections() {
            rules.push(rule(
                "A connection stays on the host where it began.",
                "",
                vec![jump(CONNECTION)],
            ));
        }
        let is_local = is_not(Expr::Priority, Value::Number(REMOTE));
        rules.push(rule("This host serves.", "", vec![is_local, accept()]));

        if self.tracks_guest_connections() {
            rules.push(rule(
                "Conntrack remembers it.",
                "",
                vec![Statement::SetLabel(Label::ServedElsewhere)],
            ));
        }
        for (vip, placeholder) in self.placeholders() {
            let why = "The placeholder has a route through the service interface.";
            rules.push(rule(
                why,
                "",
                vec![
                    is_for(vip),
                    Statement::SetDestination(placeholder),
                    Statement::Counter,
                    accept(),
                ],
            ));
        }

        chain(
            HIDE_VIP,
            "replaces the VIP, so that the packet is forwarded",
            "Packets from guests to a VIP.",
            rules,
        )
    }

    /// Builds the chain that corrects the tag for existing connections.
    fn guest_connection_chain(&self) -> Chain {
        let elsewhere = vec![
            Statement::HasLabel(Label::ServedElsewhere),
            goto(CHOOSE_HOST),
        ];
        let rules = vec![
            stay(
                "A container replies to a health check.",
                Statement::CtReply,
                accept(),
            ),
            stay(
                "This host has taken the connection over.",
                Statement::HasLabel(Label::ServedHere),
                accept(),
            ),
            rule(
                "A connection to another host stays there while that host may have it.",
                "",
                elsewhere,
            ),
            stay(
                "A connection to this host.",
                Statement::CtEstablished,
                self.serve_here(),
            ),
            stay(
                "Datagrams to a published port on this host.",
                Statement::Translated,
                self.serve_here(),
            ),
        ];

        chain(
            CONNECTION,
            "keeps the connections of guests on their hosts",
            "Packets that conntrack has seen.",
            rules,
        )
    }

    fn chains_after_routing(&self) -> [Chain; 3] {
        [
            self.guest_forward_chain(),
            self.restore_vip_chain(),
            guest_reply_chain(),
        ]
    }

    fn guest_forward_chain(&self) -> Chain {
        let first_byte = RawField {
            len: 1,
            ..IP4_DADDR
        };
        let from_macvlan = [is(Expr::InputName, self.macvlan_name()), goto(REPLY)];
        let entry = vec![
            rule(
                "Placeholders start with 0.",
                "",
                vec![has(first_byte, &[0]), goto(RESTORE_VIP)],
            ),
            rule(
                "Another host replies.",
                "",
                join(self.prefilter_from_vip(&V4), from_macvlan),
            ),
        ];

        hooked(
            "guests_forwarded",
            HookPoint::Forward.with_priority(FIRST),
            "packets between guests and other hosts",
            "After routing, and before the host's firewall.",
            entry,
        )
    }

    fn restore_vip_chain(&self) -> Chain {
        let mut rules = Vec::new();
        for (vip, placeholder) in self.placeholders() {
            let mut statements = vec![is_for(placeholder), Statement::SetDestination(vip)];
            // Forwarding has reset the tag.
            if self.wanted.is_relay_mode() {
                statements.push(Statement::SetPriority(REMOTE));
            }
            rules.push(rule(
                "The VIP has a neighbour entry with the cluster MAC.",
                "",
                statements,
            ));
        }

        chain(
            RESTORE_VIP,
            "restores the VIP after routing",
            "Packets for a placeholder.",
            rules,
        )
    }
}

fn guest_reply_chain() -> Chain {
    let reply = vec![
        rule(
            "For a guest.",
            "",
            vec![is_internal(Expr::OutputInterface), accept()],
        ),
        rule(
            "The macvlan interface forwards nothing else.",
            "guard: not for a guest",
            vec![Statement::Counter, drop()],
        ),
    ];

    chain(
        REPLY,
        "forwards replies only to guests",
        "Packets from the macvlan interface.",
        reply,
    )
}

/// Builds a rule that removes the tag from matching packets, so that they stay on this host.
fn stay(why: &str, matching: Statement, verdict: Statement) -> Rule {
    rule(why, "", vec![matching, Statement::SetPriority(0), verdict])
}

fn is_internal(interface: Expr) -> Statement {
    is_in(interface, INTERNAL_INTERFACES)
}

fn to_vip() -> Statement {
    is_in(Field::IpDaddr, VIPS4)
}

fn is_for(address: Ipv4Addr) -> Statement {
    is(Field::IpDaddr, Value::Ipv4(address))
}
