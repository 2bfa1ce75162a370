//! Relay mode: the host that receives a packet does the job that the switch does in the other link
//! modes.
//!
//! It sends the packet to the slice's owner. If the packet may belong to an existing connection, it
//! also sends a copy to each host that may still have connections in the slice. The chains for the
//! slice states then decide as usual. A frame from another host's MAC address has already been
//! distributed, and is not distributed again. Neither is a multicast or broadcast frame, which the
//! switch has sent to every host.
//!
//! The slice state and the lease of each receiving host decide, so relaying needs neither agreement
//! nor a lease. A packet that may start a flow has exactly one destination, so there is no
//! duplicate detection. Conntrack accepts the other packets on at most one host.
//!
//! - The set `hosts` has only the live hosts, because frames from them count as relayed. The
//!   programs of a host without an agent are ordinary clients.
//! - A host that is missing from `hosts` can cause a brief loop among three or more hosts, if each
//!   considers the next one alive and the previous one dead.
//! - Only the state *relaying* forwards a packet from another host again. A host enters it after
//!   the new owner has reported that it is ready, which a host that relays the same slice never
//!   does, so this causes no loop. The new owner can get a TCP segment twice, which TCP ignores.
//! - Flooded unicast frames are ignored, because every host would relay them.
//! - While the old owner relays a slice that the new one has not taken yet, no host accepts a new
//!   flow from a multicast or broadcast frame.
//! - The state *own* does not recognise the copy of a fragmented SYN, so that SYN can be accepted
//!   twice.

use crate::desired::priority_tags::drop_stacked_tags_first;
use crate::desired::slices::ports::has;
use crate::desired::slices::states::later_fragment;
use crate::desired::terms::fields::*;
use crate::desired::terms::ip::IpTerms;
use crate::desired::{
    HOSTS, INCOMING, LEASED, MOVING, ND_SOLICIT, PACKET_HOST, PACKET_OTHER, Plan, RELAYING, SHARED,
    SUCCESSOR, Service, TAKING, TARGETS6, WITH_PORTS, accept, chain, drop, goto, is, is_in, is_not,
    join, jump, rule,
};
use crate::model::*;

/// Prefix of the chains that distribute a packet before they pass it to the chain of a slice state.
const VIA: &str = "via-";
/// Chain that sends a packet to the owner of its slice.
pub(crate) const FOREIGN: &str = "foreign";
const TO_OWNER: &str = "copy-owner";
const TO_HOLDERS: &str = "copy-holders";
const TO_NEW_OWNER: &str = "copy-new-owner";
const COPY: &str = "copy";
const COPY_SYN: &str = "copy-syn";
const OTHER_MAC: &str = "other_mac";

const PACKET_BROADCAST: Value = Value::Named(1, "broadcast");

/// The TCP urgent pointer, which is zero in a SYN. In the copies for previous owners it holds
/// [`COPY_TAG`], because a host that is about to take a slice back could not otherwise tell them
/// from a SYN that it must accept.
const URGENT_POINTER: RawField = RawField {
    base: Base::Transport,
    offset: 18,
    len: 2,
};
const COPY_TAG: u16 = u16::from_be_bytes(*b"om");

/// Written into the destination address of a packet that may belong to an existing connection. No
/// sender can choose it, because the slice lookup has overwritten that address.
const EXISTING_FLOW: MacAddr = MacAddr([0, 0, 0, 0, 0, 0xff]);

impl Service {
    /// Returns the name of the chain through which the packets of a slice in this state enter.
    pub(crate) fn via(&self, state: &str) -> String {
        self.object_name(&format!("{VIA}{state}"))
    }

    /// Builds the chain through which the packets of a slice in this state enter.
    fn entry_chain(&self, state: &str, rules: Vec<Rule>) -> Chain {
        let why = "Sends the packet to the other hosts that need it, and then applies the \
                   slice's state.";
        chain(
            &self.via(state),
            "distributes packets of a moving slice",
            why,
            rules,
        )
    }

    fn continue_as(&self, state: &str) -> Rule {
        rule(
            "Continue with the slice's state.",
            "",
            vec![goto(&self.object_name(state))],
        )
    }

