//! Detects settings that are valid on their own but conflict with each other.
//!
//! Each conflict is a row of [`TABLE`]. The rules run on whichever parts of the config could be
//! parsed, so conflicts are reported together with all other problems.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::keywords::{
    Affinity, AllFailed, Balance, Engine, Flag, Link, Method, Mode, Protocol, Track, Xdp,
};
use crate::model::{
    Backends, CheckKind, ClusterConfig, ServerAddress, Service, ServiceAddress, counts_connections,
};
use crate::problem::{Pos, Sink};
use crate::tree::{Node, Value};

/// A combination of settings to report.
struct Rule {
    /// Returns the paths of the offending keys.
    keys: fn(&ClusterConfig) -> Vec<String>,
    /// Text of the form `reason; advice`.
    message: &'static str,
}

const TABLE: &[Rule] = &[
    Rule {
        keys: |config| {
            backend_keys(config, "gateway", |_, backends| {
                backends.method != Method::Nat && backends.gateway.is_some()
            })
        },
        message: "a gateway only has an effect with `method: nat`; use that method, or remove the \
                  key",
    },
    Rule {
        keys: ports_without_nat,
        message: "only `method: nat` can change the destination port; use that method, or remove \
                  the key",
    },
    Rule {
        keys: |config| {
            hosts_as_servers(config, |backends| {
                config.link == Link::Relay && backends.method == Method::Direct
            })
        },
        message: "with `link: relay`, a host sends only from its own MAC address, so another host \
                  could not tell packets for its server from relayed ones; use `address: local`, \
                  or `method: nat` with `snat: true`",
    },
    Rule {
        keys: |config| key_if("link", config.link == Link::Relay && config.xdp != Xdp::Off),
        message: "`relay` cannot be combined with `xdp`, which would drop the packets that must be \
                  relayed; remove `xdp`",
    },
    Rule {
        keys: |config| {
            let affinity = config
                .service("default")
                .map_or(config.affinity, |service| service.affinity);
            key_if("router", config.router && affinity == Affinity::ClientPort)
        },
        message: "with `affinity: client-port`, one client's connections would leave through \
                  different routers and source addresses; set `affinity: client` on the service \
                  `default`",
    },
    Rule {
        keys: |config| {
            service_keys(config, "mode", |service| {
                is_default(service) && service.mode == Mode::Off
            })
        },
        message: "`default` also answers ARP and neighbour solicitations for the VIPs, so it \
                  cannot be turned off; block unused ports in the hosts' firewall instead",
    },
    Rule {
        keys: |config| {
            service_keys(config, "all_failed", |service| {
                is_default(service) && service.all_failed == AllFailed::Silent
            })
        },
        message: "`default` also answers ARP and neighbour solicitations for the VIPs, so it \
                  cannot be `silent`; use `all_failed: serve`",
    },
    Rule {
        keys: |config| {
            service_keys(config, "role_hooks", |service| {
                !service.role_hooks.is_empty() && service.mode != Mode::Single
            })
        },
        message: "hosts only have roles in an active/standby service; use `mode: single`, or \
                  remove the key",
    },
    Rule {
        keys: |config| {
            service_keys(config, "addresses", |service| {
                !service.addresses.is_empty() && service.mode != Mode::Single
            })
        },
        message: "these addresses move with the active host of an active/standby service; use \
                  `mode: single`, or remove the key",
    },
    Rule {
        keys: |config| {
            service_keys(config, "addresses", |service| {
                !service.addresses.is_empty() && service.backends.is_some()
            })
        },
        message: "traffic for these addresses is not forwarded to real servers; use \
                  `backends.gateway` for the real servers' gateway, or move the key to a service \
                  that `follows` this one",
    },
    Rule {
        keys: |config| {
            let needs_relay =
                config.vips.is_empty() || config.floating_addresses().next().is_some();
            key_if("link", needs_relay && config.link != Link::Relay)
        },
        message: "a cluster without `vips`, or with `addresses` on the service interface, cannot \
                  use a shared MAC address; set `link: relay`",
    },
    Rule {
        keys: |config| key_if("router", config.router && config.vips.is_empty()),
        message: "the clients' gateway must be one of the `vips`; move its address there",
    },
    Rule {
        keys: |config| keys_without_vips(config, "backends", |service| service.backends.is_some()),
        message: "only traffic for `vips` is forwarded to real servers, and this cluster has none; \
                  put the service's address in `vips`",
    },
    Rule {
        keys: |config| {
            keys_without_vips(config, "mode", |service| {
                let has_own_error = !service.addresses.is_empty() || service.backends.is_some();
                service.mode == Mode::Shared && !is_default(service) && !has_own_error
            })
        },
        message: "an active-active service is served on `vips`, and this cluster has none; add a \
                  VIP, or let the service follow one that has `addresses`",
    },
    Rule {
        keys: |config| {
            let listen = config.metrics.map(|metrics| metrics.listen.ip());
            let owner = listen.and_then(|address| config.floating_owner(address));
            key_if("metrics.listen", owner.is_some())
        },
        message: "this is one of a service's `addresses`, which only the active host has; use \
                  `127.0.0.1` or `0.0.0.0`",
    },
    Rule {
        keys: |config| {
            address_keys(config, "address", |entry| {
                config.vips.contains(&entry.address)
            })
        },
        message: "this address is also in `vips`, which every host has; remove one of the two \
                  entries",
    },
    Rule {
        keys: |config| {
            address_keys(config, "address", |entry| {
                config.is_host(entry.address)
                    || is_server(config, entry.address)
                    || is_gateway(config, entry.address)
            })
        },
        message: "a host, a real server or a gateway already has this address; choose an unused \
                  address",
    },
    Rule {
        keys: |config| {
            let mut seen = BTreeSet::new();
            address_keys(config, "address", |entry| !seen.insert(entry.address))
        },
        message: "an earlier entry of `addresses` has the same address; list each address only \
                  once",
    },
    Rule {
        keys: |config| {
            service_keys(config, "routes", |service| {
                !service.routes.is_empty() && service.mode != Mode::Single
            })
        },
        message: "these routes move with the active host of an active/standby service; use \
                  `mode: single`, or remove the key",
    },
    Rule {
        keys: repeated_routes,
        message: "an earlier entry of `routes` has the same destination, metric and table; remove \
                  one of them, or give it another `metric`",
    },
    Rule {
        keys: |config| share_keys(config, |service| service.follows.is_some()),
        message: "a service with `follows` has the same shares as the service that it follows; \
                  set the key on that service",
    },
    Rule {
        keys: |config| {
            share_keys(config, |service| {
                service.follows.is_none() && service.mode == Mode::Single
            })
        },
        message: "with `mode: single`, one host serves all clients, so there are no shares to \
                  adjust; use `mode: shared`, or remove the key",
    },
    Rule {
        keys: |config| share_keys(config, |service| service.backends.is_some()),
        message: "it would adjust the shares of the directors, not those of the real servers; use \
                  `slow_start` or a check with `feedback` under `backends` instead",
    },
    Rule {
        keys: |config| share_keys(config, |service| moves_untracked_tcp(config, service)),
        message: "every change of a share would break TCP connections, because this service or \
                  one that follows it has `track: never`; remove one of the two keys",
    },
    Rule {
        keys: |config| {
            service_keys(config, "forwarded", |service| {
                service.forwarded && service.backends.is_some()
            })
        },
        message: "it leaves forwarding to another program, but `backends` makes onemac forward \
                  the service; remove one of the two keys",
    },
    Rule {
        keys: |config| {
            service_keys(config, "track", |service| {
                service.forwarded && service.track == Track::Never
            })
        },
        message: "with `forwarded: true`, the other program needs conntrack for its NAT; remove \
                  `track`",
    },
    Rule {
        keys: |config| {
            service_keys(config, "check.role", |service| {
                service.has_role_check()
                    && (service.mode != Mode::Single || service.backends.is_some())
            })
        },
        message: "a role check selects the one host that serves by itself; use `mode: single` \
                  without `backends`, or remove the key",
    },
    Rule {
        keys: |config| {
            service_keys(config, "check.active_only", |service| {
                service.check.iter().any(|check| check.active_only)
                    && (service.mode != Mode::Single || service.backends.is_some())
            })
        },
        message: "only an active/standby service has an active host; use `mode: single` without \
                  `backends`, or remove `active_only`",
    },
    Rule {
        keys: |config| service_keys(config, "check", has_check_list_for_servers),
        message: "with `backends`, a list can only have `exec` checks, which test the director \
                  itself; put the check for the real servers under `backends`",
    },
    Rule {
        keys: |config| {
            service_keys(config, "all_failed", |service| {
                service.has_role_check() && service.all_failed == AllFailed::Serve
            })
        },
        message: "a standby would serve whenever no host passes the role check; remove the key, or \
                  remove `role` from the check",
    },
    Rule {
        keys: |config| {
            service_keys(config, "preempt_delay", |service| {
                service.preempt_delay.is_some()
                    && (service.all_failed == AllFailed::Silent || service.backends.is_some())
            })
        },
        message: "it cannot be combined with `backends`, or with `all_failed: silent` (a waiting \
                  host counts as unhealthy, so no host might serve during the delay); remove \
                  `preempt_delay` or the conflicting key",
    },
    Rule {
        keys: |config| {
            backend_keys(config, "sorry", |service, backends| {
                service.all_failed == AllFailed::Silent && backends.sorry.is_some()
            })
        },
        message: "the sorry server would never be used, because with `all_failed: silent` no host \
                  serves once the real servers have failed; use `all_failed: serve`",
    },
    Rule {
        keys: |config| {
            backend_keys(config, "snat", |_, backends| {
                by_ipvs(backends) && backends.snat
            })
        },
        message: "IPVS cannot translate the client's source address; use `engine: nft`, or remove \
                  `snat` and route the servers' replies through the director",
    },
    Rule {
        keys: |config| {
            service_keys(config, "ports", |service| {
                service
                    .backends
                    .as_ref()
                    .is_some_and(has_virtual_service_per_port)
                    && port_count(service) > 256
            })
        },
        message: "each port becomes an IPVS virtual service, and the limit is 256 per service; set \
                  `fwmark` to use one virtual service for all ports",
    },
    Rule {
        keys: |config| {
            backend_keys(config, "engine", |service, backends| {
                has_virtual_service_per_port(backends)
                    && is_default(service)
                    && backends.persistence.is_none()
            })
        },
        message: "IPVS can only forward all ports with `persistence` or `fwmark`; add one of them, \
                  or use `engine: nft`",
    },
    Rule {
        keys: |config| {
            backend_keys(config, "gateway", |service, backends| {
                by_ipvs(backends)
                    && is_default(service)
                    && backends.method == Method::Nat
                    && backends.gateway.is_some()
            })
        },
        message: "with IPVS, replies through the gateway are recognised by their source port, and \
                  `default` has no ports; use a service with `ports`, or `engine: nft`",
    },
    Rule {
        keys: |config| key_if("sync", config.sync.is_some() && !uses_ipvs(config)),
        message: "connection synchronisation only applies to IPVS, which no service uses; remove \
                  the key",
    },
    Rule {
        keys: |config| {
            key_if(
                "ipvs_timeouts",
                config.ipvs_timeouts.is_some() && !uses_ipvs(config),
            )
        },
        message: "these timeouts only apply to IPVS, which no service uses; remove the key",
    },
    Rule {
        keys: |config| {
            backend_keys(config, "gateway.address", |_, backends| {
                backends
                    .gateway
                    .as_ref()
                    .is_some_and(|gateway| is_server(config, gateway.address))
            })
        },
        message: "a real server already has this address; give the gateway an unused address",
    },
    Rule {
        keys: |config| {
            backend_keys(config, "test_client", |_, backends| {
                backends
                    .test_client
                    .is_some_and(|ip| is_server(config, ip) || is_gateway(config, ip))
            })
        },
        message: "a real server or a gateway already has this address; choose an unused address",
    },
    Rule {
        keys: gateways_by_two_engines,
        message: "only one engine can handle replies through the shared gateway; use the same \
                  `engine` for all services that have a `gateway`",
    },
    Rule {
        keys: gateways_elsewhere,
        message: "the gateways of all services must be on one interface, and it must not be the \
                  one that receives client traffic; use another interface",
    },
    Rule {
        keys: |config| {
            backend_keys(config, "servers", |_, backends| {
                backends
                    .gateway
                    .as_ref()
                    .is_some_and(|gateway| has_server_of_other_family(backends, gateway.address))
            })
        },
        message: "real servers can only reply through a gateway in their own address family; \
                  remove the servers of the other family",
    },
    Rule {
        keys: |config| {
            backend_keys(config, "scheduler", |_, backends| {
                backends.engine == Engine::Nft && counts_connections(backends.scheduler)
            })
        },
        message: "this scheduler counts connections or uses the destination address, which \
                  `engine: nft` cannot do; use `mh`, `sh`, `wrr` or `rr`, or `engine: ipvs`",
    },
    Rule {
        keys: |config| {
            backend_keys(config, "flags", |_, backends| {
                backends.engine == Engine::Nft && backends.flags.contains(&Flag::Ops)
            })
        },
        message: "`engine: nft` does not support one-packet scheduling (`ops`); remove the flag, \
                  or use `engine: ipvs`",
    },
    Rule {
        // IPVS does not add one-packet entries to its connection table. See `ip_vs_conn_hash` in
        // net/netfilter/ipvs/ip_vs_conn.c.
        keys: |config| {
            backend_keys(config, "flags", |_, backends| {
                backends.method == Method::Nat
                    && by_ipvs(backends)
                    && backends.flags.contains(&Flag::Ops)
            })
        },
        message: "with `ops`, IPVS keeps no state for a datagram, so `method: nat` cannot \
                  translate the reply; use another method, or remove `ops`",
    },
    Rule {
        keys: |config| {
            backend_keys(config, "servers", |_, backends| {
                backends.engine == Engine::Nft
                    && backends.servers.iter().any(|server| server.u_threshold > 0)
            })
        },
        message: "`engine: nft` does not count connections, so it cannot enforce thresholds; \
                  remove `u_threshold` and `l_threshold`, or use `engine: ipvs`",
    },
    Rule {
        keys: |config| {
            backend_keys(config, "netmask", |_, backends| {
                !by_ipvs(backends)
                    && backends
                        .netmask
                        .is_some_and(|mask| !mask.is_supported_by_nft())
            })
        },
        message: "`engine: nft` can only group clients by /24 (IPv4) or /64 (IPv6); use \
                  `255.255.255.0` or `64`, or `engine: ipvs`",
    },
    Rule {
        keys: |config| {
            backend_keys(config, "servers", |_, backends| {
                by_ipvs(backends)
                    && backends.method == Method::Nat
                    && has_local_server_with_port(backends)
            })
        },
        message: "IPVS cannot change the port for the `local` server; use `engine: nft`, or make \
                  the local server listen on the service's port",
    },
    Rule {
        keys: |config| {
            backend_keys(config, "check", |service, backends| {
                is_default(service) && check_needs_service_port(backends)
            })
        },
        message: "the service `default` has no `ports` to check; add `port` to the check",
    },
    Rule {
        keys: duplicate_servers,
        message: "this duplicates the entry with the same address and no `port`, which defaults to \
                  the service's port; remove one of the two entries",
    },
    Rule {
        keys: |config| hosts_as_servers(config, |backends| backends.method == Method::Tunnel),
        message: "this is a cluster host, and cluster hosts do not accept tunnelled packets for a \
                  VIP; use another method, or use `address: local` so that each director serves \
                  its own clients",
    },
    Rule {
        keys: |config| {
            hosts_as_servers(config, |backends| {
                backends.method == Method::Direct && (by_ipvs(backends) || config.xdp != Xdp::Off)
            })
        },
        message: "this is a cluster host, which can only be a real server for `method: direct` \
                  with the nft engine and without XDP; use `engine: nft` and `xdp: off`, or use \
                  `address: local` so that each director serves its own clients",
    },
];

