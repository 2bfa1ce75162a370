//! Reads a director's connections and persistent clients from its maps.
//!
//! A large map takes long to read, so all lifetimes count from the start of the call.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::readback::find_map;
use crate::{
    desired::{
        CONNECTIONS4, CONNECTIONS6, Forward, ForwardedConnection, MORE_CONNECTIONS4,
        MORE_CONNECTIONS6, connection, timeout_of,
    },
    model::Family,
    netlink::{Error, Netfilter, read},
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

/// An entry of the connection maps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredConnection {
    /// The connection.
    pub connection: ForwardedConnection,
    /// Whether the client has closed it. It may stay half-open for a long time.
    pub is_closing: bool,
    /// Time until the entry expires.
    pub left: Duration,
    /// The timeout that the client's last packet has set, if that is known.
    pub timeout: Option<Duration>,
}

/// Connections to real servers that the rules track.
#[derive(Clone, Debug, Default)]
pub struct ForwardedConnections {
    /// The connections, including those that closed within the last minute.
    pub connections: Vec<StoredConnection>,
    /// Usage of the connection maps in percent, for whichever IP version is fuller. Includes
    /// recently closed connections.
    pub full_percent: u64,
}

impl Netfilter {
    /// Reads the TCP connections that are forwarded to real servers without NAT
    /// ([`Forwarding::Direct`](crate::Forwarding)).
    pub fn forwarded_connections(&mut self) -> Result<ForwardedConnections, Error> {
        let start = Instant::now();
        let table = self.table_id(Family::Netdev);
        let sets = read::sets(&mut self.socket, table)?;

        let mut found = ForwardedConnections::default();
        for maps in [
            [CONNECTIONS4, MORE_CONNECTIONS4],
            [CONNECTIONS6, MORE_CONNECTIONS6],
        ] {
            let mut used = 0;
            let mut capacity = 0;
            for map in maps.iter().filter_map(|name| find_map(&sets, name)) {
                let elements = read::expiring_marks(&mut self.socket, table, &map.name)?;
                used += elements.len() as u64;
                capacity += u64::from(map.size.unwrap_or(0));

                for (key, mark) in &elements {
                    if let Some((connection, is_closing)) =
                        connection(key, &mark.value.to_ne_bytes())
                    {
                        found.connections.push(StoredConnection {
                            connection,
                            is_closing,
                            left: mark.left_at(start),
                            timeout: timeout_of(mark.left, is_closing),
                        });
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
        let start = Instant::now();
        let table = self.table_id(family(forward));
        let installed = read::sets(&mut self.socket, table)?;

        let mut clients = Vec::new();
        for map in &forward.client_maps() {
            if !installed.iter().any(|set| set.name == *map) {
                continue;
            }

            for (key, mark) in read::expiring_marks(&mut self.socket, table, map)? {
                if let Some(client) = address(&key) {
                    clients.push(PersistentClient {
                        client,
                        server: mark.value,
                        left: mark.left_at(start),
                    });
                }
            }
        }
        Ok(clients)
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
pub(super) fn address(key: &[u8]) -> Option<IpAddr> {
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
