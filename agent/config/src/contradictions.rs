//! Detects settings that are valid on their own but conflict with each other.
//!
//! Each conflict is a row of [`TABLE`]. The rules run on whichever parts of the config could be
//! parsed, so conflicts are reported together with all other problems.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::keywords::{Affinity, AllFailed, Engine, Flag, Link, Method, Mode, Xdp};
use crate::model::{
    Backends, CheckKind, ClusterConfig, Gateway, Server, ServerAddress, Service, ServiceAddress,
    counts_connections,
};
use crate::problem::{Pos, Sink};
use crate::tree::{Node, Value};

/// A rule: a function that returns the paths of the offending keys, and a message of the form
/// `reason; advice`.
pub(crate) type Row = (fn(&ClusterConfig) -> Vec<String>, &'static str);

const TABLE: &[Row] = &[
    (
        |d| hosts_as_servers(d, |b| d.link == Link::Relay && b.method == Method::Direct),
        "with `link: relay`, a host sends only from its own MAC address, so another host could \
         not tell packets for its server from relayed ones; use `address: local`, or `method: \
         nat` with `snat: true`",
    ),
    (
        |d| relay_if(d, d.xdp != Xdp::Off),
        "`relay` cannot be combined with `xdp`, which would drop the packets that must be \
         relayed; remove `xdp`",
    ),
    (
        |d| {
            let affinity = d
                .service("default")
                .map_or(d.affinity, |service| service.affinity);
            if d.router && affinity == Affinity::ClientPort {
                vec!["router".into()]
            } else {
                Vec::new()
            }
        },
        "with `affinity: client-port`, one client's connections would leave through different \
         routers and source addresses; set `affinity: client` on the service `default`",
    ),
    (
        |d| services(d, "mode", |s| is_default(s) && s.mode == Mode::Off),
        "`default` also answers ARP and neighbour solicitations for the VIPs, so it cannot be \
         turned off; block unused ports in the hosts' firewall instead",
    ),
    (
        |d| {
            services(d, "all_failed", |s| {
                is_default(s) && s.all_failed == AllFailed::Silent
            })
        },
        "`default` also answers ARP and neighbour solicitations for the VIPs, so it cannot be \
         `silent`; use `all_failed: serve`",
    ),
    (
        |d| {
            services(d, "role_hooks", |s| {
                !s.role_hooks.is_empty() && s.mode != Mode::Single
            })
        },
        "hosts only have roles in an active/standby service; use `mode: single`, or remove the key",
    ),
    (
        |d| {
            services(d, "addresses", |s| {
                !s.addresses.is_empty() && s.mode != Mode::Single
            })
        },
        "these addresses move with the active host of an active/standby service; use `mode: \
         single`, or remove the key",
    ),
    (
        |d| {
            services(d, "addresses", |s| {
                !s.addresses.is_empty() && s.backends.is_some()
            })
        },
        "traffic for these addresses is not forwarded to real servers; use `backends.gateway` for \
         the real servers' gateway, or move the key to a service that `follows` this one",
    ),
    (
        |d| {
            addresses(d, "interface", |a| {
                d.hosts.iter().any(|host| host.interface == a.interface)
            })
        },
        "this is the service interface of a host; put the address in `vips` instead",
    ),
    (
        |d| addresses(d, "address", |a| d.vips.contains(&a.address)),
        "this address is also in `vips`, which are on the service interface; remove one of the \
         two entries",
    ),
    (
        |d| {
            addresses(d, "address", |a| {
                d.is_host(a.address) || is_server(d, a.address) || is_gateway(d, a.address)
            })
        },
        "a host, a real server or a gateway already has this address; choose an unused address",
    ),
    (
        |d| {
            let mut seen = BTreeSet::new();
            addresses(d, "address", |a| !seen.insert(a.address))
        },
        "an earlier entry of `addresses` has the same address; list each address only once",
    ),
    (
        |d| {
            services(d, "check.role", |s| {
                s.has_role_check() && (s.mode != Mode::Single || s.backends.is_some())
            })
        },
        "a role check selects the one host that serves by itself; use `mode: single` without \
         `backends`, or remove the key",
    ),
    (
        |d| {
            services(d, "check.active_only", |s| {
                s.check.iter().any(|check| check.active_only)
                    && (s.mode != Mode::Single || s.backends.is_some())
            })
        },
        "only an active/standby service has an active host; use `mode: single` without \
         `backends`, or remove `active_only`",
    ),
    (
        |d| {
            services(d, "check", |s| {
                let are_commands = s
                    .check
                    .iter()
                    .all(|check| matches!(check.kind, CheckKind::Exec { .. }));
                s.check.len() > 1
                    && s.backends
                        .as_ref()
                        .is_some_and(|b| b.check.is_none() || !are_commands)
            })
        },
        "with `backends`, a list can only have `exec` checks, which test the director itself; put \
         the check for the real servers under `backends`",
    ),
    (
        |d| {
            services(d, "all_failed", |s| {
                s.has_role_check() && s.all_failed == AllFailed::Serve
            })
        },
        "a standby would serve whenever no host passes the role check; remove the key, or remove \
         `role` from the check",
    ),
    (
        |d| {
            services(d, "preempt_delay", |s| {
                s.preempt_delay.is_some()
                    && (s.all_failed == AllFailed::Silent || s.backends.is_some())
            })
        },
        "it cannot be combined with `backends`, or with `all_failed: silent` (a waiting host \
         counts as unhealthy, so no host might serve during the delay); remove `preempt_delay` or \
         the conflicting key",
    ),
    (
        |d| {
            backends(d, "sorry", |s, b| {
                s.all_failed == AllFailed::Silent && b.sorry.is_some()
            })
        },
        "the sorry server would never be used, because with `all_failed: silent` no host serves \
         once the real servers have failed; use `all_failed: serve`",
    ),
    (
        |d| backends(d, "snat", |_, b| by_ipvs(b) && b.snat),
        "IPVS cannot translate the client's source address; use `engine: nft`, or remove `snat` \
         and route the servers' replies through the director",
    ),
    (
        |d| {
            services(d, "ports", |s| {
                s.backends.as_ref().is_some_and(by_address) && port_count(s) > 256
            })
        },
        "each port becomes an IPVS virtual service, and the limit is 256 per service; set \
         `fwmark` to use one virtual service for all ports",
    ),
    (
        |d| {
            backends(d, "engine", |s, b| {
                by_address(b) && is_default(s) && b.persistence.is_none()
            })
        },
        "IPVS can only forward all ports with `persistence` or `fwmark`; add one of them, or use \
         `engine: nft`",
    ),
    (
        |d| {
            backends(d, "gateway", |s, b| {
                by_ipvs(b) && is_default(s) && b.method == Method::Nat && b.gateway.is_some()
            })
        },
        "with IPVS, replies through the gateway are recognised by their source port, and \
         `default` has no ports; use a service with `ports`, or `engine: nft`",
    ),
    (
        |d| {
            let used = d
                .services
                .iter()
                .any(|service| service.backends.as_ref().is_some_and(by_ipvs));
            if d.sync.is_some() && !used {
                vec!["sync".into()]
            } else {
                Vec::new()
            }
        },
        "connection synchronisation only applies to IPVS, which no service uses; remove the key",
    ),
    (
        |d| {
            let used = d
                .services
                .iter()
                .any(|service| service.backends.as_ref().is_some_and(by_ipvs));
            if d.ipvs_timeouts.is_some() && !used {
                vec!["ipvs_timeouts".into()]
            } else {
                Vec::new()
            }
        },
        "these timeouts only apply to IPVS, which no service uses; remove the key",
    ),
    (
        |d| {
            backends(d, "gateway.address", |_, b| {
                b.gateway.as_ref().is_some_and(|g| is_server(d, g.address))
            })
        },
        "a real server already has this address; give the gateway an unused address",
    ),
    (
        |d| {
            let is_taken = |ip| is_server(d, ip) || is_gateway(d, ip);
            backends(d, "test_client", |_, b| b.test_client.is_some_and(is_taken))
        },
        "a real server or a gateway already has this address; choose an unused address",
    ),
    (
        gateways_by_two_engines,
        "only one engine can handle replies through the shared gateway; use the same `engine` for \
         all services that have a `gateway`",
    ),
    (
        gateways_elsewhere,
        "the gateways of all services must be on one interface, and it must not be the one that \
         receives client traffic; use another interface",
    ),
    (
        |d| {
            backends(d, "servers", |_, b| {
                b.gateway
                    .as_ref()
                    .is_some_and(|g| has_server_of_other_family(b, g.address))
            })
        },
        "real servers can only reply through a gateway in their own address family; remove the \
         servers of the other family",
    ),
    (
        |d| {
            backends(d, "scheduler", |_, b| {
                b.engine == Engine::Nft && counts_connections(b.scheduler)
            })
        },
        "this scheduler counts connections or uses the destination address, which `engine: nft` \
         cannot do; use `mh`, `sh`, `wrr` or `rr`, or `engine: ipvs`",
    ),
    (
        |d| {
            backends(d, "flags", |_, b| {
                b.engine == Engine::Nft && b.flags.contains(&Flag::Ops)
            })
        },
        "`engine: nft` does not support one-packet scheduling (`ops`); remove the flag, or use \
         `engine: ipvs`",
    ),
    (
        // IPVS does not add one-packet entries to its connection table. See `ip_vs_conn_hash` in
        // net/netfilter/ipvs/ip_vs_conn.c.
        |d| {
            backends(d, "flags", |_, b| {
                b.method == Method::Nat && by_ipvs(b) && b.flags.contains(&Flag::Ops)
            })
        },
        "with `ops`, IPVS keeps no state for a datagram, so `method: nat` cannot translate the \
         reply; use another method, or remove `ops`",
    ),
    (
        |d| {
            backends(d, "servers", |_, b| {
                b.engine == Engine::Nft && b.servers.iter().any(|s| s.u_threshold > 0)
            })
        },
        "`engine: nft` does not count connections, so it cannot enforce thresholds; remove \
         `u_threshold` and `l_threshold`, or use `engine: ipvs`",
    ),
    (
        |d| {
            backends(d, "netmask", |_, b| {
                !by_ipvs(b) && b.netmask.is_some_and(|mask| !mask.is_supported_by_nft())
            })
        },
        "`engine: nft` can only group clients by /24 (IPv4) or /64 (IPv6); use `255.255.255.0` or \
         `64`, or `engine: ipvs`",
    ),
    (
        |d| {
            let local =
                |server: &Server| server.address == ServerAddress::Local && server.port.is_some();
            backends(d, "servers", |_, b| {
                by_ipvs(b) && b.method == Method::Nat && b.servers.iter().any(local)
            })
        },
        "IPVS cannot change the port for the `local` server; use `engine: nft`, or make the local \
         server listen on the service's port",
    ),
    (
        |d| {
            let has_none = |b: &Backends| {
                let check = b
                    .check
                    .as_ref()
                    .filter(|check| !matches!(check.kind, CheckKind::Exec { .. }));
                check.is_some_and(|check| check.port.is_none())
                    && b.servers.iter().any(|s| s.port.is_none())
            };
            backends(d, "check", |s, b| is_default(s) && has_none(b))
        },
        "the service `default` has no `ports` to check; add `port` to the check",
    ),
    (
        duplicate_servers,
        "this duplicates the entry with the same address and no `port`, which defaults to the \
         service's port; remove one of the two entries",
    ),
    (
        |d| hosts_as_servers(d, |b| b.method == Method::Tunnel),
        "this is a cluster host, and cluster hosts do not accept tunnelled packets for a VIP; use \
         another method, or use `address: local` so that each director serves its own clients",
    ),
    (
        |d| {
            hosts_as_servers(d, |b| {
                b.method == Method::Direct && (by_ipvs(b) || d.xdp != Xdp::Off)
            })
        },
        "this is a cluster host, which can only be a real server for `method: direct` with the \
         nft engine and without XDP; use `engine: nft` and `xdp: off`, or use `address: local` so \
         that each director serves its own clients",
    ),
];

/// Reports the conflicts in a config that was parsed from `root`. `services` holds the index of
/// each service in the file's list, and `all` is true if every service could be parsed.
pub(crate) fn report(
    config: &ClusterConfig,
    root: &Node,
    (services, all): (&[usize], bool),
    sink: &mut Sink,
) {
    for (key, sentence) in config.contradictions() {
        // The service that needs this key may be one that failed to parse.
        if !all && matches!(&*key, "sync" | "ipvs_timeouts") {
            continue;
        }
        let (why, advice) = sentence.split_once("; ").unwrap_or((sentence, ""));
        let (name, at) = (
            key.rsplit('.').next().unwrap_or(&key),
            place(root, services, &key),
        );
        // Skip values that already have an error, which has to be fixed first.
        if !sink.has(at) {
            sink.report(at, format!("`{name}`: {why}")).hint(advice);
        }
    }
}

impl ClusterConfig {
    /// Returns the path of each conflicting key, with the reason. The list is empty for any config
    /// returned by [`crate::parse`].
    #[must_use]
    pub fn contradictions(&self) -> Vec<(String, &'static str)> {
        apply_rules(self, TABLE)
    }
}

/// Applies the rules in `table` and returns each matching key with its message.
pub(crate) fn apply_rules(config: &ClusterConfig, table: &[Row]) -> Vec<(String, &'static str)> {
    table
        .iter()
        .flat_map(|(keys, why)| keys(config).into_iter().map(move |key| (key, *why)))
        .collect()
}

/// Returns the position to report for a key: that of its value if it is a scalar, that of the key
/// itself if the value is a list or mapping, or that of the enclosing section if the key is absent.
fn place(root: &Node, services: &[usize], path: &str) -> Pos {
    let (mut node, mut at) = (root, root.at);
    let mut in_services = false;
    for step in path.split(['.', '[']) {
        let index = step.trim_end_matches(']').parse::<usize>();
        let next = match (&node.value, index) {
            (Value::List(entries), Ok(index)) => {
                let index = if in_services {
                    services.get(index).copied()
                } else {
                    Some(index)
                };
                index
                    .and_then(|index| entries.get(index))
                    .map(|entry| (entry.at, entry))
            }
            (Value::Mapping(entries), _) => {
                let is_it =
                    |key: &Node| matches!(&key.value, Value::Scalar { text, .. } if text == step);
                entries
                    .iter()
                    .find(|(key, _)| is_it(key))
                    .map(|(key, value)| match value.value {
                        Value::Scalar { .. } => (value.at, value),
                        _ => (key.at, value),
                    })
            }
            _ => None,
        };
        let Some(next) = next else { break };
        (at, node) = next;
        in_services = step == "services";
    }
    at
}

fn by_ipvs(backends: &Backends) -> bool {
    backends.effective_engine() == Engine::Ipvs
}

/// Whether IPVS uses a separate virtual service for each address and port.
fn by_address(backends: &Backends) -> bool {
    by_ipvs(backends) && backends.fwmark.is_none()
}

/// Whether a server that sees the clients' own addresses cannot use this gateway because it is in
/// the other address family.
fn has_server_of_other_family(backends: &Backends, gateway: IpAddr) -> bool {
    let other = |server: &Server| match server.address {
        ServerAddress::Ip(address) => address.is_ipv4() != gateway.is_ipv4(),
        ServerAddress::Local => false,
    };
    backends.method == Method::Nat && !backends.snat && backends.servers.iter().any(other)
}

/// Whether a real server or sorry server of any service has this address.
fn is_server(config: &ClusterConfig, address: IpAddr) -> bool {
    let backends = config
        .services
        .iter()
        .filter_map(|service| service.backends.as_ref());
    let mut addresses = backends.flat_map(|backends| {
        backends
            .servers
            .iter()
            .map(|s| s.address)
            .chain(backends.sorry.map(|sorry| sorry.address))
    });
    addresses.any(|it| it == ServerAddress::Ip(address))
}

fn is_gateway(config: &ClusterConfig, address: IpAddr) -> bool {
    let mut gateways = config
        .services
        .iter()
        .filter_map(|s| s.backends.as_ref()?.gateway.as_ref());
    gateways.any(|gateway| gateway.address == address)
}

/// Returns the path of `key` in each entry of `addresses` that matches `is_wrong`.
fn addresses(
    config: &ClusterConfig,
    key: &str,
    mut is_wrong: impl FnMut(&ServiceAddress) -> bool,
) -> Vec<String> {
    let mut keys = Vec::new();
    for (i, service) in config.services.iter().enumerate() {
        let wrong = service
            .addresses
            .iter()
            .enumerate()
            .filter(|(_, entry)| is_wrong(entry));
        keys.extend(wrong.map(|(j, _)| format!("services[{i}].addresses[{j}].{key}")));
    }
    keys
}

/// Finds services with a gateway that use a different engine from the first such service.
fn gateways_by_two_engines(config: &ClusterConfig) -> Vec<String> {
    let answers = |b: &&Backends| b.method == Method::Nat && b.gateway.is_some();
    let first = config
        .services
        .iter()
        .filter_map(|s| s.backends.as_ref())
        .find(answers);
    let first = first.map(Backends::effective_engine);
    backends(config, "engine", |_, b| {
        answers(&b) && Some(b.effective_engine()) != first
    })
}

/// Finds gateways that are on a host's service interface, or on a different interface from the
/// first gateway.
fn gateways_elsewhere(config: &ClusterConfig) -> Vec<String> {
    let gateways = config
        .services
        .iter()
        .filter_map(|service| service.backends.as_ref()?.gateway.as_ref());
    let first = gateways.map(|gateway| &gateway.interface).next();
    let wrong = |gateway: &Gateway| {
        Some(&gateway.interface) != first
            || config
                .hosts
                .iter()
                .any(|host| host.interface == gateway.interface)
    };
    backends(config, "gateway.interface", |_, b| {
        b.method == Method::Nat && b.gateway.as_ref().is_some_and(wrong)
    })
}

fn port_count(service: &Service) -> usize {
    service
        .ports
        .iter()
        .map(|range| usize::from(range.last - range.first) + 1)
        .sum()
}

/// Returns the path of `key` under `backends` for each service that matches `uses`.
fn backends(
    config: &ClusterConfig,
    key: &str,
    uses: impl Fn(&Service, &Backends) -> bool,
) -> Vec<String> {
    let indexed = config.services.iter().enumerate();
    let used =
        indexed.filter(|(_, service)| service.backends.as_ref().is_some_and(|b| uses(service, b)));
    used.map(|(i, _)| format!("services[{i}].backends.{key}"))
        .collect()
}

/// Finds cluster hosts that are listed as real servers although the forwarded packets would not
/// carry a director's source MAC address. Forwarded packets are addressed to the VIP, and a host
/// filters them by slice unless they have that source MAC. IPVS does not set it, and XDP does not
/// check it.
fn hosts_as_servers(
    config: &ClusterConfig,
    is_affected: impl Fn(&Backends) -> bool,
) -> Vec<String> {
    let is_host = |address| matches!(address, ServerAddress::Ip(ip) if config.is_host(ip));
    let mut keys = Vec::new();
    for (i, service) in config.services.iter().enumerate() {
        let Some(backends) = service.backends.as_ref().filter(|b| is_affected(b)) else {
            continue;
        };
        let hosts = backends
            .servers
            .iter()
            .enumerate()
            .filter(|(_, server)| is_host(server.address));
        keys.extend(hosts.map(|(j, _)| format!("services[{i}].backends.servers[{j}].address")));
        if backends.sorry.is_some_and(|sorry| is_host(sorry.address)) {
            keys.push(format!("services[{i}].backends.sorry.address"));
        }
    }
    keys
}

/// Finds servers whose explicit port equals the default port of another entry with the same
/// address.
fn duplicate_servers(config: &ClusterConfig) -> Vec<String> {
    let mut keys = Vec::new();
    for (i, service) in config.services.iter().enumerate() {
        // If the service has several ports, nftables forwards one entry to the port that the client
        // used and the other to its explicit port, so the two are distinct servers.
        let backends = service
            .backends
            .as_ref()
            .filter(|b| port_count(service) == 1 || by_ipvs(b));
        let servers = backends.map_or(&[][..], |backends| &backends.servers);
        let without = |address| {
            servers
                .iter()
                .any(|s| s.address == address && s.port.is_none())
        };
        let usual = |port| service.ports.iter().any(|range| range.contains(port));
        let again = servers
            .iter()
            .enumerate()
            .filter(|(_, s)| s.port.is_some_and(usual) && without(s.address));
        keys.extend(again.map(|(j, _)| format!("services[{i}].backends.servers[{j}].port")));
    }
    keys
}

fn is_default(service: &Service) -> bool {
    service.ports.is_empty()
}

fn relay_if(config: &ClusterConfig, conflicts: bool) -> Vec<String> {
    if config.link == Link::Relay && conflicts {
        vec!["link".into()]
    } else {
        Vec::new()
    }
}

fn services(config: &ClusterConfig, key: &str, uses: fn(&Service) -> bool) -> Vec<String> {
    let indexed = config.services.iter().enumerate();
    indexed
        .filter(|(_, service)| uses(service))
        .map(|(i, _)| format!("services[{i}].{key}"))
        .collect()
}
