//! The shared gateway: an address that all hosts hold on the real servers' network, through which
//! the servers send their replies.
//!
//! Frames for the gateway reach every host. A reply must be handled by the host that NATed the
//! connection. The client's slice narrows down which host that can be, and conntrack confirms it.
//! Connections that the servers open themselves leave through the host that owns the destination's
//! slice, using that host's address. See docs/reference/director.md for usage.
//!
//! UDP flows move with their slice, and a reply can arrive twice or be lost during the handover.
//! Fragmented replies, and those from a server port that several services share, can arrive twice
//! for a few seconds longer.
//!
//! A TCP connection that was idle for its director's whole absence stalls while another director
//! still has connections in the same slice, for up to `drain_timeout`.

use std::net::IpAddr;

use super::forward::{SERVERS, ports_set};
use super::resumption::virtual_endpoints;
use super::server_replies::{REPLIES, method, replies_via_gateway, service_object_name};
use crate::desired::egress::EGRESS_PRIORITY;
use crate::desired::ranges::union;
use crate::desired::slices::lookup::INGRESS_PRIORITY;
use crate::desired::slices::ports::verdicts;
use crate::desired::terms::fields::*;
use crate::desired::terms::ip::{IpTerms, V4, V6};
use crate::desired::terms::sets::fixed;
use crate::desired::tracking::AFTER_CONNTRACK;
use crate::desired::{
    DesiredState, FENCE, Forwarding, PACKET_HOST, Plan, Service, SliceState, accept, chain, drop,
    drop_unmapped_slice, goto, hooked, is, is_in, is_not, join, jump, rule,
};
use crate::model::*;

const GATEWAYS4: &str = "gateways4";
const GATEWAYS6: &str = "gateways6";
/// Map from the port of a real server to the chain of its service.
const REPLY_PORTS: &str = "answering";

/// Chain for packets that must belong to a connection known to conntrack.
pub(crate) const REPLY: &str = "answer";
/// Map from destination slices to chains, for traffic that real servers originate.
const OUTGOING: &str = "outgoing";
/// Set in the inet table of the services that real servers may use as clients.
const SERVER_ACCESSIBLE: &str = "asked_by_servers";
const OPENING: &str = "opening";
const OPENED: &str = "opened";
/// Chain for replies to the clients of a failed host.
const INHERITED: &str = "inherited";
pub(crate) const FROM_SERVER: &str = "from_server";

/// Mark that a packet carries from ingress to conntrack if it must belong to a connection on this
/// host. The value is ASCII "answ".
const MARK: u32 = u32::from_be_bytes(*b"answ");

/// The gateway for real servers that see the client's address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gateway {
    /// The interface facing the real servers. Must not be the service interface.
    pub interface: String,
    /// That interface's own MAC address.
    pub interface_mac: MacAddr,
    /// The interface that holds the gateway's addresses. It must exist.
    pub macvlan: String,
    /// The MAC address that the servers send to.
    pub mac: MacAddr,
    /// The gateway's IP addresses.
    pub addresses: Vec<IpAddr>,
}

/// Derives the gateway's MAC address from the cluster MAC. The two differ in case they are on the
/// same segment.
pub fn gateway_mac(cluster_mac: MacAddr) -> MacAddr {
    let MacAddr(mut bytes) = cluster_mac;
    // A locally administered unicast address.
    let low_bits = if bytes[0] & 0b100 == 0 { 0b110 } else { 0b010 };
    bytes[0] = (bytes[0] & 0xf8) | low_bits;
    MacAddr(bytes)
}

/// Returns the edit to a service's gateway map when its slices change.
pub(crate) fn edit(wanted: &DesiredState, old: &Service, new: &Service) -> Option<Edit> {
    wanted.gateway.as_ref()?;
    let (set, verdict_for): (String, VerdictFn) = match new.ports {
        None => (OUTGOING.into(), outgoing),
        Some(_) if replies_via_gateway(wanted, new) => (
            service_object_name(REPLIES, new),
            reply_verdict_fn(wanted, new),
        ),
        Some(_) => return None,
    };

    let mut out = Vec::new();
    let mut into = Vec::new();
    for slice in 0..wanted.slices {
        if verdict_for(old.state(slice)) != verdict_for(new.state(slice)) {
            out.push(element(verdict_for, old, slice));
            into.push(element(verdict_for, new, slice));
        }
    }

    Some(Edit {
        set,
        key: KeyType::Slice { of: 0 },
        flush: false,
        out,
        into,
    })
}

