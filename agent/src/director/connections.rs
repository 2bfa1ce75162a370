//! Tracks real server connections that pass through this host. It counts connections and traffic
//! per server, and finds the clients that remain on drained servers.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use onemac_config::{ClusterConfig, Method, ServerAddress, Service};
use onemac_director::open_connections::{OpenConnection, OpenConnections};
use onemac_director::remaining::RemainingClients;
use onemac_director::replication::{Endpoint, Reading};
use onemac_rules::netlink::{Connection, Error, Netfilter};
use onemac_rules::{Forward, ForwardedConnection, Protocol};

use super::ipvs::ServerUsage;
use super::moved_slices::MovedSlices;
use super::pool::{Key, Server};
use super::replication::reading::Collector;
use super::replication::slots::Slots;
use super::snat_ports::PortUsage;
use super::{nat_flows, replication};
use crate::kernel::netfilter::with_kept_socket;
use crate::observe::status::Traffic;

/// Connections and traffic, by server.
#[derive(Default)]
pub struct ConnectionCounts {
    /// Number of live TCP connections.
    pub live: BTreeMap<Key, u32>,
    /// The UDP and persistent clients of each drained server.
    pub remaining: BTreeMap<Key, RemainingClients>,
    /// The TCP connections of each drained server.
    pub open: BTreeMap<Key, OpenConnections>,
    pub snat_ports: PortUsage,
    /// Total traffic since the kernel started counting.
    pub traffic: BTreeMap<Key, Traffic>,
    /// Utilisation of the kernel's connection maps, as a percentage.
    pub full_percent: u64,
    /// The entries for replication, unless they could not be read.
    pub reading: Option<Reading>,
}

/// Returns the traffic that nftables has forwarded to each server.
pub fn forwarded_traffic(
    services: &[(Service, Vec<Server>)],
    forwarded: &[Forward],
) -> Result<BTreeMap<Key, Traffic>, Error> {
    let mut traffic = BTreeMap::new();
    for (name, id, sent) in with_kept_socket(|rules| rules.server_traffic(forwarded))? {
        let server = services
            .iter()
            .filter(|(service, _)| service.name == name)
            .flat_map(|(_, servers)| servers)
            .find(|server| server.id() == id);
        let Some(server) = server else { continue };

        let server_traffic = Traffic {
            connections: Some(sent.connections),
            packets_in: sent.packets,
            bytes_in: sent.bytes,
            ..Traffic::default()
        };
        traffic.insert((name.to_owned(), server.text()), server_traffic);
    }
    Ok(traffic)
}

/// Counts the live TCP connections per server for services forwarded by nftables, and collects
/// their entries for replication. `tracked` holds conntrack's entries.
pub fn count(
    config: &ClusterConfig,
    services: &[(Service, Vec<Server>)],
    tracked: &[Connection],
    slots: &Slots<'_>,
    moved: &MovedSlices<'_>,
) -> Result<ConnectionCounts, Error> {
    let mut counter = Counter::new(services, slots, moved);

    if with_method(services, Method::Direct).next().is_some() {
        with_kept_socket(|rules| counter.count_direct(rules))?;
    }
    for connection in tracked {
        if let Some(service) = nat_flows::service_of(config, connection) {
            counter.count_nat(service, connection);
        }
    }
    with_kept_socket(|rules| counter.find_persistent_clients(rules))?;

    counter.counts.reading = Some(counter.collector.reading);
    Ok(counter.counts)
}

/// A count in progress.
struct Counter<'a> {
    services: &'a [(Service, Vec<Server>)],
    slots: &'a Slots<'a>,
    collector: Collector<'a>,
    counts: ConnectionCounts,
}

impl<'a> Counter<'a> {
    /// Starts with a count of zero for every server.
    fn new(
        services: &'a [(Service, Vec<Server>)],
        slots: &'a Slots<'a>,
        moved: &'a MovedSlices<'a>,
    ) -> Self {
        let mut counts = ConnectionCounts::default();
        let direct = with_method(services, Method::Direct);
        let nat = with_method(services, Method::Nat);
        for (service, servers) in direct.chain(nat) {
            for server in servers {
                counts.live.insert(server.key(service), 0);
            }
        }

        for (service, servers) in services {
            for server in servers
                .iter()
                .filter(|server| server.weight == 0 && !server.removed)
            {
                counts
                    .remaining
                    .insert(server.key(service), RemainingClients::default());
            }
        }

        Counter {
            services,
            slots,
            collector: Collector::new(slots, moved, services.len()),
            counts,
        }
    }

    /// Counts the connections of method `direct`, which are in the rules' connection maps.
    fn count_direct(&mut self, rules: &mut Netfilter) -> Result<(), Error> {
        let read_at = replication::now();
        let forwarded = rules.forwarded_connections()?;
        self.counts.full_percent = forwarded.full_percent;

        for stored in &forwarded.connections {
            let Some((service, server)) = self.direct_server(&stored.connection) else {
                continue;
            };

            self.collector.add_direct(read_at, service, server, stored);
            if !stored.is_closing {
                let idle = stored
                    .timeout
                    .map(|timeout| timeout.saturating_sub(stored.left));
                self.count_live(service, server, stored.connection.client, idle);
            }
        }
        Ok(())
    }

