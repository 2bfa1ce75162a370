//! Builds the rules that hash a client to its slice, and look it up in the maps of a service.
//!
//! A *fast* lookup asks `settled`, and only after a miss `states` and `chains`. A *slow* one starts
//! with `states`. nft cannot pass the result of one map to the next, so the state's code is written
//! into the frame's destination address. Every state either drops the frame or overwrites that
//! address. The packet mark would do too, but it may hold another program's value.

use crate::desired::relay::chains::back;
use crate::desired::terms::fields::{PLAIN4, RAW_SOURCE6};
use crate::desired::terms::ip::IpTerms;
use crate::desired::{FOREIGN, LEASED, Plan, Service, chain, drop, goto, join, jump, rule};
use crate::model::*;

/// Name prefix of the chains in which a fast lookup starts in relay mode.
pub(crate) const FAST: &str = "fast";
/// Name prefix of the chains that those jump to.
const ASK: &str = "ask";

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
                after_miss.push(self.unsettled_rule(service, lookup.matching, client));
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
        let client = source.hash_input(service);
        let settled = self.apply_settled(service, client);
        let ask = chain(
            &source.chain(ASK, service),
            "looks up the slice, and returns if it is foreign",
            "The slice lookup of the fast path.",
            vec![
                rule("Own and foreign slices.", "", settled.into()),
                self.unsettled_rule(service, Vec::new(), client),
                drop_unmapped_slice(),
            ],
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