/// Maps a slice state to the verdict for a frame sent to the gateway.
type VerdictFn = fn(SliceState) -> Verdict;

fn element(verdict_for: VerdictFn, service: &Service, slice: u32) -> Element {
    Element::with_verdict(Key::Slice(slice), verdict_for(service.state(slice)))
}

/// Selects the verdicts for a service's replies. If the client's address and port are known for
/// certain, connections of a failed host are resumed.
fn reply_verdict_fn(wanted: &DesiredState, service: &Service) -> VerdictFn {
    match method(wanted, service) {
        Some(Forwarding::Ipvs { .. }) => ipvs_reply_verdict,
        _ if virtual_endpoints(wanted, service).is_some() => resumable_reply_verdict,
        _ => reply_verdict,
    }
}

/// Like [`reply_verdict`], but also accepts replies that conntrack does not know, unless another
/// host has the connection.
fn resumable_reply_verdict(state: SliceState) -> Verdict {
    match state {
        SliceState::Own => Verdict::Goto(FROM_SERVER.into()),
        SliceState::Successor => Verdict::Goto(INHERITED.into()),
        SliceState::Shared => Verdict::Goto(OPENING.into()),
        other => reply_verdict(other),
    }
}

/// In every slice state, replies must belong to a connection on this host. A foreign slice has no
/// such connections, and a moved one only TCP connections. Its UDP flows have gone to the new owner,
/// although conntrack still knows them here.
fn reply_verdict(state: SliceState) -> Verdict {
    match state {
        SliceState::Foreign => Verdict::Drop,
        SliceState::Moving => Verdict::Goto(OPENED.into()),
        _ => Verdict::Goto(REPLY.into()),
    }
}

/// Leaves the decision to IPVS, which knows the connections on this host, in all states except
/// foreign and moving.
fn ipvs_reply_verdict(state: SliceState) -> Verdict {
    match state {
        SliceState::Foreign | SliceState::Moving => Verdict::Drop,
        _ => Verdict::Goto(FROM_SERVER.into()),
    }
}

/// Exactly one host accepts new connections. An existing TCP connection stays on its host even if
/// slices move.
fn outgoing(state: SliceState) -> Verdict {
    match state {
        SliceState::Own | SliceState::Shared | SliceState::Successor | SliceState::Taking => {
            Verdict::Goto(OPENING.into())
        }
        SliceState::Foreign
        | SliceState::Moving
        | SliceState::Relaying(_)
        | SliceState::Incoming => Verdict::Goto(OPENED.into()),
    }
}

impl Gateway {
    /// Matches packets that arrive on the real servers' interface.
    pub(crate) fn match_interface(&self) -> Statement {
        is(Expr::InputName, Value::Name(self.interface.clone()))
    }

    fn address_set(&self, version: &IpTerms) -> Set {
        let addresses = self.addresses.iter().copied().collect();
        let why = "The addresses that real servers use as their gateway.";
        fixed(
            version.pick([GATEWAYS4, GATEWAYS6]),
            version.address_key,
            version.address_keys(&addresses),
            "the servers' gateway",
            why,
        )
    }
}

