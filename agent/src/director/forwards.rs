//! The nft engine, which converts a service and its real servers into forwarding rules.
//!
//! With `direct`, a director remembers at least 262,144 connections, and up to 4,194,304 if it has
//! enough RAM. A reload, `onemac restart` and a restart after a crash keep the size of that table,
//! so RAM that is added to a running director counts only after a stop and a start of its agent.

use std::collections::BTreeMap;
use std::net::IpAddr;

use onemac_config::{Backends, ClusterConfig, Engine, Method, ServerAddress, Service};
use onemac_core::delivery::IpVersion;
pub use onemac_director::hosts::Hosts;
use onemac_director::slots::{self, name};
use onemac_rules::{
    Affinity, FORWARD_SLOTS, Forward, Forwarding, MacAddr, Persistence, RealServer, ServerLocation,
};

use super::pool::{self, Server, Target, server_id};

const _: () = assert!(FORWARD_SLOTS == slots::SLOTS);

/// Known link-layer addresses of real servers.
pub type Neighbours = BTreeMap<IpAddr, MacAddr>;

/// Returns whether cluster hosts act as each other's real servers, listed by their own addresses
/// with method `direct`.
pub fn hosts_are_real_servers(config: &ClusterConfig) -> bool {
    let backends = config
        .services
        .iter()
        .filter_map(|service| service.backends.as_ref());
    let mut direct = backends.filter(|backends| {
        backends.method == Method::Direct && backends.effective_engine() == Engine::Nft
    });

    direct.any(|backends| pool::lists_hosts(config, backends))
}

/// Returns how many TCP connections to track per IP version on a machine with this much memory. At
/// about 100 bytes each, they use less than 1 % of it.
///
/// If the memory changes, reloads and `onemac restart` keep the old size, until the agent is
/// stopped and started.
pub fn max_connections(memory_kib: u64) -> u32 {
    let one_in_16_kib = u32::try_from(memory_kib / 16)
        .unwrap_or(u32::MAX)
        .min(1 << 22);
    one_in_16_kib.next_power_of_two().max(1 << 18)
}

/// Returns the initial forwarding rules for a configuration, when only some of the servers' MAC
/// addresses are known.
pub fn initial(config: &ClusterConfig, hosts: &Hosts, neighbours: &Neighbours) -> Vec<Forward> {
    let mut forwards = Vec::new();
    for service in &config.services {
        if let Some(backends) = &service.backends {
            let targets = pool::targets(backends, &pool::configured(backends));
            forwards.extend(forward(
                &config.services,
                service,
                &targets,
                hosts,
                neighbours,
            ));
        }
    }
    forwards
}

/// Returns the slots that a service will have once all of these healthy servers are reachable. The
/// MAC addresses are placeholders, so the result must not be installed as rules.
pub fn projected(
    all_services: &[Service],
    service: &Service,
    servers: &[Server],
) -> Option<Forward> {
    let placeholders = servers
        .iter()
        .filter_map(|server| Some((pool::ip(server.address)?, MacAddr([0; 6]))))
        .collect();

    let targets = pool::targets(service.backends.as_ref()?, servers);
    forward(
        all_services,
        service,
        &targets,
        &Hosts::default(),
        &placeholders,
    )
}

/// Returns the forwarding rules for one service, or `None` if nftables is not involved in
/// forwarding it.
pub fn forward(
    all_services: &[Service],
    service: &Service,
    targets: &[Target],
    hosts: &Hosts,
    neighbours: &Neighbours,
) -> Option<Forward> {
    let backends = service.backends.as_ref()?;
    if backends.effective_engine() != Engine::Nft {
        // IPVS may still need rules for firewall marks and for replies through the gateway.
        return ipvs_forward(service, backends, targets);
    }
    let method = match backends.method {
        Method::Direct => Forwarding::Direct,
        Method::Nat => Forwarding::Nat,
        // The config parser rejects tunnels with the nft engine.
        Method::Tunnel => return None,
    };

    let locate = |target: &Target| {
        if method == Forwarding::Direct {
            direct_location(target, hosts, neighbours)
        } else {
            nat_location(target, backends)
        }
    };
    let [slots4, slots6] = IpVersion::BOTH.map(|version| {
        slots::assign(all_services, service, targets, version, |target| {
            locate(target) != ServerLocation::Unknown
        })
    });
    let servers = targets
        .iter()
        .map(|target| real_server(target, locate(target)))
        .collect();

    Some(Forward {
        service: service.name.clone(),
        method,
        by: match slots::affinity(backends) {
            onemac_config::Affinity::Client => Affinity::Client,
            onemac_config::Affinity::Network => Affinity::Network,
            onemac_config::Affinity::ClientPort => Affinity::ClientPort,
        },
        servers,
        slots4,
        slots6,
        vacated: indices(targets, |target| !keeps_clients(target)),
        persistence: backends.persistence.map(|time| Persistence {
            time,
            keeping: indices(targets, keeps_clients),
        }),
    })
}

