//! Converts the config into the core's types: services, connection tracking and timing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use onemac_config::{
    Affinity, AllFailed, Balance, ClusterConfig, Engine, Host, Method, Protocol, ServerAddress,
    Track,
};
use onemac_core::node::{ConnectionTracking, Partition, Sources};
use onemac_core::ownership::Table;
use onemac_core::service::{Mode, Service};
use onemac_core::time::Timing;
use onemac_core::view::{Cluster, ConfigId, Member};

/// Name of the service that is used when a config has no `services`.
pub const DEFAULT_SERVICE: &str = "default";

/// Looks up a host by name. If there is no exact match, returns the only host whose name differs
/// just by a domain suffix.
pub fn find_host<'a>(config: &'a ClusterConfig, name: &str) -> Option<&'a Host> {
    if let Some(host) = config.host(name) {
        return Some(host);
    }

    let mut similar = config.hosts.iter().filter(|host| match strip_domain(name) {
        Some(short_name) => host.name == short_name,
        None => strip_domain(&host.name) == Some(name),
    });
    let host = similar.next()?;
    similar.next().is_none().then_some(host)
}

/// Returns a host name without its domain, or `None` if it has no domain.
fn strip_domain(name: &str) -> Option<&str> {
    name.split_once('.').map(|(short_name, _)| short_name)
}

/// Returns an error message stating that the config has no such host, and listing the hosts that it
/// has.
pub fn unknown_host_message(config: &ClusterConfig, such: &str) -> String {
    let names: Vec<&str> = config.hosts.iter().map(|h| h.name.as_str()).collect();
    format!(
        "no host {such} in the configuration; its hosts are {}",
        names.join(", ")
    )
}

/// Returns an error that lists the configured services if `service` is not one of them.
pub fn check_service(config: &ClusterConfig, service: &str) -> Result<(), String> {
    let known = services(config);
    if known.iter().any(|name| name == service) {
        return Ok(());
    }
    Err(format!(
        "unknown service `{service}`; the services are {}",
        known.join(", ")
    ))
}

/// Returns the client properties that determine its slice in a service.
pub fn affinity(config: &ClusterConfig, service: &str) -> Affinity {
    config
        .service(service)
        .map_or(config.affinity, |s| s.affinity)
}

/// Returns the names of a config's services. The `default` service handles all remaining traffic
/// (other ports, ARP and ICMP), and is appended if the config does not list it.
pub fn services(config: &ClusterConfig) -> Vec<String> {
    let mut names: Vec<String> = config.services.iter().map(|s| s.name.clone()).collect();
    if !names.iter().any(|name| name == DEFAULT_SERVICE) {
        names.push(DEFAULT_SERVICE.into());
    }
    names
}

/// Converts a config to the core's representation, using `id` as its ID.
pub fn cluster(config: &ClusterConfig, id: ConfigId) -> Cluster {
    Cluster {
        name: config.cluster.clone(),
        config: id,
        slices: config.slices,
        hosts: config
            .hosts
            .iter()
            .map(|h| (h.name.clone(), h.weight))
            .collect::<BTreeMap<_, _>>(),
        services: services(config)
            .iter()
            .map(|name| core_service(config, name))
            .collect(),
    }
}

/// Converts a service to the core's representation. A service that the config does not list, such
/// as the implicit `default`, is active/active on all hosts.
pub fn core_service(config: &ClusterConfig, name: &str) -> Service {
    let shared = Service::shared(name);
    let Some(written) = config.service(name) else {
        return shared;
    };

    let serve_when_all_unhealthy = written.all_failed == AllFailed::Serve;
    if let Some(leader) = &written.follows {
        return Service {
            mode: Mode::Follows(leader.clone()),
            serve_when_all_unhealthy,
            ..shared
        };
    }

    let mode = match written.mode {
        onemac_config::Mode::Shared => Mode::Shared,
        onemac_config::Mode::Single => Mode::Single {
            preempt: written.preempt,
        },
        onemac_config::Mode::Off => Mode::Off,
    };

    let listed: Vec<(String, Option<u8>)> = written
        .hosts
        .iter()
        .map(|host| (host.name.clone(), host.weight))
        .collect();
    // An active/standby service without its own host list prefers hosts in config order.
    let hosts = match mode {
        Mode::Single { .. } if listed.is_empty() => config
            .hosts
            .iter()
            .map(|host| (host.name.clone(), None))
            .collect(),
        _ => listed,
    };

    Service {
        hosts,
        mode,
        serve_when_all_unhealthy,
        ..shared
    }
}

