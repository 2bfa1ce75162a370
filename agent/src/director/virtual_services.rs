//! Describes the configured virtual services as IPVS table entries. This module is pure, and the
//! entries are installed elsewhere.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use onemac_config::{
    Backends, ClusterConfig, Engine, Flag, Keyword, Method, Netmask, PortRange, Protocol,
    ServerAddress, Service, Tunnel,
};
use onemac_director::flows::{Fate, Fates};
use onemac_director::ramp;
use onemac_ipvs::difference;
use onemac_ipvs::table::{self, Destination, Flags, Key, ServiceState, Usage};
use serde::{Serialize, Serializer};
use serde_json::json;

use super::pool::{self, Server, Target};

/// A client-facing IPVS virtual service and its real servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VirtualService {
    /// Name of the configured service that it belongs to.
    pub service: String,
    /// The entry in the kernel's table. The loopback address represents the director itself.
    pub entry: table::Service,
    /// Flags as written in the configuration.
    flags: Vec<Flag>,
    /// The packets that get the firewall mark, if the service uses one.
    pub marked: Vec<MarkMatch>,
    /// Servers that keep their persistent clients even without a weight, by address and port.
    keeping: BTreeSet<(IpAddr, u16)>,
    /// Servers that are down, so that their connections are lost.
    down: BTreeSet<(IpAddr, u16)>,
    /// Servers whose UDP flows must move.
    vacated: BTreeSet<(IpAddr, u16)>,
}

/// Matches packets to a port range of a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MarkMatch {
    pub address: IpAddr,
    pub protocol: table::Protocol,
    pub ports: PortRange,
}

impl VirtualService {
    /// Returns whether the server is selected by hashing the client, which gives the same result on
    /// every director.
    pub fn is_hashed(&self) -> bool {
        matches!(self.entry.scheduler.as_str(), "mh" | "sh")
    }

    fn carries(&self, wanted: table::Protocol) -> bool {
        match self.entry.key {
            Key::Address { protocol, .. } => protocol == wanted,
            Key::Mark { .. } => {
                self.marked.is_empty() || self.marked.iter().any(|marked| marked.protocol == wanted)
            }
        }
    }

    /// Records which servers must give up their UDP flows.
    pub fn set_fates(&mut self, fates: &Fates) {
        // The order of the servers must not change while TCP connections depend on the hash.
        let needs_order = self.is_hashed() && self.carries(table::Protocol::Tcp);
        if needs_order || !self.carries(table::Protocol::Udp) {
            return;
        }

        let key = self.entry.key;
        self.vacated = fates
            .servers()
            .map(|(address, port)| endpoint(key, address, port))
            .collect();
        self.vacated.retain(|server| {
            let fate = fates.find(loopback(key), |address, port| {
                endpoint(key, address, port) == *server
            });
            fate != Some(Fate::Stay)
        });
    }

    /// Leaves out the servers that still have flows to give up, because IPVS only ends a flow when
    /// its server is deleted. That has to wait for the server's established TCP connections.
    fn vacate(&self, entry: &mut table::Service, present: &mut ServiceState) {
        for (server, usage) in present.service.destinations.iter().zip(&mut present.usage) {
            if self.vacated.contains(&server.key()) && usage.active == 0 && usage.is_used() {
                entry
                    .destinations
                    .retain(|other| other.key() != server.key());
                *usage = Usage::default();
            }
        }
    }

    /// Returns the entry to install next, given the kernel's current entry. Clears the usage counts
    /// in `present` for servers whose connections are lost.
    pub fn next_entry(&self, mut present: Option<&mut ServiceState>) -> table::Service {
        let mut entry = self.entry.clone();
        if let Some(present) = &mut present {
            self.vacate(&mut entry, present);
        }

        if self.is_hashed() {
            // Without the fallback flag, the kernel rejects clients that hash to a server with
            // weight 0. Servers are never removed here, because one that is added back would get a
            // different position in the table, and the directors would no longer hash consistently.
            let installed = present
                .iter()
                .flat_map(|present| &present.service.destinations);
            let needs_fallback = installed
                .chain(&entry.destinations)
                .any(|server| server.weight == 0 || !self.takes_clients(server));
            if needs_fallback {
                entry.flags = entry.flags.with(Flags::SCHEDULER_1);
            }
        } else if self.has_usable_server() {
            // Removing a server from the table makes the kernel drop its connections, so each
            // client's next segment gets a reset.
            entry.destinations.retain(|server| !self.is_down(server));
            if let Some(present) = present {
                self.clear_usage_of_down_servers(present);
            }
        }

        entry
    }