/// Reports the conflicts in a config that was parsed from `root`. `service_indices` holds the index
/// of each service in the file's list, and `has_all_services` is true if every one could be parsed.
pub(crate) fn report(
    config: &ClusterConfig,
    root: &Node,
    service_indices: &[usize],
    has_all_services: bool,
    sink: &mut Sink,
) {
    for (key, sentence) in config.contradictions() {
        // The service that needs this key may be one that failed to parse.
        if !has_all_services && matches!(&*key, "sync" | "ipvs_timeouts") {
            continue;
        }

        let (why, advice) = sentence.split_once("; ").unwrap_or((sentence, ""));
        let name = key.rsplit('.').next().unwrap_or(&key);
        let at = position_of(root, service_indices, &key);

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
        let mut found = Vec::new();
        for rule in TABLE {
            for key in (rule.keys)(self) {
                found.push((key, rule.message));
            }
        }
        found
    }
}

/// Returns the position to report for a key: that of its value if it is a scalar, that of the key
/// itself if the value is a list or mapping, or that of the enclosing section if the key is absent.
fn position_of(root: &Node, service_indices: &[usize], path: &str) -> Pos {
    let mut node = root;
    let mut at = root.at;
    let mut in_services = false;

    for step in path.split(['.', '[']) {
        let child = match &node.value {
            Value::List(entries) => {
                list_entry(entries, step, in_services.then_some(service_indices))
            }
            Value::Mapping(entries) => mapping_value(entries, step),
            _ => None,
        };
        let Some(child) = child else { break };

        (at, node) = child;
        in_services = step == "services";
    }
    at
}

