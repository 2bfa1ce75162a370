//! Relay mode: the host that receives a packet does the job that the switch does in the other link
//! modes.
//!
//! It sends the packet to the slice's owner. If the packet may belong to an existing connection, it
//! also sends a copy to each host that may still have connections in the slice. The chains for the
//! slice states then decide as usual. A frame from another host's MAC address has already been
//! distributed, and is not distributed again.

use super::{
    HOSTS, INCOMING, LEASED, MOVING, ND_SOLICIT, PACKET_HOST, PACKET_OTHER, Plan, RELAYING, SHARED,
    SUCCESSOR, Service, SliceState, TAKING, TARGETS6, WITH_PORTS, accept, chain, drop, fields::*,
    goto, jump, rule, slice_state::later_fragment,
};
use crate::model::*;

/// Prefix of the chains that distribute a packet before they pass it to the chain of a slice state.
pub(super) const VIA: &str = "via-";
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

impl Service {
    /// Returns the verdict for a slice in relay mode.
    pub(super) fn relay_verdict(&self, slice: u32) -> Verdict {
        let via = |state: &str| Verdict::Goto(self.via(state));
        match (self.state(slice), self.tracked) {
            (SliceState::Relaying(_), _) if self.cut => Verdict::Drop,
            (SliceState::Foreign, true) if !self.copy_targets(slice).is_empty() => via(FOREIGN),
            (SliceState::Foreign, _) | (SliceState::Moving, false) => {
                Verdict::Goto(self.object_name(FOREIGN))
            }
            (SliceState::Own, _) | (SliceState::Shared | SliceState::Successor, false) => {
                Verdict::Goto(self.object_name(LEASED))
            }
            (SliceState::Shared, true) => via(SHARED),
            (SliceState::Successor, true) => via(SUCCESSOR),
            (SliceState::Moving, true) => via(MOVING),
            (SliceState::Taking, _) => via(TAKING),
            (SliceState::Relaying(_), _) => via(RELAYING),
            (SliceState::Incoming, _) => via(INCOMING),
        }
    }

    fn via(&self, state: &str) -> String {
        self.object_name(&format!("{VIA}{state}"))
    }
}