    fn clear_usage_of_down_servers(&self, present: &mut ServiceState) {
        for (server, usage) in present.service.destinations.iter().zip(&mut present.usage) {
            if self.is_down(server) {
                *usage = Usage::default();
            }
        }
    }

    fn has_usable_server(&self) -> bool {
        self.entry
            .destinations
            .iter()
            .any(|server| server.weight > 0 && !self.is_down(server))
    }

    fn is_down(&self, server: &Destination) -> bool {
        self.down.contains(&server.key())
    }

    /// Returns whether persistence is keeping clients on a server that should lose them, meaning
    /// one that is unhealthy or removed rather than drained.
    pub fn has_stranded_clients(&self, present: &ServiceState) -> bool {
        let mut installed = present.service.destinations.iter().zip(&present.usage);
        installed.any(|(server, usage)| usage.persistent > 0 && !self.keeps_clients(server))
    }

    fn keeps_clients(&self, server: &Destination) -> bool {
        self.takes_clients(server) || self.keeping.contains(&server.key())
    }

    fn takes_clients(&self, server: &Destination) -> bool {
        self.entry
            .destinations
            .iter()
            .any(|wanted| wanted.key() == server.key() && wanted.weight > 0)
    }
}

/// Returns the virtual services of a configuration, assuming that all servers are healthy.
pub fn from_config(config: &ClusterConfig) -> Vec<VirtualService> {
    let mut virtual_services = Vec::new();
    for service in &config.services {
        if let Some(backends) = &service.backends {
            let servers = pool::configured(backends);
            virtual_services.extend(for_service(&config.vips, service, &servers));
        }
    }
    virtual_services
}

/// Returns the ipvsadm commands that create this table from scratch.
pub fn commands(wanted: &[VirtualService]) -> Vec<String> {
    let entries: Vec<_> = wanted.iter().map(|service| service.entry.clone()).collect();
    let changes = difference(&[], &entries, &BTreeSet::new()).unwrap_or_default();
    changes.iter().map(ToString::to_string).collect()
}

/// Returns the virtual services for a service with these servers, if it is forwarded by IPVS.
/// `vips` holds all of the cluster's VIPs.
pub fn for_service(vips: &[IpAddr], service: &Service, servers: &[Server]) -> Vec<VirtualService> {
    let targets = service
        .backends
        .as_ref()
        .map(|backends| pool::targets(backends, servers));
    for_targets(vips, service, &targets.unwrap_or_default())
}

/// Like [`for_service`], but for servers whose shares have already been computed.
pub fn for_targets(vips: &[IpAddr], service: &Service, targets: &[Target]) -> Vec<VirtualService> {
    let by_ipvs = service
        .backends
        .as_ref()
        .filter(|backends| backends.effective_engine() == Engine::Ipvs);
    let Some(backends) = by_ipvs else {
        return Vec::new();
    };

    let vips = service.vips_among(vips);
    let keys = match backends.fwmark {
        Some(mark) => mark_keys(vips, mark),
        None => address_keys(vips, service),
    };

    keys.into_iter()
        .map(|key| VirtualService {
            service: service.name.clone(),
            entry: entry(key, backends, targets),
            flags: backends.flags.clone(),
            marked: if backends.fwmark.is_some() {
                marked(vips, service, key.is_ipv6())
            } else {
                Vec::new()
            },
            keeping: servers_where(key, backends, targets, |target| target.keeps_clients),
            down: servers_where(key, backends, targets, |target| target.down),
            vacated: BTreeSet::new(),
        })
        .collect()
}

/// Returns the addresses and ports of the matching servers of one virtual service.
fn servers_where(
    key: Key,
    backends: &Backends,
    targets: &[Target],
    matches: fn(&Target) -> bool,
) -> BTreeSet<(IpAddr, u16)> {
    targets
        .iter()
        .filter(|target| matches(target))
        .filter_map(|target| destination(target, key, backends))
        .map(|server| server.key())
        .collect()
}

