//! Port-based rules, needed for multiple services with their own slices and for affinity by client
//! port.
//!
//! A single service that hashes only addresses needs none of these rules. With several services, a
//! single port lookup runs first, however many there are (but see `desired::ranges`), and jumps to the chain for that port's
//! services. Packets that do not match in that chain return and are handled by the catch-all
//! service.

use std::collections::{BTreeMap, BTreeSet};

use super::port_services::PortServices;
use crate::desired::terms::fields::*;
use crate::desired::terms::ip::{IpTerms, V4, V6};
use crate::desired::terms::quotes::Quote;
use crate::desired::terms::sets::{capacity_for, fixed};
use crate::desired::{
    FastLookup, PORTS, Plan, Service, SlowLookup, Source, VIPS4_RAW, VIPS6, WITH_PORTS, chain,
    drop_unmapped_slice, goto, is, is_in, join, rule,
};
use crate::model::*;

/// The source and destination ports together. The kernel loads and compares four-byte fields
/// fastest.
pub(crate) const BOTH_PORTS: RawField = RawField {
    base: Base::Transport,
    offset: 0,
    len: 4,
};
/// The destination port, masked out of the pair.
pub(crate) const DESTINATION: Expr = Expr::Masked32(BOTH_PORTS, 0xffff);
/// The IPv4 identification and fragment fields, masked to the More Fragments flag and the offset.
pub(crate) const IP4_FRAGMENT: Expr = Expr::Masked32(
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
const QUOTED_OFFSET: Expr = Expr::Masked16(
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
            Self::Protocol(protocol) => is(field, named(protocol)),
            Self::WithPorts => is_in(field, WITH_PORTS),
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
pub(crate) fn has(field: RawField, bytes: &[u8]) -> Statement {
    is(field, Value::Raw(bytes.to_vec()))
}

impl Plan<'_> {
    /// Returns the VIP if there is exactly one of this IP version. A comparison is cheaper than a
    /// set lookup, and the saving offsets the cost of the counter and most of the port lookup.
    pub(crate) fn only_vip<T: Copy + Ord>(&self, vips: &BTreeSet<T>) -> Option<T> {
        if vips.len() == 1 {
            vips.first().copied()
        } else {
            None
        }
    }

    /// Matches IPv4 packets without options that are addressed to a VIP.
    pub(crate) fn match_vip4(&self) -> Statement {
        match self.only_vip(&self.vips4) {
            Some(vip) => has(IP4_DADDR, &vip.octets()),
            None => is_in(IP4_DADDR, VIPS4_RAW),
        }
    }

    /// Matches IPv6 packets addressed to a VIP.
    pub(crate) fn match_vip6(&self) -> Statement {
        let daddr = Expr::Field(Field::Ip6Daddr);
        match self.only_vip(&self.vips6) {
            Some(vip) => is(daddr, Value::Ipv6(vip)),
            None => is_in(daddr, VIPS6),
        }
    }

    /// Matches packets without options or extension headers that are addressed to one of the
    /// service's VIPs.
    fn match_plain_vip(&self, service: &Service, version: &IpTerms) -> Option<Statement> {
        if !service.vips.is_empty() {
            self.match_service_vip(service, version)
        } else if version.is_v4 {
            Some(self.match_vip4())
        } else {
            Some(self.match_vip6())
        }
    }

    /// Returns the port rules that run before the fast path.
    pub(crate) fn ports_first(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        if self
            .services_with_ports()
            .any(|service| !service.matches_all_ports())
        {
            rules.push(rule(
                "Find the service by the port, for any protocol. Packets that do not match return \
                 from its chain.",
                "select the service by port",
                vec![Statement::Vmap(DESTINATION, PORTS.into())],
            ));
        }

        rules.extend(self.by_protocol());
        if self.catch_all.hashes_port() {
            rules.extend(self.slice_lookups(&[(ProtocolMatch::WithPorts, &self.catch_all)]));
        }
        rules
    }

    /// Returns the rules for protocols without ports, for the services that accept them.
    fn by_protocol(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        for service in self.services_with_ports() {
            for &(number, name) in &service.portless {
                let is_protocol = is(Expr::L4Proto, Value::Named(number, name));
                for to_vip in self.service_vip_matches(service) {
                    let comment = "select the service by protocol";
                    rules.push(rule(
                        "A protocol without ports.",
                        comment,
                        vec![is_protocol.clone(), to_vip, goto(&service.chain())],
                    ));
                }
            }
        }
        rules
    }

    /// Returns the rules that look up the client's slice for packets with ports. The common case,
    /// packets without options or extension headers, comes first.
    fn slice_lookups(&self, services: &[(ProtocolMatch, &Service)]) -> Vec<Rule> {
        let mut fast = Vec::new();
        if !self.vips4.is_empty() {
            for &(protocols, service) in services {
                fast.extend(self.fast_port_lookup4(protocols, service));
            }
        }
        if !self.vips6.is_empty() {
            for &(protocols, service) in services {
                fast.extend(self.fast_port_lookup6(protocols, service));
            }
        }

        let mut rules = self.fast_lookups(fast);
        for version in self.versions() {
            for &(protocols, service) in services {
                let Some(to_vip) = self.match_service_vip(service, &version) else {
                    continue;
                };
                rules.push(rule(
                    "With options or extension headers.",
                    "not fragmented",
                    vec![
                        to_vip,
                        protocols.matches(Expr::L4Proto),
                        version.unfragmented.clone(),
                        goto(&service.chain()),
                    ],
                ));
            }
        }
        rules
    }

    fn fast_port_lookup4<'a>(
        &self,
        protocols: ProtocolMatch,
        service: &'a Service,
    ) -> Option<FastLookup<'a>> {
        let matching = vec![
            has(IP4_FIRST, &[IP4_PLAIN]),
            protocols.matches_plain4(),
            self.match_plain_vip(service, &V4)?,
            is(IP4_FRAGMENT, Value::Zero4),
        ];
        Some(FastLookup {
            why: "IPv4 without options (0x45), for a VIP (daddr), not a fragment, hashed by the \
                  client (saddr).",
            comment: "fast path: look up the slice by source",
            matching,
            service,
            source: Source::with_port(&V4),
        })
    }

    fn fast_port_lookup6<'a>(
        &self,
        protocols: ProtocolMatch,
        service: &'a Service,
    ) -> Option<FastLookup<'a>> {
        let matching = vec![
            protocols.matches(Expr::Field(Field::Ip6NextHeader)),
            self.match_plain_vip(service, &V6)?,
        ];
        Some(FastLookup {
            why: "The same for IPv6 without extension headers, which excludes fragments.",
            comment: "fast path: look up the slice by source",
            matching,
            service,
            source: Source::with_port(&V6),
        })
    }

    /// Returns the rules that dispatch the ICMP errors matched by `error`, based on the packet they
    /// quote.
    pub(crate) fn by_quoted_port(&self, error: &[Statement], version: &IpTerms) -> Vec<Rule> {
        let quotes = version.quotes().into_iter();
        quotes
            .flat_map(|quote| self.quoted_service_rules(error, version, quote))
            .collect()
    }

    /// Returns the rules that find an ICMP error's service from the packet that it quotes, for one
    /// layout of that packet. `error` matches the ICMP errors.
    fn quoted_service_rules(
        &self,
        error: &[Statement],
        version: &IpTerms,
        quote: Quote,
    ) -> Vec<Rule> {
        let quoted = quote.port;
        let mut is_readable_error = join(error.to_vec(), quote.matching);
        // A quoted IPv4 header may have options, or belong to a non-initial fragment.
        if version.is_v4 {
            is_readable_error.extend([
                has(QUOTED_FIRST, &[IP4_PLAIN]),
                is(QUOTED_OFFSET, Value::Zero),
            ]);
        }

        let mut rules = Vec::new();
        if self
            .services_with_ports()
            .any(|service| !service.matches_all_ports())
        {
            let by_port = Statement::Vmap(quoted.expr(), quoted.map.into());
            rules.push(rule(
                "An ICMP error belongs to the service that has the source port of the quoted \
                 packet.",
                "ICMP error: select the service by the quoted port",
                join(is_readable_error.clone(), [by_port]),
            ));
        }

        for service in self.services_with_ports() {
            let Some(to_vip) = self.match_service_vip(service, version) else {
                continue;
            };
            for (number, _) in &service.portless {
                let is_protocol = has(quoted.protocol, &[*number]);
                let errors = [is_protocol, to_vip.clone(), goto(&service.errors_chain())];
                rules.push(rule(
                    "An error about a packet without ports.",
                    "",
                    join(is_readable_error.clone(), errors),
                ));
            }
        }

        if self.catch_all.hashes_port() {
            for protocol in [Protocol::Udp, Protocol::Tcp] {
                let errors = [
                    is_raw(quoted.protocol, protocol),
                    goto(&self.catch_all.errors_chain()),
                ];
                rules.push(rule(
                    "An error about a packet with ports.",
                    "",
                    join(is_readable_error.clone(), errors),
                ));
            }
        }
        rules
    }

    /// Builds the maps from ports to chains, and the set of protocols that have ports.
    pub(crate) fn port_maps(&self) -> Vec<Set> {
        let mut sets = Vec::new();
        let ports = self.port_services();
        if !ports.is_empty() {
            sets.push(self.port_map(&ports));
        }
        for version in self.versions() {
            sets.extend(self.quoted_port_map(&ports, version.quoted_port));
        }

        if self.catch_all.hashes_port() {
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

    /// Builds the chains that the port map jumps to, and those for ICMP errors about a port whose
    /// service also depends on the VIP.
    pub(crate) fn port_chains(&self) -> Vec<Chain> {
        let by_chain: BTreeMap<String, PortServices<'_>> = self
            .port_services()
            .into_iter()
            .map(|(_, services)| (services.chain(), services))
            .collect();

        let mut chains = Vec::new();
        for (name, services) in &by_chain {
            let why = "Packets for the ports of these services. Fragments, other protocols and \
                       other addresses return.";
            let matches: Vec<_> = services
                .all_services()
                .into_iter()
                .map(|(protocol, service)| (ProtocolMatch::Protocol(protocol), service))
                .collect();
            let rules = self.slice_lookups(&matches);
            chains.push(chain(
                name,
                "looks up the slice of packets for a service's port",
                why,
                rules,
            ));
        }

        for services in by_chain.values() {
            for protocol in [Protocol::Udp, Protocol::Tcp] {
                if services.sole_service(protocol).is_none()
                    && !services.for_protocol(protocol).is_empty()
                {
                    let why = "ICMP errors about a port that several services use, or that a \
                               service uses on only some VIPs.";
                    let rules = self.errors_by_address(services, protocol);
                    chains.push(chain(
                        &services.errors_chain(protocol),
                        "selects the service of an ICMP error by the VIP",
                        why,
                        rules,
                    ));
                }
            }
        }
        chains
    }

    /// Builds the chains that look up the slice of packets whose service is already known.
    pub(crate) fn services(&self) -> Vec<Chain> {
        let catch_all = self.catch_all.hashes_port().then_some(&self.catch_all);

        let mut chains = Vec::new();
        for service in self.services_with_ports().chain(catch_all) {
            chains.extend(self.service_chains(service));
            chains.extend(self.service_errors_chains(service));
        }
        chains
    }

    fn service_chains(&self, service: &Service) -> Vec<Chain> {
        // Delivery probes traverse this chain if the service covers all ports of a VIP, or is a
        // catch-all service that hashes ports.
        let gets_probes = service.ports.is_none() || service.matches_all_ports();
        let mut rules = Vec::new();
        for version in self.versions() {
            if gets_probes {
                rules.extend(self.probe_rules(&version));
            } else {
                // The relay test also uses the ports of services.
                rules.extend(self.relay_test_rules(&version));
            }
        }

        let mut chain = chain(
            &service.chain(),
            "slow path of a service's slice lookup",
            "Slow path for this service.",
            rules,
        );
        let why = "Hash the client's address.";
        let comment = "look up the slice by source";

        // All packets of a whole VIP, or of a protocol without ports, come this way.
        if service.matches_all_ports() || !service.portless.is_empty() {
            let lookups = self.versions().map(|version| FastLookup {
                why,
                comment,
                matching: vec![version.match_protocol()],
                service,
                source: Source::with_port(&version),
            });
            chain.rules.extend(self.fast_lookups(lookups));
            chain.rules.push(drop_unmapped_slice());
            return vec![chain];
        }

        let lookups = self.versions().map(|version| SlowLookup {
            why,
            comment,
            matching: vec![version.match_protocol()],
            client: version.source.with_port(service.affinity),
        });
        self.end_with_slow_lookups(chain, service, lookups.collect())
    }

    fn service_errors_chains(&self, service: &Service) -> Vec<Chain> {
        let mut lookups = Vec::new();
        for version in self.versions() {
            for quote in version.hashed_quotes(service.affinity) {
                lookups.push(SlowLookup {
                    why: "Hash the client's address.",
                    comment: "ICMP error: look up the slice by the quoted destination",
                    matching: join([version.match_protocol()], quote.matching),
                    client: quote.client.with_port(service.affinity),
                });
            }
        }

        let errors = chain(
            &service.errors_chain(),
            "looks up the slice of a service's ICMP errors",
            "ICMP errors about this service's packets.",
            Vec::new(),
        );
        self.end_with_slow_lookups(errors, service, lookups)
    }

    /// Builds the map from a destination port to the chain of its services.
    fn port_map(&self, ranges: &[(PortRange, PortServices<'_>)]) -> Set {
        let entries = ranges
            .iter()
            .map(|(ports, services)| (PortScope::Any, *ports, Verdict::Jump(services.chain())));

        let key = KeyType::Raw(BOTH_PORTS);
        let about = (
            "ports of services, in hexadecimal",
            "The services of each port.",
        );
        verdicts(PORTS, key, about, self.port_entries(key, entries))
    }

    /// Builds the map from the port that an ICMP error quotes to a chain, unless it would be empty.
    fn quoted_port_map(
        &self,
        ranges: &[(PortRange, PortServices<'_>)],
        quoted: QuotedPort,
    ) -> Option<Set> {
        let mut entries = Vec::new();
        for (ports, services) in ranges {
            for protocol in [Protocol::Udp, Protocol::Tcp] {
                let verdict = match services.sole_service(protocol) {
                    Some(service) => Verdict::Goto(service.errors_chain()),
                    None if services.for_protocol(protocol).is_empty() => continue,
                    None => Verdict::Jump(services.errors_chain(protocol)),
                };
                entries.push((protocol, *ports, verdict));
            }
        }
        if entries.is_empty() {
            return None;
        }

        let why = "The same for packets that ICMP errors quote: protocol and source port \
                   as raw bytes.";
        let comment = "services by the protocol and port that an ICMP error quotes";
        let key = quoted.key_type();
        let entries = self.port_entries(key, entries);
        Some(verdicts(quoted.map, key, (comment, why), entries))
    }
}

/// Builds a static verdict map.
pub(crate) fn verdicts(
    name: &str,
    key: KeyType,
    (comment, why): (&str, &str),
    entries: Vec<(Key, Verdict)>,
) -> Set {
    Set {
        name: name.into(),
        key,
        size: Some(capacity_for(entries.len())),
        timeout: Timeout::Never,
        data: Some(DataType::Verdict),
        filled: ElementSource::ByCommits,
        comment: comment.into(),
        why: why.into(),
        elements: verdict_elements(entries),
    }
}

pub(crate) fn verdict_elements(entries: Vec<(Key, Verdict)>) -> Vec<Element> {
    entries
        .into_iter()
        .map(|(key, verdict)| Element::with_verdict(key, verdict))
        .collect()
}