    fn accept_from_owner(&self) -> Rule {
        rule(
            "The owner has relayed it.",
            "",
            vec![from_peer(), goto(&self.object_name(LEASED))],
        )
    }

    fn copy_to_holders(&self) -> Rule {
        rule(
            "Previous owners may need it.",
            "",
            vec![jump(&self.object_name(TO_HOLDERS))],
        )
    }

    fn copy_to_owner(&self) -> Rule {
        rule(
            "The owner needs it.",
            "",
            vec![jump(&self.object_name(TO_OWNER))],
        )
    }
}

impl Plan<'_> {
    /// Returns the first rules of the ingress chain.
    pub(crate) fn relay_ingress_rules(&self) -> Vec<Rule> {
        if !self.wanted.is_relay_mode() {
            return Vec::new();
        }

        let mut rules = vec![drop_stacked_tags_first()];
        if !self.vips6.is_empty() {
            let solicitation = vec![
                is(Field::Icmpv6Type, ND_SOLICIT),
                is_in(ND_TARGET, TARGETS6),
            ];
            rules.push(self.leave_to_agent(solicitation));
        }

        let other = vec![is_not(Expr::PacketType, PACKET_HOST), jump(OTHER_MAC)];
        rules.push(rule("Not sent to this host's MAC address.", "", other));
        rules
    }

    /// Returns the rule that keeps matching requests for a VIP away from the macvlan interface,
    /// which would answer them.
    pub(crate) fn leave_to_agent(&self, mut matching: Vec<Statement>) -> Rule {
        matching.extend([
            Statement::SetMac(Field::EtherDaddr, self.wanted.interface_mac),
            accept(),
        ]);
        rule(
            "The agent answers if this host receives the VIP's traffic.",
            "the agent replies instead of the kernel",
            matching,
        )
    }

    /// Returns the first rule for accepted packets.
    pub(crate) fn drop_own_packets(&self) -> Option<Rule> {
        let why = "A local client's packet that came here only to be sent to other hosts.";
        let is_own = is(Expr::PacketType, PACKET_OTHER);
        self.wanted
            .is_relay_mode()
            .then(|| rule(why, "", vec![is_own, drop()]))
    }

    /// Returns the first rules for the packets of a service's own slices.
    ///
    /// They exclude fragments, because the later ones have payload where the tag and the flags would
    /// be. Every retransmission would match again, for as long as the host owns the slice.
    pub(crate) fn drop_syn_copies(&self, service: &Service) -> Vec<Rule> {
        if !self.wanted.is_relay_mode() || !service.tracked {
            return Vec::new();
        }

        let why = "A copy of a SYN. The sender still takes this host for a previous owner, and has \
                   sent the SYN itself to another host.";
        let mut rules = Vec::new();
        for version in self.versions() {
            let mut statements = Vec::from(is_syn_copy());
            statements.extend([
                version.match_protocol(),
                version.unfragmented.clone(),
                drop(),
            ]);
            rules.push(rule(why, "", statements));
        }
        rules
    }

    pub(crate) fn relay_chains(&self) -> Vec<Chain> {
        if !self.wanted.is_relay_mode() {
            return Vec::new();
        }

        let mut chains = vec![self.other_mac_chain()];
        for service in self.all() {
            chains.push(self.foreign(service));
            if service.tracked {
                chains.push(self.new_owner_chain(service));
                chains.extend(self.entry_chains(service));
                chains.extend(self.copy_chains(service));
            } else {
                chains.extend(untracked_entry_chains(service));
            }
        }
        chains
    }

    fn other_mac_chain(&self) -> Chain {
        let is_own = is(Field::EtherSaddr, Value::Mac(self.wanted.interface_mac));
        let is_broadcast = is(Expr::PacketType, PACKET_BROADCAST);
        let mut rules = Vec::from_iter(self.reply_back_from_reentry());
        rules.extend([
            rule("A local client's packet.", "", vec![is_own, back()]),
            rule(
                "A copy for many previous owners.",
                "",
                vec![is_broadcast, from_peer(), back()],
            ),
            rule("ARP.", "", vec![is(Expr::Protocol, ARP), back()]),
        ]);

        for version in self.versions() {
            rules.push(rule(
                "The IP stack would accept this frame on every host, so its slice must decide.",
                "multicast or broadcast frame for a VIP",
                join(is_group_frame(), [version.match_vip(), back()]),
            ));
        }

        rules.push(rule(
            "Not for a VIP, or a unicast frame for another machine, which the IP stack ignores.",
            "",
            vec![accept()],
        ));

        let why = "Frames that are not addressed to this host's MAC address.";
        chain(OTHER_MAC, "flooded frames are not relayed", why, rules)
    }

    fn foreign(&self, service: &Service) -> Chain {
        let mut rules = vec![
            rule(
                "Never relay a packet twice.",
                "guard: relayed twice",
                vec![from_peer(), drop()],
            ),
            rule(
                "Count the packets from other machines. A stopping agent waits until they cease.",
                "",
                vec![is(Expr::PacketType, PACKET_HOST), Statement::Counter],
            ),
        ];
        rules.extend(self.send(
            service,
            &[service.relays_map()],
            &Statement::ForwardToIngress,
            &drop(),
        ));
        rules.push(rule("Not IP.", "", vec![drop()]));

        chain(
            &service.object_name(FOREIGN),
            "foreign: relay to the owner",
            "Slices of other hosts.",
            rules,
        )
    }

    /// Builds the chains that apply while a slice is moving or has connections on
    /// several hosts.
    fn entry_chains(&self, service: &Service) -> Vec<Chain> {
        let mut chains = Vec::new();
        for (state, next) in [
            (FOREIGN, FOREIGN),
            (SHARED, SHARED),
            (SUCCESSOR, SUCCESSOR),
            (TAKING, SHARED),
        ] {
            let rules = vec![service.copy_to_holders(), service.continue_as(next)];
            chains.push(service.entry_chain(state, rules));
        }

        let moving = vec![
            service.copy_to_holders(),
            service.copy_to_owner(),
            service.continue_as(MOVING),
        ];
        chains.push(service.entry_chain(MOVING, moving));
        chains.push(self.relaying_entry_chain(service));
        chains.push(self.incoming_entry_chain(service));
        chains
    }

    fn relaying_entry_chain(&self, service: &Service) -> Chain {
        let mut rules = vec![rule(
            "The sender may not know yet that the new owner has connections in this slice.",
            "",
            vec![
                from_peer(),
                Statement::TcpNotSyn,
                goto(&service.object_name(TO_NEW_OWNER)),
            ],
        )];

        rules.extend(self.for_existing_flows(service, &goto(&service.via(MOVING))));
        rules.extend([service.copy_to_holders(), service.continue_as(RELAYING)]);
        service.entry_chain(RELAYING, rules)
    }

    fn incoming_entry_chain(&self, service: &Service) -> Chain {
        let mut rules = Vec::new();
        if self.is_mixed(service) {
            rules.push(rule(
                "Connections to real servers move with the slice, so the owner no longer forwards \
                 them.",
                "",
                vec![
                    from_peer(),
                    Statement::TcpNotSyn,
                    goto(&service.object_name(SHARED)),
                ],
            ));
        }

        rules.extend(self.for_existing_flows(service, &goto(&service.via(MOVING))));
        rules.extend([
            service.copy_to_holders(),
            service.accept_from_owner(),
            service.copy_to_owner(),
            service.continue_as(MOVING),
        ]);
        service.entry_chain(INCOMING, rules)
    }

    fn new_owner_chain(&self, service: &Service) -> Chain {
        let as_own = Statement::SetMac(Field::EtherSaddr, self.wanted.interface_mac);
        chain(
            &service.object_name(TO_NEW_OWNER),
            "copies a relayed segment to the new owner",
            "Segments that follow a SYN which this host may have handed over.",
            vec![
                rule("This is the handover step.", "", vec![as_own]),
                service.copy_to_owner(),
                service.continue_as(MOVING),
            ],
        )
    }

    /// Returns the rules that choose the packets of which previous owners get a copy.
    fn select_for_holders(&self, service: &Service) -> Vec<Rule> {
        let mut rules = vec![
            rule(
                "A copy of a SYN. Conntrack must see it, but it belongs to the owner.",
                "",
                join(is_syn_copy(), [goto(&service.object_name(MOVING))]),
            ),
            skip_if_distributed(),
        ];

        rules.extend(self.for_existing_flows(service, &goto(&service.object_name(COPY))));
        rules.push(rule(
            "Previous owners must forget a closed connection from the same port.",
            "",
            vec![
                Statement::TcpSyn,
                has_urgent_pointer(0),
                goto(&service.object_name(COPY_SYN)),
            ],
        ));
        rules
    }

    /// Returns the rules that send a copy to the host in each of `maps`, and then return.
    fn send_copies(&self, service: &Service, maps: &[String]) -> Vec<Rule> {
        self.send(service, maps, &Statement::DuplicateToIngress, &back())
    }

    /// Builds the chains that send copies of a packet and then return.
    fn copy_chains(&self, service: &Service) -> [Chain; 4] {
        let mut owner = vec![skip_if_distributed()];
        owner.extend(self.send_copies(service, &[service.relays_map()]));

        let syn = vec![
            rule(
                "Tag the copies.",
                "",
                vec![
                    Statement::SetUrgentPointer(COPY_TAG),
                    jump(&service.object_name(COPY)),
                ],
            ),
            rule(
                "Restore the original.",
                "",
                vec![Statement::SetUrgentPointer(0)],
            ),
        ];

        let maps: Vec<String> = service.holder_maps().collect();
        [
            chain(
                &service.object_name(TO_OWNER),
                "copies a packet to the owner",
                "Packets that this host also needs.",
                owner,
            ),
            chain(
                &service.object_name(TO_HOLDERS),
                "selects packets for previous owners",
                "Packets of moved slices.",
                self.select_for_holders(service),
            ),
            chain(
                &service.object_name(COPY_SYN),
                "copies a SYN to previous owners",
                "New connections in moved slices.",
                syn,
            ),
            chain(
                &service.object_name(COPY),
                "copies a packet to previous owners",
                "One copy for each holder.",
                self.send_copies(service, &maps),
            ),
        ]
    }

    /// Returns rules that apply `then` to packets that may belong to an existing connection or
    /// session. They share one verdict, because Linux 6.1 would validate its target for each.
    fn for_existing_flows(&self, service: &Service, then: &Statement) -> Vec<Rule> {
        let mut alternatives = vec![vec![Statement::TcpNotSyn]];
        let sessions = Self::match_session_protocols(service);
        for matching in sessions.into_iter().chain(self.icmp_errors()) {
            alternatives.push(vec![matching]);
        }
        if !self.vips4.is_empty() {
            alternatives.push(later_fragment().into());
        }

        let why = "It may belong to a connection on any host that has owned the slice.";
        let mut rules = Vec::new();
        for matching in alternatives {
            let flag = Statement::SetMac(Field::EtherDaddr, EXISTING_FLOW);
            rules.push(rule(why, "", join(matching, [flag])));
        }

        let is_flagged = is(Field::EtherDaddr, Value::Mac(EXISTING_FLOW));
        rules.push(rule(
            "One of those rules has matched.",
            "may belong to an existing connection",
            vec![is_flagged, then.clone()],
        ));
        rules
    }

    /// Returns rules that address the packet to the host in each of `maps` and send it with `how`,
    /// and then apply `last`.
    fn send(
        &self,
        service: &Service,
        maps: &[String],
        how: &Statement,
        last: &Statement,
    ) -> Vec<Rule> {
        let mut rules = vec![skip_group_frames(last.clone())];
        if self.wanted.is_network_routed {
            rules.push(rule(
                "The network has routed the packet here, and would do so again. Only local \
                 clients are relayed.",
                "routed network",
                vec![is(Expr::PacketType, PACKET_HOST), last.clone()],
            ));
        }

        for (matching, client) in self.hash_inputs(service) {
            for map in maps {
                let send = vec![
                    Statement::SetMacFrom(Field::EtherDaddr, self.slice_of(client), map.clone()),
                    Statement::SetMac(Field::EtherSaddr, self.wanted.interface_mac),
                    Statement::Counter,
                    how.clone(),
                ];
                rules.push(rule(
                    "Send it from this host's MAC address.",
                    "",
                    [matching.clone(), send].concat(),
                ));
            }
            rules.push(rule(
                "No other host needs it.",
                "",
                [matching, vec![last.clone()]].concat(),
            ));
        }
        rules
    }

    /// Returns what the slice lookup hashes for each kind of packet of a service. The first match
    /// applies. `with_port` only includes the port if the affinity asks for it.
    fn hash_inputs(&self, service: &Service) -> Vec<(Vec<Statement>, HashInput)> {
        let affinity = service.affinity;
        // The common kinds of both IP versions are tested before the rare ones.
        let mut common = Vec::new();
        let mut rare = Vec::new();

        for version in self.versions() {
            let IpTerms { source, quoted, .. } = version;
            let is_version = version.match_protocol();
            let error = vec![version.match_icmp_error(), version.unfragmented.clone()];

            // Only a catch-all service that hashes ports also has packets that are hashed without
            // them.
            if service.ports.is_none() && service.hashes_port() {
                let has_ports = is_in(Expr::L4Proto, WITH_PORTS);
                let matching = vec![is_version.clone(), version.unfragmented.clone(), has_ports];
                common.push((matching, source.with_port(affinity)));

                for quote in version.quotes() {
                    for protocol in [Protocol::Tcp, Protocol::Udp] {
                        let mut matching = join(error.clone(), quote.matching.clone());
                        matching.push(has(quote.port.protocol, &[protocol.number()]));
                        rare.push((matching, quote.client.with_port(affinity)));
                    }
                }
                rare.push((error, quoted.by_address(affinity)));
            } else {
                let matching = vec![
                    is_version.clone(),
                    is_not(Expr::L4Proto, version.icmp.clone()),
                ];
                common.push((matching, source.with_port(affinity)));

                for quote in version.hashed_quotes(affinity) {
                    let matching = join(error.clone(), quote.matching);
                    rare.push((matching, quote.client.with_port(affinity)));
                }
            }

            rare.push((vec![is_version], source.by_address(affinity)));
        }
        [common, rare].concat()
    }
}

