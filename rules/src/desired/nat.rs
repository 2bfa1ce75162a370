//! Services that reach their real servers through destination NAT. The network stack does the
//! translation, and conntrack tracks the connections.

use std::{collections::BTreeSet, net::IpAddr};

use super::{
    Plan, accept, chain,
    forward::{
        Forward, Forwarding, IpVersion, RealServer, SERVERS, ServerLocation, ServerTraffic, TCP,
        UDP, inherited_map, no_server,
    },
    hooked, jump,
    ports::verdicts,
    rule,
    server_replies::endpoint_key,
    sets::fixed,
};
use crate::model::*;

const TRANSLATED: &str = "translated";

/// Hook priorities for destination and source NAT (linux/netfilter_ipv4.h).
const DSTNAT: i32 = -100;
const SRCNAT: i32 = 100;

/// Returns the name of the set of masqueraded servers of the `default` service.
fn whole_set(of: &IpVersion) -> String {
    format!("{}_all", of.masqueraded)
}

impl Plan<'_> {
    /// Builds the inet table's sets and maps for NAT.
    pub(super) fn nat_sets(&self) -> Vec<Set> {
        let mut sets = Vec::new();
        if self.forwards(Forwarding::Nat).next().is_none() {
            return sets;
        }
        sets.push(self.ports_map(TRANSLATED, Forwarding::Nat, "nat", &Verdict::Accept));
        sets.extend(self.ports_sets(Forwarding::Nat));
        for forward in self.forwards(Forwarding::Nat) {
            sets.extend(self.versions().map(|version| forward.slots(&version)));
            sets.extend(self.persistent_sets(forward));
        }
        sets.extend(self.inherited_sets());
        for version in self.versions() {
            let (ends, whole): (BTreeSet<Key>, BTreeSet<Key>) = self
                .masqueraded(&version)
                .into_iter()
                .partition(|key| matches!(key, Key::Ipv4Port(..) | Key::Ipv6Port(..)));
            let (of_ends, of_whole) = match version.is_v4 {
                true => (KeyType::Ipv4Port, KeyType::Ipv4),
                false => (KeyType::Ipv6Port, KeyType::Ipv6),
            };
            let why = "Real servers whose replies come back to this host only with source NAT.";
            let set = |name: &str, kind, keys: BTreeSet<Key>| {
                let size = SERVERS.max((keys.len() as u32).next_power_of_two());
                let about = "real servers that see this host as the client";
                Set {
                    size: Some(size),
                    ..fixed(name, kind, keys.into_iter().collect(), about, why)
                }
            };
            sets.push(set(version.masqueraded, of_ends, ends));
            sets.extend(
                self.masquerades_catch_all()
                    .then(|| set(&whole_set(&version), of_whole, whole)),
            );
        }
        sets.extend(
            self.resumption_sets()
                .into_iter()
                .chain(self.server_accessible_set()),
        );
        sets
    }

    /// Returns the keys of the masqueraded servers, which see this host as the client. They are
    /// keyed by address and port, because other services may reach the same machines without
    /// masquerading. Servers of `default` are keyed by address alone.
    fn masqueraded(&self, of: &IpVersion) -> BTreeSet<Key> {
        let mut keys = BTreeSet::new();
        for forward in self.forwards(Forwarding::Nat) {
            let service = self
                .by_port()
                .find(|service| service.name == forward.service);
            for server in &forward.servers {
                let ServerLocation::Address {
                    address,
                    port,
                    masquerade: true,
                } = server.at
                else {
                    continue;
                };
                if address.is_ipv4() != of.is_v4 {
                    continue;
                }
                let Some(service) = service else {
                    keys.insert(match address {
                        IpAddr::V4(address) => Key::Ipv4(address),
                        IpAddr::V6(address) => Key::Ipv6(address),
                    });
                    continue;
                };
                let virtual_port = service
                    .ports
                    .iter()
                    .flatten()
                    .map(|(_, virtual_port)| *virtual_port);
                keys.extend(
                    virtual_port
                        .map(|virtual_port| endpoint_key(address, port.unwrap_or(virtual_port))),
                );
            }
        }
        keys
    }

    /// Whether the catch-all service has masqueraded servers.
    fn masquerades_catch_all(&self) -> bool {
        let mut rest = self
            .forwards(Forwarding::Nat)
            .filter(|forward| forward.service == self.rest.name);
        let is_it = |server: &RealServer| {
            matches!(
                server.at,
                ServerLocation::Address {
                    masquerade: true,
                    ..
                }
            )
        };
        rest.any(|forward| forward.servers.iter().any(is_it))
    }

    /// Builds the sets for connections that this host takes over from another. This requires a
    /// gateway, so that the replies return to this host.
    fn inherited_sets(&self) -> Vec<Set> {
        if self.wanted.gateway.is_none() {
            return Vec::new();
        }
        let servers = |forward: &Forward| {
            let element = |server: &RealServer| {
                (
                    Key::Mark(server.id),
                    Verdict::Goto(forward.server_chain(server)),
                )
            };
            // Clients of a server that is down fall back to the slots, and the new server sends
            // them a reset.
            let there = forward
                .servers
                .iter()
                .filter(|server| server.at != ServerLocation::Unknown);
            let elements = there.map(element).collect();
            let about = (
                "real servers by number",
                "Real servers, by the numbers that are stored for connections.",
            );
            Set {
                size: Some(SERVERS),
                ..verdicts(
                    &forward.object_name("servers"),
                    KeyType::Mark,
                    about,
                    elements,
                )
            }
        };
        self.versions()
            .map(inherited_map)
            .chain(self.forwards(Forwarding::Nat).map(servers))
            .collect()
    }

    /// Builds the rule and chain that look up connections inherited from another host.
    fn inherited(&self, forward: &Forward) -> Option<(Rule, Chain)> {
        self.wanted.gateway.as_ref()?;
        let name = forward.object_name("inherited");
        let no_mark = Statement::Compare(Expr::Mark, Op::Eq, Value::Number(0));
        let look = vec![no_mark, Statement::TcpNotSyn, jump(&name)];
        let one = |of: IpVersion| {
            let known = Statement::SetMarkFromMap(of.endpoints(), of.inherited.into());
            let to = Statement::Vmap(Expr::Mark, forward.object_name("servers"));
            rule(
                "Use the connection's server, if it still exists.",
                "",
                vec![of.match_protocol(), known, to],
            )
        };
        let mut rules: Vec<Rule> = self.versions().map(one).collect();
        rules.push(rule(
            "Otherwise the slots choose the server.",
            "",
            vec![Statement::SetMark(0)],
        ));
        let why = "Connections that another host has translated until now.";
        Some((
            rule("The connection began on another host.", "", look),
            chain(&name, "connections that another host had", why, rules),
        ))
    }

    pub(super) fn masquerading(&self, rules: Vec<Rule>) -> Chain {
        hooked(
            "masquerading",
            Hook {
                place: HookPoint::Snat,
                priority: SRCNAT,
            },
            "real servers that see this host as the client",
            "Packets on their way to a real server.",
            rules,
        )
    }

    /// Builds the chains for NAT.
    pub(super) fn nat_chains(&self) -> Vec<Chain> {
        if self.forwards(Forwarding::Nat).next().is_none() {
            return Vec::new();
        }
        let for_vip = |version: &IpVersion| vec![version.match_vip()];
        let masquerade = |version: IpVersion| {
            let rule_for = |server: Expr, set: String| {
                let is_it = Statement::In(server, set);
                let why = "Without source NAT, the server's reply would bypass this host.";
                rule(
                    why,
                    "",
                    vec![Statement::Translated, is_it, Statement::Masquerade],
                )
            };
            let daddr = version.vips.0;
            let whole = self
                .masquerades_catch_all()
                .then(|| rule_for(Expr::Field(daddr), whole_set(&version)));
            let ends = rule_for(
                Expr::FieldPair(daddr, Field::ThDport),
                version.masqueraded.into(),
            );
            [ends].into_iter().chain(whole)
        };
        let mut chains = vec![
            hooked(
                "translation",
                Hook {
                    place: HookPoint::Dnat,
                    priority: DSTNAT,
                },
                "services with real servers",
                "Chooses the real server for the first packet of each connection.",
                [
                    self.keep_probes_local(|by| by == Forwarding::Nat),
                    self.dispatch(
                        Forwarding::Nat,
                        TRANSLATED,
                        ("nat", &Verdict::Accept),
                        for_vip,
                    ),
                ]
                .concat(),
            ),
            self.masquerading(
                self.versions()
                    .flat_map(masquerade)
                    .chain(self.server_originated_rules())
                    .collect(),
            ),
        ];
        for forward in self.forwards(Forwarding::Nat) {
            let mut rules: Vec<Rule> = self
                .inherited(forward)
                .into_iter()
                .map(|(rule, _)| rule)
                .collect();
            rules.extend(forward.remembered_client());
            for version in self.versions() {
                rules.push(rule(
                    "Hash the client's address.",
                    "",
                    vec![self.by_slot(forward, &version, version.source)],
                ));
            }
            rules.push(no_server());
            let why = "A service that reaches its real servers through destination NAT.";
            chains.push(chain(
                &forward.object_name("nat"),
                "to the real servers",
                why,
                rules,
            ));
            chains.extend(self.persistent(forward));
            chains.extend(self.inherited(forward).map(|(_, chain)| chain));
            chains.extend(forward.servers.iter().map(|server| {
                let mut chain = nat_server(forward, server);
                let mut first = forward.remember_client(server, self);
                if !first.is_empty() || self.wanted.gateway.is_some() {
                    let is_ours = Statement::Compare(Expr::Mark, Op::Eq, Value::Number(server.id));
                    first.push(rule(
                        "The connection is known, so remove the mark.",
                        "",
                        vec![is_ours, Statement::SetMark(0)],
                    ));
                }
                chain.rules.splice(..0, first);
                chain
            }));
        }
        chains
    }
}

