//! Collects the kernel's entries into a [`Reading`] while the connections are being counted.

use std::time::Duration;

use onemac_config::{ServerAddress, Service};
use onemac_core::time::Time;
use onemac_director::replication::{
    Entry, IDLE_TIMEOUT, Key, Kind, Map, Prediction, Reading, ServiceReading, State, TOLERANCE,
};
use onemac_rules::netlink::{Connection, TcpState};
use onemac_rules::{Affinity, ForwardedConnection, Forwarding, PersistentClient, StoredConnection};

use super::slots::Slots;
use crate::director::moved_slices::MovedSlices;
use crate::director::pool::Server;

pub struct Collector<'a> {
    slots: &'a Slots<'a>,
    moved: &'a MovedSlices<'a>,
    pub reading: Reading,
}

impl<'a> Collector<'a> {
    /// Starts a reading of a configuration with this many forwarded services.
    pub fn new(slots: &'a Slots<'a>, moved: &'a MovedSlices<'a>, service_count: usize) -> Self {
        let mut services = Vec::new();
        for forward in slots.forwards {
            let kind = match forward.method {
                Forwarding::Direct => Kind::Direct,
                Forwarding::Nat => Kind::Nat,
                Forwarding::Ipvs { .. } => continue,
            };
            services.push([false, true].map(|is_ipv6| ServiceReading {
                name: forward.service.clone(),
                map: Map {
                    kind: kind.clone(),
                    is_ipv6,
                },
                remembers_subnets: forward.by == Affinity::Network,
                slots_changed_at: slots.changed_at.get(&forward.service).copied(),
                will_slots_change: slots.will_change(forward, is_ipv6),
                connections: Vec::new(),
                clients: Vec::new(),
            }));
        }

        let has_only_nft = services.len() == service_count;
        let reading = Reading {
            started_at: super::now(),
            slots: has_only_nft.then(|| slots.digest()),
            services: services.into_flattened(),
        };
        Collector {
            slots,
            moved,
            reading,
        }
    }

    pub fn add_direct(
        &mut self,
        read_at: Time,
        service: &Service,
        server: &Server,
        stored: &StoredConnection,
    ) {
        let connection = &stored.connection;
        // The slice's next owner must not forward a local connection. Once the slice has moved, a
        // report after a change of the slots would come too late.
        let prediction =
            if server.address == ServerAddress::Local && self.may_have_moved(service, connection) {
                Prediction::Wrong
            } else {
                self.slots.predict_connection(service, connection)
            };

        let expires_at = read_at + stored.left;
        let entry = Entry {
            key: Key::of_connection(connection.client, connection.at),
            server: connection.server,
            state: if stored.is_closing {
                State::Closing
            } else {
                State::Open
            },
            used_at: stored.timeout.map(|timeout| expires_at - timeout),
            expires_at,
            prediction,
        };
        self.add_connection(service, connection, entry);
    }

    /// Adds a TCP connection from conntrack, which counts as used for as long as it is open.
    pub fn add_nat(&mut self, service: &Service, server: &Server, tracked: &Connection) {
        let has_gateway = service
            .backends
            .iter()
            .any(|backends| backends.gateway.is_some());
        let can_move = has_gateway && server.address != ServerAddress::Local;
        if !can_move || !tracked.replied {
            return;
        }

        let connection = ForwardedConnection {
            client: (tracked.client, tracked.client_port),
            at: (tracked.vip, tracked.port),
            server: server.id(),
        };
        let now = self.reading.started_at;
        let mut entry = Entry {
            key: Key::of_connection(connection.client, connection.at),
            server: connection.server,
            state: State::Closed,
            used_at: Some(now),
            expires_at: now,
            prediction: Prediction::Right,
        };
        if !matches!(tracked.state, TcpState::TimeWait | TcpState::Close) {
            entry.state = State::Open;
            entry.expires_at = now + IDLE_TIMEOUT;
            entry.prediction = self.slots.predict_connection(service, &connection);
        }
        self.add_connection(service, &connection, entry);
    }

    pub fn add_client(
        &mut self,
        read_at: Time,
        service: &Service,
        persistence: Duration,
        client: &PersistentClient,
    ) {
        let expires_at = read_at + client.left;
        let used_at = expires_at - persistence;
        // A use in the future means that a reload has shortened `persistence` since.
        let is_plausible = used_at <= read_at || used_at <= super::now() + TOLERANCE;

        let entry = Entry {
            key: Key::of_client(client.client),
            server: client.server,
            state: State::Open,
            used_at: is_plausible.then_some(used_at),
            expires_at,
            prediction: self
                .slots
                .predict(service, (client.client, 0), client.server),
        };
        if let Some(reading) = self.reading_of(service, client.client.is_ipv6()) {
            reading.clients.push(entry);
        }
    }

    fn add_connection(
        &mut self,
        service: &Service,
        connection: &ForwardedConnection,
        entry: Entry,
    ) {
        let (client, _) = connection.client;
        if let Some(reading) = self.reading_of(service, client.is_ipv6()) {
            reading.connections.push(entry);
        }
    }

    fn reading_of(&mut self, service: &Service, is_ipv6: bool) -> Option<&mut ServiceReading> {
        let mut readings = self.reading.services.iter_mut();
        readings.find(|reading| reading.map.is_ipv6 == is_ipv6 && reading.name == service.name)
    }

    fn may_have_moved(&self, service: &Service, connection: &ForwardedConnection) -> bool {
        // The connection maps hold too little of an IPv6 address to compute its slice.
        let (client, _) = connection.client;
        self.moved.has_connections_left(&service.name)
            && (client.is_ipv6() || self.moved.is_elsewhere(&service.name, connection.client))
    }
}
