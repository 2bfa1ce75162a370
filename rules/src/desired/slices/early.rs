//! Early takeover: accepts DNS queries in slices that this host does not own, while their owner is in
//! doubt, and makes way for the other hosts while this host's own port is closed.
//!
//! A slice that is affected leaves the map `settled`, so the packets of all other slices pass no
//! further rule. Its state stays as it is, and still decides about everything but queries. A starting
//! agent reads only the states, and so never inherits an early takeover. The sets have no `goto`, so
//! Linux 6.1 validates nothing when they change.
//!
//! Only the fast lookups lead here. A query with IPv4 options or IPv6 extension headers may
//! therefore be left to its owner.

use std::collections::{BTreeMap, BTreeSet};

use crate::desired::nameservers::{
    HEADER_LEN, Opcode, is_for_nameserver, is_request, quoted_client, quoted_port, quotes_request,
};
use crate::desired::relay::chains::{back, from_peer};
use crate::desired::terms::ip::{IpTerms, V4};
use crate::desired::terms::sets::fixed;
use crate::desired::{
    DELIVERED, PACKET_HOST, Plan, Service, chain, drop, goto, is_in, is_not, join, jump, rule,
};
use crate::model::*;

/// Name prefix of the set of slices that are answered early, and of the chains that consult it.
pub(super) const EARLY: &str = "early";
/// Name prefix of the map from own slices to the hosts that get their queries.
pub(crate) const PASS_ON: &str = "pass-on";
/// Name prefix of the set of closed ports.
const CLOSED: &str = "closed";
/// Name prefix of the set of own slices that another host answers.
const COVERED: &str = "covered";

/// What happens to a service's DNS queries, beyond what the states of its slices say. It applies to
/// unfragmented UDP queries with one question, and only while the lease is valid.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EarlyTakeover {
    /// The slices in which queries are accepted, whatever their state.
    pub slices: BTreeSet<u32>,
    /// In relay mode, the slices whose queries are sent to another host, unless they come from one.
    pub passed_on: BTreeMap<u32, MacAddr>,
    /// The slices whose queries to `closed_ports` get no "port unreachable" through the service
    /// interface.
    pub covered: BTreeSet<u32>,
    /// The ports that the server has closed, at most 32.
    pub closed_ports: BTreeSet<u16>,
}

impl EarlyTakeover {
    pub(super) fn affected_slices(&self) -> impl Iterator<Item = &u32> {
        let slices = self.slices.iter().chain(&self.covered);
        slices.chain(self.passed_on.keys())
    }

    fn closed_port_keys(&self) -> impl Iterator<Item = Key> {
        let ports = self.closed_ports.iter();
        ports.map(|port| Key::Raw(port.to_be_bytes().to_vec()))
    }
}

impl Service {
    /// Whether the queries of a slice may be treated differently from its other packets.
    pub(super) fn is_early(&self, slice: u32) -> bool {
        self.early.as_ref().is_some_and(|early| {
            early.slices.contains(&slice) || early.passed_on.contains_key(&slice)
        })
    }

    pub(super) fn early_set(&self) -> String {
        self.object_name(EARLY)
    }

    /// Returns the name of the map of [`EarlyTakeover::passed_on`], if the service has one.
    pub(super) fn pass_on_map(&self) -> Option<String> {
        (self.early.is_some() && self.routes.is_some()).then(|| self.object_name(PASS_ON))
    }

    pub(super) fn covered_set(&self) -> String {
        self.object_name(COVERED)
    }

    fn closed_set(&self) -> String {
        self.object_name(CLOSED)
    }

    pub(super) fn early_element(&self, slice: u32) -> Option<Element> {
        let slice = self.early.as_ref()?.slices.get(&slice)?;
        Some(Element::plain(Key::Slice(*slice)))
    }

    pub(super) fn covered_element(&self, slice: u32) -> Option<Element> {
        let slice = self.early.as_ref()?.covered.get(&slice)?;
        Some(Element::plain(Key::Slice(*slice)))
    }

    pub(super) fn pass_on_element(&self, slice: u32) -> Option<Element> {
        let to = self.early.as_ref()?.passed_on.get(&slice)?;
        Some(Element::with_data(Key::Slice(slice), Data::Mac(*to)))
    }
}

/// Returns the edit to the set of closed ports, if it differs.
pub(super) fn closed_ports_edit(from: &Service, to: &Service) -> Option<Edit> {
    let (old, new) = from.early.as_ref().zip(to.early.as_ref())?;
    (old.closed_ports != new.closed_ports).then(|| Edit {
        set: to.closed_set(),
        key: closed_port_key_type(),
        flush: false,
        out: old.closed_port_keys().map(Element::plain).collect(),
        into: new.closed_port_keys().map(Element::plain).collect(),
    })
}