impl Plan<'_> {
    /// Builds the gateway's sets in the netdev table.
    pub(crate) fn gateway_sets(&self) -> Vec<Set> {
        let Some(gateway) = &self.wanted.gateway else {
            return Vec::new();
        };

        let mut sets = vec![
            gateway.address_set(&V4),
            gateway.address_set(&V6),
            self.reply_ports_map(),
        ];
        sets.extend(self.reply_server_maps());

        for service in self.gateway_services() {
            let why = "Replies, by the client's slice. This host has no connections in another \
                       host's slice.";
            sets.push(self.gateway_slice_map(
                service_object_name(REPLIES, service),
                reply_verdict_fn(self.wanted, service),
                service,
                why,
            ));
        }

        let why = "Traffic that real servers originate, by the slice of its destination.";
        sets.push(self.gateway_slice_map(OUTGOING.into(), outgoing, &self.catch_all, why));
        sets
    }

    fn reply_ports_map(&self) -> Set {
        let elements = self.port_entries(KeyType::ProtocolPort, self.reply_ports());

        let why = "Services, by the ports from which their real servers reply.";
        let about = ("services by their servers' ports", why);
        Set {
            size: Some(SERVERS),
            ..verdicts(REPLY_PORTS, KeyType::ProtocolPort, about, elements)
        }
    }

    fn gateway_slice_map(
        &self,
        name: String,
        verdict_for: VerdictFn,
        service: &Service,
        why: &str,
    ) -> Set {
        let comment = "state of each slice, for packets from real servers";
        self.slice_map(name, DataType::Verdict, comment, why, |slice| {
            Some(element(verdict_for, service, slice))
        })
    }

    /// Builds the gateway's chains in the netdev table.
    pub(crate) fn gateway_chains(&self) -> Vec<Chain> {
        let Some(gateway) = &self.wanted.gateway else {
            return Vec::new();
        };

        let mut chains = vec![hooked(
            "gateway",
            HookPoint::Ingress(gateway.interface.clone()).with_priority(INGRESS_PRIORITY),
            "frames from real servers: drops those that another host handles",
            "Every frame that arrives on the real servers' interface.",
            self.for_gateway(gateway),
        )];

        for service in self.gateway_services() {
            chains.push(self.service_replies_chain(service));
        }
        chains.extend(self.by_server_chain());

        chains.extend([
            self.inherited_replies_chain(),
            opening_chain(),
            opened_chain(),
            reply_chain(),
            self.server_delivery_chain(gateway),
            mask_chain(gateway),
        ]);
        chains
    }

    fn service_replies_chain(&self, service: &Service) -> Chain {
        let mut rules = Vec::new();
        for version in self.versions() {
            let client = self.slice_of(version.destination.with_port(service.affinity));
            rules.push(rule(
                "Hash the client's address.",
                "",
                vec![
                    version.match_protocol(),
                    Statement::Vmap(client, service_object_name(REPLIES, service)),
                ],
            ));
        }
        rules.push(drop_unmapped_slice());

        let why = "Replies from a service's real servers.";
        chain(
            &service_object_name(REPLIES, service),
            "replies to the clients of a service",
            why,
            rules,
        )
    }

    fn inherited_replies_chain(&self) -> Chain {
        let mut rules = Vec::new();
        if self.tracked {
            for version in self.versions() {
                let client = Expr::FieldPair(version.daddr, Field::TcpDport);
                rules.push(rule(
                    "Connections that are known to be on another host.",
                    "",
                    vec![is_in(client, version.remote_connections), goto(REPLY)],
                ));
            }
        }
        rules.push(rule(
            "This host accepts everything else.",
            "",
            vec![goto(FROM_SERVER)],
        ));

        chain(
            INHERITED,
            "like own, except for connections that other hosts have listed",
            "Replies to the clients of a failed host, while another host still has \
             connections in the same slice.",
            rules,
        )
    }

    fn server_delivery_chain(&self, gateway: &Gateway) -> Chain {
        let rules = self.versions().map(|version| {
            rule(
                "Deliver it as if it had been sent to this host's own MAC address.",
                "",
                vec![
                    version.match_protocol(),
                    Statement::SetMac(Field::EtherDaddr, gateway.interface_mac),
                    Statement::SetPacketTypeHost,
                    accept(),
                ],
            )
        });

        chain(
            FROM_SERVER,
            "delivers accepted packets through the real servers' interface",
            "Accepted packets.",
            rules.collect(),
        )
    }

    /// Returns the ingress rules of the real servers' interface.
    fn for_gateway(&self, gateway: &Gateway) -> Vec<Rule> {
        let mut rules = vec![
            rule(
                "Frames for this host's own MAC address.",
                "",
                vec![is(Expr::PacketType, PACKET_HOST), accept()],
            ),
            rule(
                "Broadcasts, and frames for other machines.",
                "",
                vec![is_not(Field::EtherDaddr, Value::Mac(gateway.mac)), accept()],
            ),
            rule(
                "Every host answers ARP requests for the gateway, with the same reply.",
                "",
                vec![is(Expr::Protocol, ARP), accept()],
            ),
        ];

        if !self.vips6.is_empty() {
            let is_solicitation = is(Field::Icmpv6Type, crate::desired::ND_SOLICIT);
            rules.push(rule(
                "The same for IPv6.",
                "",
                vec![is_solicitation, accept()],
            ));
        }

        rules.push(rule(
            "Only while the lease is valid.",
            "",
            vec![jump(FENCE)],
        ));
        rules.extend(self.gateway_slice_lookups());
        rules
    }

    /// Returns the rules that decide which host handles a packet for the gateway's MAC address.
    fn gateway_slice_lookups(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        for version in self.versions() {
            let source_slice = self.slice_of(version.source.by_address(self.catch_all.affinity));
            rules.push(rule(
                "One host replies to packets for the gateway itself, such as a ping.",
                "",
                vec![
                    is_in(version.daddr, version.pick([GATEWAYS4, GATEWAYS6])),
                    Statement::Vmap(source_slice, OUTGOING.into()),
                ],
            ));
        }

        for error in self.icmp_errors() {
            rules.push(rule(
                "ICMP errors about a connection.",
                "",
                vec![error, goto(self.unknown_owner_chain())],
            ));
        }

        for version in self.versions() {
            let destination_slice =
                self.slice_of(version.destination.by_address(self.catch_all.affinity));
            rules.extend([
                rule(
                    "Find the service of a reply by its source port.",
                    "",
                    vec![
                        version.match_protocol(),
                        version.unfragmented.clone(),
                        Statement::Vmap(Expr::ProtocolSourcePort, REPLY_PORTS.into()),
                    ],
                ),
                rule(
                    "Hash all other packets by their destination.",
                    "",
                    vec![
                        version.match_protocol(),
                        version.unfragmented,
                        Statement::Vmap(destination_slice, OUTGOING.into()),
                    ],
                ),
            ]);
        }

        rules.push(rule(
            "Fragments have no ports, so the host that knows the connection accepts them.",
            "",
            vec![goto(self.unknown_owner_chain())],
        ));
        rules
    }

    /// Builds the inet chain that drops replies whose connection is unknown to conntrack.
    pub(crate) fn known_replies_chain(&self) -> Option<Chain> {
        self.wanted.gateway.as_ref()?;

        let is_marked = is(Expr::Mark, Value::Number(MARK));
        Some(hooked(
            "answers",
            HookPoint::Prerouting.with_priority(AFTER_CONNTRACK),
            "accepts only replies of connections on this host",
            "Directly after conntrack, which has looked up the connection.",
            vec![
                rule(
                    "The connection is known, so remove the mark.",
                    "",
                    vec![
                        is_marked.clone(),
                        Statement::CtEstablished,
                        Statement::SetMark(0),
                        accept(),
                    ],
                ),
                rule(
                    "If the connection exists, it is on another host.",
                    "",
                    vec![is_marked, Statement::Counter, drop()],
                ),
            ],
        ))
    }

    /// Builds the set of services that real servers may use as clients through the gateway,
    /// excluding services that use only some of the VIPs. The replying server's packets pass
    /// through the host that owns the VIP's slice.
    pub(crate) fn server_accessible_set(&self) -> Option<Set> {
        self.wanted.gateway.as_ref()?;
        let services = self
            .gateway_services()
            .filter(|service| service.vips.is_empty());
        let ports = union(services.flat_map(Service::listed_ports));

        let why = "Services that real servers may use as clients.";
        let keys = self.port_keys(KeyType::ProtocolPort, ports);
        Some(fixed(
            SERVER_ACCESSIBLE,
            KeyType::ProtocolPort,
            keys,
            "services that real servers may use as clients",
            why,
        ))
    }

    /// Returns the rules that let real servers use those services, although their packets do not
    /// arrive on the service interface.
    pub(crate) fn server_access_rules(&self) -> Vec<Rule> {
        let Some(gateway) = &self.wanted.gateway else {
            return Vec::new();
        };

        // IPVS would not rewrite the server's address, so the reply would not come back through
        // this host.
        let services: Vec<&Service> = self.nat_gateway_services().collect();
        let mut rules = Vec::new();
        if !services.is_empty() {
            rules.push(allow_servers(gateway, Vec::new(), SERVER_ACCESSIBLE));
        }

        for service in services.iter().filter(|service| !service.vips.is_empty()) {
            for version in self.versions() {
                if let Some(to_vip) = self.match_service_vip(service, &version) {
                    let matching = vec![version.match_protocol(), to_vip];
                    rules.push(allow_servers(gateway, matching, &ports_set(service)));
                }
            }
        }

        rules.push(rule(
            "Real servers reach the other hosts too, whatever the type of this interface.",
            "from a real server, for a service that it may not use",
            vec![gateway.match_interface(), Statement::Counter, drop()],
        ));
        rules
    }

    /// Returns the outbound rules for connections whose first packet comes from a real server.
    pub(crate) fn server_originated_rules(&self) -> Vec<Rule> {
        let Some(gateway) = &self.wanted.gateway else {
            return Vec::new();
        };

        let mut rules = self.resumption_rules(gateway);
        rules.push(rule(
            "Masquerade traffic that real servers originate, so that the replies come to this \
             host.",
            "",
            vec![gateway.match_interface(), Statement::Masquerade],
        ));
        rules
    }
}

