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
        MORE_CONNECTIONS4, MORE_CONNECTIONS6, connection,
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
    /// Open connections.
    pub connections: Vec<ForwardedConnection>,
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
        let home = self.table_id(Family::Netdev);
        let sets = read::sets(&mut self.socket, home)?;
        let mut found = ForwardedConnections::default();
        for maps in [
            [CONNECTIONS4, MORE_CONNECTIONS4],
            [CONNECTIONS6, MORE_CONNECTIONS6],
        ] {
            let (mut remembered, mut room) = (0, 0);
            for map in sets.iter().filter(|set| maps.contains(&set.name.as_str())) {
                let elements = read::elements(&mut self.socket, home, &map.name)?;
                remembered += elements.len() as u64;
                room += u64::from(map.size.unwrap_or(0));
                for (kept, ends) in elements
                    .iter()
                    .filter_map(|(key, e)| connection(key, e.data.as_deref()?))
                {
                    if ends {
                        &mut found.ending
                    } else {
                        &mut found.connections
                    }
                    .push(kept);
                }
            }
            found.full_percent = found.full_percent.max(remembered * 100 / room.max(1));
        }
        Ok(found)
    }

    /// Reads the persistent clients of a service.
    pub fn persistent_clients(
        &mut self,
        forward: &Forward,
    ) -> Result<Vec<PersistentClient>, Error> {
        let (mut clients, home) = (Vec::new(), self.table_id(family(forward)));
        let there = read::sets(&mut self.socket, home)?;
        for map in forward
            .client_maps()
            .iter()
            .filter(|map| there.iter().any(|set| set.name == **map))
        {
            for (key, element) in read::elements(&mut self.socket, home, map)? {
                let server = element.data.as_deref().and_then(|data| data.first_chunk());
                let left = Duration::from_millis(element.left_ms.unwrap_or(0));
                clients.extend(address(&key).zip(server).map(|(client, server)| {
                    PersistentClient {
                        client,
                        server: u32::from_ne_bytes(*server),
                        left,
                    }
                }));
            }
        }
        Ok(clients)
    }

    /// Imports a service's connections from other hosts, skipping those that this host already
    /// knows.
    pub fn import_connections(
        &mut self,
        forward: &Forward,
        kept: &[ForwardedConnection],
    ) -> Result<(), Error> {
        let maps = [INHERITED4, INHERITED6].map(str::to_owned);
        let element = |kept: &ForwardedConnection| {
            let key = crate::desired::connection_key(kept.client, kept.at)?;
            Some((
                kept.at.0.is_ipv4(),
                RawElement {
                    key,
                    timeout_ms: None,
                    data: Some(Data::Mark(kept.server)),
                },
            ))
        };
        self.import_elements(
            self.table_id(family(forward)),
            maps,
            kept.iter().filter_map(element),
        )
    }

    /// Imports a service's persistent clients from other hosts, skipping those that this host
    /// already knows.
    pub fn import_clients(
        &mut self,
        forward: &Forward,
        kept: &[PersistentClient],
    ) -> Result<(), Error> {
        let element = |kept: &PersistentClient| {
            let timeout_ms = Some(kept.left.as_millis() as u64).filter(|ms| *ms > 0);
            let key = forward.client_key(kept.client);
            (
                kept.client.is_ipv4(),
                RawElement {
                    key,
                    timeout_ms,
                    data: Some(Data::Mark(kept.server)),
                },
            )
        };
        self.import_elements(
            self.table_id(family(forward)),
            forward.client_maps(),
            kept.iter().map(element),
        )
    }

    /// Adds each element to the map for its IP version. Existing keys are skipped, because they may
    /// have different data, which would fail the transaction.
    fn import_elements(
        &mut self,
        home: TableId<'_>,
        maps: [String; 2],
        elements: impl Iterator<Item = (bool, RawElement)>,
    ) -> Result<(), Error> {
        let (v4, v6): (Vec<_>, Vec<_>) = elements.partition(|(is_v4, _)| *is_v4);
        let mut new = Vec::new();
        for (map, elements) in maps
            .iter()
            .zip([v4, v6])
            .filter(|(_, elements)| !elements.is_empty())
        {
            let there = read::elements(&mut self.socket, home, map)?;
            let elements: BTreeMap<Vec<u8>, RawElement> = elements
                .into_iter()
                .map(|(_, element)| (element.key.clone(), element))
                .collect();
            let absent = elements
                .into_values()
                .filter(|element| !there.contains_key(&element.key));
            new.push((map, absent.collect::<Vec<_>>()));
        }
        self.add(
            "store the connections that other hosts have reported",
            home,
            &new,
        )
    }
}

fn family(forward: &Forward) -> Family {
    if forward.family() == Some(Family::Netdev) {
        Family::Netdev
    } else {
        Family::Inet
    }
}

/// Decodes an address or an address prefix.
fn address(key: &[u8]) -> Option<IpAddr> {
    let filled = |bytes: &mut [u8]| bytes[..key.len()].copy_from_slice(key);
    match key.len() {
        0 => None,
        1..=4 => {
            let mut bytes = [0; 4];
            filled(&mut bytes);
            Some(bytes.into())
        }
        5..=16 => {
            let mut bytes = [0; 16];
            filled(&mut bytes);
            Some(bytes.into())
        }
        _ => None,
    }
}