impl Forward {
    /// Returns the number of connections to a server. Its chain sees only the first packet of each.
    pub(super) fn nat_traffic(
        &self,
        server: &RealServer,
        counters: &Counters,
    ) -> Option<ServerTraffic> {
        let counters = counters.get(&self.server_chain(server))?;
        let connections = counters.iter().map(|counter| counter.packets).sum();
        Some(ServerTraffic {
            connections,
            packets: None,
            bytes: None,
            overflowed: 0,
        })
    }
}

fn nat_server(forward: &Forward, server: &RealServer) -> Chain {
    let why =
        "Conntrack translates the following packets in the same way, and the replies in reverse.";
    // Only TCP and UDP have ports.
    let with_port = |to: Statement| {
        let rule_for = |protocol| {
            let is_this = Statement::Compare(Expr::L4Proto, Op::Eq, protocol);
            rule(why, "", vec![is_this, Statement::Counter, to.clone()])
        };
        vec![rule_for(TCP), rule_for(UDP)]
    };
    let rules = match server.at {
        ServerLocation::Address {
            address,
            port: Some(port),
            ..
        } => with_port(Statement::Translate(address, Some(port))),
        ServerLocation::LocalPort(port) => with_port(Statement::TranslatePort(port)),
        ServerLocation::Address {
            address,
            port: None,
            ..
        } => {
            vec![rule(
                why,
                "",
                vec![Statement::Counter, Statement::Translate(address, None)],
            )]
        }
        ServerLocation::Local => {
            vec![rule(
                "The real server is this host.",
                "",
                vec![Statement::Counter, accept()],
            )]
        }
        ServerLocation::Mac(_)
        | ServerLocation::Director(_)
        | ServerLocation::Down(_)
        | ServerLocation::Unknown => {
            vec![no_server()]
        }
    };
    chain(
        &forward.server_chain(server),
        "a real server",
        "One real server.",
        rules,
    )
}
