//! Builds the rules that hash a client to its slice, and look it up in the maps of a service.
//!
//! A *fast* lookup asks `settled`, and only after a miss `states` and `chains`. A *slow* one starts
//! with `states`. nft cannot pass the result of one map to the next, so the state's code is written
//! into the frame's destination address. Every state either drops the frame or overwrites that
//! address. The packet mark would do too, but it may hold another program's value.

use super::early::EARLY;
use crate::desired::relay::chains::back;
use crate::desired::terms::fields::{PLAIN4, RAW_SOURCE6};
use crate::desired::terms::ip::{IpTerms, V4, V6};
use crate::desired::{FOREIGN, LEASED, Plan, Service, chain, drop, goto, join, jump, rule};
use crate::model::*;

/// Name prefix of the chains in which a fast lookup starts in relay mode.
pub(crate) const FAST: &str = "fast";
/// Name prefix of the chains that those jump to.
const ASK: &str = "ask";
/// Name prefix of the chains that follow a miss in `settled` with flooding and early takeover.
const UNSETTLED: &str = "unsettled";

/// A fast lookup by the source of the packets that `matching` selects. They must all be of one IP
/// version.
pub(crate) struct FastLookup<'a> {
    pub why: &'a str,
    pub comment: &'a str,
    pub matching: Vec<Statement>,
    pub service: &'a Service,
    pub source: Source,
}

/// A slow lookup of `client`, for the packets that `matching` selects.
pub(crate) struct SlowLookup {
    pub why: &'static str,
    pub comment: &'static str,
    /// This must test the frame's protocol if `client` has named fields. nft would otherwise add a
    /// test of the Ethernet header, which fails for a frame with a priority tag.
    pub matching: Vec<Statement>,
    pub client: HashInput,
}

/// The part of a packet's source that a fast lookup hashes.
#[derive(Clone, Copy)]
pub(crate) struct Source {
    is_v4: bool,
    /// Whether the packets have ports. If so, the service's affinity may include them.
    has_port: bool,
}

impl Source {
    pub fn address(version: &IpTerms) -> Self {
        Self {
            is_v4: version.is_v4,
            has_port: false,
        }
    }

    pub fn with_port(version: &IpTerms) -> Self {
        Self {
            is_v4: version.is_v4,
            has_port: true,
        }
    }

    /// The fields are raw, because the rule has tested the IP version already.
    fn hash_input(self, service: &Service) -> HashInput {
        let client = if self.is_v4 { PLAIN4 } else { RAW_SOURCE6 };
        if self.has_port {
            client.with_port(service.affinity)
        } else {
            client.by_address(service.affinity)
        }
    }

    fn version(self) -> IpTerms {
        if self.is_v4 { V4 } else { V6 }
    }

    fn chain(self, kind: &str, service: &Service) -> String {
        let version = if self.is_v4 { 4 } else { 6 };
        let hashes_port = self.has_port && service.hashes_port();
        let suffix = if hashes_port { "-port" } else { "" };
        service.object_name(&format!("{kind}{version}{suffix}"))
    }
}

