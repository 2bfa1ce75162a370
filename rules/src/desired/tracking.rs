//! Rules that select which packets conntrack sees. Conntrack is used if TCP connections are
//! tracked, and for the connections that real servers open themselves when their replies go through
//! IPVS.

use std::net::{IpAddr, SocketAddr};

use super::local::hairpin::LOOPBACK;
use super::ranges::overlay;
use super::slices::lookup::IPPROTO_ICMP;
use super::terms::fields::IP4_PROTOCOL;
use super::terms::ip::{IpTerms, TCP, UDP, V4, V6};
use super::terms::sets::fixed;
use super::{Plan, Service, accept, chain, drop, goto, hooked, is, is_in, is_not, join, rule};
use crate::{jhash::jhash, model::*};

/// Mark that a packet carries from ingress to conntrack if it should be accepted only when its
/// connection is known on this host. The value is ASCII "onem", which other software is unlikely to
/// use. It is removed before any other mangle chain (-150) can see it.
const MARK: u32 = u32::from_be_bytes(*b"onem");

/// `RTN_LOCAL` (linux/rtnetlink.h).
const OWN_ADDRESS: Value = Value::Named4(2, "local");

const KNOWN: &str = "known";
const LOCAL: &str = "untracked_local";
/// Set of the service ports that are exempt from conntrack, used if the protocol alone does not
/// decide.
const UNTRACKED: &str = "untracked";

/// Hook priorities just after conntrack (-200), and before it, where packets can be exempted
/// (linux/netfilter_ipv4.h).
pub(super) const AFTER_CONNTRACK: i32 = -199;
pub(super) const RAW: i32 = -300;

/// Whether packets are sent to this host's addresses or from them.
#[derive(Clone, Copy)]
pub(super) enum Direction {
    Incoming,
    Outgoing,
}

impl Direction {
    /// Returns the field that holds this host's address.
    pub(super) fn local_address(self, version: &IpTerms) -> Field {
        match self {
            Self::Incoming => version.daddr,
            Self::Outgoing => version.saddr,
        }
    }

    fn local_port(self) -> Field {
        match self {
            Self::Incoming => Field::ThDport,
            Self::Outgoing => Field::ThSport,
        }
    }

    pub(super) fn protocol_and_local_port(self) -> Expr {
        match self {
            Self::Incoming => Expr::ProtocolPort,
            Self::Outgoing => Expr::ProtocolSourcePort,
        }
    }
}