/// Follows a step such as `2]`. `file_indices` translates the index if entries may be left out.
fn list_entry<'n>(
    entries: &'n [Node],
    step: &str,
    file_indices: Option<&[usize]>,
) -> Option<(Pos, &'n Node)> {
    let mut index: usize = step.trim_end_matches(']').parse().ok()?;
    if let Some(file_indices) = file_indices {
        index = *file_indices.get(index)?;
    }

    let entry = entries.get(index)?;
    Some((entry.at, entry))
}

fn mapping_value<'n>(entries: &'n [(Node, Node)], name: &str) -> Option<(Pos, &'n Node)> {
    let (key, value) = entries
        .iter()
        .find(|(key, _)| matches!(&key.value, Value::Scalar { text, .. } if text == name))?;
    match value.value {
        Value::Scalar { .. } => Some((value.at, value)),
        _ => Some((key.at, value)),
    }
}

fn all_backends(config: &ClusterConfig) -> impl Iterator<Item = &Backends> {
    config.services.iter().flat_map(|service| &service.backends)
}

fn uses_ipvs(config: &ClusterConfig) -> bool {
    all_backends(config).any(by_ipvs)
}

/// Whether a service has several checks, of which some would apply to its real servers.
fn has_check_list_for_servers(service: &Service) -> bool {
    let Some(backends) = &service.backends else {
        return false;
    };
    let are_commands = service
        .check
        .iter()
        .all(|check| matches!(check.kind, CheckKind::Exec { .. }));
    service.check.len() > 1 && (backends.check.is_none() || !are_commands)
}

