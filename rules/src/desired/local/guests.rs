//! Forwards the IPv4 packets of this host's guests (containers, virtual machines and VPN clients)
//! to the cluster while another host serves them.
//!
//! The kernel would deliver them locally, because every host has the VIPs. So their destination is
//! replaced with a placeholder for the routing decision, and restored right after it. The same
//! happens around the DNAT chains, so that this host's published ports do not apply. Conntrack and
//! the host's filter and masquerade rules see only the VIP. The replies take the path in `hairpin`
//! and `guest_replies`.
//!
//! Such a packet is *tagged* with the priority [`REMOTE`]. Conntrack labels record which host
//! serves its connection.
//!
//! A host without guests has none of these rules.
//!
//! DNAT to a peer's own address would be simpler, but it would bypass the owner's slice state and
//! lease, and would miss servers that are bound to the VIP.
//!
//! A flow that conntrack knows keeps the NAT decision of its first packet, so tracked UDP can stay
//! on the guest's host. An ICMP error from the routing step itself, such as one that asks for
//! fragmentation, quotes the placeholder, so the guest ignores it.

use std::net::Ipv4Addr;

use super::clients::{CHOOSE_HOST, REMOTE, is_remote};
use super::guest_replies::EXPECT_REPLY;
use crate::desired::other_interfaces::{INTERNAL_INTERFACES, from_guest};
use crate::desired::terms::fields::IP4_DADDR;
use crate::desired::terms::ip::{ICMP, TCP, UDP, V4};
use crate::desired::{
    Plan, VIPS4, accept, chain, drop, goto, hooked, is, is_in, is_not, join, jump, rule,
};
use crate::model::*;

/// After conntrack and the mangle chains, and before DNAT (linux/netfilter_ipv4.h).
const BEFORE_DNAT: i32 = -110;
/// Before the forward chains of other software.
const FIRST: i32 = -450;
/// After the chains of other software.
pub(super) const LAST: i32 = i32::MAX;
/// The lowest priority that a NAT chain can have. Priorities order NAT chains only among
/// themselves, so no filter chain runs between this one and the last.
const FIRST_NAT: i32 = -199;
/// Number of bits in a placeholder that select the VIP.
const VIP_BITS: u8 = 8;