impl Plan<'_> {
    /// Returns [`MARK`], or a mark unique to this instance, because the rules of all agents on a
    /// host see every marked packet.
    pub(super) fn conntrack_check_mark(&self) -> u32 {
        if self.wanted.table == TABLE {
            MARK
        } else {
            jhash(self.wanted.table.as_bytes(), MARK)
        }
    }

    /// Whether conntrack tracks the packets of any service.
    pub(super) fn uses_conntrack(&self) -> bool {
        let tracks_clients = || self.datagrams_tracked() || self.tracks_ipvs_segments();
        self.tracked || (self.has_ipvs_replies() && tracks_clients())
    }

    /// Builds the sets that tell which ports are not tracked.
    pub(super) fn untracked_set(&self) -> impl Iterator<Item = Set> {
        let sets = [
            self.untracked_ports_set(),
            self.tracked_datagrams_set(),
            self.ipvs_ports_set(),
        ];
        sets.into_iter().flatten()
    }

    fn untracked_ports_set(&self) -> Option<Set> {
        let ports = self.untracked_ports();
        if !self.uses_conntrack() || ports.is_empty() {
            return None;
        }

        let why = "Ports of services whose packets are not tracked.";
        Some(fixed(
            UNTRACKED,
            KeyType::ProtocolPort,
            self.port_keys(KeyType::ProtocolPort, ports),
            "ports that are not tracked",
            why,
        ))
    }

    /// Builds the chain that runs after conntrack. It exists only while slices are moving.
    pub(super) fn connections(&self) -> Option<Chain> {
        let is_needed = (self.tracked && self.wanted.just_moved) || self.wanted.moves_connections();
        if !is_needed {
            return None;
        }

        let is_marked = is(Expr::Mark, Value::Number(self.conntrack_check_mark()));
        let mut rules = Vec::from_iter(self.drop_returned_segments());
        rules.push(rule(
            "Table netdev sets this mark only for slices that are moving.",
            "marked during a handover",
            vec![is_marked, goto(KNOWN)],
        ));

        Some(hooked(
            "connections",
            HookPoint::Prerouting.with_priority(AFTER_CONNTRACK),
            "checks the packets that were marked during a handover",
            "Directly after conntrack, which has looked up the connection.",
            rules,
        ))
    }

    /// Returns the rule for a local client's segments that a peer relays back, because their slice
    /// is moving here. The IPv4 stack rejects its own source address by itself.
    fn drop_returned_segments(&self) -> Option<Rule> {
        if self.vips6.is_empty() {
            return None;
        }

        Some(rule(
            "Conntrack knows this connection, but only its client is here, so this host would \
             reset it.",
            "a local client's segment, relayed back",
            vec![
                V6.match_vip(),
                is(Expr::L4Proto, TCP),
                is(Expr::InputName, Value::Name(self.wanted.interface.clone())),
                is(Expr::SourceType, OWN_ADDRESS),
                drop(),
            ],
        ))
    }

    /// Builds the chain that checks whether a marked packet's connection is known. It always
    /// exists, because its rules keep conntrack active, and conntrack must know a connection before
    /// its slice moves.
    ///
    /// A segment of an unknown connection creates no conntrack entry, regardless of
    /// `nf_conntrack_tcp_loose`.
    pub(super) fn known_connections_chain(&self) -> Chain {
        let mut rules = vec![
            rule(
                "A SYN belongs to the new owner. Conntrack has now forgotten any closed \
                 connection from the same port.",
                "opened on the new owner",
                vec![Statement::TcpSyn, Statement::Counter, drop()],
            ),
            rule(
                "Conntrack also knows the connections of this host's guests to other hosts.",
                "a guest's packet, relayed back",
                vec![Statement::HasLabel(Label::ServedElsewhere), drop()],
            ),
            rule(
                "An established connection, or an ICMP error about one. A connection that is only \
                 half open here may be established on another host, and this host would reset it.",
                "connection on this host",
                vec![
                    Statement::CtEstablished,
                    Statement::Assured,
                    Statement::SetMark(0),
                    accept(),
                ],
            ),
            rule(
                "This host opened the connection, as an FTP server does for a transfer, so no \
                 other host can have it.",
                "connection opened on this host",
                vec![
                    Statement::CtEstablished,
                    Statement::CtReply,
                    Statement::SetMark(0),
                    accept(),
                ],
            ),
        ];
        rules.extend(self.known_session_rules());

        rules.push(rule(
            "The connection may be on another host. A packet that is dropped here leaves no \
             conntrack entry.",
            "connection unknown on this host",
            vec![Statement::Counter, drop()],
        ));

        chain(
            KNOWN,
            "accepts only packets of connections on this host",
            "Packets of slices that are moving.",
            rules,
        )
    }

    /// Returns one rule for each protocol in which any service has sessions.
    fn known_session_rules(&self) -> Vec<Rule> {
        let mut sessions: Vec<Statement> = Vec::new();
        for protocol in self.all().flat_map(Self::match_session_protocols) {
            if !sessions.contains(&protocol) {
                sessions.push(protocol);
            }
        }

        // Sessions have no handshake, so they do not need to be assured.
        let rules = sessions.into_iter().map(|protocol| {
            rule(
                "A session to which this host has replied.",
                "session on this host",
                vec![
                    protocol,
                    Statement::CtEstablished,
                    Statement::SetMark(0),
                    accept(),
                ],
            )
        });
        rules.collect()
    }

    /// Returns the rules that exempt incoming packets from conntrack. A separate chain would be
    /// more expensive.
    pub(super) fn untracked_in(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        if self.uses_conntrack() {
            rules.extend(self.untracked(Direction::Incoming));
            rules.extend(self.untracked_probes());
        } else if self.has_ipvs_replies() {
            for version in self.versions() {
                let why = "Conntrack is only needed for the real servers' own connections. IPVS \
                           tracks those of clients.";
                rules.push(rule(why, "", vec![version.match_vip(), Statement::NoTrack]));
            }
        }

        rules.extend(self.untracked_replies());
        rules
    }

    /// Returns the rules that keep a firewall from changing how delivery probes are tracked.
    fn untracked_probes(&self) -> Vec<Rule> {
        match &self.wanted.probes {
            Some(probes) if self.tracks_datagrams_only_for_firewall() => {
                let why = "Like gossip, delivery probes must get past a full conntrack table.";
                self.for_probes(probes.port, why, |_| Statement::NoTrack)
            }
            _ => Vec::new(),
        }
    }

    /// Builds the output chain, and the chains that it and [`Self::untracked_in`] jump to.
    pub(super) fn untracked_out(&self) -> Vec<Chain> {
        if !self.uses_conntrack() {
            return Vec::new();
        }

        let to_loopback = is(Expr::OutputName, Value::Name(LOOPBACK.into()));
        let mut rules = Vec::new();
        for version in self.versions() {
            rules.push(rule(
                "Health checks, and replies to local clients.",
                "",
                join(
                    self.prefilter_from_vip(&version),
                    [to_loopback.clone(), goto(LOCAL)],
                ),
            ));
        }
        rules.extend(self.untracked(Direction::Outgoing));

        let mut chains = self.unlisted_datagram_chains();
        chains.push(hooked(
            "untracked_out",
            HookPoint::Output.with_priority(RAW),
            "exempts outgoing packets from conntrack",
            "Exempts outgoing packets from connection tracking.",
            rules,
        ));
        chains
    }

    /// Builds the chain for packets that this host sends to itself. Both directions of a flow must
    /// be treated alike, or the host's NAT rules would translate only one. A request from the
    /// host's own address is tracked, so its reply must be too.
    pub(super) fn untracked_local(&self) -> Option<Chain> {
        if !self.uses_conntrack() {
            return None;
        }

        let mut rules = Vec::new();
        if !self.datagrams_tracked() {
            for version in self.versions() {
                let statements = vec![
                    version.match_from_vip(),
                    version.match_vip(),
                    is(Expr::L4Proto, UDP),
                    Statement::NoTrack,
                ];
                rules.push(rule(
                    "A UDP health check from a VIP is untracked, like the packets of clients.",
                    "",
                    statements,
                ));
            }
        }

        let why =
            "Packets that this host sends to itself. All others stay tracked, in both directions.";
        Some(chain(LOCAL, "tracking of local packets", why, rules))
    }

    /// Whether the datagrams of any service are tracked. If so, all datagrams are tracked except
    /// those on the other services' ports, because a reply that has yet to be translated can come
    /// from any port.
    fn datagrams_tracked(&self) -> bool {
        self.all().any(|service| self.tracks_datagrams_of(service))
    }

    /// Whether datagrams are tracked, but none would be without the host's firewall.
    pub(super) fn tracks_datagrams_only_for_firewall(&self) -> bool {
        self.datagrams_tracked() && self.all().all(|service| !service.datagrams_tracked)
    }

    pub(super) fn tracks_datagrams_of(&self, service: &Service) -> bool {
        service.tracks_datagrams(self.wanted.host_firewall)
    }

    /// Returns the ports that must be exempted from conntrack individually.
    fn untracked_ports(&self) -> Vec<(Protocol, PortRange)> {
        self.exempt_ports(|service, protocol| self.is_exempt_by_port(service, protocol))
    }

    /// Returns the listed ports that are exempt on all VIPs.
    pub(super) fn exempt_ports(
        &self,
        is_exempt: impl Fn(&Service, Protocol) -> bool,
    ) -> Vec<(Protocol, PortRange)> {
        let mut listed = Vec::new();
        for service in self.services_with_ports() {
            for (protocol, ports) in service.listed_ports() {
                listed.push((protocol, ports, service));
            }
        }

        overlay(listed)
            .into_iter()
            .filter(|(protocol, _, services)| {
                self.is_exempt_on_all_vips(services, |service| is_exempt(service, *protocol))
            })
            .map(|(protocol, ports, _)| (protocol, ports))
            .collect()
    }

    /// Whether a port that these services list is exempt. If a tracked service has the same port on
    /// a different VIP, all packets for that port stay tracked.
    fn is_exempt_on_all_vips(
        &self,
        services: &[&Service],
        is_exempt: impl Fn(&Service) -> bool,
    ) -> bool {
        let mut on_some_vips = services.iter().filter(|service| !service.vips.is_empty());

        services.iter().any(|service| is_exempt(service))
            && on_some_vips.all(|service| is_exempt(service) && is_exempt(&self.catch_all))
    }

    /// Whether a service's packets are untracked although others of the same protocol are tracked.
    fn is_exempt_by_port(&self, service: &Service, protocol: Protocol) -> bool {
        match protocol {
            Protocol::Tcp => !service.tracks_segments(self.wanted.host_firewall),
            Protocol::Udp => self.datagrams_tracked() && !self.tracks_datagrams_of(service),
        }
    }

    /// Builds the `notrack` rules. ICMP stays tracked, so that conntrack can match errors to their
    /// connections. Every packet on the host hits these rules, so where possible each starts with a
    /// match that the kernel evaluates inline.
    fn untracked(&self, direction: Direction) -> Vec<Rule> {
        let mut rules = Vec::new();
        for version in self.versions() {
            rules.extend(self.untracked_vip_traffic(direction, &version));
            rules.extend(self.exempt_unlisted_datagrams(direction, &version));
        }
        if let Some(gossip) = self.wanted.gossip {
            rules.push(untracked_gossip(direction, gossip));
        }
        rules
    }

    fn untracked_vip_traffic(&self, direction: Direction, version: &IpTerms) -> Vec<Rule> {
        let prefilter = match direction {
            Direction::Incoming => self.prefilter_to_vip(version),
            Direction::Outgoing => self.prefilter_from_vip(version),
        };
        let is_vip = self.match_vip_in(direction.local_address(version), version);

        let mut rules = Vec::new();
        if !self.untracked_ports().is_empty() {
            let exempt = [
                is_vip.clone(),
                is_in(direction.protocol_and_local_port(), UNTRACKED),
                Statement::NoTrack,
            ];
            rules.push(rule(
                "A service that is not tracked.",
                "",
                join(prefilter.clone(), exempt),
            ));
        }

        if !self.datagrams_tracked() {
            let mut statements = join(prefilter, neither_tcp_nor_icmp(version));
            // The pre-filter has compared the whole address of a single IPv4 VIP.
            if !version.is_v4 || self.vips4.len() > 1 {
                statements.push(is_vip);
            }
            statements.push(Statement::NoTrack);
            rules.push(rule("Neither TCP nor ICMP.", "", statements));
        }
        rules
    }

    /// Matches if `field` holds a VIP. A single VIP needs no set lookup.
    fn match_vip_in(&self, field: Field, version: &IpTerms) -> Statement {
        let only_vip = if version.is_v4 {
            self.only_vip(&self.vips4).map(Value::Ipv4)
        } else {
            self.only_vip(&self.vips6).map(Value::Ipv6)
        };
        match only_vip {
            Some(vip) => is(field, vip),
            None => is_in(field, version.vips),
        }
    }
}

