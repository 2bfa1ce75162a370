//! Tracks real server connections that pass through this host. It counts connections and traffic
//! per server, and finds the clients that remain on drained servers.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use onemac_config::{ClusterConfig, Method, ServerAddress, Service};
use onemac_director::open_connections::{OpenConnection, OpenConnections};
use onemac_director::pinned::Entry;
use onemac_director::remaining::RemainingClients;
use onemac_rules::netlink::{Connection, Error, Netfilter};
use onemac_rules::{Forward, ForwardedConnection, Protocol};

use super::ipvs::ServerUsage;
use super::moved_slices::MovedSlices;
use super::pinned::{Slots, client_entry, connection_entry};
use super::pool::{Key, Server};
use super::snat_ports::PortUsage;
use super::{forwards, nat_flows};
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
    /// Connections and clients that other directors would forward to a different server, by
    /// service.
    pub pinned: Vec<(String, Entry)>,
}

/// Returns the traffic that nftables has forwarded to each server.
pub fn forwarded_traffic(
    services: &[(Service, Vec<Server>)],
    forwarded: &[Forward],
) -> Result<BTreeMap<Key, Traffic>, Error> {
    let mut traffic = BTreeMap::new();
    for (name, id, sent) in crate::config::instance::open_netfilter()?.server_traffic(forwarded)? {
        let server = services
            .iter()
            .filter(|(service, _)| service.name == name)
            .flat_map(|(_, servers)| servers)
            .find(|server| id_of(server) == id);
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

/// Counts the live TCP connections per server for services forwarded by nftables, and finds those
/// that other directors would forward to a different server. `tracked` holds conntrack's entries.
pub fn count(
    config: &ClusterConfig,
    services: &[(Service, Vec<Server>)],
    tracked: &[Connection],
    slots: &Slots<'_>,
    moved: &MovedSlices<'_>,
) -> Result<ConnectionCounts, Error> {
    let mut rules = crate::config::instance::open_netfilter()?;
    let mut counter = Counter::new(services, slots, moved);

    if with_method(services, Method::Direct).next().is_some() {
        counter.count_direct(&mut rules)?;
    }
    for connection in tracked {
        if let Some(service) = nat_flows::service_of(config, connection) {
            counter.count_nat(service, connection);
        }
    }
    counter.find_persistent_clients(&mut rules)?;

    Ok(counter.counts)
}

/// A count in progress.
struct Counter<'a> {
    services: &'a [(Service, Vec<Server>)],
    slots: &'a Slots<'a>,
    moved: &'a MovedSlices<'a>,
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
            moved,
            counts,
        }
    }

    /// Counts the connections of method `direct`, which are in the rules' connection maps.
    fn count_direct(&mut self, rules: &mut Netfilter) -> Result<(), Error> {
        let forwarded = rules.forwarded_connections()?;
        self.counts.full_percent = forwarded.full_percent;

        for (connection, idle) in &forwarded.connections {
            if let Some((service, server)) = self.direct_server(connection) {
                self.count_live(service, server, connection, *idle);
            }
        }

        // Other directors also need to know about closing connections, because their servers may
        // still be sending.
        for connection in &forwarded.ending {
            if let Some((service, server)) = self.direct_server(connection) {
                self.record_if_pinned(service, server, connection);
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
        } else if connection.is_live() {
            let forwarded = ForwardedConnection {
                client: (connection.client, connection.client_port),
                at: (connection.vip, connection.port),
                server: id_of(server),
            };
            self.count_live(service, server, &forwarded, None);
        }
    }

    fn count_live(
        &mut self,
        service: &Service,
        server: &Server,
        connection: &ForwardedConnection,
        idle: Option<Duration>,
    ) {
        *self.counts.live.entry(server.key(service)).or_default() += 1;
        self.record_if_pinned(service, server, connection);

        if server.weight == 0 {
            let open = self.counts.open.entry(server.key(service)).or_default();
            open.insert(OpenConnection::new(connection.client, idle));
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

    /// Records the persistent clients of drained servers, and those that other directors would
    /// forward to a different server.
    fn find_persistent_clients(&mut self, rules: &mut Netfilter) -> Result<(), Error> {
        for (service, servers) in self.services {
            let forward = self
                .slots
                .forwards
                .iter()
                .find(|forward| forward.service == service.name);
            let Some(forward) = forward.filter(|forward| forward.persistence.is_some()) else {
                continue;
            };

            let by_id: BTreeMap<u32, &Server> = servers
                .iter()
                .map(|server| (id_of(server), server))
                .collect();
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

                if self.slots.misdirects_client(service, &client) {
                    let entry = client_entry(&client);
                    self.counts.pinned.push((service.name.clone(), entry));
                }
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
                .find(|server| id_of(server) == connection.server)?;
            Some((service, server))
        })
    }

    /// Records a connection if other directors would forward it to a different server.
    fn record_if_pinned(
        &mut self,
        service: &Service,
        server: &Server,
        connection: &ForwardedConnection,
    ) {
        let Some(backends) = &service.backends else {
            return;
        };
        let is_direct = backends.method == Method::Direct;
        let is_misdirected = || self.slots.misdirects_connection(service, connection);

        let is_pinned = if server.address == ServerAddress::Local {
            // The slice's next owner must not forward it. Once the slice has moved, a report after
            // a change of the slots would come too late.
            is_direct && (is_misdirected() || self.may_have_moved(service, connection))
        } else {
            // Only these connections can be continued through another director.
            (is_direct || backends.gateway.is_some()) && is_misdirected()
        };

        if is_pinned {
            let entry = connection_entry(connection);
            self.counts.pinned.push((service.name.clone(), entry));
        }
    }

    fn may_have_moved(&self, service: &Service, connection: &ForwardedConnection) -> bool {
        // The connection maps hold too little of an IPv6 address to compute its slice.
        let (client, _) = connection.client;
        self.moved.has_connections_left(&service.name)
            && (client.is_ipv6() || self.moved.is_elsewhere(&service.name, connection.client))
    }
}

fn has_tcp_endpoint(service: &Service, (vip, port): (IpAddr, u16)) -> bool {
    // The connection maps do not store IPv6 VIPs.
    let has_vip = vip.is_unspecified() || service.vips.is_empty() || service.vips.contains(&vip);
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

fn id_of(server: &Server) -> u32 {
    forwards::server_id(server.address, server.port)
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
