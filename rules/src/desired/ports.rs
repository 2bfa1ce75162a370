//! Port-based rules, needed for multiple services with their own slices and for affinity by client
//! port.
//!
//! A single service that hashes only addresses needs none of these rules. With several services, a
//! single port lookup runs first, however many there are, and jumps to the chain for that port's
//! services. Packets that do not match in that chain return and are handled by the catch-all
//! service.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    PORTS, Plan, Service, VIPS4_RAW, VIPS6, WITH_PORTS, chain, drop_unmapped_slice,
    fields::*,
    goto,
    port_services::PortServices,
    rule,
    sets::{capacity_for, fixed},
};
use crate::model::*;

/// The source and destination ports together. The kernel loads and compares four-byte fields
/// fastest.
const BOTH_PORTS: RawField = RawField {
    base: Base::Transport,
    offset: 0,
    len: 4,
};
/// The destination port, masked out of the pair.
const DESTINATION: Expr = Expr::Bits4(BOTH_PORTS, 0xffff);
/// The IPv4 identification and fragment fields, masked to the More Fragments flag and the offset.
const IP4_FRAGMENT: Expr = Expr::Bits4(
    RawField {
        base: Base::Network,
        offset: 4,
        len: 4,
    },
    0x3fff,
);

const QUOTED_FIRST: RawField = RawField {
    base: Base::Transport,
    offset: 8,
    len: 1,
};
const QUOTED_OFFSET: Expr = Expr::Bits(
    RawField {
        base: Base::Transport,
        offset: 14,
        len: 2,
    },
    0x1fff,
);

/// The protocols that a rule applies to.
#[derive(Clone, Copy)]
enum ProtocolMatch {
    Protocol(Protocol),
    /// All protocols that have ports.
    WithPorts,
}

impl ProtocolMatch {
    /// Matches if `field` holds one of these protocols.
    fn matches(self, field: Expr) -> Statement {
        match self {
            Self::Protocol(protocol) => Statement::Compare(field, Op::Eq, named(protocol)),
            Self::WithPorts => Statement::In(field, WITH_PORTS.into()),
        }
    }

    /// Matches these protocols in an IPv4 header without options.
    fn matches_plain4(self) -> Statement {
        match self {
            Self::Protocol(protocol) => is_raw(IP4_PROTOCOL, protocol),
            Self::WithPorts => self.matches(Expr::L4Proto),
        }
    }
}

fn named(protocol: Protocol) -> Value {
    Value::Named(protocol.number(), protocol.name())
}

fn is_raw(field: RawField, protocol: Protocol) -> Statement {
    has(field, &[protocol.number()])
}

/// Matches packets in which `field` equals `bytes`.
pub(super) fn has(field: RawField, bytes: &[u8]) -> Statement {
    Statement::Compare(Expr::Raw(field), Op::Eq, Value::Raw(bytes.to_vec()))
}