fn direct_location(target: &Target, hosts: &Hosts, neighbours: &Neighbours) -> ServerLocation {
    let address = match target.address {
        ServerAddress::Ip(address) if !hosts.is_local(address) => address,
        _ => return ServerLocation::Local,
    };

    match neighbours.get(&address) {
        Some(mac) if target.down => ServerLocation::Down(*mac),
        Some(mac) if hosts.is_peer(address) => ServerLocation::Director(*mac),
        Some(mac) => ServerLocation::Mac(*mac),
        None => ServerLocation::Unknown,
    }
}

fn nat_location(target: &Target, backends: &Backends) -> ServerLocation {
    match target.address {
        ServerAddress::Local => target
            .port
            .map_or(ServerLocation::Local, ServerLocation::LocalPort),
        ServerAddress::Ip(_) if target.down => ServerLocation::Unknown,
        ServerAddress::Ip(address) => ServerLocation::Address {
            address,
            port: target.port,
            masquerade: backends.snat,
        },
    }
}

fn real_server(target: &Target, at: ServerLocation) -> RealServer {
    RealServer {
        name: name(target),
        id: server_id(target.address, target.port),
        at,
    }
}

/// Returns the services in `new` whose slots map to different servers than in `old`.
pub fn services_with_changed_slots(old: &[Forward], new: &[Forward]) -> Vec<String> {
    new.iter()
        .filter(|new| !old.iter().any(|old| has_same_slots(old, new)))
        .map(|new| new.service.clone())
        .collect()
}

fn has_same_slots(old: &Forward, new: &Forward) -> bool {
    let old_ids = old.servers.iter().map(|server| server.id);
    let new_ids = new.servers.iter().map(|server| server.id);
    old.service == new.service
        && old.slots4 == new.slots4
        && old.slots6 == new.slots6
        && old_ids.eq(new_ids)
}

/// Returns the nftables part of forwarding with IPVS, which marks packets and accepts the replies
/// that arrive through the gateway.
fn ipvs_forward(service: &Service, backends: &Backends, targets: &[Target]) -> Option<Forward> {
    let replies_via_gateway = backends.method == Method::Nat && backends.gateway.is_some();
    if backends.fwmark.is_none() && !replies_via_gateway {
        return None;
    }

    let mut servers = Vec::new();
    if replies_via_gateway {
        for target in targets {
            if let ServerAddress::Ip(address) = target.address {
                let location = ServerLocation::Address {
                    address,
                    port: target.port,
                    masquerade: false,
                };
                servers.push(real_server(target, location));
            }
        }
    }

    Some(Forward {
        service: service.name.clone(),
        method: Forwarding::Ipvs {
            mark: backends.fwmark,
        },
        by: Affinity::default(),
        servers,
        slots4: Vec::new(),
        slots6: Vec::new(),
        vacated: Vec::new(),
        persistence: None,
    })
}

/// Returns whether a server keeps its UDP and persistent clients, as one does that accepts new
/// clients or is merely drained.
fn keeps_clients(target: &Target) -> bool {
    target.keeps_clients || target.weight.v4 > 0 || target.weight.v6 > 0
}

