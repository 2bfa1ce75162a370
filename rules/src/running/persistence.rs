//! Reads the connections and persistent clients that the rules track, and imports those of other
//! hosts.
//!
//! A slice taken over from another host may have connections whose real servers cannot be derived
//! from the current slots.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use crate::{
    desired::{
        CONNECTIONS4, CONNECTIONS6, Forward, ForwardedConnection, INHERITED4, INHERITED6,
        MORE_CONNECTIONS4, MORE_CONNECTIONS6, connection, idle_time,
    },
    model::{Data, Family},
    netlink::{Error, Netfilter, RawElement, TableId, read},
};

/// A client that is pinned to a real server by persistence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PersistentClient {
    /// Address of the client or of its subnet.
    pub client: IpAddr,
    /// ID of the real server.
    pub server: u32,
    /// Time until the entry expires.
    pub left: Duration,
}

/// Connections to real servers that the rules track.
#[derive(Clone, Debug, Default)]
pub struct ForwardedConnections {
    /// Open connections, each with the time since its client's last packet if that is known.
    pub connections: Vec<(ForwardedConnection, Option<Duration>)>,
    /// Closing connections, which may stay half-open for a long time, and those that closed within
    /// the last minute.
    pub ending: Vec<ForwardedConnection>,
    /// Usage of the connection maps in percent, for whichever IP version is fuller. Includes
    /// recently closed connections.
    pub full_percent: u64,
}

impl Netfilter {
    /// Reads the TCP connections that are forwarded to real servers without NAT
    /// ([`Forwarding::Direct`](crate::Forwarding)).
    pub fn forwarded_connections(&mut self) -> Result<ForwardedConnections, Error> {
        let table = self.table_id(Family::Netdev);
        let sets = read::sets(&mut self.socket, table)?;

        let mut found = ForwardedConnections::default();
        for maps in [
            [CONNECTIONS4, MORE_CONNECTIONS4],
            [CONNECTIONS6, MORE_CONNECTIONS6],
        ] {
            let mut used = 0;
            let mut capacity = 0;
            for map in sets.iter().filter(|set| maps.contains(&set.name.as_str())) {
                let elements = read::elements(&mut self.socket, table, &map.name)?;
                used += elements.len() as u64;
                capacity += u64::from(map.size.unwrap_or(0));

                for (key, element) in &elements {
                    let expires_in = Duration::from_millis(element.left_ms.unwrap_or(0));
                    let entry = element
                        .data
                        .as_deref()
                        .and_then(|data| connection(key, data));
                    let Some((connection, is_closing)) = entry else {
                        continue;
                    };

                    if is_closing {
                        found.ending.push(connection);
                    } else {
                        found.connections.push((connection, idle_time(expires_in)));
                    }
                }
            }

            found.full_percent = found.full_percent.max(used * 100 / capacity.max(1));
        }
        Ok(found)
    }

    /// Reads the persistent clients of a service.
    pub fn persistent_clients(
        &mut self,
        forward: &Forward,
    ) -> Result<Vec<PersistentClient>, Error> {
        let table = self.table_id(family(forward));
        let installed = read::sets(&mut self.socket, table)?;

        let mut clients = Vec::new();
        for map in &forward.client_maps() {
            if !installed.iter().any(|set| set.name == *map) {
                continue;
            }

            for (key, element) in read::elements(&mut self.socket, table, map)? {
                let server = element.data.as_deref().and_then(|data| data.first_chunk());
                if let Some(client) = address(&key)
                    && let Some(server) = server
                {
                    clients.push(PersistentClient {
                        client,
                        server: u32::from_ne_bytes(*server),
                        left: Duration::from_millis(element.left_ms.unwrap_or(0)),
                    });
                }
            }
        }
        Ok(clients)
    }

    /// Imports a service's connections from other hosts, skipping those that this host already
    /// knows.
    pub fn import_connections(
        &mut self,
        forward: &Forward,
        connections: &[ForwardedConnection],
    ) -> Result<(), Error> {
        let mut imports = Imports::default();
        for connection in connections {
            let Some(key) = crate::desired::connection_key(connection.client, connection.at) else {
                continue;
            };
            let element = RawElement {
                key,
                timeout_ms: None,
                data: Some(Data::Mark(connection.server)),
            };
            let (vip, _) = connection.at;
            imports.insert(vip, element);
        }

        let maps = [INHERITED4, INHERITED6].map(str::to_owned);
        self.import_elements(self.table_id(family(forward)), maps, imports)
    }

    /// Imports a service's persistent clients from other hosts, skipping those that this host
    /// already knows.
    pub fn import_clients(
        &mut self,
        forward: &Forward,
        clients: &[PersistentClient],
    ) -> Result<(), Error> {
        let mut imports = Imports::default();
        for entry in clients {
            let left_ms = entry.left.as_millis() as u64;
            let element = RawElement {
                key: forward.client_key(entry.client),
                timeout_ms: (left_ms > 0).then_some(left_ms),
                data: Some(Data::Mark(entry.server)),
            };
            imports.insert(entry.client, element);
        }

        let maps = forward.client_maps();
        self.import_elements(self.table_id(family(forward)), maps, imports)
    }

    /// Adds each element to the map for its IP version. Existing keys are skipped, because they may
    /// have different data, which would fail the transaction.
    fn import_elements(
        &mut self,
        table: TableId<'_>,
        maps: [String; 2],
        imports: Imports,
    ) -> Result<(), Error> {
        let mut new = Vec::new();
        for (map, elements) in maps.iter().zip([imports.v4, imports.v6]) {
            if elements.is_empty() {
                continue;
            }

            let existing = read::elements(&mut self.socket, table, map)?;
            let absent = elements
                .into_values()
                .filter(|element| !existing.contains_key(&element.key));
            new.push((map, absent.collect::<Vec<_>>()));
        }

        self.add(
            "store the connections that other hosts have reported",
            table,
            &new,
        )
    }
}

/// Elements to import for each IP version, by key.
#[derive(Default)]
struct Imports {
    v4: BTreeMap<Vec<u8>, RawElement>,
    v6: BTreeMap<Vec<u8>, RawElement>,
}

impl Imports {
    /// Adds an element for the IP version of `address`. It replaces one with the same key.
    fn insert(&mut self, address: IpAddr, element: RawElement) {
        let elements = match address {
            IpAddr::V4(_) => &mut self.v4,
            IpAddr::V6(_) => &mut self.v6,
        };
        elements.insert(element.key.clone(), element);
    }
}

pub(super) fn family(forward: &Forward) -> Family {
    if forward.family() == Some(Family::Netdev) {
        Family::Netdev
    } else {
        Family::Inet
    }
}

/// Decodes an address or an address prefix.
fn address(key: &[u8]) -> Option<IpAddr> {
    match key.len() {
        1..=4 => Some(zero_padded::<4>(key).into()),
        5..=16 => Some(zero_padded::<16>(key).into()),
        _ => None,
    }
}

fn zero_padded<const LEN: usize>(prefix: &[u8]) -> [u8; LEN] {
    let mut bytes = [0; LEN];
    bytes[..prefix.len()].copy_from_slice(prefix);
    bytes
}