/// Builds the rule that accepts matching packets from real servers to the ports in a set.
fn allow_servers(gateway: &Gateway, matching: Vec<Statement>, ports: &str) -> Rule {
    let mut statements = join([gateway.match_interface()], matching);
    statements.extend([is_in(Expr::ProtocolPort, ports), accept()]);
    rule(
        "A real server acts as a client. The gateway's chain has already looked up its \
         slice.",
        "real servers as clients",
        statements,
    )
}

fn opening_chain() -> Chain {
    chain(
        OPENING,
        "packets with which a real server may open a connection",
        "Packets from real servers to a destination in one of this host's slices.",
        vec![
            rule(
                "It may belong to a TCP connection on another host.",
                "",
                vec![Statement::TcpNotSyn, goto(REPLY)],
            ),
            rule(
                "This host accepts everything else.",
                "",
                vec![goto(FROM_SERVER)],
            ),
        ],
    )
}

fn opened_chain() -> Chain {
    chain(
        OPENED,
        "another host's slice: accepts only TCP connections on this host",
        "The same, for destinations in other hosts' slices.",
        vec![
            rule(
                "The connection may be older than the last move of its slice.",
                "",
                vec![Statement::TcpNotSyn, goto(REPLY)],
            ),
            rule(
                "The owner of the slice handles everything else.",
                "",
                vec![drop()],
            ),
        ],
    )
}

