//! A model of the rules for direct routing, with their maps.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use onemac_core::time::Time;
use onemac_director::replication::{
    Edit, Element, Entry, IDLE_TIMEOUT, Key, Kind, Map, Prediction, SHORT_TIMEOUT, ServiceReading,
    State,
};

pub const SERVICE: &str = "web";
pub const SERVERS: u32 = 3;
/// Size of the inherited maps, scaled down.
pub const CAPACITY: usize = 130;

/// Odd clients use IPv6.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Client(pub u8);

impl Client {
    pub fn is_ipv6(self) -> bool {
        self.0 % 2 == 1
    }

    fn address(self) -> IpAddr {
        if self.is_ipv6() {
            Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, self.0.into()).into()
        } else {
            Ipv4Addr::new(198, 51, 100, self.0).into()
        }
    }

    fn at(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(address) => Client(address.octets()[3]),
            IpAddr::V6(address) => Client(address.octets()[15]),
        }
    }
}

/// A client and its source port.
pub type Socket = (Client, u16);

/// The real servers' shares and health.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Slots {
    /// Stands for the weights. Each value gives another table.
    pub layout: u32,
    pub failed: Option<u32>,
}

impl Slots {
    fn usual(self, client: Client) -> u32 {
        let slot = u32::from(client.0 / 2);
        (slot + self.layout * (slot % 4)) % SERVERS
    }

    fn current(self, client: Client) -> u32 {
        match self.usual(client) {
            server if self.failed == Some(server) => (server + 1) % SERVERS,
            server => server,
        }
    }

    pub fn predict(self, client: Client, server: u32) -> Prediction {
        if self.usual(client) == server && self.current(client) == server {
            Prediction::Right
        } else {
            Prediction::Wrong
        }
    }