    /// Counts a connection or UDP flow of method `nat`.
    fn count_nat(&mut self, service: &Service, connection: &Connection) {
        let server = servers_of(self.services, &service.name)
            .iter()
            .find(|server| nat_flows::leads_to(connection, server.address, server.port));
        self.counts.snat_ports.record(connection);
        let Some(server) = server else { return };

        if connection.protocol == Protocol::Udp {
            if connection.client != connection.vip
                && let Some(remaining) = self.remaining_on(service, server)
            {
                remaining.udp.insert(connection.client);
            }
            return;
        }

        self.collector.add_nat(service, server, connection);
        if connection.is_live() {
            self.count_live(
                service,
                server,
                (connection.client, connection.client_port),
                None,
            );
        }
    }

    fn count_live(
        &mut self,
        service: &Service,
        server: &Server,
        client: Endpoint,
        idle: Option<Duration>,
    ) {
        *self.counts.live.entry(server.key(service)).or_default() += 1;

        if server.weight == 0 {
            let open = self.counts.open.entry(server.key(service)).or_default();
            open.insert(OpenConnection::new(client, idle));
        }
    }

    fn remaining_on(
        &mut self,
        service: &Service,
        server: &Server,
    ) -> Option<&mut RemainingClients> {
        if server.weight > 0 {
            return None;
        }
        self.counts.remaining.get_mut(&server.key(service))
    }

    /// Records the persistent clients of drained servers, and collects all for replication.
    fn find_persistent_clients(&mut self, rules: &mut Netfilter) -> Result<(), Error> {
        for (service, servers) in self.services {
            let forward = self
                .slots
                .forwards
                .iter()
                .find(|forward| forward.service == service.name);
            let Some(forward) = forward else { continue };
            let Some(persistence) = &forward.persistence else {
                continue;
            };

            let by_id: BTreeMap<u32, &Server> =
                servers.iter().map(|server| (server.id(), server)).collect();
            let read_at = replication::now();
            for client in rules.persistent_clients(forward)? {
                if let Some(server) = by_id.get(&client.server) {
                    // The rules replace this entry when the client next connects.
                    if server.moves_clients {
                        continue;
                    }
                    if let Some(remaining) = self.remaining_on(service, server) {
                        remaining.persistent.insert(client.client);
                    }
                }

                self.collector
                    .add_client(read_at, service, persistence.time, &client);
            }
        }
        Ok(())
    }

    /// Finds a connection's server in the service for its port, or else in the one for all ports.
    fn direct_server(&self, connection: &ForwardedConnection) -> Option<(&'a Service, &'a Server)> {
        let by_port = with_method(self.services, Method::Direct)
            .filter(|(service, _)| has_tcp_endpoint(service, connection.at));
        let catch_all = with_method(self.services, Method::Direct)
            .filter(|(service, _)| service.ports.is_empty());

        by_port.chain(catch_all).find_map(|(service, servers)| {
            let server = servers
                .iter()
                .find(|server| server.id() == connection.server)?;
            Some((service, server))
        })
    }
}

fn has_tcp_endpoint(service: &Service, (vip, port): (IpAddr, u16)) -> bool {
    // The connection maps do not store IPv6 VIPs.
    let has_vip = vip.is_unspecified() || service.uses_vip(vip);
    has_vip
        && service.protocols.contains(&onemac_config::Protocol::Tcp)
        && service.ports.iter().any(|range| range.contains(port))
}

fn servers_of<'a>(services: &'a [(Service, Vec<Server>)], name: &str) -> &'a [Server] {
    match services.iter().find(|(service, _)| service.name == name) {
        Some((_, servers)) => servers,
        None => &[],
    }
}

fn with_method(
    services: &[(Service, Vec<Server>)],
    method: Method,
) -> impl Iterator<Item = &(Service, Vec<Server>)> {
    services.iter().filter(move |(service, _)| {
        service
            .backends
            .as_ref()
            .is_some_and(|backends| backends.method == method)
    })
}

/// Adds the connections of services forwarded by IPVS. One service may consist of several IPVS
/// virtual services.
pub fn add_ipvs_usage(
    counts: &mut ConnectionCounts,
    services: &[(Service, Vec<Server>)],
    usages: &[ServerUsage],
) {
    let mut totals = ConnectionCounts::default();
    for usage in usages {
        let Some(server) = ipvs_server(services, &usage.service, (usage.address, usage.port))
        else {
            continue;
        };

        let key = (usage.service.clone(), server.text());
        *totals.live.entry(key.clone()).or_default() += usage.connections;
        let traffic = totals.traffic.entry(key).or_default();
        *traffic = traffic.plus(usage.traffic);
    }

    counts.live.extend(totals.live);
    counts.traffic.extend(totals.traffic);
}

/// Returns the server of a service that IPVS knows by this address and port.
pub fn ipvs_server<'a>(
    services: &'a [(Service, Vec<Server>)],
    service: &str,
    (address, port): (IpAddr, u16),
) -> Option<&'a Server> {
    servers_of(services, service)
        .iter()
        .find(|server| match server.address {
            ServerAddress::Ip(ip) => ip == address && server.port.is_none_or(|own| own == port),
            ServerAddress::Local => address.is_loopback(),
        })
}