impl Plan<'_> {
    /// Returns the rules for fast lookups, of which no two may match the same packet. The counter
    /// adds a cost to rejected packets, so it is the only counter on their path.
    pub(crate) fn fast_lookups<'a>(
        &self,
        lookups: impl IntoIterator<Item = FastLookup<'a>>,
    ) -> Vec<Rule> {
        let mut rules = Vec::new();
        // These come last, so that the packets of settled slices do not pass them.
        let mut after_miss = Vec::new();

        for lookup in lookups {
            let service = lookup.service;
            let mut statements = join(lookup.matching.clone(), [Statement::Counter]);
            if self.wanted.is_relay_mode() {
                statements.push(goto(&lookup.source.chain(FAST, service)));
            } else {
                let client = lookup.source.hash_input(service);
                statements.extend(self.apply_settled(service, client));
                after_miss.push(self.rule_after_miss(service, lookup.matching, lookup.source));
            }
            rules.push(rule(lookup.why, lookup.comment, statements));
        }

        rules.extend(after_miss);
        rules
    }

    /// Ends a chain with slow lookups, of which the first that matches applies. Returns that chain,
    /// and another one if it needs it.
    pub(crate) fn end_with_slow_lookups(
        &self,
        mut outer: Chain,
        service: &Service,
        lookups: Vec<SlowLookup>,
    ) -> Vec<Chain> {
        // Linux 6.1 validates all states for each rule that leads to them, so several lookups
        // return to one such rule.
        let is_single = lookups.len() == 1;
        let then = if is_single {
            enter_state(service)
        } else {
            back()
        };

        let mut rules = Vec::new();
        for lookup in lookups {
            rules.push(self.slow_rule(service, lookup, then.clone()));
        }
        rules.push(drop_unmapped_slice());
        if is_single {
            outer.rules.extend(rules);
            return vec![outer];
        }

        let finder = chain(
            &format!("find-{}", outer.name),
            "writes the state of a packet's slice into its destination MAC address",
            "Returns only if it has found the state, which no sender can therefore choose.",
            rules,
        );
        outer.rules.extend([
            rule("Find the slice's state.", "", vec![jump(&finder.name)]),
            rule("Apply it.", "", vec![enter_state(service)]),
            drop_unmapped_slice(),
        ]);
        vec![outer, finder]
    }

    /// Returns the rule for a slow lookup that other kinds of rules follow.
    pub(crate) fn slow_lookup(&self, service: &Service, lookup: SlowLookup) -> Rule {
        self.slow_rule(service, lookup, enter_state(service))
    }

    fn slow_rule(&self, service: &Service, lookup: SlowLookup, then: Statement) -> Rule {
        let find = self.find_state(service, lookup.client);
        let statements = join(lookup.matching, [Statement::Counter, find, then]);
        rule(lookup.why, lookup.comment, statements)
    }

    /// Builds the chains of the fast lookups in relay mode. `settled` needs a third verdict there,
    /// for the slices whose packets go to their owner, and `return` is the only one left.
    pub(crate) fn relay_lookup_chains(&self) -> Vec<Chain> {
        if !self.wanted.is_relay_mode() {
            return Vec::new();
        }

        let mut chains = Vec::new();
        for service in self.all() {
            for version in self.versions() {
                chains.extend(self.relay_lookup(service, Source::with_port(&version)));
                if service.ports.is_none() && service.hashes_port() {
                    chains.extend(self.relay_lookup(service, Source::address(&version)));
                }
            }
        }
        chains
    }

    fn relay_lookup(&self, service: &Service, source: Source) -> [Chain; 2] {
        let settled = self.apply_settled(service, source.hash_input(service));
        let mut rules = vec![rule("Own and foreign slices.", "", settled.into())];
        rules.extend(self.unsettled_rules(service, source));
        let ask = chain(
            &source.chain(ASK, service),
            "looks up the slice, and returns if it is foreign",
            "The slice lookup of the fast path.",
            rules,
        );

        let to_owner = goto(&service.object_name(FOREIGN));
        let fast = chain(
            &source.chain(FAST, service),
            "fast path: relays the packets of foreign slices",
            "Packets whose service and IP version are known.",
            vec![
                rule("Look up the slice.", "", vec![jump(&ask.name)]),
                rule("It belongs to another host.", "", vec![to_owner]),
            ],
        );
        [fast, ask]
    }

    /// Returns the statements that apply the verdict of a settled slice. A miss ends the rule.
    fn apply_settled(&self, service: &Service, client: HashInput) -> [Statement; 2] {
        [
            Statement::Vmap(self.slice_of(client), service.settled_map()),
            goto(&service.object_name(LEASED)),
        ]
    }

    /// Builds the chains that only the lookups with early takeover have.
    pub(crate) fn early_lookup_chains(&self) -> Vec<Chain> {
        let mut chains = Vec::new();
        for service in self.all() {
            for version in self.versions() {
                let source = Source::with_port(&version);
                if !self.has_early_takeover(service, source) {
                    continue;
                }

                let name = source.chain(EARLY, service);
                let client = source.hash_input(service);
                chains.push(self.early_chain(&name, service, &version, client));

                if !self.wanted.is_relay_mode() {
                    chains.push(chain(
                        &source.chain(UNSETTLED, service),
                        "slices in a handover or an early takeover",
                        "Packets of the fast path whose slice is not settled.",
                        self.unsettled_rules(service, source),
                    ));
                }
            }
        }
        chains
    }

    /// Whether a lookup can get queries that are subject to early takeover. If a service hashes
    /// ports, its lookup by address gets no whole datagram.
    fn has_early_takeover(&self, service: &Service, source: Source) -> bool {
        service.early.is_some()
            && (source.has_port || !service.hashes_port())
            && self.has_nameservers_in(&source.version())
    }

    /// Returns the one rule that follows a miss in `settled` with flooding. Packets that are meant
    /// for later lookups pass it too, so the rules of early takeover have a chain of their own.
    fn rule_after_miss(&self, service: &Service, matching: Vec<Statement>, source: Source) -> Rule {
        if !self.has_early_takeover(service, source) {
            return self.unsettled_rule(service, matching, source.hash_input(service));
        }

        rule(
            "The slice is not settled.",
            "slice in a handover or an early takeover",
            join(matching, [goto(&source.chain(UNSETTLED, service))]),
        )
    }

    /// Returns the rules that end a chain after a miss in `settled`.
    fn unsettled_rules(&self, service: &Service, source: Source) -> Vec<Rule> {
        let mut rules = Vec::new();
        if self.has_early_takeover(service, source) {
            rules.push(self.jump_if_query(&source.chain(EARLY, service)));
        }

        rules.push(self.unsettled_rule(service, Vec::new(), source.hash_input(service)));
        rules.push(drop_unmapped_slice());
        rules
    }

    fn unsettled_rule(
        &self,
        service: &Service,
        mut matching: Vec<Statement>,
        client: HashInput,
    ) -> Rule {
        matching.extend([self.find_state(service, client), enter_state(service)]);
        rule(
            "The slice is not settled. Write its state into the destination MAC address, and \
             apply it.",
            "slice in a handover",
            matching,
        )
    }

    fn find_state(&self, service: &Service, client: HashInput) -> Statement {
        let slice = self.slice_of(client);
        Statement::SetMacFrom(Field::EtherDaddr, slice, service.states_map())
    }
}

fn enter_state(service: &Service) -> Statement {
    Statement::Vmap(Field::EtherDaddr.into(), service.chains_map())
}

/// Returns the final rule of every slice lookup, which drops slices that are missing from the map.
pub(crate) fn drop_unmapped_slice() -> Rule {
    rule(
        "Drop packets of a slice that is missing from the map, so that it never has two owners.",
        "guard: slice is not in the map",
        vec![Statement::Counter, drop()],
    )
}