fn untracked_gossip(direction: Direction, gossip: SocketAddr) -> Rule {
    let is_gossip_address = match gossip.ip() {
        IpAddr::V4(address) => is(direction.local_address(&V4), Value::Ipv4(address)),
        IpAddr::V6(address) => is(direction.local_address(&V6), Value::Ipv6(address)),
    };

    let mut statements = vec![
        is(direction.local_port(), Value::Number2(gossip.port())),
        is(Expr::L4Proto, UDP),
        is_gossip_address,
    ];
    if let Direction::Outgoing = direction {
        statements.push(is_not(Expr::OutputName, Value::Name(LOOPBACK.into())));
    }
    statements.push(Statement::NoTrack);

    rule(
        "Gossip is untracked, so that a full conntrack table does not cut this host off \
         from the others.",
        "gossip",
        statements,
    )
}

pub(super) fn neither_tcp_nor_icmp(version: &IpTerms) -> Vec<Statement> {
    if !version.is_v4 {
        return vec![
            is_not(Expr::L4Proto, TCP),
            is_not(Expr::L4Proto, version.icmp.clone()),
        ];
    }

    vec![
        is_not(IP4_PROTOCOL, Value::Raw(vec![Protocol::Tcp.number()])),
        is_not(IP4_PROTOCOL, Value::Raw(vec![IPPROTO_ICMP])),
        version.match_header(),
    ]
}