/// Only the length of the field matters, so one set serves both IP versions.
fn closed_port_key_type() -> KeyType {
    KeyType::Raw(quoted_port(&V4))
}

impl Plan<'_> {
    pub(crate) fn early_sets(&self, service: &Service) -> Vec<Set> {
        let Some(early) = &service.early else {
            return Vec::new();
        };

        let slices = self.slice_set(
            service.early_set(),
            "slices whose DNS queries this host answers while their owner is in doubt",
            "The slices of an early takeover. They have no entry in the map settled.",
            |slice| service.early_element(slice),
        );
        let covered = self.slice_set(
            service.covered_set(),
            "own slices whose DNS queries another host answers while the port is closed",
            "The slices whose clients get no error about a closed port.",
            |slice| service.covered_element(slice),
        );
        let closed_ports = fixed(
            &service.closed_set(),
            closed_port_key_type(),
            early.closed_port_keys().collect(),
            "closed DNS ports whose queries another host answers, in hexadecimal",
            "The service's DNS ports, while its server is down and a peer answers for it.",
        );
        let passed_on = service.pass_on_map().map(|name| {
            self.slice_map(
                name,
                DataType::Mac,
                "hosts that get the DNS queries of own slices while the port is closed",
                "The host that would own each slice without this one.",
                |slice| service.pass_on_element(slice),
            )
        });

        let mut sets = vec![slices, covered, closed_ports];
        sets.extend(passed_on);
        sets
    }

    /// Returns the rule that leads to an [early chain](Self::early_chain).
    pub(super) fn jump_if_query(&self, chain: &str) -> Rule {
        let is_query = is_request(Opcode::Query, Base::Transport, HEADER_LEN);
        rule(
            "In a DNS header, these bytes mean a query with one question.",
            "may be a DNS query",
            join(is_query, [jump(chain)]),
        )
    }

    /// Builds the chain for the packets of one IP version that look like a query.
    pub(super) fn early_chain(
        &self,
        name: &str,
        service: &Service,
        version: &IpTerms,
        client: HashInput,
    ) -> Chain {
        let is_query = join(is_for_nameserver(version), [self.has_lease()]);
        let answer = [
            is_in(self.slice_of(client), service.early_set()),
            Statement::Counter,
            goto(DELIVERED),
        ];
        let mut rules = vec![rule(
            "The slice's owner is in doubt. Only while the lease is valid.",
            "answer early",
            join(is_query.clone(), answer),
        )];

        if let Some(map) = service.pass_on_map() {
            let only_received = rule(
                "A local client's query, or one that every host has received.",
                "",
                vec![is_not(Expr::PacketType, PACKET_HOST), back()],
            );
            rules.insert(0, only_received);

            let send = [
                Statement::SetMacFrom(Field::EtherDaddr, self.slice_of(client), map),
                Statement::SetMac(Field::EtherSaddr, self.wanted.interface_mac),
                Statement::Counter,
                Statement::ForwardToIngress,
            ];
            rules.extend([
                rule("Never relay a packet twice.", "", vec![from_peer(), back()]),
                rule(
                    "This host's port is closed.",
                    "pass on to a host that answers",
                    join(is_query, send),
                ),
            ]);
        }

        chain(
            name,
            "early takeover of DNS queries",
            "Packets that look like a DNS query, in slices that are not settled. Those that return \
             follow their slice's state.",
            rules,
        )
    }

    /// Returns the rules for outgoing errors that would arrive before another host's answer. Those
    /// for the host's own check take the loopback interface, and are not affected.
    pub(crate) fn drop_errors_about_queries(&self, version: &IpTerms) -> Vec<Rule> {
        let mut rules = Vec::new();
        for service in self.all().filter(|service| service.early.is_some()) {
            let Some(from_vip) = self.match_service_vip_in(version.saddr, service, version) else {
                continue;
            };

            let client = quoted_client(version).with_port(service.affinity);
            let is_answered = [
                is_in(quoted_port(version), service.closed_set()),
                from_vip,
                is_in(self.slice_of(client), service.covered_set()),
                self.has_lease(),
                Statement::Counter,
                drop(),
            ];
            rules.push(rule(
                "An ICMP error that quotes a query for a closed port.",
                "port unreachable for a DNS query that a peer answers",
                join(quotes_request(Opcode::Query, version), is_answered),
            ));
        }
        rules
    }
}
