//! Tracks real server connections that pass through this host. It counts connections and traffic
//! per server, and finds the clients whose datagrams must be moved to another server.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use onemac_config::{Method, ServerAddress, Service};
use onemac_director::pinned::Entry;
use onemac_rules::netlink::{Connection, Error, FailedServer};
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
        let servers = services
            .iter()
            .filter(|(service, _)| service.name == name)
            .flat_map(|(_, servers)| servers);
        let mut servers =
            servers.filter(|server| forwards::server_id(server.address, server.port) == id);
        let connections = Some(sent.connections);
        let passed = Traffic {
            connections,
            packets_in: sent.packets,
            bytes_in: sent.bytes,
            ..Traffic::default()
        };
        traffic.extend(
            servers
                .next()
                .map(|server| ((name.to_owned(), server.text()), passed)),
        );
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
    let (mut full_percent, mut pinned) = (0, Vec::new());
    let mut connections: BTreeMap<Key, u32> = BTreeMap::new();
    let mut rules = crate::config::instance::open_netfilter()?;
    let with = |method| {
        let has = move |(service, _): &&(Service, Vec<Server>)| {
            service
                .backends
                .as_ref()
                .is_some_and(|backends| backends.method == method)
        };
        services.iter().filter(has)
    };
    for (service, servers) in with(Method::Direct).chain(with(Method::Nat)) {
        connections.extend(servers.iter().map(|server| (server.key(service), 0)));
    }
    let mut add = |method, kept: ForwardedConnection, lives: bool, is: &dyn Fn(&Server) -> bool| {
        let port = kept.at.1;
        let has = |service: &Service| service.ports.iter().any(|range| range.contains(port));
        // Several services may use the same port on different addresses.
        let found = with(method).find(|(service, servers)| has(service) && servers.iter().any(is));
        let found = found.or_else(|| with(method).find(|(service, _)| service.ports.is_empty()));
        let Some((service, servers)) = found else {
            return;
        };
        if let Some(server) = servers.iter().find(|server| is(server)) {
            *connections.entry(server.key(service)).or_default() += u32::from(lives);
            let kept = ForwardedConnection {
                server: forwards::server_id(server.address, server.port),
                ..kept
            };
            // Only these connections can be continued through another director.
            let finds_back = method == Method::Direct
                || service
                    .backends
                    .as_ref()
                    .is_some_and(|backends| backends.gateway.is_some());
            let moves = finds_back && server.address != ServerAddress::Local;
            if moves && slots.misdirects_connection(service, &kept) {
                pinned.push((service.name.clone(), connection_entry(&kept)));
            }
        }
    };
    if with(Method::Direct).next().is_some() {
        let forwarded = rules.forwarded_connections()?;
        full_percent = forwarded.full_percent;
        let current = forwarded.connections.into_iter().map(|kept| (kept, true));
        // Other directors also need to know about closing connections, because their servers may
        // still be sending.
        let ending = forwarded.ending.into_iter().map(|kept| (kept, false));
        for (kept, lives) in current.chain(ending) {
            let is_it =
                |server: &Server| forwards::server_id(server.address, server.port) == kept.server;
            add(Method::Direct, kept, lives, &is_it);
        }
    }
    if with(Method::Nat).next().is_some() {
        let is_live =
            |connection: &&Connection| connection.protocol == Protocol::Tcp && connection.is_live();
        for connection in rules.connections(vips, false)?.iter().filter(is_live) {
            let (address, port) = connection.server;
            let kept = ForwardedConnection {
                client: (connection.client, connection.client_port),
                at: (connection.vip, connection.port),
                server: 0,
            };
            add(Method::Nat, kept, true, &|server| {
                let at = pool::ip(server.address).unwrap_or(connection.vip);
                at == address && server.port.unwrap_or(connection.port) == port
            });
        }
    }
    for (service, _) in services {
        let forward = slots
            .forwards
            .iter()
            .find(|forward| forward.service == service.name);
        if let Some(forward) = forward.filter(|forward| forward.persistence.is_some()) {
            let clients = rules.persistent_clients(forward)?.into_iter();
            let clients = clients.filter(|client| slots.misdirects_client(service, client));
            pinned.extend(clients.map(|client| (service.name.clone(), client_entry(&client))));
        }
    }
    Ok(ConnectionCounts {
        live: connections,
        full_percent,
        pinned,
        ..ConnectionCounts::default()
    })
}

/// Adds the connections of services forwarded by IPVS. One service may consist of several IPVS
/// virtual services.
pub fn add_ipvs_usage(
    to: &mut ConnectionCounts,
    services: &[(Service, Vec<Server>)],
    carried: &[ServerUsage],
) {
    let mut counted = ConnectionCounts::default();
    for one in carried {
        let is_it = |server: &&Server| match server.address {
            ServerAddress::Ip(ip) => {
                ip == one.address && server.port.is_none_or(|port| port == one.port)
            }
            ServerAddress::Local => one.address.is_loopback(),
        };
        let service = services
            .iter()
            .find(|(service, _)| service.name == one.service);
        if let Some(server) = service.and_then(|(_, servers)| servers.iter().find(is_it)) {
            let key = (one.service.clone(), server.text());
            *counted.live.entry(key.clone()).or_default() += one.connections;
            let traffic = counted.traffic.entry(key).or_default();
            *traffic = traffic.plus(one.traffic);
        }
    }
    to.live.extend(counted.live);
    to.traffic.extend(counted.traffic);
}

/// Deletes the conntrack entries for unhealthy servers. Otherwise conntrack would keep sending a
/// client's datagrams to the server that received the first one, and a client connecting to a
/// failed server would keep retrying that server. `down` holds the servers that are down, whose
/// established connections are deleted too.
pub fn flush_unhealthy_servers(
    services: &[(Service, Vec<Server>)],
    vips: &[IpAddr],
    (unhealthy, down): (&BTreeSet<Key>, &BTreeSet<Key>),
) -> Result<(), Error> {
    let mut lost = Vec::new();
    for (service, servers) in services {
        let nat = service
            .backends
            .as_ref()
            .is_some_and(|backends| backends.method == Method::Nat);
        let is_unhealthy =
            |server: &&Server| server.removed || unhealthy.contains(&server.key(service));
        // If all servers are unhealthy, they keep receiving traffic as if they were healthy.
        if !nat || servers.iter().all(|server| is_unhealthy(&server)) {
            continue;
        }
        lost.extend(servers.iter().filter(is_unhealthy).filter_map(|server| {
            let all = down.contains(&server.key(service));
            Some(FailedServer {
                address: pool::ip(server.address)?,
                port: server.port,
                all,
            })
        }));
    }
    if !lost.is_empty() {
        crate::config::instance::open_netfilter()?.delete_server_entries(vips, &lost)?;
    }
    Ok(())
}
