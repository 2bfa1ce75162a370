//! The shared gateway: an address that all hosts hold on the real servers' network, through which
//! the servers send their replies.
//!
//! Frames for the gateway reach every host. A reply must be handled by the host that NATed the
//! connection. The client's slice narrows down which host that can be, and conntrack confirms it.
//! Connections that the servers open themselves leave through the host that owns the destination's
//! slice, using that host's address. See docs/reference/director.md for usage.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::{
    DesiredState, FENCE, Forwarding, PACKET_HOST, Plan, REMOTE_CONNECTIONS4, REMOTE_CONNECTIONS6,
    Service, SliceState, accept, chain, drop, drop_unmapped_slice,
    egress::EGRESS_PRIORITY,
    fields::*,
    forward::{IpVersion, SERVERS, ports_set},
    goto, hooked, jump,
    lookup::INGRESS_PRIORITY,
    ports::verdicts,
    resumption::virtual_endpoints,
    rule,
    server_replies::{REPLIES, method, replies_via_gateway, service_object_name},
    sets::fixed,
    tracking::AFTER_CONNTRACK,
};
use crate::model::*;

const GATEWAYS4: &str = "gateways4";
const GATEWAYS6: &str = "gateways6";
/// Map from the port of a real server to the chain of its service.
const REPLY_PORTS: &str = "answering";

/// Chain for packets that must belong to a connection known to conntrack.
pub(super) const REPLY: &str = "answer";
/// Map from destination slices to chains, for traffic that real servers originate.
const OUTGOING: &str = "outgoing";
/// Set in the inet table of the services that real servers may use as clients.
const SERVER_ACCESSIBLE: &str = "asked_by_servers";
const OPENING: &str = "opening";
const OPENED: &str = "opened";
/// Chain for replies to the clients of a failed host.
const INHERITED: &str = "inherited";
pub(super) const FROM_SERVER: &str = "from_server";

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
    let MacAddr([first, rest @ ..]) = cluster_mac;
    let [a, b, c, d, e] = rest;
    // A locally administered unicast address.
    MacAddr([
        (first & 0xf8) | if first & 4 == 0 { 6 } else { 2 },
        a,
        b,
        c,
        d,
        e,
    ])
}

/// Returns the edit to a service's gateway map when its slices change.
pub(super) fn edit(wanted: &DesiredState, old: &Service, new: &Service) -> Option<Edit> {
    wanted.gateway.as_ref()?;
    let (set, to_where): (String, VerdictFn) = match new.ports {
        None => (OUTGOING.into(), outgoing),
        Some(_) if replies_via_gateway(wanted, new) => (
            service_object_name(REPLIES, new),
            reply_verdict_fn(wanted, new),
        ),
        Some(_) => return None,
    };
    let changed = (0..wanted.slices).filter(|n| to_where(old.state(*n)) != to_where(new.state(*n)));
    let (out, into) = changed
        .map(|n| (element(to_where, old, n), element(to_where, new, n)))
        .unzip();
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

fn element(leads: VerdictFn, service: &Service, slice: u32) -> Element {
    Element {
        key: Key::Slice(slice),
        timeout: None,
        data: Some(Data::Verdict(leads(service.state(slice)))),
    }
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
        other => reply_verdict(other),
    }
}