fn has_local_server_with_port(backends: &Backends) -> bool {
    backends
        .servers
        .iter()
        .any(|server| server.address == ServerAddress::Local && server.port.is_some())
}

/// Whether the shared check connects to a server for which only the service could supply a port.
fn check_needs_service_port(backends: &Backends) -> bool {
    let Some(check) = &backends.check else {
        return false;
    };
    !matches!(check.kind, CheckKind::Exec { .. })
        && check.port.is_none()
        && backends.servers.iter().any(|server| server.port.is_none())
}

fn by_ipvs(backends: &Backends) -> bool {
    backends.effective_engine() == Engine::Ipvs
}

/// Whether IPVS uses a separate virtual service for each address and port.
fn has_virtual_service_per_port(backends: &Backends) -> bool {
    by_ipvs(backends) && backends.fwmark.is_none()
}

/// Whether a server that sees the clients' own addresses cannot use this gateway because it is in
/// the other address family.
fn has_server_of_other_family(backends: &Backends, gateway: IpAddr) -> bool {
    if backends.method != Method::Nat || backends.snat {
        return false;
    }
    backends.servers.iter().any(|server| match server.address {
        ServerAddress::Ip(address) => address.is_ipv4() != gateway.is_ipv4(),
        ServerAddress::Local => false,
    })
}