fn indices(targets: &[Target], is_selected: fn(&Target) -> bool) -> Vec<u16> {
    (0..)
        .zip(targets)
        .filter(|(_, target)| is_selected(target))
        .map(|(index, _)| index)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::director::example;

    fn forward_of(backends: &str, known: &[&str]) -> Forward {
        let config = example::forwarding(&format!("engine: nft, {backends}"));
        let neighbours = known
            .iter()
            .map(|a| (a.parse().unwrap(), MacAddr([2, 0, 0, 0, 0, 1])))
            .collect();
        initial(&config, &Hosts::new(&config, &config.hosts[0]), &neighbours).remove(0)
    }

    fn served(slots: &[u16]) -> Vec<u16> {
        let mut servers = slots.to_vec();
        servers.sort_unstable();
        servers.dedup();
        servers
    }

    #[test]
    fn connection_limit_scales_with_memory() {
        let gib = |gib: u64| max_connections(gib << 20);
        assert_eq!(
            [0, 1, 8, 1000].map(gib),
            [262_144, 262_144, 524_288, 4_194_304]
        );
        // The kernel reserves a varying amount of memory for itself.
        assert_eq!(max_connections(7_900_000), gib(8));
    }

    #[test]
    fn persistent_clients_stay_with_drained_servers() {
        let servers = "persistence: 300s, method: nat, servers: [{ address: 10.0.0.1, weight: 0 \
                       }, { address: 10.0.0.2 }]";
        let persistence = forward_of(servers, &[]).persistence.unwrap();
        assert_eq!(
            (persistence.time.as_secs(), persistence.keeping),
            (300, vec![0, 1])
        );
    }

    #[test]
    fn each_ip_version_has_its_own_servers() {
        let servers =
            "servers: [{ address: 192.0.2.21 }, { address: \"2001:db8::21\" }, { address: local }]";
        let forward = forward_of(&format!("method: nat, {servers}"), &[]);
        assert_eq!(
            (served(&forward.slots4), served(&forward.slots6)),
            (vec![0, 2], vec![1, 2])
        );
        assert_eq!(forward.servers[1].name, "2001.db8..21");
    }

    #[test]
    fn unresolved_server_is_used_only_as_last_resort() {
        let servers = "method: direct, servers: [{ address: 192.0.2.21 }, { address: 192.0.2.22 }]";
        assert_eq!(served(&forward_of(servers, &["192.0.2.22"]).slots4), [1]);
        assert_eq!(served(&forward_of(servers, &[]).slots4), [0, 1]);
    }

    /// Another director may not know about the failure yet, and must still map the other servers'
    /// connections correctly by their slots.
    #[test]
    fn server_failure_does_not_remap_other_clients() {
        let servers = "{ address: 10.0.0.1 }, { address: 10.0.0.2, weight: 3 }, { address: \
                       10.0.0.3, weight: 2 }";
        let service = &example::web(&format!("method: nat, servers: [{servers}]"));
        let backends = service.backends.as_ref().unwrap();
        let slots = |unhealthy: Option<usize>| {
            let mut servers = pool::configured(backends);
            unhealthy
                .into_iter()
                .for_each(|unhealthy| servers[unhealthy].healthy = false);
            let targets = pool::targets(backends, &servers);
            forward(
                &[],
                service,
                &targets,
                &Hosts::default(),
                &Neighbours::new(),
            )
            .unwrap()
            .slots4
        };
        let all = slots(None);
        for unhealthy in 0..3 {
            let without = slots(Some(unhealthy));
            let moved = all
                .iter()
                .zip(&without)
                .filter(|(before, after)| before != after);
            assert!(
                moved
                    .clone()
                    .all(|(before, _)| usize::from(*before) == unhealthy)
            );
            assert!(
                without
                    .iter()
                    .all(|server| usize::from(*server) != unhealthy)
            );
        }
        let of_first = slots(Some(2)).iter().filter(|server| **server == 0).count();
        assert!(
            of_first.abs_diff(FORWARD_SLOTS as usize / 4) < 40,
            "{of_first}"
        );
    }

    #[test]
    fn cluster_host_is_local_server_or_remote_director() {
        let servers = "method: direct, servers: [{ address: 192.0.2.11 }, { address: 192.0.2.12 \
                       }, { address: 192.0.2.21 }]";
        let config = example::forwarding(servers);
        assert!(hosts_are_real_servers(&config));
        let mac = MacAddr([2, 0, 0, 0, 0, 1]);
        let known = ["192.0.2.11", "192.0.2.12", "192.0.2.21"]
            .map(|a| (a.parse().unwrap(), mac))
            .into();
        let places = |host: usize| -> Vec<_> {
            let hosts = Hosts::new(&config, &config.hosts[host]);
            initial(&config, &hosts, &known)[0]
                .servers
                .iter()
                .map(|s| s.at)
                .collect()
        };
        assert_eq!(
            places(0),
            [
                ServerLocation::Local,
                ServerLocation::Director(mac),
                ServerLocation::Mac(mac)
            ]
        );
        assert_eq!(
            places(1),
            [
                ServerLocation::Director(mac),
                ServerLocation::Local,
                ServerLocation::Mac(mac)
            ]
        );
    }

    #[test]
    fn affinity_depends_on_scheduler_and_persistence() {
        let by = |more: &str| {
            forward_of(
                &format!("method: nat, servers: [{{ address: 10.0.0.1 }}], {more}"),
                &[],
            )
            .by
        };
        assert_eq!(by("scheduler: mh"), Affinity::Client);
        assert_eq!(by("scheduler: mh, flags: [mh-port]"), Affinity::ClientPort);
        assert_eq!(by("scheduler: wrr"), Affinity::ClientPort);
        assert_eq!(by("scheduler: wrr, persistence: 300s"), Affinity::Client);
        assert_eq!(
            by("scheduler: wrr, persistence: 300s, netmask: 255.255.255.0"),
            Affinity::Network
        );
    }
}
