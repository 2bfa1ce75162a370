//! Tracks real server connections that pass through this host. It counts connections and traffic
//! per server, and finds the clients whose datagrams must be moved to another server.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use onemac_config::{Method, ServerAddress, Service};
use onemac_director::pinned::Entry;
use onemac_rules::netlink::{Error, FailedServer, Netfilter};
use onemac_rules::{Forward, ForwardedConnection, Protocol};

use super::forwards;
use super::ipvs::ServerUsage;
use super::pinned::{Slots, client_entry, connection_entry};
use super::pool::{self, Key, Server};
use crate::observe::status::Traffic;

/// Connections and traffic, by server.
#[derive(Default)]
pub struct ConnectionCounts {
    /// Number of live TCP connections.
    pub live: BTreeMap<Key, u32>,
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
/// that other directors would forward to a different server.
pub fn count(
    services: &[(Service, Vec<Server>)],
    vips: &[IpAddr],
    slots: &Slots<'_>,
) -> Result<ConnectionCounts, Error> {
    let mut rules = crate::config::instance::open_netfilter()?;
    let mut counter = Counter::new(services, slots);

    if with_method(services, Method::Direct).next().is_some() {
        counter.count_direct(&mut rules)?;
    }
    if with_method(services, Method::Nat).next().is_some() {
        counter.count_nat(&mut rules, vips)?;
    }
    counter.find_pinned_clients(&mut rules)?;

    Ok(counter.counts)
}

/// A count in progress.
struct Counter<'a> {
    services: &'a [(Service, Vec<Server>)],
    slots: &'a Slots<'a>,
    counts: ConnectionCounts,
}

impl<'a> Counter<'a> {
    /// Starts with a count of zero for every server.
    fn new(services: &'a [(Service, Vec<Server>)], slots: &'a Slots<'a>) -> Self {
        let mut counts = ConnectionCounts::default();
        let direct = with_method(services, Method::Direct);
        let nat = with_method(services, Method::Nat);
        for (service, servers) in direct.chain(nat) {
            for server in servers {
                counts.live.insert(server.key(service), 0);
            }
        }

        Counter {
            services,
            slots,
            counts,
        }
    }

    /// Counts the connections of method `direct`, which are in the rules' connection maps.
    fn count_direct(&mut self, rules: &mut Netfilter) -> Result<(), Error> {
        let forwarded = rules.forwarded_connections()?;
        self.counts.full_percent = forwarded.full_percent;

        for connection in &forwarded.connections {
            if let Some((service, server)) = self.direct_server(connection) {
                *self.counts.live.entry(server.key(service)).or_default() += 1;
                self.record_if_pinned(service, server, connection);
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

    /// Counts the connections of method `nat`, which are in conntrack.
    fn count_nat(&mut self, rules: &mut Netfilter, vips: &[IpAddr]) -> Result<(), Error> {
        for connection in rules.connections(vips, false)? {
            if connection.protocol != Protocol::Tcp || !connection.is_live() {
                continue;
            }

            let destination = self.find_server(Method::Nat, connection.port, |server| {
                let address = pool::ip(server.address).unwrap_or(connection.vip);
                let port = server.port.unwrap_or(connection.port);
                (address, port) == connection.server
            });
            let Some((service, server)) = destination else {
                continue;
            };

            let forwarded = ForwardedConnection {
                client: (connection.client, connection.client_port),
                at: (connection.vip, connection.port),
                server: id_of(server),
            };
            *self.counts.live.entry(server.key(service)).or_default() += 1;
            self.record_if_pinned(service, server, &forwarded);
        }
        Ok(())
    }

    /// Records the persistent clients that other directors would forward to a different server.
    fn find_pinned_clients(&mut self, rules: &mut Netfilter) -> Result<(), Error> {
        for (service, _) in self.services {
            let forward = self
                .slots
                .forwards
                .iter()
                .find(|forward| forward.service == service.name);
            let Some(forward) = forward.filter(|forward| forward.persistence.is_some()) else {
                continue;
            };

            for client in rules.persistent_clients(forward)? {
                if self.slots.misdirects_client(service, &client) {
                    let entry = client_entry(&client);
                    self.counts.pinned.push((service.name.clone(), entry));
                }
            }
        }
        Ok(())
    }

    fn direct_server(&self, connection: &ForwardedConnection) -> Option<(&'a Service, &'a Server)> {
        let (_, port) = connection.at;
        self.find_server(Method::Direct, port, |server| {
            id_of(server) == connection.server
        })
    }

    /// Finds the matching server in the service for `port`, or else in the service for all ports.
    fn find_server(
        &self,
        method: Method,
        port: u16,
        matches: impl Fn(&Server) -> bool,
    ) -> Option<(&'a Service, &'a Server)> {
        // Several services may use the same port on different addresses.
        for (service, servers) in with_method(self.services, method) {
            if service.ports.iter().any(|range| range.contains(port))
                && let Some(server) = servers.iter().find(|server| matches(server))
            {
                return Some((service, server));
            }
        }

        let (catch_all, servers) =
            with_method(self.services, method).find(|(service, _)| service.ports.is_empty())?;
        let server = servers.iter().find(|server| matches(server))?;
        Some((catch_all, server))
    }

    /// Records a connection if other directors would forward it to a different server.
    fn record_if_pinned(
        &mut self,
        service: &Service,
        server: &Server,
        connection: &ForwardedConnection,
    ) {
        // Only these connections can be continued through another director.
        let has_return_path = service.backends.as_ref().is_some_and(|backends| {
            backends.method == Method::Direct || backends.gateway.is_some()
        });
        let can_move = has_return_path && server.address != ServerAddress::Local;

        if can_move && self.slots.misdirects_connection(service, connection) {
            let entry = connection_entry(connection);
            self.counts.pinned.push((service.name.clone(), entry));
        }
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
        let Some(server) = ipvs_server(services, usage) else {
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

fn ipvs_server<'a>(
    services: &'a [(Service, Vec<Server>)],
    usage: &ServerUsage,
) -> Option<&'a Server> {
    let (_, servers) = services
        .iter()
        .find(|(service, _)| service.name == usage.service)?;

    servers.iter().find(|server| match server.address {
        ServerAddress::Ip(ip) => {
            ip == usage.address && server.port.is_none_or(|port| port == usage.port)
        }
        ServerAddress::Local => usage.address.is_loopback(),
    })
}

/// Deletes the conntrack entries for unhealthy servers. Otherwise conntrack would keep sending a
/// client's datagrams to the server that received the first one, and a client connecting to a
/// failed server would keep retrying that server. `down` holds the servers that are down, whose
/// established connections are deleted too.
pub fn flush_unhealthy_servers(
    services: &[(Service, Vec<Server>)],
    vips: &[IpAddr],
    unhealthy: &BTreeSet<Key>,
    down: &BTreeSet<Key>,
) -> Result<(), Error> {
    let mut failed = Vec::new();
    for (service, servers) in with_method(services, Method::Nat) {
        let unusable: Vec<&Server> = servers
            .iter()
            .filter(|server| server.removed || unhealthy.contains(&server.key(service)))
            .collect();
        // If all servers are unhealthy, they keep receiving traffic as if they were healthy.
        if unusable.len() == servers.len() {
            continue;
        }

        for server in unusable {
            if let Some(address) = pool::ip(server.address) {
                failed.push(FailedServer {
                    address,
                    port: server.port,
                    all: down.contains(&server.key(service)),
                });
            }
        }
    }

    if !failed.is_empty() {
        crate::config::instance::open_netfilter()?.delete_server_entries(vips, &failed)?;
    }
    Ok(())
}
