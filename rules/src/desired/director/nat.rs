//! Services that reach their real servers through destination NAT. The network stack does the
//! translation, and conntrack tracks the connections.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::forward::{
    Dispatch, Forward, Forwarding, RealServer, SERVERS, ServerLocation, ServerTraffic,
    inherited_map, no_server, server_ports,
};
use crate::desired::ranges::union;
use crate::desired::slices::ports::verdicts;
use crate::desired::terms::ip::{IpTerms, TCP, UDP};
use crate::desired::terms::sets::fixed;
use crate::desired::{Plan, accept, chain, hooked, is, is_in, jump, rule};
use crate::model::*;

const TRANSLATED: &str = "translated";
const DISPATCH: Dispatch = Dispatch {
    method: Forwarding::Nat,
    chain_prefix: "nat",
    otherwise: Verdict::Accept,
};

/// Hook priorities for destination and source NAT (linux/netfilter_ipv4.h).
const DSTNAT: i32 = -100;
const SRCNAT: i32 = 100;

/// The real servers that see this host as the client.
#[derive(Default)]
struct MasqueradedServers {
    /// They are identified by address and port, because other services may reach the same machines
    /// without masquerading.
    endpoints: Vec<(IpAddr, PortRange)>,
    /// The servers of `default` are identified by address alone.
    addresses: BTreeSet<IpAddr>,
}

/// Returns the name of the set of masqueraded servers of the `default` service.
fn catch_all_set(version: &IpTerms) -> String {
    format!("{}_all", version.masqueraded)
}

impl Plan<'_> {
    /// Builds the inet table's sets and maps for NAT.
    pub(crate) fn nat_sets(&self) -> Vec<Set> {
        if !self.uses(Forwarding::Nat) {
            return Vec::new();
        }

        let mut sets = vec![self.ports_map(TRANSLATED, &DISPATCH)];
        sets.extend(self.ports_sets(&DISPATCH));
        for forward in self.forwards(Forwarding::Nat) {
            sets.extend(self.versions().map(|version| forward.slots(&version)));
            sets.extend(self.persistent_sets(forward));
        }
        sets.extend(self.inherited_sets());

        for version in self.versions() {
            sets.extend(self.masqueraded_sets(&version));
        }
        sets.extend(self.resumption_sets());
        sets.extend(self.server_accessible_set());
        sets
    }

    fn masqueraded_sets(&self, version: &IpTerms) -> Vec<Set> {
        let MasqueradedServers {
            endpoints,
            addresses,
        } = self.masqueraded(version);
        let endpoints = self.port_keys(version.endpoint_key, union(endpoints));

        let mut sets = vec![masqueraded_set(
            version.masqueraded,
            version.endpoint_key,
            endpoints,
        )];
        if self.masquerades_catch_all() {
            let name = catch_all_set(version);
            let addresses = version.address_keys(&addresses);
            sets.push(masqueraded_set(&name, version.address_key, addresses));
        }
        sets
    }

    fn masqueraded(&self, version: &IpTerms) -> MasqueradedServers {
        let mut servers = MasqueradedServers::default();
        for forward in self.forwards(Forwarding::Nat) {
            let service = self.port_service_of(forward);
            for server in &forward.servers {
                let ServerLocation::Address {
                    address,
                    port,
                    masquerade: true,
                } = server.at
                else {
                    continue;
                };
                if !version.includes(address) {
                    continue;
                }

                if let Some(service) = service {
                    for (_, virtual_ports) in service.listed_ports() {
                        let ports = server_ports(port, virtual_ports);
                        servers.endpoints.push((address, ports));
                    }
                } else {
                    servers.addresses.insert(address);
                }
            }
        }
        servers
    }

    /// Whether the catch-all service has masqueraded servers.
    fn masquerades_catch_all(&self) -> bool {
        self.forwards(Forwarding::Nat)
            .filter(|forward| forward.service == self.catch_all.name)
            .flat_map(|forward| &forward.servers)
            .any(is_masqueraded)
    }

    /// Builds the sets for connections that this host takes over from another. This requires a
    /// gateway, so that the replies return to this host.
    fn inherited_sets(&self) -> Vec<Set> {
        if self.wanted.gateway.is_none() {
            return Vec::new();
        }

        let mut sets: Vec<Set> = self.versions().map(inherited_map).collect();
        sets.extend(self.forwards(Forwarding::Nat).map(servers_map));
        sets
    }

    /// Builds the chain that looks up connections inherited from another host.
    fn inherited_chain(&self, forward: &Forward) -> Option<Chain> {
        self.wanted.gateway.as_ref()?;

        let mut rules = Vec::new();
        for version in self.versions() {
            let load_server_id =
                Statement::SetMarkFromMap(version.endpoints(), version.inherited.into());
            let to = Statement::Vmap(Expr::Mark, forward.object_name("servers"));
            rules.push(rule(
                "Use the connection's server, if it still exists.",
                "",
                vec![version.match_protocol(), load_server_id, to],
            ));
        }
        rules.push(rule(
            "Otherwise the slots choose the server.",
            "",
            vec![Statement::SetMark(0)],
        ));

        let name = forward.object_name("inherited");
        let why = "Connections that another host has translated until now.";
        Some(chain(
            &name,
            "connections that another host had",
            why,
            rules,
        ))
    }

    pub(crate) fn masquerading(&self, rules: Vec<Rule>) -> Chain {
        hooked(
            "masquerading",
            HookPoint::Snat.with_priority(SRCNAT),
            "real servers that see this host as the client",
            "Packets on their way to a real server.",
            rules,
        )
    }

    /// Builds the chains for NAT.
    pub(crate) fn nat_chains(&self) -> Vec<Chain> {
        if !self.uses(Forwarding::Nat) {
            return Vec::new();
        }

        let mut chains = vec![
            self.translation_chain(),
            self.masquerading(self.masquerade_rules()),
        ];
        for forward in self.forwards(Forwarding::Nat) {
            chains.push(self.nat_service_chain(forward));
            chains.extend(self.persistent(forward));
            chains.extend(self.inherited_chain(forward));
            for server in &forward.servers {
                chains.push(self.nat_server_chain(forward, server));
            }
        }
        chains
    }

    fn translation_chain(&self) -> Chain {
        let mut rules = self.keep_probes_local(|method| method == Forwarding::Nat);
        rules.extend(self.dispatch(&DISPATCH, TRANSLATED, |version| vec![version.match_vip()]));

        hooked(
            "translation",
            HookPoint::Dnat.with_priority(DSTNAT),
            "services with real servers",
            "Chooses the real server for the first packet of each connection.",
            rules,
        )
    }

    fn masquerade_rules(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        for version in self.versions() {
            let endpoint = Expr::FieldPair(version.daddr, Field::ThDport);
            rules.push(masquerade(is_in(endpoint, version.masqueraded)));
            if self.masquerades_catch_all() {
                rules.push(masquerade(is_in(version.daddr, catch_all_set(&version))));
            }
        }

        rules.extend(self.server_originated_rules());
        rules
    }

    /// Builds the chain that chooses the real server for a connection to one service.
    fn nat_service_chain(&self, forward: &Forward) -> Chain {
        let mut rules = Vec::from_iter(self.check_before_choice(forward));
        if let Some(inherited) = self.inherited_chain(forward) {
            let no_mark = is(Expr::Mark, Value::Number(0));
            rules.push(rule(
                "The connection began on another host.",
                "",
                vec![no_mark, Statement::TcpNotSyn, jump(&inherited.name)],
            ));
        }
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
        chain(
            &forward.object_name("nat"),
            "to the real servers",
            why,
            rules,
        )
    }

    fn nat_server_chain(&self, forward: &Forward, server: &RealServer) -> Chain {
        // The lookups of persistent clients and inherited connections put the ID in the mark.
        let may_be_marked = forward.persistence.is_some() || self.wanted.gateway.is_some();
        let remove_mark = may_be_marked.then(|| {
            let has_server_id = is(Expr::Mark, Value::Number(server.id));
            rule(
                "The connection is known, so remove the mark.",
                "",
                vec![has_server_id, Statement::SetMark(0)],
            )
        });

        let mut rules = Vec::new();
        if let Some(check) = self.check_after_choice(forward, server) {
            // The input rules must not see that mark, and a refused client must not be remembered.
            rules.extend(remove_mark);
            rules.push(check);
            rules.extend(forward.remember_client(server, self));
        } else {
            rules.extend(forward.remember_client(server, self));
            rules.extend(remove_mark);
        }
        rules.extend(translation_rules(server));

        chain(
            &forward.server_chain(server),
            "a real server",
            "One real server.",
            rules,
        )
    }
}

