//! Deletes the conntrack entries that would keep NAT clients on the wrong real server or director.

use std::collections::BTreeMap;
use std::sync::Arc;

use onemac_config::{ClusterConfig, Engine, Method, ServerAddress, Service};
use onemac_director::flows::Fates;
use onemac_rules::Protocol;
use onemac_rules::netlink::{Connection, Error};
use parking_lot::Mutex;

use super::moved_slices::MovedSlices;
use super::pool;
use crate::config::setup;
use crate::kernel::netfilter::with_kept_socket;

/// The current fates, by service. Reading conntrack can take seconds, and a copy from before that
/// would delete the new flows of a server that has just returned.
pub type SharedFates = Arc<Mutex<BTreeMap<String, Fates>>>;

/// Deletes the stale entries, and returns the other connections to the VIPs.
pub fn sweep(
    config: &ClusterConfig,
    fates: &SharedFates,
    moved: &MovedSlices<'_>,
) -> Result<Vec<Connection>, Error> {
    if !config.services.iter().any(uses_conntrack) {
        return Ok(Vec::new());
    }

    let is_obsolete = |connection: &Connection| {
        let Some(service) = service_of(config, connection) else {
            return false;
        };
        if is_left_behind(connection, service, moved) {
            return true;
        }

        fates
            .lock()
            .get(&service.name)
            .is_some_and(|fates| is_stale(connection, fates))
    };
    with_kept_socket(|rules| rules.sweep_connections(&config.vips, &is_obsolete))
}

/// Returns the service of a connection, if nftables translates that service.
pub fn service_of<'a>(config: &'a ClusterConfig, connection: &Connection) -> Option<&'a Service> {
    let protocol = match connection.protocol {
        Protocol::Tcp => onemac_config::Protocol::Tcp,
        Protocol::Udp => onemac_config::Protocol::Udp,
    };
    let name = setup::service_at(config, connection.vip, protocol, connection.port);
    config
        .service(name)
        .filter(|service| uses_conntrack(service))
}

/// Returns whether a connection leads to the real server with this address and port.
pub fn leads_to(connection: &Connection, address: ServerAddress, port: Option<u16>) -> bool {
    let address = pool::ip(address).unwrap_or(connection.vip);
    connection.server == (address, port.unwrap_or(connection.port))
}

fn uses_conntrack(service: &Service) -> bool {
    service.backends.as_ref().is_some_and(|backends| {
        backends.method == Method::Nat && backends.effective_engine() == Engine::Nft
    })
}

/// Returns whether another director now forwards a UDP flow whose replies use the shared gateway.
/// The rules cannot tell the slice of every reply, such as a fragmented one, so each director with
/// an entry would deliver a copy, and thereby refresh the entry.
fn is_left_behind(connection: &Connection, service: &Service, moved: &MovedSlices<'_>) -> bool {
    let client = (connection.client, connection.client_port);
    let (server, _) = connection.server;
    let has_gateway = service
        .backends
        .as_ref()
        .is_some_and(|backends| backends.gateway.is_some());
    let replies_via_gateway =
        has_gateway && server != connection.vip && connection.reply_dst == client;

    connection.protocol == Protocol::Udp
        && replies_via_gateway
        && moved.is_elsewhere(&service.name, client)
}

fn is_stale(connection: &Connection, fates: &Fates) -> bool {
    let is_udp = connection.protocol == Protocol::Udp;
    match fates.find(connection.vip, |address, port| {
        leads_to(connection, address, port)
    }) {
        Some(fate) => fate.ends(!is_udp && connection.replied),
        // An untranslated flow is older than the service. Any other belongs to another program.
        None => is_udp && leads_to(connection, ServerAddress::Local, None),
    }
}