/// Returns the ownership table of a service, assuming that it is healthy on all `alive` hosts. No
/// slice has an owner if they are too few to serve (`partition: majority`).
pub fn table(config: &ClusterConfig, service: &str, alive: &[String]) -> Table {
    let cluster = cluster(config, ConfigId([0; 16]));
    let may_serve = partition(config).allows_serving(&cluster, |host| alive.contains(host));
    let live_hosts = config
        .hosts
        .iter()
        .filter(|h| may_serve && alive.contains(&h.name));

    let mut members = BTreeMap::new();
    for host in live_hosts {
        let mut member = healthy_member(host);
        if host.weight == 0 {
            member.set_last_resort();
        }
        members.insert(host.name.clone(), member);
    }
    core_service(config, service).table(&cluster, &members)
}

pub(crate) fn healthy_member(host: &Host) -> Member {
    Member {
        incarnation: 0,
        weight: host.weight,
        eligible: true,
        drained: BTreeSet::new(),
        unhealthy: BTreeSet::new(),
        holds: BTreeSet::new(),
        no_delivery: false,
    }
}

/// Returns the configured policy for network partitions.
pub fn partition(config: &ClusterConfig) -> Partition {
    match config.partition {
        onemac_config::Partition::Serve => Partition::Serve,
        onemac_config::Partition::Majority => Partition::Majority,
    }
}

/// Converts the config's timing parameters to the core's representation.
pub fn timing(config: &ClusterConfig) -> Timing {
    Timing {
        heartbeat: config.timing.heartbeat,
        lease: config.timing.lease,
    }
}

/// Returns the services whose connections are tracked.
///
/// Services with `track: never` are excluded, and UDP-only services are included only with
/// `track: sessions`. An implicit `default` service is tracked whenever another service is, because
/// conntrack is then active for the whole host. A service without any address has nothing to track.
pub fn connection_tracking(config: &ClusterConfig) -> ConnectionTracking {
    let mut services = BTreeSet::new();
    let mut sessions = BTreeSet::new();
    for service in &config.services {
        if config.active_addresses_of(service).is_empty() || is_unused_default(config, service) {
            continue;
        }

        // The sessions of a forwarded service are held by its real servers.
        let keeps_sessions = service.track == Track::Sessions
            && service.backends.is_none()
            && !service.cut_connections;
        if keeps_sessions {
            sessions.insert(service.name.clone());
        }
        if keeps_sessions || tracks_tcp(config, service) {
            services.insert(service.name.clone());
        }
    }

    let is_default_implicit = config.service(DEFAULT_SERVICE).is_none();
    let uses_conntrack = config.services.is_empty() || config.router || !services.is_empty();
    if is_default_implicit && uses_conntrack && !config.vips.is_empty() {
        services.insert(DEFAULT_SERVICE.into());
    }

    // Waiting for a paused host helps only the TCP connections that end on it, and would delay all
    // other traffic.
    let reset_after = services
        .iter()
        .filter(|name| !is_forwarded(config, name) && !sessions.contains(*name))
        .map(|name| (name.clone(), config.timing.reset_after))
        .collect();

    let mut lasting = services.clone();
    lasting.retain(|name| has_lasting_connections(config, name));

    ConnectionTracking {
        services,
        sessions,
        lasting,
        drain_timeout: config.timing.drain_timeout,
        reset_after,
    }
}

/// Returns whether this is a `default` that gets no traffic. Without VIPs, every port of an address
/// belongs to the service that lists the address, or to one that lists the port.
fn is_unused_default(config: &ClusterConfig, service: &onemac_config::Service) -> bool {
    service.name == DEFAULT_SERVICE && config.vips.is_empty() && service.addresses.is_empty()
}

