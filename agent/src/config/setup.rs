//! Builds the agent's context from its files: the configuration, the secret, and everything derived
//! from them.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use onemac_config::{ClusterConfig, ConfigFile, Host, Keyword as _, Protocol, Track};
use onemac_core::node::ConnectionTracking;
use onemac_decisions::comparison::ports::{Port, compared_ports};
pub use onemac_decisions::core_config::{
    DEFAULT_SERVICE, connection_tracking, service_at, services, timing,
};
use onemac_decisions::core_config::{find_host, unknown_host_message, uses_nft_nat};
pub use onemac_decisions::delivery::probe_port;
use onemac_decisions::nameservers::{early_addresses, nameservers};
use onemac_linux::release::{Feature, Release};
use onemac_rules::{
    Affinity, ComparedPort, DesiredState, Gateway, MacAddr, PortRange, Probes, ServiceAddress,
    gateway_mac,
};

use crate::config::instance::{self, names};
use crate::config::secret::Secrets;
use crate::util::addresses;
use crate::util::error::{Failure, Result};

/// Maximum size of a config file. The largest possible configuration is a few hundred KiB.
const CONFIG_MAX: u64 = 16 << 20;

/// Reads and validates the configuration in `file`. Every command uses this, so `check` accepts
/// the same files as `run`.
pub fn load_config(file: &Path) -> Result<ClusterConfig> {
    load_config_text(file, &read_text(file)?)
}

/// Validates `text` as [`load_config`] would if `file` contained it.
pub fn load_config_text(file: &Path, text: &str) -> Result<ClusterConfig> {
    Ok(parse_config_file(file, text)?.config)
}

/// Like [`load_config`], with what only the file shows.
pub fn load_config_file(file: &Path) -> Result<ConfigFile> {
    parse_config_file(file, &read_text(file)?)
}

fn parse_config_file(file: &Path, text: &str) -> Result<ConfigFile> {
    let parsed = onemac_config::parse_file(&file.display().to_string(), text)
        .map_err(|e| Failure::File(e.to_string()))?;
    instance::check_ipvs_allowed(&parsed.config)?;
    Ok(parsed)
}

/// Reads and decodes a config file.
pub fn read_text(file: &Path) -> Result<String> {
    let bytes = read_bytes(file)
        .map_err(|e| usage!("cannot read the config file {}: {e}", file.display()))?;
    onemac_config::decode(&file.display().to_string(), bytes)
        .map_err(|e| Failure::File(e.to_string()))
}

/// Reads a config file, unless it is far too large to be one.
pub fn read_bytes(file: &Path) -> io::Result<Vec<u8>> {
    read_at_most(file, CONFIG_MAX)
}

/// Reads a file of at most `max` bytes. Larger files are rejected without being read, because the
/// agent's memory is locked and a reload must not make it lose its lease.
fn read_at_most(file: &Path, max: u64) -> io::Result<Vec<u8>> {
    let file = File::open(file)?;
    if file.metadata()?.len() > max {
        return Err(too_large(max));
    }

    // A pipe does not report its size.
    let mut bytes = Vec::new();
    file.take(max + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > max {
        return Err(too_large(max));
    }
    Ok(bytes)
}

fn too_large(max: u64) -> io::Error {
    io::Error::other(format!(
        "it is larger than {} MiB; check that it is the right file",
        max >> 20
    ))
}

/// Returns the path of the secret file that the configuration refers to.
pub fn secret_path(file: &Path, config: &ClusterConfig) -> PathBuf {
    file.parent()
        .unwrap_or(Path::new("."))
        .join(&config.secret_file)
}

/// Returns the host named by `--host`. Without that option, returns the host that matches the
/// machine's hostname or, failing that, one of its addresses.
pub fn pick_host<'a>(config: &'a ClusterConfig, wanted: Option<&str>) -> Result<&'a Host> {
    if let Some(name) = wanted {
        return find_host(config, name)
            .ok_or_else(|| Failure::Usage(unknown_host_message(config, &format!("`{name}`"))));
    }

    let hostname = nix::unistd::gethostname().unwrap_or_default();
    let machine = hostname.to_string_lossy();
    let found = find_host(config, &machine).or_else(|| by_address(config));
    found.ok_or_else(|| {
        let description = format!("has this machine's name `{machine}` (or say --host)");
        Failure::Usage(unknown_host_message(config, &description))
    })
}