/// Like [`Plan::entry_chains`], for a service whose previous owners keep no connections.
fn untracked_entry_chains(service: &Service) -> [Chain; 3] {
    let incoming = vec![service.accept_from_owner(), service.continue_as(FOREIGN)];
    [
        service.entry_chain(TAKING, vec![service.continue_as(LEASED)]),
        service.entry_chain(RELAYING, vec![service.continue_as(RELAYING)]),
        service.entry_chain(INCOMING, incoming),
    ]
}

fn skip_if_distributed() -> Rule {
    rule(
        "Another host has already sent the copies.",
        "",
        vec![from_peer(), back()],
    )
}

/// Matches multicast and broadcast frames. The packet type outlasts changes to the MAC addresses.
fn is_group_frame() -> [Statement; 2] {
    [
        is_not(Expr::PacketType, PACKET_HOST),
        is_not(Expr::PacketType, PACKET_OTHER),
    ]
}

/// Returns the rule that applies `verdict` to a multicast or broadcast frame instead of relaying it.
pub(in crate::desired) fn skip_group_frames(verdict: Statement) -> Rule {
    rule(
        "The other hosts have received this multicast or broadcast frame too.",
        "",
        join(is_group_frame(), [verdict]),
    )
}

/// Matches a tagged copy of a SYN. The tag comes first, because the kernel compares it inline.
fn is_syn_copy() -> [Statement; 2] {
    [has_urgent_pointer(COPY_TAG), Statement::TcpSyn]
}

fn has_urgent_pointer(value: u16) -> Statement {
    has(URGENT_POINTER, &value.to_be_bytes())
}

pub(crate) fn from_peer() -> Statement {
    is_in(Field::EtherSaddr, HOSTS)
}

pub(crate) fn back() -> Statement {
    Statement::Verdict(Verdict::Return)
}