impl Plan<'_> {
    /// Returns the VIP if there is exactly one of this IP version. A comparison is cheaper than a
    /// set lookup, and the saving offsets the cost of the counter and most of the port lookup.
    pub(super) fn only_vip<T: Copy + Ord>(&self, vips: &BTreeSet<T>) -> Option<T> {
        vips.first().copied().filter(|_| vips.len() == 1)
    }

    /// Matches IPv4 packets without options that are addressed to a VIP.
    pub(super) fn match_vip4(&self) -> Statement {
        match self.only_vip(&self.vips4) {
            Some(vip) => has(IP4_DADDR, &vip.octets()),
            None => Statement::In(Expr::Raw(IP4_DADDR), VIPS4_RAW.into()),
        }
    }

    /// Returns a pre-filter that matches every IPv4 packet to the only VIP, and few other packets.
    /// It is cheaper than checking the IP version first.
    pub(super) fn prefilter_to_vip4(&self) -> Option<Statement> {
        self.only_vip(&self.vips4).map(|_| self.match_vip4())
    }

    /// Returns a pre-filter for IPv6 packets to the only VIP, which compares the last bytes of the
    /// address.
    pub(super) fn prefilter_to_vip6(&self) -> Option<Statement> {
        self.only_vip(&self.vips6)
            .map(|vip| has(IP6_DADDR_END, &vip.octets()[12..]))
    }

    /// Returns a pre-filter for IPv4 packets from the only VIP.
    pub(super) fn prefilter_from_vip4(&self) -> Option<Statement> {
        self.only_vip(&self.vips4)
            .map(|vip| has(IP4_SADDR, &vip.octets()))
    }

    /// Returns a pre-filter for IPv6 packets from the only VIP.
    pub(super) fn prefilter_from_vip6(&self) -> Option<Statement> {
        self.only_vip(&self.vips6)
            .map(|vip| has(IP6_SADDR_END, &vip.octets()[12..]))
    }

    /// Matches IPv6 packets addressed to a VIP.
    pub(super) fn match_vip6(&self) -> Statement {
        let daddr = Expr::Field(Field::Ip6Daddr);
        match self.only_vip(&self.vips6) {
            Some(vip) => Statement::Compare(daddr, Op::Eq, Value::Ipv6(vip)),
            None => Statement::In(daddr, VIPS6.into()),
        }
    }

    /// Matches packets without options or extension headers that are addressed to one of the
    /// service's VIPs.
    fn is_plain_for(&self, service: &Service, is_ip4: bool) -> Option<Statement> {
        match (service.vips.is_empty(), is_ip4) {
            (false, _) => self.match_service_vip(service, is_ip4),
            (true, true) => Some(self.match_vip4()),
            (true, false) => Some(self.match_vip6()),
        }
    }

    /// Returns the port rules that run before the fast path.
    pub(super) fn ports_first(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        if self.by_port().any(|service| !service.matches_all_ports()) {
            rules.push(rule(
                "Find the service by the port, for any protocol. Packets that do not match return \
                 from its chain.",
                "select the service by port",
                vec![Statement::Vmap(DESTINATION, PORTS.into())],
            ));
        }
        rules.extend(self.by_protocol());
        if self.rest.hashes_port() {
            rules.extend(self.slice_lookups([(ProtocolMatch::WithPorts, &self.rest)].into_iter()));
        }
        rules
    }

    /// Returns the rules for protocols without ports, for the services that accept them.
    fn by_protocol(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        for service in self.by_port() {
            for &(number, name) in &service.portless {
                let is_this = Statement::Compare(Expr::L4Proto, Op::Eq, Value::Named(number, name));
                let goes = |is_for| {
                    let comment = "select the service by protocol";
                    rule(
                        "A protocol without ports.",
                        comment,
                        vec![is_this.clone(), is_for, goto(&service.chain())],
                    )
                };
                rules.extend(
                    [true, false]
                        .into_iter()
                        .filter_map(|is_ip4| self.match_service_vip(service, is_ip4))
                        .map(goes),
                );
            }
        }
        rules
    }

    /// Returns the rules that look up the client's slice for packets with ports. The common case,
    /// packets without options or extension headers, comes first.
    fn slice_lookups<'s>(
        &self,
        of: impl Iterator<Item = (ProtocolMatch, &'s Service)> + Clone,
    ) -> Vec<Rule> {
        let mut rules = Vec::new();
        if !self.vips4.is_empty() {
            rules.extend(of.clone().filter_map(|(which, service)| {
                let is_for = self.is_plain_for(service, true)?;
                Some(rule(
                    "IPv4 without options (0x45), for a VIP (daddr), not a fragment, hashed by \
                     the client (saddr).",
                    "fast path: look up the slice by source",
                    self.slice_lookup_for(
                        service,
                        vec![
                            has(IP4_FIRST, &[IP4_PLAIN]),
                            which.matches_plain4(),
                            is_for,
                            Statement::Compare(IP4_FRAGMENT, Op::Eq, Value::Zero4),
                        ],
                        PLAIN4.with_port(service.affinity),
                    ),
                ))
            }));
        }
        if !self.vips6.is_empty() {
            rules.extend(of.clone().filter_map(|(which, service)| {
                let is_for = self.is_plain_for(service, false)?;
                Some(rule(
                    "The same for IPv6 without extension headers, which excludes fragments.",
                    "fast path: look up the slice by source",
                    self.slice_lookup_for(
                        service,
                        vec![which.matches(Expr::Field(Field::Ip6NextHeader)), is_for],
                        SOURCE6.with_port(service.affinity),
                    ),
                ))
            }));
        }
        for (is_ip4, whole) in [(true, UNFRAGMENTED4), (false, UNFRAGMENTED6)] {
            rules.extend(of.clone().filter_map(|(which, service)| {
                let is_for = self.match_service_vip(service, is_ip4)?;
                Some(rule(
                    "With options or extension headers.",
                    "not fragmented",
                    vec![
                        is_for,
                        which.matches(Expr::L4Proto),
                        whole.clone(),
                        goto(&service.chain()),
                    ],
                ))
            }));
        }
        rules
    }

    /// Returns the rules that dispatch the ICMP errors matched by `error`, based on the packet they
    /// quote.
    pub(super) fn by_quoted_port(&self, error: &[Statement], quoted: QuotedPort) -> Vec<Rule> {
        let readable = || {
            let mut statements = error.to_vec();
            if quoted.is_ip4 {
                statements.extend([
                    has(QUOTED_FIRST, &[IP4_PLAIN]),
                    Statement::Compare(QUOTED_OFFSET, Op::Eq, Value::Zero),
                ]);
            }
            statements
        };
        let mut rules = Vec::new();
        if self.by_port().any(|service| !service.matches_all_ports()) {
            let quoted = Statement::Vmap(
                Expr::RawPair(quoted.protocol, quoted.port),
                quoted.map.into(),
            );
            rules.push(rule(
                "An ICMP error belongs to the service that has the source port of the quoted \
                 packet.",
                "ICMP error: select the service by the quoted port",
                readable().into_iter().chain([quoted]).collect(),
            ));
        }
        for service in self.by_port() {
            let Some(is_for) = self.match_service_vip(service, quoted.is_ip4) else {
                continue;
            };
            rules.extend(service.portless.iter().map(|(number, _)| {
                let is_this = has(quoted.protocol, &[*number]);
                let errors = [is_this, is_for.clone(), goto(&service.errors_chain())];
                rule(
                    "An error about a packet without ports.",
                    "",
                    readable().into_iter().chain(errors).collect(),
                )
            }));
        }
        if self.rest.hashes_port() {
            rules.extend([Protocol::Udp, Protocol::Tcp].map(|protocol| {
                let errors = [
                    is_raw(quoted.protocol, protocol),
                    goto(&self.rest.errors_chain()),
                ];
                rule(
                    "An error about a packet with ports.",
                    "",
                    readable().into_iter().chain(errors).collect(),
                )
            }));
        }
        rules
    }

    /// Builds the maps from ports to chains, and the set of protocols that have ports.
    pub(super) fn port_maps(&self) -> Vec<Set> {
        let mut sets = Vec::new();
        let having = self.port_services();
        if !having.is_empty() {
            let jump = |(port, having): (&u16, &PortServices<'_>)| {
                let [high, low] = port.to_be_bytes();
                (
                    Key::Raw(vec![0, 0, high, low]),
                    Verdict::Jump(having.chain()),
                )
            };
            sets.push(verdicts(
                PORTS,
                KeyType::Raw(BOTH_PORTS),
                (
                    "ports of services, in hexadecimal",
                    "The services of each port.",
                ),
                having.iter().map(jump).collect(),
            ));
        }
        for (quoted, there) in [
            (QUOTED_PORT4, !self.vips4.is_empty()),
            (QUOTED_PORT6, !self.vips6.is_empty()),
        ] {
            let mut elements = Vec::new();
            for (port, having) in having.iter().filter(|_| there) {
                for protocol in [Protocol::Udp, Protocol::Tcp] {
                    let key = Key::RawPair(vec![protocol.number()], port.to_be_bytes().to_vec());
                    let to = match having.sole_service(protocol) {
                        Some(service) => Verdict::Goto(service.errors_chain()),
                        None if having.for_protocol(protocol).is_empty() => continue,
                        None => Verdict::Jump(having.errors_chain(protocol)),
                    };
                    elements.push((key, to));
                }
            }
            if !elements.is_empty() {
                let why = "The same for packets that ICMP errors quote: protocol and source port \
                           as raw bytes.";
                let comment = "the same for quoted packets, as raw bytes";
                let key = KeyType::RawPair(quoted.protocol, quoted.port);
                sets.push(verdicts(quoted.map, key, (comment, why), elements));
            }
        }
        if self.rest.hashes_port() {
            let protocols =
                [Protocol::Tcp, Protocol::Udp].map(|p| Key::Named(p.number(), p.name()));
            let why = "Protocols that have ports.";
            sets.push(fixed(
                WITH_PORTS,
                KeyType::Protocol,
                protocols.to_vec(),
                "protocols with ports",
                why,
            ));
        }
        sets
    }

    /// Builds the chains that the port map jumps to.
    pub(super) fn port_chains(&self) -> Vec<Chain> {
        let having: BTreeMap<String, PortServices<'_>> = self
            .port_services()
            .into_values()
            .map(|having| (having.chain(), having))
            .collect();
        let mut chains = Vec::new();
        for (name, having) in &having {
            let why = "Packets for the ports of these services. Fragments, other protocols and \
                       other addresses return.";
            let each = having
                .all_services()
                .into_iter()
                .map(|(protocol, s)| (ProtocolMatch::Protocol(protocol), s));
            chains.push(chain(
                name,
                "by a port of a service",
                why,
                self.slice_lookups(each),
            ));
        }
        for having in having.values() {
            for protocol in [Protocol::Udp, Protocol::Tcp] {
                if having.sole_service(protocol).is_none()
                    && !having.for_protocol(protocol).is_empty()
                {
                    let why = "ICMP errors about a port that several services use, or that a \
                               service uses on only some VIPs.";
                    let rules = self.errors_by_address(having, protocol);
                    chains.push(chain(
                        &having.errors_chain(protocol),
                        "errors, by the address of a service",
                        why,
                        rules,
                    ));
                }
            }
        }
        chains
    }

    /// Builds the chains that look up the slice of packets whose service is already known.
    pub(super) fn services(&self) -> Vec<Chain> {
        let looks =
            |service: &Service, of4: Client, of6: Client, comment: &str, probes: Vec<Rule>| {
                let mut rules = probes;
                for (there, protocol, of) in [
                    (!self.vips4.is_empty(), IP, of4),
                    (!self.vips6.is_empty(), IP6, of6),
                ] {
                    if there {
                        let is_this = Statement::Compare(Expr::Protocol, Op::Eq, protocol);
                        let lookup = self.slice_lookup_for(
                            service,
                            vec![is_this],
                            of.with_port(service.affinity),
                        );
                        rules.push(rule("Hash the client's address.", comment, lookup));
                    }
                }
                rules.push(drop_unmapped_slice());
                rules
            };
        let chains = |service: &Service| {
            // Delivery probes traverse this chain if the service covers all ports of a VIP, or is a
            // catch-all service that hashes ports.
            let all = service.ports.is_none() || service.matches_all_ports();
            let sources = self.versions().map(|of| {
                if of.is_v4 {
                    Field::IpSaddr
                } else {
                    Field::Ip6Saddr
                }
            });
            // The relay test also uses the ports of services.
            let probes = sources
                .flat_map(|from| {
                    if all {
                        self.probe_rules(from)
                    } else {
                        self.relay_test_rules(from)
                    }
                })
                .collect();
            [
                chain(
                    &service.chain(),
                    "slices of a service",
                    "Slow path for this service.",
                    looks(
                        service,
                        SOURCE4,
                        SOURCE6,
                        "look up the slice by source",
                        probes,
                    ),
                ),
                chain(
                    &service.errors_chain(),
                    "slices of a service, of errors",
                    "ICMP errors about this service's packets.",
                    looks(
                        service,
                        QUOTED4_CLIENT,
                        QUOTED6_CLIENT,
                        "ICMP error: look up the slice by the quoted destination",
                        Vec::new(),
                    ),
                ),
            ]
        };
        let rest = Some(&self.rest).filter(|rest| rest.hashes_port());
        self.by_port().chain(rest).flat_map(chains).collect()
    }
}

/// Builds a static verdict map.
pub(super) fn verdicts(
    name: &str,
    key: KeyType,
    (comment, why): (&str, &str),
    of: Vec<(Key, Verdict)>,
) -> Set {
    let element = |(key, verdict)| Element {
        key,
        timeout: None,
        data: Some(Data::Verdict(verdict)),
    };
    Set {
        name: name.into(),
        key,
        size: Some(capacity_for(of.len())),
        timeout: Timeout::Never,
        data: Some(DataType::Verdict),
        filled: ElementSource::ByCommits,
        comment: comment.into(),
        why: why.into(),
        elements: of.into_iter().map(element).collect(),
    }
}