/// Returns one key for each IP version that has a VIP.
fn mark_keys(vips: &[IpAddr], mark: u32) -> Vec<Key> {
    let mut keys = Vec::new();
    if vips.iter().any(IpAddr::is_ipv4) {
        keys.push(Key::Mark { mark, ipv6: false });
    }
    if vips.iter().any(IpAddr::is_ipv6) {
        keys.push(Key::Mark { mark, ipv6: true });
    }
    keys
}

/// Returns one key for each combination of VIP, protocol and port.
fn address_keys(vips: &[IpAddr], service: &Service) -> Vec<Key> {
    let protocols = match &service.protocols[..] {
        [] => &[Protocol::Tcp, Protocol::Udp],
        listed => listed,
    };

    // Port 0 matches all ports, which the kernel only allows with persistence.
    let ports: Vec<u16> = match &service.ports[..] {
        [] => vec![0],
        listed => listed
            .iter()
            .flat_map(|range| range.first..=range.last)
            .collect(),
    };

    let mut keys = Vec::new();
    for &address in vips {
        for protocol in protocols.iter().map(transport) {
            for &port in &ports {
                keys.push(Key::Address {
                    address,
                    protocol,
                    port,
                });
            }
        }
    }
    keys
}

fn entry(key: Key, backends: &Backends, targets: &[Target]) -> table::Service {
    let flags = backends.flags.iter().map(kernel_flag);
    let destinations = targets
        .iter()
        .filter_map(|target| destination(target, key, backends));

    table::Service {
        key,
        scheduler: ramp::scheduler(backends, targets).as_str().to_owned(),
        flags: flags.fold(Flags::default(), Flags::with),
        persistence_s: backends
            .persistence
            .map(|timeout| u32::try_from(timeout.as_secs()).unwrap_or(u32::MAX)),
        netmask_bits: match (backends.netmask, key.is_ipv6()) {
            (Some(Netmask::V4(bits)), false) | (Some(Netmask::V6(bits)), true) => bits,
            (_, false) => 32,
            (_, true) => 128,
        },
        destinations: deduplicate(destinations),
    }
}

fn kernel_flag(flag: &Flag) -> Flags {
    match flag {
        Flag::Ops => Flags::ONE_PACKET,
        Flag::ShFallback | Flag::MhFallback | Flag::Flag1 => Flags::SCHEDULER_1,
        Flag::ShPort | Flag::MhPort | Flag::Flag2 => Flags::SCHEDULER_2,
        Flag::Flag3 => Flags::SCHEDULER_3,
    }
}

fn transport(protocol: &Protocol) -> table::Protocol {
    match protocol {
        Protocol::Tcp => table::Protocol::Tcp,
        Protocol::Udp => table::Protocol::Udp,
    }
}

/// Removes duplicate destinations, keeping the one with the higher weight. To the kernel, a server
/// with the service's port is the same as one without a port. Such duplicates can come from a
/// server that a reload has removed or that an operator has added.
fn deduplicate(destinations: impl Iterator<Item = Destination>) -> Vec<Destination> {
    let mut all: Vec<Destination> = Vec::new();
    for next in destinations {
        match all.iter_mut().find(|known| known.key() == next.key()) {
            Some(known) if known.weight < next.weight => *known = next,
            Some(_) => {}
            None => all.push(next),
        }
    }
    all
}

/// Returns the packets that get a service's firewall mark. The list is empty for a service without
/// ports.
fn marked(vips: &[IpAddr], service: &Service, ipv6: bool) -> Vec<MarkMatch> {
    let mut all = Vec::new();
    for &address in vips.iter().filter(|vip| vip.is_ipv6() == ipv6) {
        for protocol in service.protocols.iter().map(transport) {
            all.extend(service.ports.iter().map(|&ports| MarkMatch {
                address,
                protocol,
                ports,
            }));
        }
    }
    all
}

/// Returns the address that represents the director itself.
fn loopback(key: Key) -> IpAddr {
    if key.is_ipv6() {
        Ipv6Addr::LOCALHOST.into()
    } else {
        Ipv4Addr::LOCALHOST.into()
    }
}

/// Returns the address and port under which IPVS knows a server.
fn endpoint(key: Key, address: ServerAddress, port: Option<u16>) -> (IpAddr, u16) {
    let service_port = match key {
        Key::Address { port, .. } => port,
        Key::Mark { .. } => 0,
    };
    (
        pool::ip(address).unwrap_or(loopback(key)),
        port.unwrap_or(service_port),
    )
}

