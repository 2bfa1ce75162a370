//! Finds the exceptions that repeating the hash does not reveal.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use onemac_core::time::Time;

use super::kernel::{Key, Prediction, ServiceReading, State, bits};
use super::table::Table;

/// Time in which a change of the slots reaches the kernel, on every director.
const CHANGE_SPREAD: Duration = Duration::from_secs(5);

/// Decides about the connections whose hash is unknown. All that exist during a change of the slots
/// are exceptions, and their records remember that for as long as they last.
pub(super) fn resolve_unknown(
    service: &mut ServiceReading,
    table: &Table,
    previous_reading: Option<Time>,
) {
    let may_have_changed = match (previous_reading, service.slots_changed_at) {
        (None, _) => true,
        (Some(read_at), Some(changed_at)) => read_at < changed_at + CHANGE_SPREAD,
        (Some(_), None) => false,
    };
    let includes_all =
        may_have_changed || service.will_slots_change || table.overflowed_at.is_some();

    for entry in &mut service.connections {
        if entry.prediction != Prediction::Unknown {
            continue;
        }

        // Even a closing record counts: a half-closed connection looks open to its next director.
        let is_shared = table.get(entry.key).is_some();
        entry.prediction = if includes_all || is_shared {
            Prediction::Wrong
        } else {
            Prediction::Right
        };
    }
}

/// Adds the connections whose persistent client is an exception or has another server, because
/// persistence takes precedence over the hash.
pub(super) fn add_connections_of_clients(service: &mut ServiceReading) {
    let matcher = ClientMatcher::new(service);
    let mut exceptions = BTreeSet::new();
    let mut servers = BTreeMap::new();
    for client in &service.clients {
        let id = matcher.of_client(client.key);
        let lookalike = servers.insert(id, client.server);
        if client.prediction == Prediction::Wrong
            || lookalike.is_some_and(|other| other != client.server)
        {
            exceptions.insert(id);
        }
    }

    for entry in &mut service.connections {
        let id = matcher.of_connection(entry.key);
        let has_other_server = servers
            .get(&id)
            .is_some_and(|server| *server != entry.server);
        if entry.state != State::Closed && (has_other_server || exceptions.contains(&id)) {
            entry.prediction = Prediction::Wrong;
        }
    }
}

/// Adds the clients that have a shared connection to another server. On a director that does not
/// know the client, that connection's next packet would bind it to the wrong one.
pub(super) fn add_clients_of_connections(service: &mut ServiceReading, connections: &Table) {
    if service.clients.is_empty() {
        return;
    }

    let matcher = ClientMatcher::new(service);
    let shared: BTreeSet<(u128, u32)> = connections
        .records()
        .map(|(key, record)| (matcher.of_connection(key), record.server))
        .collect();

    for client in &mut service.clients {
        let id = matcher.of_client(client.key);
        let mut its_connections = shared.range((id, 0)..=(id, u32::MAX));
        if its_connections.any(|(_, server)| *server != client.server) {
            client.prediction = Prediction::Wrong;
        }
    }
}

/// Reduces keys to the bits that a persistent client has in common with its connections.
struct ClientMatcher {
    is_ipv6: bool,
    host_bits: u32,
}

impl ClientMatcher {
    fn new(service: &ServiceReading) -> Self {
        let is_ipv6 = service.map.is_ipv6;
        let host_bits = match (service.remembers_subnets, is_ipv6) {
            (false, _) => 0,
            (true, false) => 8,
            (true, true) => 64,
        };
        ClientMatcher { is_ipv6, host_bits }
    }

    fn of_client(&self, key: Key) -> u128 {
        self.common_bits(key.client(self.is_ipv6))
    }

    fn of_connection(&self, key: Key) -> u128 {
        let ((client, _), _) = key.endpoints(self.is_ipv6);
        self.common_bits(client)
    }

    fn common_bits(&self, address: IpAddr) -> u128 {
        (bits(address) & (u128::MAX >> 32)) >> self.host_bits
    }
}