/// In every slice state, replies must belong to a connection on this host. A foreign slice has no
/// such connections.
fn reply_verdict(state: SliceState) -> Verdict {
    match state {
        SliceState::Foreign => Verdict::Drop,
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

/// Returns the fields of a packet's destination, which is hashed to a slice like a client.
fn destination(of: &IpVersion) -> Client {
    if of.is_v4 { DESTINATION4 } else { DESTINATION6 }
}

impl Plan<'_> {
    /// Builds the gateway's sets in the netdev table.
    pub(super) fn gateway_sets(&self) -> Vec<Set> {
        let Some(gateway) = &self.wanted.gateway else {
            return Vec::new();
        };
        let mut sets = Vec::new();
        for (name, key, is_v4) in [
            (GATEWAYS4, KeyType::Ipv4, true),
            (GATEWAYS6, KeyType::Ipv6, false),
        ] {
            let addresses: BTreeSet<IpAddr> = gateway
                .addresses
                .iter()
                .copied()
                .filter(|address| address.is_ipv4() == is_v4)
                .collect();
            let keys = addresses.into_iter().map(|address| match address {
                IpAddr::V4(address) => Key::Ipv4(address),
                IpAddr::V6(address) => Key::Ipv6(address),
            });
            let why = "The addresses that real servers use as their gateway.";
            sets.push(fixed(
                name,
                key,
                keys.collect(),
                "the servers' gateway",
                why,
            ));
        }
        let ports = self.reply_ports().into_iter();
        let elements = ports
            .map(|((protocol, port), to)| (Key::ProtocolPort(protocol, port), to))
            .collect();
        let why = "Services, by the ports from which their real servers reply.";
        let about = ("services by their servers' ports", why);
        let answering = verdicts(REPLY_PORTS, KeyType::ProtocolPort, about, elements);
        sets.push(Set {
            size: Some(SERVERS),
            ..answering
        });
        sets.extend(self.reply_server_maps());
        let slices = |name: String, leads: VerdictFn, service: &Service, why: &str| Set {
            name,
            key: KeyType::Slice {
                of: self.wanted.slices,
            },
            size: Some(self.wanted.slices),
            timeout: Timeout::Never,
            data: Some(DataType::Verdict),
            filled: ElementSource::ByCommits,
            comment: "slices of the destination, for what servers send".into(),
            why: why.into(),
            elements: (0..self.wanted.slices)
                .map(|n| element(leads, service, n))
                .collect(),
        };
        for service in self.gateway_services() {
            let why = "Replies, by the client's slice. This host has no connections in another \
                       host's slice.";
            sets.push(slices(
                service_object_name(REPLIES, service),
                reply_verdict_fn(self.wanted, service),
                service,
                why,
            ));
        }
        let why = "Traffic that real servers originate, by the slice of its destination.";
        sets.push(slices(OUTGOING.into(), outgoing, &self.rest, why));
        sets
    }

    /// Builds the gateway's chains in the netdev table.
    pub(super) fn gateway_chains(&self) -> Vec<Chain> {
        let Some(gateway) = &self.wanted.gateway else {
            return Vec::new();
        };
        let mut chains = vec![hooked(
            "gateway",
            Hook {
                place: HookPoint::Ingress(gateway.interface.clone()),
                priority: INGRESS_PRIORITY,
            },
            "every frame of the real servers: drop what is another host's",
            "Every frame that arrives on the real servers' interface.",
            self.for_gateway(gateway),
        )];
        for service in self.gateway_services() {
            let by_client = |of: IpVersion| {
                let client = self.slice_of(destination(&of).with_port(service.affinity));
                rule(
                    "Hash the client's address.",
                    "",
                    vec![
                        of.match_protocol(),
                        Statement::Vmap(client, service_object_name(REPLIES, service)),
                    ],
                )
            };
            let rules = self
                .versions()
                .map(by_client)
                .chain([drop_unmapped_slice()])
                .collect();
            let why = "Replies from a service's real servers.";
            chains.push(chain(
                &service_object_name(REPLIES, service),
                "answers to the clients of a service",
                why,
                rules,
            ));
        }
        chains.extend(self.by_server_chain());
        let as_own = |of: IpVersion| {
            rule(
                "Deliver it as if it had been sent to this host's own MAC address.",
                "",
                vec![
                    of.match_protocol(),
                    Statement::SetMac(Field::EtherDaddr, gateway.interface_mac),
                    Statement::SetPacketTypeHost,
                    accept(),
                ],
            )
        };
        let is_remote = |of: IpVersion| {
            let (client, set) = match of.is_v4 {
                true => (Field::IpDaddr, REMOTE_CONNECTIONS4),
                false => (Field::Ip6Daddr, REMOTE_CONNECTIONS6),
            };
            let is_listed = Statement::In(Expr::FieldPair(client, Field::TcpDport), set.into());
            rule(
                "Connections that are known to be on another host.",
                "",
                vec![is_listed, goto(REPLY)],
            )
        };
        let listed = self.versions().filter(|_| self.tracked).map(is_remote);
        chains.extend([
            chain(
                INHERITED,
                "as own, but what is known to live elsewhere is left in peace",
                "Replies to the clients of a failed host, while another host still has \
                 connections in the same slice.",
                listed
                    .chain([rule(
                        "This host accepts everything else.",
                        "",
                        vec![goto(FROM_SERVER)],
                    )])
                    .collect(),
            ),
            chain(
                OPENING,
                "may be new",
                "Traffic that real servers originate, to a destination in one of this host's \
                 slices.",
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
            ),
            chain(
                OPENED,
                "another host's, unless it is a TCP connection that lives here",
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
            ),
            chain(
                REPLY,
                "must belong to a connection that lives here",
                "Packets that table inet accepts only if conntrack knows their connection.",
                vec![rule(
                    "Conntrack decides.",
                    "",
                    vec![Statement::SetMark(MARK), goto(FROM_SERVER)],
                )],
            ),
            chain(
                FROM_SERVER,
                "accepted: in by the servers' device",
                "Accepted packets.",
                self.versions().map(as_own).collect(),
            ),
            hooked(
                "gateway_mask",
                Hook {
                    place: HookPoint::Egress(gateway.macvlan.clone()),
                    priority: EGRESS_PRIORITY,
                },
                "no switch must learn the gateway's MAC",
                "Every frame that the gateway's macvlan interface sends: ARP replies and \
                 neighbour advertisements.",
                vec![rule(
                    "Rewrite the source, as for the cluster MAC.",
                    "replace the gateway's MAC with this host's MAC",
                    vec![
                        Statement::Compare(
                            Expr::Field(Field::EtherSaddr),
                            Op::Eq,
                            Value::Mac(gateway.mac),
                        ),
                        Statement::SetMac(Field::EtherSaddr, gateway.interface_mac),
                    ],
                )],
            ),
        ]);
        chains
    }

    fn for_gateway(&self, gateway: &Gateway) -> Vec<Rule> {
        let mut rules = vec![
            rule(
                "Frames for this host's own MAC address.",
                "",
                vec![
                    Statement::Compare(Expr::PacketType, Op::Eq, PACKET_HOST),
                    accept(),
                ],
            ),
            rule(
                "Broadcasts, and frames for other machines.",
                "",
                vec![
                    Statement::Compare(
                        Expr::Field(Field::EtherDaddr),
                        Op::Ne,
                        Value::Mac(gateway.mac),
                    ),
                    accept(),
                ],
            ),
            rule(
                "Every host answers ARP requests for the gateway, with the same reply.",
                "",
                vec![Statement::Compare(Expr::Protocol, Op::Eq, ARP), accept()],
            ),
        ];
        if !self.vips6.is_empty() {
            let is_solicitation =
                Statement::Compare(Expr::Field(Field::Icmpv6Type), Op::Eq, super::ND_SOLICIT);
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
        for of in self.versions() {
            let (field, set, client) = match of.is_v4 {
                true => (Field::IpDaddr, GATEWAYS4, SOURCE4),
                false => (Field::Ip6Daddr, GATEWAYS6, SOURCE6),
            };
            let source_slice = self.slice_of(client.by_address(self.rest.affinity));
            rules.push(rule(
                "One host replies to packets for the gateway itself, such as a ping.",
                "",
                vec![
                    Statement::In(Expr::Field(field), set.into()),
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
        for of in self.versions() {
            let whole = if of.is_v4 {
                UNFRAGMENTED4
            } else {
                UNFRAGMENTED6
            };
            let to = self.slice_of(destination(&of).by_address(self.rest.affinity));
            rules.extend([
                rule(
                    "Find the service of a reply by its source port.",
                    "",
                    vec![
                        of.match_protocol(),
                        whole.clone(),
                        Statement::Vmap(Expr::ProtocolSourcePort, REPLY_PORTS.into()),
                    ],
                ),
                rule(
                    "Hash all other packets by their destination.",
                    "",
                    vec![
                        of.match_protocol(),
                        whole,
                        Statement::Vmap(to, OUTGOING.into()),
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
    pub(super) fn known_replies_chain(&self) -> Option<Chain> {
        self.wanted.gateway.as_ref()?;
        let marked = || Statement::Compare(Expr::Mark, Op::Eq, Value::Number(MARK));
        Some(hooked(
            "answers",
            Hook {
                place: HookPoint::Prerouting,
                priority: AFTER_CONNTRACK,
            },
            "accepts only replies of connections on this host",
            "Directly after conntrack, which has looked up the connection.",
            vec![
                rule(
                    "The connection is known, so remove the mark.",
                    "",
                    vec![
                        marked(),
                        Statement::CtEstablished,
                        Statement::SetMark(0),
                        accept(),
                    ],
                ),
                rule(
                    "If the connection exists, it is on another host.",
                    "",
                    vec![marked(), Statement::Counter, drop()],
                ),
            ],
        ))
    }

    /// Builds the set of services that real servers may use as clients through the gateway,
    /// excluding services that use only some of the VIPs. The replying server's packets pass
    /// through the host that owns the VIP's slice.
    pub(super) fn server_accessible_set(&self) -> Option<Set> {
        self.wanted.gateway.as_ref()?;
        let services = self
            .gateway_services()
            .filter(|service| service.vips.is_empty());
        let keys: BTreeSet<Key> = services.flat_map(Service::port_keys).collect();
        let why = "Services that real servers may use as clients.";
        let keys = keys.into_iter().collect();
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
    pub(super) fn server_access_rules(&self) -> Vec<Rule> {
        let Some(gateway) = &self.wanted.gateway else {
            return Vec::new();
        };
        let by_device = || {
            Statement::Compare(
                Expr::InputName,
                Op::Eq,
                Value::Name(gateway.interface.clone()),
            )
        };
        let allow = |is_for: Vec<Statement>, ports: String| {
            let is_port = Statement::In(Expr::ProtocolPort, ports);
            rule(
                "A real server acts as a client. The gateway's chain has already looked up its \
                 slice.",
                "real servers as clients",
                [by_device()]
                    .into_iter()
                    .chain(is_for)
                    .chain([is_port, accept()])
                    .collect(),
            )
        };
        // IPVS would not rewrite the server's address, so the reply would not come back through
        // this host.
        let by_nft = |service: &&Service| method(self.wanted, service) == Some(Forwarding::Nat);
        let mut rules = Vec::new();
        if self.gateway_services().any(|service| by_nft(&service)) {
            rules.push(allow(Vec::new(), SERVER_ACCESSIBLE.into()));
        }
        for service in self
            .gateway_services()
            .filter(by_nft)
            .filter(|service| !service.vips.is_empty())
        {
            for of in self.versions() {
                let is_for = self.match_service_vip(service, of.is_v4);
                rules
                    .extend(is_for.map(|is_for| {
                        allow(vec![of.match_protocol(), is_for], ports_set(service))
                    }));
            }
        }
        rules.push(rule(
            "Real servers reach the other hosts too, whatever the type of this interface.",
            "from a real server, for a service that it may not use",
            vec![by_device(), Statement::Counter, drop()],
        ));
        rules
    }

    /// Returns the outbound rules for connections whose first packet comes from a real server.
    pub(super) fn server_originated_rules(&self) -> Vec<Rule> {
        let Some(gateway) = &self.wanted.gateway else {
            return Vec::new();
        };
        let by_device = || {
            Statement::Compare(
                Expr::InputName,
                Op::Eq,
                Value::Name(gateway.interface.clone()),
            )
        };
        let mut rules = self.resumption_rules(by_device());
        rules.push(rule(
            "Masquerade traffic that real servers originate, so that the replies come to this \
             host.",
            "",
            vec![by_device(), Statement::Masquerade],
        ));
        rules
    }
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
                gateway != cluster && gateway != super::super::macvlan_mac(cluster),
                "{gateway}"
            );
        }
    }
}