impl Forward {
    /// Returns the number of connections to a server. Its chain sees only the first packet of each.
    pub(crate) fn nat_traffic(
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

fn is_masqueraded(server: &RealServer) -> bool {
    matches!(
        server.at,
        ServerLocation::Address {
            masquerade: true,
            ..
        }
    )
}

fn masqueraded_set(name: &str, key_type: KeyType, keys: Vec<Key>) -> Set {
    let size = SERVERS.max((keys.len() as u32).next_power_of_two());
    let about = "real servers that see this host as the client";
    let why = "Real servers whose replies come back to this host only with source NAT.";
    Set {
        size: Some(size),
        ..fixed(name, key_type, keys, about, why)
    }
}

fn masquerade(to_server: Statement) -> Rule {
    let why = "Without source NAT, the server's reply would bypass this host.";
    let statements = vec![Statement::Translated, to_server, Statement::Masquerade];
    rule(why, "", statements)
}

/// Builds the map from the ID that is stored for an inherited connection to its server's chain.
fn servers_map(forward: &Forward) -> Set {
    // Clients of a server that is down fall back to the slots, and the new server sends
    // them a reset.
    let usable = forward
        .servers
        .iter()
        .filter(|server| server.at != ServerLocation::Unknown);
    let elements = usable.map(|server| forward.server_entry(server)).collect();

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
}

/// Returns the rules that count a new connection and direct it to the server.
fn translation_rules(server: &RealServer) -> Vec<Rule> {
    let why =
        "Conntrack translates the following packets in the same way, and the replies in reverse.";

    match server.at {
        ServerLocation::Address {
            address,
            port: Some(port),
            ..
        } => for_tcp_and_udp(why, &Statement::Translate(address, Some(port))),
        ServerLocation::LocalPort(port) => for_tcp_and_udp(why, &Statement::TranslatePort(port)),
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
    }
}

/// Returns the rules for a translation that changes the port. Only TCP and UDP have ports.
fn for_tcp_and_udp(why: &str, translate: &Statement) -> Vec<Rule> {
    let rules = [TCP, UDP].map(|protocol| {
        let statements = vec![
            is(Expr::L4Proto, protocol),
            Statement::Counter,
            translate.clone(),
        ];
        rule(why, "", statements)
    });
    rules.into()
}