/// Finds the host by its gossip address, in case this machine has been renamed since the
/// configuration was written.
fn by_address(config: &ClusterConfig) -> Option<&Host> {
    let ours: BTreeSet<IpAddr> = addresses::list(None)
        .filter(|ip| !ip.is_loopback())
        .collect();

    let mut found = config
        .hosts
        .iter()
        .filter(|host| ours.contains(&host.gossip.ip()));
    let host = found.next()?;
    found.next().is_none().then_some(host)
}

/// Resolves a list of host names such as `--alive ns1,ns2`. `None` selects all hosts.
pub fn alive_hosts(config: &ClusterConfig, alive: Option<&[String]>) -> Result<Vec<String>> {
    let Some(names) = alive else {
        return Ok(config.hosts.iter().map(|h| h.name.clone()).collect());
    };
    names
        .iter()
        .map(|n| pick_host(config, Some(n.trim())).map(|h| h.name.clone()))
        .collect()
}

/// Returns the services for the kernel ruleset, with no slices accepted yet.
pub fn kernel_services(config: &ClusterConfig) -> Vec<onemac_rules::Service> {
    let tracking = connection_tracking(config);
    services(config)
        .iter()
        .map(|name| kernel_service(config, &tracking, name))
        .collect()
}

fn kernel_service(
    config: &ClusterConfig,
    tracking: &ConnectionTracking,
    name: &str,
) -> onemac_rules::Service {
    let catch_all = onemac_rules::Service {
        sessions: tracking.sessions.contains(name),
        affinity: affinity(config, name),
        routes: (config.link == onemac_config::Link::Relay).then(Default::default),
        tracks_for_firewall: true,
        ..onemac_rules::Service::catch_all(name, tracking.services.contains(name))
    };
    let Some(service) = config.service(name) else {
        return catch_all;
    };

    let ports = if service.ports.is_empty() {
        None
    } else if service.matches_all_traffic() {
        Some(Vec::new())
    } else {
        Some(ports(service))
    };
    let portless = service
        .portless
        .iter()
        .map(|protocol| (protocol.number(), protocol.as_str()));
    let datagrams_tracked =
        matches!(service.track, Track::Always | Track::Sessions) || uses_nft_nat(service);
    let has_only_tcp =
        service.protocols == [onemac_config::Protocol::Tcp] && service.portless.is_empty();

    let engine = service
        .backends
        .as_ref()
        .map(onemac_config::Backends::effective_engine);
    let has_untracked_ipvs = engine == Some(onemac_config::Engine::Ipvs) && !catch_all.tracked;

    onemac_rules::Service {
        ports,
        portless: portless.collect(),
        vips: service.vips.clone(),
        datagrams_tracked,
        tracks_for_firewall: service.track == Track::Auto && !has_only_tcp,
        tracks_ipvs_for_firewall: has_untracked_ipvs && service.track != Track::Never,
        cut: service.cut_connections,
        forwarded: service.forwarded,
        early: early_addresses(config, service).map(|_| Default::default()),
        ..catch_all
    }
}

/// Returns the client properties that are hashed to select a slice for `service`.
pub fn affinity(config: &ClusterConfig, service: &str) -> Affinity {
    match onemac_decisions::core_config::affinity(config, service) {
        onemac_config::Affinity::Client => Affinity::Client,
        onemac_config::Affinity::Network => Affinity::Network,
        onemac_config::Affinity::ClientPort => Affinity::ClientPort,
    }
}