impl Plan<'_> {
    /// Returns the first rules of the ingress chain.
    pub(super) fn relay_ingress_rules(&self) -> Vec<Rule> {
        if !self.wanted.is_relay_mode() {
            return Vec::new();
        }
        let solicitation = vec![
            Statement::Compare(Expr::Field(Field::Icmpv6Type), Op::Eq, ND_SOLICIT),
            Statement::In(Expr::Raw(ND_TARGET), TARGETS6.into()),
        ];
        let solicitation = (!self.vips6.is_empty()).then(|| self.leave_to_agent(solicitation));
        let other = vec![
            Statement::Compare(Expr::PacketType, Op::Ne, PACKET_HOST),
            jump(OTHER_MAC),
        ];
        solicitation
            .into_iter()
            .chain([rule("Not sent to this host's MAC address.", "", other)])
            .collect()
    }

    /// Returns the rule that keeps matching requests for a VIP away from the macvlan interface,
    /// which would answer them.
    pub(super) fn leave_to_agent(&self, mut matching: Vec<Statement>) -> Rule {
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
    pub(super) fn drop_own_packets(&self) -> Option<Rule> {
        let why = "A local client's packet that came here only to be sent to other hosts.";
        let is_own = Statement::Compare(Expr::PacketType, Op::Eq, PACKET_OTHER);
        self.wanted
            .is_relay_mode()
            .then(|| rule(why, "", vec![is_own, drop()]))
    }

    pub(super) fn relay_chains(&self) -> Vec<Chain> {
        if !self.wanted.is_relay_mode() {
            return Vec::new();
        }
        let is_own = Statement::Compare(
            Expr::Field(Field::EtherSaddr),
            Op::Eq,
            Value::Mac(self.wanted.interface_mac),
        );
        let is_broadcast = Statement::Compare(Expr::PacketType, Op::Eq, PACKET_BROADCAST);
        let rules = vec![
            rule("A local client's packet.", "", vec![is_own, back()]),
            rule(
                "A copy for many previous owners.",
                "",
                vec![is_broadcast, from_peer(), back()],
            ),
            rule(
                "ARP.",
                "",
                vec![Statement::Compare(Expr::Protocol, Op::Eq, ARP), back()],
            ),
            rule(
                "Every host may have received this frame, so none relays or delivers it.",
                "",
                vec![accept()],
            ),
        ];
        let why = "Frames that are not addressed to this host's MAC address.";
        let mut chains = vec![chain(
            OTHER_MAC,
            "flooded frames are not relayed",
            why,
            rules,
        )];
        for service in self.all() {
            chains.push(self.foreign(service));
            chains.extend(self.entry_chains(service));
            chains.extend(
                service
                    .tracked
                    .then(|| self.copy_chains(service))
                    .into_iter()
                    .flatten(),
            );
        }
        chains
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
                vec![
                    Statement::Compare(Expr::PacketType, Op::Eq, PACKET_HOST),
                    Statement::Counter,
                ],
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

    /// Builds the chains that the slice map refers to while a slice is moving or has connections on
    /// several hosts.
    fn entry_chains(&self, service: &Service) -> Vec<Chain> {
        let to = |state: &str| {
            rule(
                "Continue with the slice's state.",
                "",
                vec![goto(&service.object_name(state))],
            )
        };
        let from_owner = || {
            rule(
                "The owner has relayed it.",
                "",
                vec![from_peer(), goto(&service.object_name(LEASED))],
            )
        };
        let entry = |state: &str, rules: Vec<Rule>| {
            let why = "Sends the packet to the other hosts that need it, and then applies the \
                       slice's state.";
            chain(
                &service.via(state),
                "distributes packets of a moving slice",
                why,
                rules,
            )
        };
        if !service.tracked {
            return vec![
                entry(TAKING, vec![to(LEASED)]),
                entry(RELAYING, vec![to(RELAYING)]),
                entry(INCOMING, vec![from_owner(), to(FOREIGN)]),
            ];
        }
        let holders = || {
            rule(
                "Previous owners may need it.",
                "",
                vec![jump(&service.object_name(TO_HOLDERS))],
            )
        };
        let owner = || {
            rule(
                "The owner needs it.",
                "",
                vec![jump(&service.object_name(TO_OWNER))],
            )
        };
        let existing = self.for_existing_flows(service, &goto(&service.via(MOVING)));
        let follow_syn = rule(
            "The sender may not know yet that the new owner has connections in this slice.",
            "",
            vec![
                from_peer(),
                Statement::TcpNotSyn,
                goto(&service.object_name(TO_NEW_OWNER)),
            ],
        );
        let to_real_server = self.is_mixed(service).then(|| {
            rule(
                "Connections to real servers move with the slice, so the owner no longer forwards \
                 them.",
                "",
                vec![
                    from_peer(),
                    Statement::TcpNotSyn,
                    goto(&service.object_name(SHARED)),
                ],
            )
        });
        let incoming = [Vec::from_iter(to_real_server), existing.clone()].concat();
        let as_own = Statement::SetMac(Field::EtherSaddr, self.wanted.interface_mac);
        vec![
            chain(
                &service.object_name(TO_NEW_OWNER),
                "copies a relayed segment to the new owner",
                "Segments that follow a SYN which this host may have handed over.",
                vec![
                    rule("This is the handover step.", "", vec![as_own]),
                    owner(),
                    to(MOVING),
                ],
            ),
            entry(FOREIGN, vec![holders(), to(FOREIGN)]),
            entry(SHARED, vec![holders(), to(SHARED)]),
            entry(SUCCESSOR, vec![holders(), to(SUCCESSOR)]),
            entry(TAKING, vec![holders(), to(SHARED)]),
            entry(MOVING, vec![holders(), owner(), to(MOVING)]),
            entry(
                RELAYING,
                [vec![follow_syn], existing, vec![holders(), to(RELAYING)]].concat(),
            ),
            entry(
                INCOMING,
                [incoming, vec![holders(), from_owner(), owner(), to(MOVING)]].concat(),
            ),
        ]
    }

    /// Builds the chains that send copies of a packet and then return.
    fn copy_chains(&self, service: &Service) -> [Chain; 4] {
        let name = |kind| service.object_name(kind);
        let copy_to =
            |maps: &[String]| self.send(service, maps, &Statement::DuplicateToIngress, &back());
        let is_distributed = || {
            rule(
                "Another host has already sent the copies.",
                "",
                vec![from_peer(), back()],
            )
        };
        let has = |tag: u16| {
            Statement::Compare(
                Expr::Raw(URGENT_POINTER),
                Op::Eq,
                Value::Raw(tag.to_be_bytes().into()),
            )
        };
        let set = Statement::SetUrgentPointer;
        let mut holders = vec![
            rule(
                "A copy of a SYN. Conntrack must see it, but it belongs to the owner.",
                "",
                vec![Statement::TcpSyn, has(COPY_TAG), goto(&name(MOVING))],
            ),
            is_distributed(),
        ];
        holders.extend(self.for_existing_flows(service, &goto(&name(COPY))));
        holders.push(rule(
            "Previous owners must forget a closed connection from the same port.",
            "",
            vec![Statement::TcpSyn, has(0), goto(&name(COPY_SYN))],
        ));
        let syn = vec![
            rule(
                "Tag the copies.",
                "",
                vec![set(COPY_TAG), jump(&name(COPY))],
            ),
            rule("Restore the original.", "", vec![set(0)]),
        ];
        let owner = [vec![is_distributed()], copy_to(&[service.relays_map()])].concat();
        let maps: Vec<String> = service.holder_maps().collect();
        [
            chain(
                &name(TO_OWNER),
                "copies a packet to the owner",
                "Packets that this host also needs.",
                owner,
            ),
            chain(
                &name(TO_HOLDERS),
                "selects packets for previous owners",
                "Packets of moved slices.",
                holders,
            ),
            chain(
                &name(COPY_SYN),
                "copies a SYN to previous owners",
                "New connections in moved slices.",
                syn,
            ),
            chain(
                &name(COPY),
                "copies a packet to previous owners",
                "One copy for each holder.",
                copy_to(&maps),
            ),
        ]
    }

    /// Returns rules that apply `then` to packets that may belong to an existing connection or
    /// session.
    fn for_existing_flows(&self, service: &Service, then: &Statement) -> Vec<Rule> {
        let single = [Statement::TcpNotSyn]
            .into_iter()
            .chain(Self::match_session_protocols(service));
        let single = single
            .chain(self.icmp_errors())
            .map(|matching| vec![matching]);
        let all = single.chain((!self.vips4.is_empty()).then(|| later_fragment().into()));
        let why = "It may belong to a connection on any host that has owned the slice.";
        all.map(|matching| rule(why, "", [matching, vec![then.clone()]].concat()))
            .collect()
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
        let mut rules = Vec::new();
        if self.wanted.is_network_routed {
            rules.push(rule(
                "The network has routed the packet here, and would do so again. Only local \
                 clients are relayed.",
                "routed network",
                vec![
                    Statement::Compare(Expr::PacketType, Op::Eq, PACKET_HOST),
                    last.clone(),
                ],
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
    /// applies.
    fn hash_inputs(&self, service: &Service) -> Vec<(Vec<Statement>, HashInput)> {
        let (affinity, is_mixed) = (
            service.affinity,
            service.ports.is_none() && service.hashes_port(),
        );
        let (mut common, mut rare) = (Vec::new(), Vec::new());
        for (version, error) in self.versions().zip(self.icmp_errors()) {
            let (icmp, whole, source, quoted, quoted_port) = match version.is_v4 {
                true => (
                    Value::Named(1, "icmp"),
                    UNFRAGMENTED4,
                    SOURCE4,
                    QUOTED4_CLIENT,
                    QUOTED_PORT4,
                ),
                false => (
                    super::IPPROTO_ICMPV6,
                    UNFRAGMENTED6,
                    SOURCE6,
                    QUOTED6_CLIENT,
                    QUOTED_PORT6,
                ),
            };
            let (is_version, error) = (version.match_protocol(), vec![error, whole.clone()]);
            // Only a catch-all service that hashes ports also has packets that are hashed without
            // them.
            if is_mixed {
                let has_ports = Statement::In(Expr::L4Proto, WITH_PORTS.into());
                common.push((
                    vec![is_version.clone(), whole, has_ports],
                    source.with_port(affinity),
                ));
                for protocol in [Protocol::Tcp, Protocol::Udp] {
                    let quotes = Value::Raw(vec![protocol.number()]);
                    let quotes =
                        Statement::Compare(Expr::Raw(quoted_port.protocol), Op::Eq, quotes);
                    rare.push((
                        [error.clone(), vec![quotes]].concat(),
                        quoted.with_port(affinity),
                    ));
                }
                rare.push((error, quoted.by_address(affinity)));
            } else {
                let is_not_icmp = Statement::Compare(Expr::L4Proto, Op::Ne, icmp);
                common.push((
                    vec![is_version.clone(), is_not_icmp],
                    source.with_port(affinity),
                ));
                rare.push((error, quoted.with_port(affinity)));
            }
            rare.push((vec![is_version], source.by_address(affinity)));
        }
        [common, rare].concat()
    }
}

pub(super) fn from_peer() -> Statement {
    Statement::In(Expr::Field(Field::EtherSaddr), HOSTS.into())
}

pub(super) fn back() -> Statement {
    Statement::Verdict(Verdict::Return)
}