/// Whether a real server or sorry server of any service has this address.
fn is_server(config: &ClusterConfig, address: IpAddr) -> bool {
    let address = ServerAddress::Ip(address);
    all_backends(config).any(|backends| {
        backends
            .servers
            .iter()
            .any(|server| server.address == address)
            || backends.sorry.is_some_and(|sorry| sorry.address == address)
    })
}

fn is_gateway(config: &ClusterConfig, address: IpAddr) -> bool {
    let mut gateways = all_backends(config).flat_map(|backends| &backends.gateway);
    gateways.any(|gateway| gateway.address == address)
}

/// Returns the path of `key` in each entry of `addresses` that matches `is_wrong`.
fn address_keys(
    config: &ClusterConfig,
    key: &str,
    mut is_wrong: impl FnMut(&ServiceAddress) -> bool,
) -> Vec<String> {
    let mut keys = Vec::new();
    for (i, service) in config.services.iter().enumerate() {
        for (j, entry) in service.addresses.iter().enumerate() {
            if is_wrong(entry) {
                keys.push(format!("services[{i}].addresses[{j}].{key}"));
            }
        }
    }
    keys
}

/// Finds services with a gateway that use a different engine from the first such service.
fn gateways_by_two_engines(config: &ClusterConfig) -> Vec<String> {
    let first_engine = all_backends(config)
        .find(|backends| uses_gateway(backends))
        .map(Backends::effective_engine);
    backend_keys(config, "engine", |_, backends| {
        uses_gateway(backends) && Some(backends.effective_engine()) != first_engine
    })
}