/// Returns an error message if the service hashes on the client port and no port was given.
pub fn require_port(
    config: &ClusterConfig,
    service: &str,
    port: Option<u16>,
) -> std::result::Result<(), String> {
    match affinity(config, service) {
        Affinity::ClientPort if port.is_none() => Err(format!(
            "service {service} has `affinity: client-port`, so the owner depends on the client's \
             port; give it with --port"
        )),
        _ => Ok(()),
    }
}

/// Returns the initial kernel state for this host, in which it accepts no traffic.
/// `director::initial_state` completes it with the forwarding to real servers.
pub fn state_without_forwarding(
    config: &ClusterConfig,
    host: &Host,
    secrets: &Secrets,
) -> DesiredState {
    DesiredState {
        table: &names().table,
        interface: host.interface.clone(),
        // Filled in later, when the interface is looked up.
        interface_mac: MacAddr([0; 6]),
        indexes: Default::default(),
        macvlan: names().vip_interface.clone(),
        second_mask: Release::running().has(Feature::HooksWithoutInterface),
        has_former_maps: false,
        forwarding_guard: Default::default(),
        cluster_mac: config.mac.octets().into(),
        vips: config.vips.clone(),
        prefixes: config.vip_prefixes.clone(),
        router: config.router,
        slices: config.slices,
        seed: secrets.hash_seed(),
        services: kernel_services(config),
        nameservers: nameservers(config),
        addresses: service_addresses(config, host),
        forwards: Vec::new(),
        connections: 0,
        gateway: gateway(config),
        serves_directors: false,
        test_clients: Default::default(),
        remote_connections: Default::default(),
        just_moved: false,
        has_local_dnat: false,
        host_firewall: Default::default(),
        is_network_routed: false,
        counts_reverse_path_failures: false,
        internal_interfaces: Default::default(),
        gossip: Some(host.gossip),
        probes: Some(Probes {
            port: probe_port(config),
            ..Probes::default()
        }),
        compared: compared_ports(config).iter().map(kernel_port).collect(),
        watched: BTreeSet::new(),
        lease: None,
        longest_lease: config.timing.lease,
        // Replaced with a random token when the rules are installed.
        token: Default::default(),
    }
}

/// Converts a compared port for the kernel ruleset.
pub fn kernel_port(port: &Port) -> ComparedPort {
    let protocol = if port.is_udp {
        onemac_rules::Protocol::Udp
    } else {
        onemac_rules::Protocol::Tcp
    };

    ComparedPort {
        service: port.service.clone(),
        protocol,
        number: port.number,
        is_ipv6: port.is_ipv6,
    }
}

/// Returns the services' `addresses`. Each interface is assumed to exist until it is looked up.
fn service_addresses(config: &ClusterConfig, host: &Host) -> Vec<ServiceAddress> {
    let entries = config
        .service_addresses()
        .map(|(service, entry)| ServiceAddress {
            service: service.name.clone(),
            address: entry.address,
            prefix_length: entry.prefix_length,
            interface: config.interface_of(entry, host).into(),
            index: Some(0),
        });
    entries.collect()
}

/// Returns the gateway addresses that real servers send their replies through, and the interface
/// for those addresses.
pub fn gateway(config: &ClusterConfig) -> Option<Gateway> {
    let gateways = config
        .services
        .iter()
        .filter_map(|service| service.backends.as_ref()?.gateway.as_ref());
    let addresses: BTreeSet<IpAddr> = gateways.clone().map(|gateway| gateway.address).collect();

    Some(Gateway {
        // Config validation guarantees that all gateways use the same interface.
        interface: gateways.clone().next()?.interface.clone(),
        // Filled in later, when the interface is looked up.
        interface_mac: MacAddr([0; 6]),
        macvlan: names().gateway.clone(),
        mac: gateway_mac(config.mac.octets().into()),
        addresses: addresses.into_iter().collect(),
    })
}