/// Returns whether a host that is in service keeps a tracked service's connections without a limit.
///
/// The exceptions need their clients to move: to the one active host, or off a busy one. Or they
/// have flows whose end the host cannot be sure to see.
fn has_lasting_connections(config: &ClusterConfig, name: &str) -> bool {
    let needs_limit = |service: &onemac_config::Service| {
        let leader = config.leader_of(service);

        leader.mode == onemac_config::Mode::Single
            || leader.balance == Balance::Load
            || service.balance == Balance::Load
            || service.track == Track::Sessions
            || service.backends.is_some()
    };
    !config.router && !config.service(name).is_some_and(needs_limit)
}

fn tracks_tcp(config: &ClusterConfig, service: &onemac_config::Service) -> bool {
    let has_tcp = service.protocols.is_empty() || service.protocols.contains(&Protocol::Tcp);
    if !has_tcp || service.cut_connections {
        return false;
    }
    if uses_nft_nat(service) {
        return true;
    }

    // Real servers that reply to clients directly hold the connections themselves, and IPVS has
    // its own table. In both cases every director sends a client to the same server. The
    // exception is a `local` server, which on each director serves only that director's clients.
    let only_passes_through =
        service.backends.is_some() && !is_also_served_locally(config, service);
    !only_passes_through && service.track != Track::Never
}

/// Returns whether a service's traffic is routed onwards or sent to real servers.
fn is_forwarded(config: &ClusterConfig, name: &str) -> bool {
    let is_routed = config.router && name == DEFAULT_SERVICE;
    is_routed
        || config
            .service(name)
            .is_some_and(|service| service.backends.is_some())
}

/// Returns whether nftables forwards some clients unchanged and leaves others to the director
/// itself. If the directors are each other's real servers, their clients' connections stay in place
/// anyway.
fn is_also_served_locally(config: &ClusterConfig, service: &onemac_config::Service) -> bool {
    let Some(backends) = &service.backends else {
        return false;
    };
    if backends.method != Method::Direct || backends.effective_engine() != Engine::Nft {
        return false;
    }

    let servers: Vec<_> = backends
        .servers
        .iter()
        .map(|server| server.address)
        .collect();
    let mut directors = config.hosts.iter().map(|host| host.gossip.ip());
    servers.contains(&ServerAddress::Local)
        && !directors.any(|director| servers.contains(&ServerAddress::Ip(director)))
}

/// Returns whether nftables performs NAT for the service, which relies on conntrack.
pub fn uses_nft_nat(service: &onemac_config::Service) -> bool {
    service.backends.as_ref().is_some_and(|backends| {
        backends.method == Method::Nat && backends.effective_engine() == Engine::Nft
    })
}

/// Returns the services in a new config that take over traffic from other services in the active
/// config.
pub fn sources(before: &ClusterConfig, after: &ClusterConfig) -> Sources {
    // Sample one port from each range within which no service of either config starts or ends.
    let mut ports = BTreeSet::new();
    for service in before.services.iter().chain(&after.services) {
        for range in &service.ports {
            ports.insert(range.first);
            ports.extend(range.last.checked_add(1));
        }
    }

    // A newly added VIP has no traffic to take over.
    let mut vips = after.vips.clone();
    vips.retain(|vip| before.vips.contains(vip));

    let mut sources = Sources::new();
    for port in ports {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            for vip in &vips {
                let old = service_at(before, *vip, protocol, port);
                let new = service_at(after, *vip, protocol, port);
                if new != old {
                    sources.entry(new.into()).or_default().insert(old.into());
                }
            }
        }
    }

    // An address is served and fenced as a whole, whatever the ports are. One on another interface
    // counts only if no VIP shows where the service's clients come from.
    for (new, entry) in after.service_addresses() {
        let mut old_entries = before.service_addresses();
        if (after.is_floating(entry) || after.vips.is_empty())
            && let Some((old, _)) = old_entries.find(|(_, old)| old.address == entry.address)
            && old.name != new.name
        {
            let old_services = sources.entry(new.name.clone()).or_default();
            old_services.insert(old.name.clone());
        }
    }
    sources
}