fn uses_gateway(backends: &Backends) -> bool {
    backends.method == Method::Nat && backends.gateway.is_some()
}

/// Finds gateways that are on a host's service interface, or on a different interface from the
/// first gateway.
fn gateways_elsewhere(config: &ClusterConfig) -> Vec<String> {
    let Some(first) = all_backends(config).find_map(|backends| backends.gateway.as_ref()) else {
        return Vec::new();
    };

    backend_keys(config, "gateway.interface", |_, backends| {
        let Some(gateway) = &backends.gateway else {
            return false;
        };
        let is_on_service_interface = config
            .hosts
            .iter()
            .any(|host| host.interface == gateway.interface);
        backends.method == Method::Nat
            && (gateway.interface != first.interface || is_on_service_interface)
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
fn backend_keys(
    config: &ClusterConfig,
    key: &str,
    uses: impl Fn(&Service, &Backends) -> bool,
) -> Vec<String> {
    let mut keys = Vec::new();
    for (i, service) in config.services.iter().enumerate() {
        if let Some(backends) = &service.backends
            && uses(service, backends)
        {
            keys.push(format!("services[{i}].backends.{key}"));
        }
    }
    keys
}

/// Finds cluster hosts that are listed as real servers although the forwarded packets would not
/// carry a director's source MAC address. Forwarded packets are addressed to the VIP, and a host
/// filters them by slice unless they have that source MAC. IPVS does not set it, and XDP does not
/// check it.
fn hosts_as_servers(
    config: &ClusterConfig,
    is_affected: impl Fn(&Backends) -> bool,
) -> Vec<String> {
    let mut keys = Vec::new();
    for (i, service) in config.services.iter().enumerate() {
        let Some(backends) = &service.backends else {
            continue;
        };
        if !is_affected(backends) {
            continue;
        }

        for (j, server) in backends.servers.iter().enumerate() {
            if is_host(config, server.address) {
                keys.push(format!("services[{i}].backends.servers[{j}].address"));
            }
        }
        if let Some(sorry) = backends.sorry
            && is_host(config, sorry.address)
        {
            keys.push(format!("services[{i}].backends.sorry.address"));
        }
    }
    keys
}

fn is_host(config: &ClusterConfig, address: ServerAddress) -> bool {
    matches!(address, ServerAddress::Ip(ip) if config.is_host(ip))
}

/// Finds the ports of real servers and sorry servers that the service's method would ignore.
fn ports_without_nat(config: &ClusterConfig) -> Vec<String> {
    let mut keys = Vec::new();
    for (i, service) in config.services.iter().enumerate() {
        let Some(backends) = &service.backends else {
            continue;
        };
        if backends.method == Method::Nat {
            continue;
        }

        for (j, server) in backends.servers.iter().enumerate() {
            if server.port.is_some() {
                keys.push(format!("services[{i}].backends.servers[{j}].port"));
            }
        }
        if backends.sorry.is_some_and(|sorry| sorry.port.is_some()) {
            keys.push(format!("services[{i}].backends.sorry.port"));
        }
    }
    keys
}

/// Finds servers whose explicit port equals the default port of another entry with the same
/// address.
fn duplicate_servers(config: &ClusterConfig) -> Vec<String> {
    let mut keys = Vec::new();
    for (i, service) in config.services.iter().enumerate() {
        let Some(backends) = &service.backends else {
            continue;
        };
        // If the service has several ports, nftables forwards one entry to the port that the client
        // used and the other to its explicit port, so the two are distinct servers.
        if port_count(service) != 1 && !by_ipvs(backends) {
            continue;
        }

        for (j, server) in backends.servers.iter().enumerate() {
            if let Some(port) = server.port
                && service.ports.iter().any(|range| range.contains(port))
                && is_listed_without_port(backends, server.address)
            {
                keys.push(format!("services[{i}].backends.servers[{j}].port"));
            }
        }
    }
    keys
}

fn is_listed_without_port(backends: &Backends, address: ServerAddress) -> bool {
    backends
        .servers
        .iter()
        .any(|server| server.address == address && server.port.is_none())
}

fn is_default(service: &Service) -> bool {
    service.ports.is_empty()
}

/// Returns the path of a top-level key, if it conflicts.
fn key_if(key: &str, conflicts: bool) -> Vec<String> {
    if conflicts {
        vec![key.into()]
    } else {
        Vec::new()
    }
}

/// Returns the path of `key` in each service that matches `uses`.
fn service_keys(config: &ClusterConfig, key: &str, uses: fn(&Service) -> bool) -> Vec<String> {
    let indexed = config.services.iter().enumerate();
    indexed
        .filter(|(_, service)| uses(service))
        .map(|(i, _)| format!("services[{i}].{key}"))
        .collect()
}

/// Like [`service_keys`], but only in a cluster without VIPs.
fn keys_without_vips(config: &ClusterConfig, key: &str, uses: fn(&Service) -> bool) -> Vec<String> {
    if config.vips.is_empty() {
        service_keys(config, key, uses)
    } else {
        Vec::new()
    }
}

/// Returns the paths of the keys that adjust the hosts' shares, in the services that `conflicts`
/// selects.
fn share_keys(config: &ClusterConfig, conflicts: impl Fn(&Service) -> bool) -> Vec<String> {
    let mut keys = Vec::new();
    for (i, service) in config.services.iter().enumerate() {
        if service.slow_start.is_some() && conflicts(service) {
            keys.push(format!("services[{i}].slow_start"));
        }
        if service.balance == Balance::Load && conflicts(service) {
            keys.push(format!("services[{i}].balance"));
        }
    }
    keys
}

/// Whether a service or one of its followers has TCP connections that cannot survive a move.
fn moves_untracked_tcp(config: &ClusterConfig, leader: &Service) -> bool {
    config.group_of(&leader.name).any(|service| {
        let has_tcp = is_default(service) || service.protocols.contains(&Protocol::Tcp);
        has_tcp && service.track == Track::Never
    })
}

/// Finds routes that the kernel could not tell from an earlier one of any service.
fn repeated_routes(config: &ClusterConfig) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let mut keys = Vec::new();
    for (i, service) in config.services.iter().enumerate() {
        for (j, route) in service.routes.iter().enumerate() {
            let identity = (
                route.to,
                route.prefix_length,
                route.effective_metric(),
                route.effective_table(),
            );
            if !seen.insert(identity) {
                keys.push(format!("services[{i}].routes[{j}].to"));
            }
        }
    }
    keys
}