/// Returns the ranges of a service for each of its protocols.
fn ports(service: &onemac_config::Service) -> Vec<(onemac_rules::Protocol, PortRange)> {
    let mut ports = Vec::new();
    for protocol in &service.protocols {
        let protocol = match protocol {
            Protocol::Tcp => onemac_rules::Protocol::Tcp,
            Protocol::Udp => onemac_rules::Protocol::Udp,
        };
        for &onemac_config::PortRange { first, last } in &service.ports {
            ports.push((protocol, PortRange { first, last }));
        }
    }
    ports
}

#[cfg(test)]
mod tests {
    use onemac_decisions::configs::{HashedConfig, needs_restart};

    use super::*;

    #[test]
    fn matches_host_name_with_or_without_domain() {
        let named = |names: &str, wanted: &str| {
            let host = |(n, name): (usize, &str)| {
                format!(
                    "{{ name: {name}, gossip: '192.0.2.{}:7946', interface: eth0 }}",
                    n + 1
                )
            };
            let hosts: Vec<String> = names.split(' ').enumerate().map(host).collect();
            let text = format!(
                "cluster: a\nsecret_file: s\nvips: [192.0.2.53]\nhosts: [{}]\n",
                hosts.join(", ")
            );
            let config = onemac_config::parse("a.yaml", &text).unwrap();
            find_host(&config, wanted).map(|host| host.name.clone())
        };
        for (names, wanted, found) in [
            ("ns1 ns2", "ns1", Some("ns1")),
            ("ns1 ns2", "ns1.example.org", Some("ns1")),
            (
                "ns1.example.org ns2.example.org",
                "ns1",
                Some("ns1.example.org"),
            ),
            ("ns1.example.org ns1.example.net", "ns1", None),
            (
                "ns1.example.org ns1.example.net",
                "ns1.example.net",
                Some("ns1.example.net"),
            ),
            ("ns1.example.org ns2", "ns1.example.net", None),
            ("ns1 ns2", "ns", None),
        ] {
            assert_eq!(
                named(names, wanted).as_deref(),
                found,
                "{wanted} among {names}"
            );
        }
    }

    #[test]
    fn probes_use_the_next_port_that_no_service_has() {
        for (ports, expected) in [
            ("53", 7946),
            ("7000-8000, 8001, 8003", 8002),
            ("22, 7000-65535", 1024),
            ("1000-2000, 7000-65535", 2001),
            ("1-65535", 7946),
        ] {
            let text = format!(
                "cluster: a\nsecret_file: s\nvips: [192.0.2.53]\n\
                 hosts: [{{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }}]\n\
                 services: [{{ name: rtp, ports: [{ports}], protocols: [udp] }}]\n"
            );
            let config = onemac_config::parse("a.yaml", &text).unwrap();
            assert_eq!(probe_port(&config), expected, "{ports}");
        }
    }

    #[test]
    fn rejects_oversized_config_file() {
        let path = tempfile::tempdir().unwrap();
        let path = path.path().join("file");
        let file = File::create(&path).unwrap();
        // The file is sparse, so it uses no disk space, but reading it would take 1 GiB of memory.
        file.set_len(1 << 30).unwrap();
        let refused = load_config(&path).unwrap_err().to_string();
        file.set_len(3).unwrap();
        let whole = read_at_most(&path, 3).unwrap();
        let longer = read_at_most(&path, 2).is_err();
        std::fs::remove_file(&path).unwrap();
        assert!(refused.contains("larger than 16 MiB"), "{refused}");
        assert!(whole == [0; 3] && longer);
    }

    /// If the digest of an unchanged file ever changed, a cluster would split during an upgrade.
    /// The expected value was computed with Python's `blake3` over the file's bytes, keyed with
    /// `derive_key("onemac 2026-11 client hash seed", secret)`.
    #[test]
    fn config_digest_is_stable() {
        let text = include_str!("../../config/tests/printed.yaml");
        let config = onemac_config::parse("printed.yaml", text).unwrap();
        let secrets = Secrets::parse(&"0123456789abcdef".repeat(4)).unwrap();
        let digest = HashedConfig::new(config, secrets.hash_key()).full_id.0;
        assert_eq!(
            format!("{:032x}", u128::from_be_bytes(digest)),
            "332115805c0cf7e5052056a2a1af96db"
        );
    }