/// Returns the IPVS destination for a server. A server only serves VIPs of its own IP version,
/// except that a tunnel supports both.
fn destination(target: &Target, key: Key, backends: &Backends) -> Option<Destination> {
    let ipv6 = key.is_ipv6();
    let (address, port) = endpoint(key, target.address, target.port);
    if address.is_ipv6() != ipv6 && backends.method != Method::Tunnel {
        return None;
    }

    let method = match (backends.method, backends.tunnel) {
        // Equivalent to `ipvsadm -g` with one of the director's own addresses. The kernel detects
        // that it is local.
        _ if address == loopback(key) => table::Method::Route,
        (Method::Nat, _) => table::Method::Masquerade,
        (Method::Direct, _) => table::Method::Route,
        (Method::Tunnel, Tunnel::Ipip) => table::Method::Tunnel(table::Tunnel::Ipip),
        (Method::Tunnel, Tunnel::Gue { port }) => {
            table::Method::Tunnel(table::Tunnel::Gue { port })
        }
        (Method::Tunnel, Tunnel::Gre) => table::Method::Tunnel(table::Tunnel::Gre),
    };
    let weight = if ipv6 {
        target.weight.v6
    } else {
        target.weight.v4
    };

    Some(Destination {
        address,
        port,
        method,
        weight: weight.into(),
        u_threshold: target.u_threshold,
        l_threshold: target.l_threshold,
    })
}

/// Serialises the service for `onemac plan --json`, using ipvsadm's terminology.
impl Serialize for VirtualService {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let entry = &self.entry;
        let mut all = match entry.key {
            Key::Address {
                address,
                protocol,
                port,
            } => {
                json!({ "address": address, "protocol": protocol, "port": port })
            }
            Key::Mark { mark, ipv6 } => json!({ "fwmark": mark, "ipv6": ipv6 }),
        };

        all["service"] = json!(self.service);
        all["scheduler"] = json!(entry.scheduler);
        all["flags"] = self.flags.iter().map(|flag| flag.as_str()).collect();
        all["persistence_s"] = json!(entry.persistence_s);
        all["netmask_bits"] = json!(entry.netmask_bits);
        all["destinations"] = entry.destinations.iter().map(as_json).collect();
        all.serialize(to)
    }
}