fn reply_chain() -> Chain {
    chain(
        REPLY,
        "accepts only packets of connections on this host",
        "Packets that table inet accepts only if conntrack knows their connection.",
        vec![rule(
            "Conntrack decides.",
            "",
            vec![Statement::SetMark(MARK), goto(FROM_SERVER)],
        )],
    )
}

fn mask_chain(gateway: &Gateway) -> Chain {
    hooked(
        "gateway_mask",
        HookPoint::Egress(gateway.macvlan.clone()).with_priority(EGRESS_PRIORITY),
        "hides the gateway's MAC from the switch",
        "Every frame that the gateway's macvlan interface sends: ARP replies and \
         neighbour advertisements.",
        vec![rule(
            "Rewrite the source, as for the cluster MAC.",
            "replace the gateway's MAC with this host's MAC",
            vec![
                is(Field::EtherSaddr, Value::Mac(gateway.mac)),
                Statement::SetMac(Field::EtherSaddr, gateway.interface_mac),
            ],
        )],
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_mac_is_a_distinct_unicast_address() {
        for first in [0x02, 0x03, 0x01, 0x06, 0x0a] {
            let cluster = MacAddr([first, 0xbf, 192, 0, 2, 53]);
            let gateway = gateway_mac(cluster);
            assert!(
                !gateway.is_multicast() && gateway.0[0] & 2 != 0,
                "{gateway}"
            );
            assert!(
                gateway != cluster && gateway != crate::desired::macvlan_mac(cluster),
                "{gateway}"
            );
        }
    }
}