    pub fn digest(self) -> u64 {
        (u64::from(self.layout) << 32) | u64::from(self.failed.unwrap_or(SERVERS))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packet {
    Syn,
    Data,
    Fin,
}

#[derive(Default)]
pub struct Kernel {
    pub slots: Slots,
    pub persistence: Option<Duration>,
    connections: BTreeMap<Socket, (Element, State)>,
    shared: BTreeMap<Map, BTreeMap<Key, Element>>,
}

pub fn inherited_map(is_ipv6: bool) -> Map {
    Map {
        kind: Kind::Direct,
        is_ipv6,
    }
}

pub fn client_map(is_ipv6: bool) -> Map {
    Map {
        kind: Kind::Clients(SERVICE.into()),
        is_ipv6,
    }
}

fn key_of((client, port): Socket) -> Key {
    Key::of_connection((client.address(), port), ([192, 0, 2, 25].into(), 80))
}

impl Kernel {
    pub fn new(persistence: Option<Duration>) -> Self {
        Kernel {
            persistence,
            ..Kernel::default()
        }
    }

    /// Returns the server that gets a packet.
    pub fn forward(&mut self, now: Time, socket @ (client, _): Socket, packet: Packet) -> u32 {
        let known = self
            .known_connection(now, socket)
            .filter(|_| packet != Packet::Syn);
        let (server, state, timeout) = match known {
            Some((server, State::Open)) if packet == Packet::Data => {
                (server, State::Open, IDLE_TIMEOUT)
            }
            Some((server, _)) => (server, State::Closing, SHORT_TIMEOUT),
            None => (self.choose_server(now, client), State::Open, SHORT_TIMEOUT),
        };

        let element = Element {
            server,
            expires_at: now + timeout,
        };
        self.connections.insert(socket, (element, state));
        if state == State::Open {
            self.remember_client(now, client, server);
        }
        server
    }

    /// Whether the connection's entry has the short timeout of a closing one.
    pub fn is_closing(&self, socket: Socket) -> bool {
        matches!(self.connections.get(&socket), Some((_, State::Closing)))
    }

    /// Describes what the lookups would find.
    pub fn describe(&mut self, now: Time, socket @ (client, _): Socket) -> String {
        let brief = |element: &Element| (element.server, element.expires_at.since(now));
        let own = self
            .connections
            .get(&socket)
            .map(|(element, state)| (brief(element), *state));
        let inherited = self
            .elements(now, &inherited_map(client.is_ipv6()))
            .get(&key_of(socket))
            .map(brief);
        let persistent = self.remembered(now, client).as_ref().map(brief);
        let hashed = self.slots.current(client);
        format!("own {own:?}, inherited {inherited:?}, client {persistent:?}, hash {hashed}")
    }

    /// Returns the unexpired elements of a map.
    pub fn elements(&mut self, now: Time, map: &Map) -> &mut BTreeMap<Key, Element> {
        let elements = self.shared.entry(map.clone()).or_default();
        elements.retain(|_, element| element.expires_at > now);
        elements
    }

    /// Applies a transaction, and returns whether it has succeeded.
    pub fn edit(&mut self, now: Time, map: &Map, edits: &[Edit]) -> bool {
        let mut elements = self.elements(now, map).clone();
        for edit in edits {
            let old = elements.remove(&edit.key);
            assert_eq!(old.map(|element| element.server), edit.old);
            elements.extend(edit.new.map(|element| (edit.key, element)));
        }

        let fits = elements.len() <= CAPACITY;
        if fits {
            self.shared.insert(map.clone(), elements);
        }
        fits
    }

    pub fn forget(&mut self, map: &Map, entry: &Entry) {
        let ((address, port), _) = entry.key.endpoints(map.is_ipv6);
        self.connections.remove(&(Client::at(address), port));
    }

    pub fn read(
        &mut self,
        now: Time,
        is_ipv6: bool,
        slots_changed_at: Option<Time>,
    ) -> ServiceReading {
        ServiceReading {
            name: SERVICE.into(),
            map: inherited_map(is_ipv6),
            remembers_subnets: false,
            slots_changed_at,
            will_slots_change: self.slots.failed.is_some(),
            connections: self.read_connections(now, is_ipv6),
            clients: self.read_clients(now, is_ipv6),
        }
    }

    fn read_connections(&mut self, now: Time, is_ipv6: bool) -> Vec<Entry> {
        self.connections
            .retain(|_, (element, _)| element.expires_at > now);

        let mut entries = Vec::new();
        for (&socket @ (client, _), &(Element { server, expires_at }, state)) in &self.connections {
            if client.is_ipv6() != is_ipv6 {
                continue;
            }

            let used_at = match state {
                State::Open if expires_at <= now + SHORT_TIMEOUT => None,
                State::Open => Some(expires_at - IDLE_TIMEOUT),
                _ => Some(expires_at - SHORT_TIMEOUT),
            };
            let prediction = if is_ipv6 {
                Prediction::Unknown
            } else {
                self.slots.predict(client, server)
            };
            entries.push(Entry {
                key: key_of(socket),
                server,
                state,
                used_at,
                expires_at,
                prediction,
            });
        }
        entries
    }

    fn read_clients(&mut self, now: Time, is_ipv6: bool) -> Vec<Entry> {
        let slots = self.slots;
        let persistence = self.persistence.unwrap_or_default();
        let elements = self.elements(now, &client_map(is_ipv6));

        let entries = elements.iter().map(|(key, element)| Entry {
            key: *key,
            server: element.server,
            state: State::Open,
            used_at: Some(element.expires_at - persistence),
            expires_at: element.expires_at,
            prediction: slots.predict(Client::at(key.client(is_ipv6)), element.server),
        });
        entries.collect()
    }

    fn known_connection(
        &mut self,
        now: Time,
        socket @ (client, _): Socket,
    ) -> Option<(u32, State)> {
        if let Some((element, state)) = self.connections.get(&socket)
            && element.expires_at > now
        {
            return Some((element.server, *state));
        }

        let inherited = self.elements(now, &inherited_map(client.is_ipv6()));
        Some((inherited.get(&key_of(socket))?.server, State::Open))
    }

    /// Returns a client's entry in the persistence map.
    pub fn remembered(&mut self, now: Time, client: Client) -> Option<Element> {
        let clients = self.elements(now, &client_map(client.is_ipv6()));
        clients.get(&Key::of_client(client.address())).copied()
    }

    fn choose_server(&mut self, now: Time, client: Client) -> u32 {
        if let Some(element) = self.remembered(now, client)
            && self.slots.failed != Some(element.server)
        {
            return element.server;
        }

        let clients = self.elements(now, &client_map(client.is_ipv6()));
        clients.remove(&Key::of_client(client.address()));
        self.slots.current(client)
    }

    /// As in the kernel, an existing entry is renewed but keeps its server.
    fn remember_client(&mut self, now: Time, client: Client, server: u32) {
        let Some(persistence) = self.persistence else {
            return;
        };

        let expires_at = now + persistence;
        self.elements(now, &client_map(client.is_ipv6()))
            .entry(Key::of_client(client.address()))
            .or_insert(Element { server, expires_at })
            .expires_at = expires_at;
    }
}