    /// docs/reference/configuration.md states for each key whether `onemac reload` can change it.
    #[test]
    fn docs_match_reloadable_keys() {
        // For each key in each table of the manual, an edit that changes its value in the
        // configuration below.
        let other = [
            ("## Top level", "cluster", "cluster: a", "cluster: b"),
            (
                "## Top level",
                "secret_file",
                "secret_file: s",
                "secret_file: t",
            ),
            (
                "## Top level",
                "vips",
                "vips: [192.0.2.53]",
                "vips: [192.0.2.53, 192.0.2.54]",
            ),
            (
                "## Top level",
                "mac",
                "link: unicast",
                "mac: \"02:00:00:00:00:01\"",
            ),
            ("## Top level", "link", "link: unicast", "link: igmp"),
            ("## Top level", "slices", "link: unicast", "slices: 512"),
            (
                "## Top level",
                "affinity",
                "link: unicast",
                "affinity: network",
            ),
            (
                "## Top level",
                "partition",
                "link: unicast",
                "partition: majority",
            ),
            ("## Top level", "router", "link: unicast", "router: true"),
            (
                "## Top level",
                "hosts",
                "hosts: [",
                "hosts: [{ name: b, gossip: \"192.0.2.12:7946\", interface: eth0 }, ",
            ),
            (
                "## Top level",
                "services",
                "services: [",
                "services: [{ name: dns, ports: [53] }, ",
            ),
            (
                "## Top level",
                "metrics",
                "link: unicast",
                "metrics: { listen: \"127.0.0.1:9946\" }",
            ),
            (
                "## Top level",
                "on_event",
                "link: unicast",
                "on_event: [/bin/true]",
            ),
            ("## Top level", "xdp", "link: unicast", "xdp: auto"),
            (
                "## Top level",
                "sync",
                "link: unicast",
                "sync: { interface: eth1, id: 1 }",
            ),
            (
                "## Top level",
                "ipvs_timeouts",
                "link: unicast",
                "ipvs_timeouts: { tcp: 1m }",
            ),
            (
                "## `timing`",
                "heartbeat",
                "timing: {",
                "timing: { heartbeat: 110ms,",
            ),
            ("## `timing`", "lease", "lease: 800ms", "lease: 900ms"),
            (
                "## `timing`",
                "drain_timeout",
                "timing: {",
                "timing: { drain_timeout: 1m,",
            ),
            (
                "## `timing`",
                "reset_after",
                "timing: {",
                "timing: { reset_after: 9s,",
            ),
            (
                "## `timing`",
                "stop_timeout",
                "timing: {",
                "timing: { stop_timeout: 9s,",
            ),
            ("## `hosts`", "name", "name: a,", "name: c,"),
            ("## `hosts`", "gossip", "192.0.2.11", "192.0.2.13"),
            (
                "## `hosts`",
                "interface",
                "interface: eth0",
                "interface: eth2",
            ),
            (
                "## `hosts`",
                "weight",
                "interface: eth0",
                "interface: eth0, weight: 2",
            ),
            (
                "## `hosts`",
                "accept_apply",
                "interface: eth0",
                "interface: eth0, accept_apply: false",
            ),
            ("## `services`", "name", "name: web", "name: www"),
            ("## `services`", "ports", "ports: [80]", "ports: [80, 81]"),
            (
                "## `services`",
                "protocols",
                "ports: [80]",
                "ports: [80], protocols: [udp]",
            ),
            (
                "## `services`",
                "mode",
                "ports: [80]",
                "ports: [80], mode: single",
            ),
            (
                "## `services`",
                "hosts",
                "ports: [80]",
                "ports: [80], hosts: [a]",
            ),
            (
                "## `services`",
                "follows",
                "ports: [80]",
                "ports: [80], follows: default",
            ),
            (
                "## `services`",
                "preempt",
                "ports: [80]",
                "ports: [80], mode: single, preempt: true",
            ),
            (
                "## `services`",
                "preempt_delay",
                "ports: [80]",
                "ports: [80], mode: single, preempt: true, preempt_delay: 5s",
            ),
            (
                "## `services`",
                "cut_connections",
                "ports: [80], mode: single",
                "ports: [80], mode: single, cut_connections: true",
            ),
            (
                "## `services`",
                "affinity",
                "ports: [80]",
                "ports: [80], affinity: network",
            ),
            (
                "## `services`",
                "vips",
                "ports: [80]",
                "ports: [80], vips: [192.0.2.53]",
            ),
            (
                "## `services`",
                "all_failed",
                "ports: [80]",
                "ports: [80], all_failed: silent",
            ),
            (
                "## `services`",
                "track",
                "ports: [80]",
                "ports: [80], track: never",
            ),
            (
                "## `services`",
                "check",
                "ports: [80]",
                "ports: [80], check: { type: tcp }",
            ),
            (
                "## `services`",
                "track_interfaces",
                "ports: [80]",
                "ports: [80], track_interfaces: [eth1]",
            ),
            (
                "## `services`",
                "addresses",
                "ports: [80]",
                "ports: [80], mode: single, addresses: [{ address: 203.0.113.80, interface: eth1 \
                 }]",
            ),
            (
                "## `services`",
                "role_hooks",
                "ports: [80]",
                "ports: [80], mode: single, role_hooks: [{ when: [active], command: [/bin/true] }]",
            ),
            (
                "## `services`",
                "forwarded",
                "ports: [80]",
                "ports: [80], forwarded: true",
            ),
            (
                "## `services`",
                "early_takeover",
                "ports: [80]",
                "ports: [80], early_takeover: false",
            ),
            (
                "## `services`",
                "slow_start",
                "ports: [80]",
                "ports: [80], slow_start: 1m",
            ),
            (
                "## `services`",
                "balance",
                "ports: [80]",
                "ports: [80], balance: load",
            ),
            (
                "## `services`",
                "load_signal",
                "ports: [80]",
                "ports: [80], balance: load, load_signal: { command: [/bin/true] }",
            ),
            (
                "## `services`",
                "routes",
                "ports: [80]",
                "ports: [80], mode: single, routes: [{ to: default, via: 192.0.2.1 }]",
            ),
            ("## `services`", "backends", "192.0.2.21", "192.0.2.22"),
        ];
        let text = "cluster: a\nsecret_file: s\nvips: [192.0.2.53]\nlink: unicast\ntiming: { lease: 800ms }\n\
                    hosts: [{ name: a, gossip: \"192.0.2.11:7946\", interface: eth0 }]\n\
                    services: [{ name: web, ports: [80] }, { name: mail, ports: [25], backends: \
                    { method: direct, engine: ipvs, servers: [{ address: 192.0.2.21 }] } }]\n";
        let parse =
            |text: &str| onemac_config::parse("a.yaml", text).unwrap_or_else(|e| panic!("{e}"));
        let before = parse(text);
        let page = include_str!("../../../docs/reference/configuration.md");
        let mut section = "";
        let mut found = 0;
        for line in page.lines() {
            if line.starts_with('#') {
                section = line;
            }
            let Some(row) = line.strip_prefix("| `") else {
                continue;
            };
            let cells: Vec<&str> = row.split(" | ").collect();
            let key = cells[0].trim_end_matches('`');
            let Some(taken) = cells.get(2).filter(|cell| ["yes", "no"].contains(cell)) else {
                continue;
            };
            let changed = other
                .iter()
                .find(|(of, name, ..)| (*of, *name) == (section, key));
            let (_, _, from, to) =
                changed.unwrap_or_else(|| panic!("{key} of {section} is not tried"));
            let after = parse(&text.replacen(from, to, 1));
            assert_eq!(
                *taken == "yes",
                needs_restart(&before, &after, "a").is_empty(),
                "{key} of {section}"
            );
            found += 1;
        }
        assert_eq!(found, other.len());
    }
}