/// Returns the service that handles this port of a VIP or a floating address. Traffic that is
/// forwarded to other addresses belongs to `default`.
pub fn service_at(config: &ClusterConfig, vip: IpAddr, protocol: Protocol, port: u16) -> &str {
    let service = if config.vips.contains(&vip) {
        let mut services = config.services.iter();
        services.find(|service| service.uses_vip(vip) && service.has_port(protocol, port))
    } else {
        config.floating_service_at(vip, protocol, port)
    };
    service.map_or(DEFAULT_SERVICE, |service| &service.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a config without VIPs, in which one service has a floating address.
    fn floating(service: &str, keys: &str) -> ClusterConfig {
        let text = format!(
            "{{ cluster: c, secret_file: s, link: relay,
                hosts: [{{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }}],
                services: [{{ name: default, follows: {service} }}, {{ name: {service}, {keys},
                    mode: single, addresses: [{{ address: 192.0.2.80, interface: eth0 }}] }}] }}"
        );
        onemac_config::parse("", &text).unwrap()
    }

    #[test]
    fn default_without_an_address_needs_no_conntrack() {
        let tracked = |keys| connection_tracking(&floating("web", keys)).services;

        assert!(tracked("ports: [80], cut_connections: true").is_empty());
        assert_eq!(Vec::from_iter(tracked("ports: [80]")), ["web"]);
    }

    #[test]
    fn floating_address_has_a_source_only_if_its_service_changes() {
        let before = floating("web", "ports: [80]");

        assert!(sources(&before, &floating("web", "ports: [80, 443]")).is_empty());
        assert!(sources(&before, &floating("www", "ports: [80]"))["www"].contains("web"));
    }

    #[test]
    fn cut_connections_takes_precedence_over_sessions() {
        for cuts in [false, true] {
            let text = format!(
                "cluster: a\nsecret_file: s\nvips: [192.0.2.53]\n\
                 hosts: [{{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }}]\n\
                 services: [{{ name: vpn, ports: [1194], protocols: [tcp, udp], mode: single, \
                 track: sessions, cut_connections: {cuts} }}]\n"
            );
            let tracking = connection_tracking(&onemac_config::parse("a.yaml", &text).unwrap());

            assert_eq!(tracking.sessions.contains("vpn"), !cuts);
            assert_eq!(tracking.services.contains("vpn"), !cuts);
        }
    }

    #[test]
    fn connections_last_unless_a_setting_needs_the_limit() {
        let lasts = |top_level: &str, keys: &str| {
            let text = format!(
                "cluster: a\nsecret_file: s\nvips: [192.0.2.53]\n{top_level}\n\
                 hosts: [{{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }}]\n\
                 services: [{{ name: db, ports: [1], mode: single }}, \
                 {{ name: web, ports: [80], {keys} }}]\n"
            );
            let tracking = connection_tracking(&onemac_config::parse("a.yaml", &text).unwrap());

            assert!(tracking.services.contains("web"), "{keys}");
            tracking.lasting.contains("web")
        };

        assert!(lasts("", "slow_start: 30s"));
        assert!(!lasts("router: true", "protocols: [tcp]"));
        for keys in [
            "mode: single",
            "follows: db",
            "track: sessions",
            "balance: load",
            "backends: { method: nat, servers: [{ address: 10.0.0.1 }] }",
        ] {
            assert!(!lasts("", keys), "{keys}");
        }
    }

    #[test]
    fn sources_are_previous_owners_of_ports_and_vips() {
        let parse = |services: &str| {
            let text = format!(
                "cluster: a\nsecret_file: s\nvips: [192.0.2.53, 192.0.2.54]\n\
                 hosts: [{{ name: a, gossip: \"192.0.2.11:7946\", interface: eth0 }}]\nservices: [{services}]\n"
            );
            onemac_config::parse("a.yaml", &text).unwrap()
        };
        let all = parse("{ name: dns, ports: [53] }");
        let one = parse("{ name: dns, ports: [53], vips: [192.0.2.53] }");
        let two = parse(
            "{ name: dns, ports: [53], vips: [192.0.2.53] }, { name: ns, ports: [50-60], vips: \
             [192.0.2.54] }",
        );
        let describe = |before, after| {
            let sources = sources(before, after);
            let pairs = sources
                .iter()
                .flat_map(|(to, from)| from.iter().map(move |from| format!("{from} > {to}")));
            pairs.collect::<Vec<_>>()
        };
        assert_eq!(describe(&all, &one), ["dns > default"]);
        assert_eq!(describe(&one, &two), ["default > ns"]);
        assert_eq!(describe(&two, &all), ["ns > default", "ns > dns"]);
        assert!(describe(&two, &two).is_empty());
    }
}