const REQUEST: &str = "guest_request";
const CONNECTION: &str = "guest_connection";
const TAGGED: &str = "guest_tagged";
const HIDE_VIP: &str = "hide_vip";
const RESTORE_VIP: &str = "restore_vip";
const TRACKED: &str = "guest_tracked";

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
    pub(crate) fn forwards_guests(&self) -> bool {
        !self.vips4.is_empty() && !self.wanted.internal_interfaces.is_empty()
    }

    /// Returns the rules that tag a guest's packet before conntrack.
    pub(crate) fn tag_guest_packets(&self) -> Vec<Rule> {
        if !self.forwards_guests() {
            return Vec::new();
        }

        let request = join(from_guest(), [to_vip(), jump(REQUEST)]);
        vec![
            rule("A guest is served like a local client.", "", request),
            rule(
                "Masquerading needs conntrack, also for UDP.",
                "",
                vec![is_remote(), is_internal(Expr::InputName), accept()],
            ),
        ]
    }

    /// Returns the egress rule for relay mode, where no host listens for the cluster MAC.
    pub(crate) fn relay_guest_packets(&self) -> Option<Rule> {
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

    pub(crate) fn guest_chains(&self) -> Vec<Chain> {
        if !self.forwards_guests() {
            return Vec::from_iter(self.guest_forward_chain());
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
        if self.tracks_guest_connections() {
            chains.extend(self.guest_tracking_chains());
        }
        if self.wanted.has_local_dnat {
            chains.extend(self.chains_around_dnat());
        }

        chains.extend([
            self.guest_routing_chain(),
            self.tagged_chain(),
            self.hide_vip_chain(),
        ]);
        chains.extend(self.guest_forward_chain());
        chains.extend([
            self.restore_vip_chain(),
            self.expect_reply_chain(),
            self.guest_reply_chain(),
        ]);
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

    fn match_placeholder(&self) -> Statement {
        let (network, _) = placeholder_network(self.wanted.indexes.interface);
        let prefix = Expr::Masked32(IP4_DADDR, u32::MAX << VIP_BITS);
        is(prefix, Value::Raw(network.octets().to_vec()))
    }

    /// The connections of guests are only looked up if that does not activate conntrack.
    pub(crate) fn tracks_guest_connections(&self) -> bool {
        self.tracked || self.wanted.has_local_dnat || self.wanted.host_firewall.uses_conntrack
    }

    fn guest_tracking_chains(&self) -> [Chain; 3] {
        let entry = [is_internal(Expr::InputName), to_vip(), goto(TRACKED)];
        let guests = hooked(
            "guests",
            HookPoint::Prerouting.with_priority(BEFORE_DNAT),
            "looks up the connections of containers, VMs and VPN clients",
            "After conntrack, and before DNAT.",
            vec![rule(
                "From a guest to a VIP.",
                "",
                join(self.prefilter_to_vip(&V4), entry),
            )],
        );

        let label = vec![is_remote(), Statement::SetLabel(Label::ServedElsewhere)];
        let tracked = chain(
            TRACKED,
            "labels the connections that another host serves",
            "Packets from guests to a VIP.",
            vec![
                rule(
                    "A connection stays on the host where it began.",
                    "",
                    vec![jump(CONNECTION)],
                ),
                rule("Conntrack remembers it.", "", label),
            ],
        );
        [guests, tracked, self.guest_connection_chain()]
    }

    fn chains_around_dnat(&self) -> [Chain; 2] {
        let hide = hooked(
            "guests_before_dnat",
            HookPoint::Dnat.with_priority(FIRST_NAT),
            "skips this host's published ports while another host is serving",
            "A container runtime's DNAT rules match every local address, and every host has the VIPs.",
            vec![self.hide_vip_rule()],
        );

        let restore = hooked(
            "guests_after_dnat",
            HookPoint::Dnat.with_priority(LAST),
            "restores the VIP for the host's firewall",
            "First packets that no rule has translated.",
            vec![rule(
                "Another host serves.",
                "",
                vec![is_remote(), goto(RESTORE_VIP)],
            )],
        );
        [hide, restore]
    }

    fn guest_routing_chain(&self) -> Chain {
        let refuse = vec![
            self.match_placeholder(),
            V4.match_protocol(),
            is_not(Expr::Priority, Value::Number(REMOTE)),
            Statement::Counter,
            drop(),
        ];
        let guard = rule(
            "A packet that was sent to a placeholder has bypassed the firewall's rules for the VIP.",
            "guard: sent to a placeholder",
            refuse,
        );

        let tagged = rule(
            "It must not be delivered to this host.",
            "",
            vec![is_remote(), goto(TAGGED)],
        );

        hooked(
            "guests_routed",
            HookPoint::Prerouting.with_priority(LAST),
            "sends containers, VMs and VPN clients to a host that is serving",
            "After the host's firewall, and directly before routing.",
            vec![guard, tagged],
        )
    }

    /// Builds the chain for both kinds of tagged packets, so that all others pass only one rule.
    fn tagged_chain(&self) -> Chain {
        let mut rules = vec![self.hide_vip_rule()];
        rules.extend(self.accept_forwarded_reply());
        rules.push(self.refuse_reply_to_host());

        chain(
            TAGGED,
            "keeps tagged packets away from this host's sockets",
            "Requests from guests to another host, and packets from a VIP that may be the replies.",
            rules,
        )
    }

    fn hide_vip_rule(&self) -> Rule {
        let hide = [is_remote(), is_internal(Expr::InputName), goto(HIDE_VIP)];
        rule(
            "From a guest that another host serves.",
            "",
            join(self.prefilter_to_vip(&V4), hide),
        )
    }

    fn hide_vip_chain(&self) -> Chain {
        let mut rules = Vec::new();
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
            untag_rule(
                "A container replies to a health check.",
                Statement::CtReply,
                accept(),
            ),
            untag_rule(
                "This host has taken the connection over.",
                Statement::HasLabel(Label::ServedHere),
                accept(),
            ),
            rule(
                "A connection to another host stays there while that host may have it.",
                "",
                elsewhere,
            ),
            untag_rule(
                "A connection to this host.",
                Statement::CtEstablished,
                self.local_verdict(),
            ),
            untag_rule(
                "Datagrams to a published port on this host.",
                Statement::Translated,
                self.local_verdict(),
            ),
        ];

        chain(
            CONNECTION,
            "keeps the connections of guests on their hosts",
            "Packets that conntrack has seen.",
            rules,
        )
    }

    fn guest_forward_chain(&self) -> Option<Chain> {
        if self.wanted.internal_interfaces.is_empty() {
            return None;
        }

        let mut rules = self.check_guest_replies();
        if self.forwards_guests() {
            let restore = vec![self.match_placeholder(), jump(RESTORE_VIP)];
            rules.push(rule("The routing decision has been made.", "", restore));

            let record = [is_internal(Expr::InputName), to_vip(), goto(EXPECT_REPLY)];
            rules.push(rule(
                "Expect a reply.",
                "",
                join(self.prefilter_to_vip(&V4), record),
            ));
        }

        Some(hooked(
            "guests_forwarded",
            HookPoint::Forward.with_priority(FIRST),
            "packets between guests and other hosts",
            "After routing, and before the host's firewall.",
            rules,
        ))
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
            "restores the VIP",
            "Packets for a placeholder.",
            rules,
        )
    }
}

/// Builds a rule that removes the tag from matching packets, so that they stay on this host.
fn untag_rule(why: &str, matching: Statement, verdict: Statement) -> Rule {
    rule(why, "", vec![matching, Statement::SetPriority(0), verdict])
}

pub(crate) fn is_internal(interface: Expr) -> Statement {
    is_in(interface, INTERNAL_INTERFACES)
}

fn to_vip() -> Statement {
    is_in(Field::IpDaddr, VIPS4)
}

fn is_for(address: Ipv4Addr) -> Statement {
    is(Field::IpDaddr, Value::Ipv4(address))
}