fn as_json(server: &Destination) -> serde_json::Value {
    let method = match server.method {
        table::Method::Masquerade => "masquerade",
        table::Method::Tunnel(_) => "tunnel",
        _ if server.address.is_loopback() => "local",
        _ => "route",
    };

    let mut all = json!({
        "address": server.address, "port": server.port, "method": method, "weight": server.weight,
        "u_threshold": server.u_threshold, "l_threshold": server.l_threshold,
    });

    match server.method {
        table::Method::Tunnel(table::Tunnel::Gue { port }) => {
            all["tunnel"] = json!(format!("gue:{port}"));
        }
        table::Method::Tunnel(table::Tunnel::Gre) => all["tunnel"] = json!("gre"),
        _ => {}
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::director::example;

    fn services(backends: &str) -> serde_json::Value {
        json!(from_config(&example::config(&format!(
            "ports: [80, 443], backends: {{ engine: ipvs, {backends} }}"
        ))))
    }

    #[test]
    fn creates_virtual_service_per_address_and_port() {
        let found = services(
            "method: nat, scheduler: wlc, servers: [{ address: 10.0.0.1, port: 8080, weight: 2, \
             u_threshold: 9 }, { address: local }]",
        );
        assert_eq!(found.as_array().unwrap().len(), 4);
        assert_eq!(
            found[0],
            json!({
                "service": "web", "address": "192.0.2.25", "protocol": "tcp", "port": 80, "scheduler": "wlc",
                "flags": [], "persistence_s": null, "netmask_bits": 32,
                "destinations": [
                    { "address": "10.0.0.1", "port": 8080, "method": "masquerade", "weight": 2, "u_threshold": 9,
                      "l_threshold": 0 },
                    { "address": "127.0.0.1", "port": 80, "method": "local", "weight": 1, "u_threshold": 0,
                      "l_threshold": 0 },
                ],
            })
        );
        let v6 = found[2]["destinations"].as_array().unwrap();
        assert_eq!((v6.len(), &v6[0]["address"]), (1, &json!("::1")));
    }

    #[test]
    fn deduplicates_server_with_and_without_port() {
        let service =
            example::web("method: nat, engine: ipvs, servers: [{ address: 10.0.0.1, weight: 3 }]");
        let mut servers = pool::configured(service.backends.as_ref().unwrap());
        servers.insert(0, Server::removed(servers[0].address, Some(80)));
        let found = for_service(&[[192, 0, 2, 25].into()], &service, &servers);
        let weights: Vec<u32> = found[0]
            .entry
            .destinations
            .iter()
            .map(|server| server.weight)
            .collect();
        assert_eq!(weights, [3]);
    }

    #[test]
    fn fwmark_creates_one_virtual_service_per_ip_version() {
        let found = services(
            "method: direct, fwmark: 7, persistence: 300s, netmask: 255.255.255.0, flags: \
             [sh-port], scheduler: sh, servers: [{ address: 192.0.2.21 }]",
        );
        assert_eq!(found.as_array().unwrap().len(), 2);
        let (v4, v6) = (&found[0], &found[1]);
        assert_eq!(
            (&v4["fwmark"], &v4["netmask_bits"], &v4["persistence_s"]),
            (&7.into(), &24.into(), &300.into())
        );
        assert_eq!(
            (&v4["flags"][0], &v4["destinations"][0]["port"]),
            (&"sh-port".into(), &0.into())
        );
        assert_eq!(
            (&v6["ipv6"], &v6["netmask_bits"]),
            (&true.into(), &128.into())
        );
        assert_eq!(v6["destinations"].as_array().unwrap().len(), 0);
    }

    /// Returns a virtual service after `change` has been applied to its two servers, and the
    /// kernel's previous entry, in which both servers have clients.
    fn changed(scheduler: &str, change: fn(&mut [Server])) -> (VirtualService, ServiceState) {
        let servers = "servers: [{ address: 10.0.0.1 }, { address: 10.0.0.2 }]";
        let service = example::web(&format!(
            "method: nat, engine: ipvs, scheduler: {scheduler}, {servers}"
        ));
        let mut servers = pool::configured(service.backends.as_ref().unwrap());
        let one = |servers: &[Server]| {
            for_service(&[[192, 0, 2, 25].into()], &service, servers).remove(0)
        };
        let usage = vec![
            Usage {
                active: 1,
                persistent: 1,
                ..Usage::default()
            };
            2
        ];
        let present = ServiceState {
            service: one(&servers).entry,
            traffic: table::Traffic::default(),
            usage,
        };
        change(&mut servers);
        (one(&servers), present)
    }

    fn changes((wanted, mut present): (VirtualService, ServiceState)) -> Vec<String> {
        let next = wanted.next_entry(Some(&mut present));
        let changes = difference(&[present], &[next], &[wanted.entry.key].into()).unwrap();
        changes
            .iter()
            .map(|change| change.to_string().replace(" -t 192.0.2.25:80", ""))
            .collect()
    }

    #[test]
    fn failed_server_is_removed_unless_scheduler_hashes() {
        let dies = |servers: &mut [Server]| (servers[0].healthy, servers[0].down) = (false, true);
        let no_weight = "ipvsadm -e -r 10.0.0.1:80 -m -w 0";
        assert_eq!(
            changes(changed("wlc", |servers| servers[0].healthy = false)),
            [no_weight]
        );
        assert_eq!(changes(changed("wlc", dies)), ["ipvsadm -d -r 10.0.0.1:80"]);
        assert!(
            changes(changed("wlc", |servers| servers
                .iter_mut()
                .for_each(|s| s.down = true)))
            .is_empty()
        );
        assert_eq!(
            changes(changed("mh", dies)),
            ["ipvsadm -E -s mh -b mh-fallback", no_weight]
        );
        assert_eq!(
            changes(changed("sh", dies)),
            ["ipvsadm -E -s sh -b sh-fallback", no_weight]
        );
        assert!(changes(changed("mh", |_| ())).is_empty());
    }

    #[test]
    fn drain_does_not_strand_persistent_clients() {
        let strands = |change| {
            let (wanted, present) = changed("wlc", change);
            wanted.has_stranded_clients(&present)
        };
        assert!(!strands(|servers| servers[0].weight = 0));
        assert!(strands(|servers| servers[0].healthy = false));
        assert!(strands(
            |servers| (servers[0].weight, servers[0].removed) = (0, true)
        ));
    }
}
